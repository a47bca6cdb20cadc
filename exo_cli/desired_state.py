"""Declared: the models that somebody wants placed, as a file says, and what would have to change for it.

Of a model that the file names there are as many instances as it says, each as it says; others of it go. What it does
not name is left alone, unless it is to be pruned.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, cast

import typer

from exo_cli.api import BadDataError, Client, UsageError, keep_alive_seconds, model_name
from exo_cli.engine.client.endpoint import Message
from exo_cli.input_files import table_in
from exo_cli.ui import views

_HELP = "exo apply --help"
# What `exo place` is told, and of which kind it is.
_PLACED: Mapping[str, tuple[str, type]] = {
    "nodes": ("nodes", list), "min-nodes": ("min_nodes", int), "strategy": ("strategy", str),
    "engine": ("engine", str), "context": ("context_tokens", int),
}  # fmt: skip
_KINDS: Mapping[str, type] = {"replicas": int, "keep-alive": str, **{key: kind for key, (_, kind) in _PLACED.items()}}
_SAID = {int: "a number", str: "text", list: "a list"}

FileOption = Annotated[
    str, typer.Option("--file", "-f", metavar="FILE", help="What is to be there, as TOML; - is stdin.")
]
PruneOption = Annotated[bool, typer.Option("--prune", help="Take off the models that the file does not name, too.")]


@dataclass(frozen=True, slots=True)
class Declared:
    """A model that the file names. `asked` is what `place` is told."""

    name: str
    replicas: int
    keep_alive_seconds: int | None
    asked: Message


@dataclass(slots=True)
class Change:
    """What is done to an instance: created, changed, deleted, or nothing (`unchanged`). One that is to be created has
    no id yet, and `asked` says how.
    """

    action: str
    model: str
    instance_id: str | None = None
    why: str | None = None
    asked: Message = field(default_factory=dict[str, Any])

    @property
    def item(self) -> Message:
        """As scripts get it."""
        return {"instance_id": self.instance_id, "model": self.model, "action": self.action, "why": self.why}


CHANGE = views.Kind(
    "Change",
    "instance",
    "instance_id",
    tuple(
        views.Column(header, views.shown(key))
        for header, key in (("ACTION", "action"), ("INSTANCE", "instance_id"), ("MODEL", "model"), ("WHY", "why"))
    ),
)


def declared_in(file: str) -> list[Declared]:
    """The models that a file names. Raises NotFoundError, BadDataError."""
    whole = table_in(file, "--file", _HELP)
    if not whole:  # where a pipe broke, --prune would take everything off
        raise _fault("it names no models; [models] alone says that there are to be none")
    models = whole.pop("models", {})
    if whole or not isinstance(models, dict):
        raise _fault(f"{next(iter(whole), 'models')!a} is no table of models, as [models.smollm2] begins one")
    return [_declared(name, each) for name, each in cast("Mapping[str, object]", models).items()]


def _declared(name: str, said: object) -> Declared:
    if not isinstance(said, dict):
        raise _fault(f"{name!a} has to be a table, as [models.{name}] begins one")
    table = cast("dict[str, Any]", said)
    for key, value in table.items():
        if (kind := _KINDS.get(key)) is None:
            raise _fault(f"{name}: there is no {key!a}, but {', '.join(_KINDS)}")
        if not isinstance(value, kind) or isinstance(value, bool):
            raise _fault(f"{name}: {key} has to be {_SAID[kind]}")
    replicas = table.get("replicas", 1)
    if not 0 <= replicas <= 1000:
        raise _fault(f"{name}: replicas has to be from 0 to 1000")
    try:
        kept_seconds = keep_alive_seconds(table.get("keep-alive"))
    except UsageError:
        raise _fault(f"{name}: keep-alive is neither a time like 10m or 1h nor 'forever'") from None
    asked = {param: table[key] for key, (param, _) in _PLACED.items() if key in table}
    return Declared(name, replicas, kept_seconds, {"model": model_name(name), **asked})


def _fault(what: str) -> BadDataError:
    return BadDataError(f"--file: {what}", _HELP)


def differences(client: Client, wanted: Sequence[Declared], *, prune: bool) -> list[Change]:
    """What has to happen, model by model, and what stays as it is.

    Raises:
        BadDataError: a model is named twice.
        ExoError: see the method `place`: one is unknown, or can be placed nowhere, however much goes.
    """
    placed = {str(each["instance_id"]): each for each in client.call("instances")["items"]}
    names, changes = dict[str, str](), list[Change]()
    for each in wanted:
        # Forced: what goes may make the room that is missing now.
        try:
            plan = client.call("place", deadline_seconds=60, **each.asked, dry_run=True, force=True)["item"]
        except UsageError as error:
            raise _fault(f"{each.name}: {error.message.removeprefix('--')}") from None
        model = str(plan["model"])
        if (other := names.setdefault(model, each.name)) != each.name:
            raise _fault(f"{other} and {each.name} are the same model")
        own = {key: item for key, item in placed.items() if item["model"] == model}
        changes += _of_model(each, model, own, [key for key in plan["fitting"] if key in own])
    if prune:
        left = {key: item for key, item in placed.items() if item["model"] not in names}
        changes += [Change("deleted", item["model"], key, "it is not in the file") for key, item in left.items()]
    return changes


def _of_model(each: Declared, model: str, own: Mapping[str, Message], fitting: list[str]) -> Iterator[Change]:
    kept = sorted(fitting, key=lambda key: own[key]["status"] != "ready")[: each.replicas]
    seconds = each.keep_alive_seconds
    for key in kept:
        is_kept_so = seconds is None or (own[key]["keep_alive_seconds"] or 0) == seconds
        before = own[key]["keep_alive_seconds"]
        why = None if is_kept_so else f"it is kept for {before} s" if before else "it is kept for ever"
        asked: Message = {} if is_kept_so else {"keep_alive_seconds": seconds}
        yield Change("unchanged" if is_kept_so else "changed", model, key, why, asked)
    for number in range(len(kept), each.replicas):
        asked = {**each.asked, "new": number > 0, **({} if seconds is None else {"keep_alive_seconds": seconds})}
        yield Change("created", model, None, f"{number} of {each.replicas} are there", asked)
    for key in own:
        if key not in kept:
            why = f"there are more than {each.replicas}" if key in fitting else "it is not as the file says"
            yield Change("deleted", model, key, why)
