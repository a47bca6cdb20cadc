"""Parse a placement file and compute the changes that make the cluster match it.

Each listed model gets exactly the specified replicas; its other instances are deleted. Unlisted models are left alone
unless pruning is enabled.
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
# File key -> (parameter of the `place` RPC, type).
_PLACED: Mapping[str, tuple[str, type]] = {
    "nodes": ("nodes", list), "min-nodes": ("min_nodes", int), "strategy": ("strategy", str),
    "engine": ("engine", str), "context": ("context_tokens", int),
}  # fmt: skip
_KINDS: Mapping[str, type] = {"replicas": int, "keep-alive": str, **{key: kind for key, (_, kind) in _PLACED.items()}}
_SAID = {int: "a number", str: "a string", list: "a list"}

FileOption = Annotated[str, typer.Option("--file", "-f", metavar="FILE", help="TOML placement file; - reads stdin.")]
PruneOption = Annotated[bool, typer.Option("--prune", help="Also delete instances of models not in the file.")]


@dataclass(frozen=True, slots=True)
class Declared:
    """Desired state of one model. `params` are the parameters of the `place` RPC."""

    name: str
    replicas: int
    keep_alive_seconds: int | None
    asked: Message


@dataclass(slots=True)
class Change:
    """Planned action on an instance: `created`, `changed`, `deleted` or `unchanged`.

    `params` are the action's RPC parameters. An instance to be created has no ID yet.
    """

    action: str
    model: str
    instance_id: str | None = None
    why: str | None = None
    asked: Message = field(default_factory=dict[str, Any])

    @property
    def item(self) -> Message:
        """The JSON representation of this change."""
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
    """Load the model specs from a placement file. Raises NotFoundError or BadDataError."""
    document = table_in(file, "--file", _HELP)
    if not document:  # otherwise --prune would delete everything after a failed pipe
        raise _fault("file is empty; use an empty [models] table to declare no models")
    models = document.pop("models", {})
    if document or not isinstance(models, dict):
        raise _fault(f"{next(iter(document), 'models')!a} is not a table of models (e.g. [models.smollm2])")
    return [_declared(name, table) for name, table in cast("Mapping[str, object]", models).items()]


def _declared(name: str, said: object) -> Declared:
    if not isinstance(said, dict):
        raise _fault(f"{name!a} must be a table: [models.{name}]")
    table = cast("dict[str, Any]", said)
    for key, value in table.items():
        if (expected_type := _KINDS.get(key)) is None:
            raise _fault(f"{name}: unknown key {key!a}; expected one of {', '.join(_KINDS)}")
        if not isinstance(value, expected_type) or isinstance(value, bool):
            raise _fault(f"{name}: {key} must be {_SAID[expected_type]}")
    replicas = table.get("replicas", 1)
    if not 0 <= replicas <= 1000:
        raise _fault(f"{name}: replicas must be between 0 and 1000")
    try:
        keep_alive = keep_alive_seconds(table.get("keep-alive"))
    except UsageError:
        raise _fault(f"{name}: keep-alive must be a duration (e.g. 10m, 1h) or 'forever'") from None
    params = {param: table[key] for key, (param, _) in _PLACED.items() if key in table}
    return Declared(name, replicas, keep_alive, {"model": model_name(name), **params})


def _fault(what: str) -> BadDataError:
    return BadDataError(f"--file: {what}", _HELP)


def differences(client: Client, wanted: Sequence[Declared], *, prune: bool) -> list[Change]:
    """Compare the specs with the cluster and return the action for each instance, including unchanged ones.

    Raises:
        BadDataError: a spec is invalid or a model is listed twice.
        ExoError: a model is unknown, or cannot be placed even after deletions.
    """
    all_instances = {str(item["instance_id"]): item for item in client.call("instances")["items"]}
    names, changes = dict[str, str](), list[Change]()
    for spec in wanted:
        # Force the dry run, since deletions may free the memory it needs.
        try:
            plan = client.call("place", deadline_seconds=60, **spec.asked, dry_run=True, force=True)["item"]
        except UsageError as error:
            raise _fault(f"{spec.name}: {error.message.removeprefix('--')}") from None
        model = str(plan["model"])
        if (other := names.setdefault(model, spec.name)) != spec.name:
            raise _fault(f"{other} and {spec.name} are the same model")
        instances = {key: item for key, item in all_instances.items() if item["model"] == model}
        changes += _of_model(spec, model, instances, [key for key in plan["fitting"] if key in instances])
    if prune:
        unlisted = {key: item for key, item in all_instances.items() if item["model"] not in names}
        changes += [Change("deleted", item["model"], key, "not in the file") for key, item in unlisted.items()]
    return changes


def _of_model(each: Declared, model: str, own: Mapping[str, Message], fitting: list[str]) -> Iterator[Change]:
    retained_ids = sorted(fitting, key=lambda instance_id: own[instance_id]["status"] != "ready")[: each.replicas]
    seconds = each.keep_alive_seconds
    for instance_id in retained_ids:
        is_current = seconds is None or (own[instance_id]["keep_alive_seconds"] or 0) == seconds
        current_seconds = own[instance_id]["keep_alive_seconds"]
        reason = (
            None if is_current else f"keep-alive is {current_seconds} s" if current_seconds else "keep-alive is forever"
        )
        params: Message = {} if is_current else {"keep_alive_seconds": seconds}
        yield Change("unchanged" if is_current else "changed", model, instance_id, reason, params)
    for index in range(len(retained_ids), each.replicas):
        params = {**each.asked, "new": index > 0, **({} if seconds is None else {"keep_alive_seconds": seconds})}
        yield Change("created", model, None, f"{index} of {each.replicas} replicas exist", params)
    for instance_id in own:
        if instance_id not in retained_ids:
            reason = f"exceeds replicas = {each.replicas}" if instance_id in fitting else "does not match the file"
            yield Change("deleted", model, instance_id, reason)
