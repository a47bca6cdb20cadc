"""Let the user choose a model, when a command on a terminal has none to use."""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import typer

from exo_cli.engine.client import Client
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui.console import Console
from exo_cli.ui.display_names import shorten_model_name
from exo_cli.ui.recommendations import OVERCOMMIT_NOTE, describe_recommendation
from exo_cli.ui.table import align_rows

_MAX_STORED_CHOICES = 5
_DEADLINE_SECONDS = 60
_FOOTNOTE_MARK = " *"


class ModelChoice(NamedTuple):
    """A model on offer. `options` has the context and cache limits that make it fit, or is None if the defaults do."""

    name: str
    description: str = ""
    options: rpc.ContextLimit | None = None


_TRIAL_MODEL = ModelChoice("smollm2", "257 MiB, only good for trying exo")


def offer_model(console: Console, client: Client, purpose: str, default: str | None = None) -> ModelChoice | None:
    """Ask which recommended or downloaded model to use for `purpose`, which is chat, vision or agent.

    Return None without asking if there is no terminal, the cluster already has a language model, the `default` model is
    at least partly on disk, or the node has nothing to offer.

    Raises:
        typer.Exit: the user chose nothing.
    """
    if not (console.can_ask and console.out.isatty()):  # A script that captures stdout may run on a terminal.
        return None
    if _has_language_model(client) or (default and _is_stored(client, default)):
        return None
    choices = _list_choices(console, client, purpose)
    return _ask(console, choices) if choices else None


def _has_language_model(client: Client) -> bool:
    return any("completion" in item["capabilities"] for item in client.list_default_instances())


def _is_stored(client: Client, model: str) -> bool:
    """Whether any part of a model is downloaded. If the node cannot tell, only an absolute path counts as stored."""
    with suppress(ExoError):
        copies = client.call(rpc.models(model=model), deadline_seconds=_DEADLINE_SECONDS)["items"]
        return any(item.get("state") != "absent" for item in copies)
    return model.startswith("/")


def _list_choices(console: Console, client: Client, purpose: str) -> list[ModelChoice]:
    """List the recommended models, then the latest suitable downloads, and for chat a tiny model to try."""
    reply = client.call(rpc.recommend_models(purpose=purpose, measure_speeds=True), deadline_seconds=_DEADLINE_SECONDS)
    if not reply["items"]:
        console.info("no recommended model fits")
    for note in reply.get("note", "").splitlines():
        console.note(note)
    choices = dict[str, ModelChoice]()
    for item in reply["items"]:
        description = describe_recommendation(item) + (_FOOTNOTE_MARK if item.get("overcommits") else "")
        choices[item["name"]] = ModelChoice(item["name"], description, item["options"])
    for name in _list_latest_downloads(client, capability="vision" if purpose == "vision" else "completion"):
        choices.setdefault(name, ModelChoice(name, "downloaded"))
    if purpose == "chat":
        choices.setdefault(_TRIAL_MODEL.name, _TRIAL_MODEL)
    return list(choices.values())


def _list_latest_downloads(client: Client, capability: str) -> list[str]:
    models = client.call(rpc.models(), deadline_seconds=_DEADLINE_SECONDS)["items"]
    complete = [item for item in models if item.get("state") == "complete"]
    suitable = [item for item in complete if capability in (item.get("capabilities") or ())]
    newest_first = sorted(suitable, key=lambda item: item.get("modified_at") or "", reverse=True)
    return [shorten_model_name(item["model"]) for item in newest_first[:_MAX_STORED_CHOICES]]


def _ask(console: Console, choices: Sequence[ModelChoice]) -> ModelChoice:
    """List the choices and read a number or a name. There is no default, so a stray Enter starts no download."""
    by_number = {str(number): choice for number, choice in enumerate(choices, 1)}
    console.info("Choose a model. One that shows a size is downloaded first.")
    rows = [(f"  {number}", choice.name, choice.description) for number, choice in by_number.items()]
    for line in align_rows(rows):
        console.info(line)
    if any(choice.description.endswith(_FOOTNOTE_MARK) for choice in choices):
        console.info(f" {_FOOTNOTE_MARK}  {OVERCOMMIT_NOTE}")
    while True:
        line = console.ask("Number, model name or q to quit:")
        answer = line.strip()
        is_end_of_input = line == ""
        if is_end_of_input or answer.lower() in {"q", "quit"}:
            console.info("no model was chosen")
            raise typer.Exit(1)
        if answer in by_number:
            return by_number[answer]
        for choice in choices:
            if choice.name == answer:
                return choice
        # Accept a model that is not listed, but ask again after a stray key or a number that is out of range.
        may_be_model_name = len(answer) > 1 and not answer.isdigit()
        if may_be_model_name:
            return ModelChoice(answer)
