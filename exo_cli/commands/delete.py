"""`exo delete ID...`: take instances off; done when their runners are gone."""

import sys
import time
from typing import Annotated

import typer

from exo_cli.api import EndpointOption, Host, OutputOption
from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import ExoError, NotFoundError, UsageError
from exo_cli.ui import confirm, views
from exo_cli.ui.console import MACHINE, Format, described, visible

app = typer.Typer(rich_markup_mode=None, add_completion=False)


class Target:
    """One id on its way out: the node's last answer, whether it is gone or was not there, or why not."""

    def __init__(self, wish: str) -> None:
        """Start with what was asked for."""
        self.item: Message = {"instance_id": wish}
        self.wish = wish
        self.gone = self.absent = False
        self.error: ExoError | None = None

    @property
    def instance_id(self) -> str:
        """Its whole id."""
        return str(self.item["instance_id"])

    def begin(self, host: Host, client: Client, *, absent_is_fine: bool) -> None:
        """Ask for it."""
        try:
            self.item |= client.call("delete", instance_id=self.wish, **host.command())["item"]
            host.console.say(f"deleting {self.instance_id}")
        except NotFoundError as error:
            if absent_is_fine:
                self.absent = True
                host.console.say(f"{visible(self.wish)} is not there")
            else:
                self.error = error
        except ExoError as error:
            if isinstance(candidates := error.details.get("candidates"), list):
                error.hints = (f"exo delete {' '.join(map(str, candidates))}  # all of them",)
            self.error = error

    def finish(self, host: Host, client: Client, end: float) -> None:
        """Wait until its runners are gone, at most until `end` (monotonic)."""
        try:
            host.wait_instance(client, self.instance_id, "deleted", max(0.0, end - time.monotonic()))
            self.gone = True
        except NotFoundError:
            self.gone = True
        except ExoError as error:
            self.error = error

    def document(self) -> Message:
        """As scripts get it."""
        error = None if self.error is None else described(self.error)
        return {**self.item, "deleted": self.gone, "error": error}


@app.command()
def delete(
    ctx: typer.Context,
    instances: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="INSTANCE", help="Ids, beginnings of them, or models; - reads them from stdin.", show_default="none"
        ),
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="All that are placed.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="With --all: do not ask first.")] = False,
    ignore_not_found: Annotated[
        bool, typer.Option("--ignore-not-found", help="An instance that is gone already is no failure.")
    ] = False,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Whether to wait until its runners are gone.")] = True,
    timeout: Annotated[
        float, typer.Option(metavar="TIME", help="How long to wait, for all together.", show_default="1m")
    ] = 60.0,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Take instances off their machines; their open chats end."""
    host = Host.of(ctx)
    wishes = _ids(instances or [], every=every)
    with host.connect() as client:
        targets = [Target(wish) for wish in (_all(host, client, yes=yes) if every else wishes)]
        # All are told first: they end side by side, and one deadline holds for all.
        for target in targets:
            target.begin(host, client, absent_is_fine=ignore_not_found or every)
        end = time.monotonic() + timeout
        for target in targets:
            if wait and not target.absent and target.error is None:
                target.finish(host, client, end)
            if target.gone and host.format not in MACHINE:
                _say_gone(host, target)
    if host.format in MACHINE:
        host.show_list(views.INSTANCE, {"items": [target.document() for target in targets]})
    if failures := [target.error for target in targets if target.error is not None]:
        host.fail_all(failures)


def _say_gone(host: Host, target: Target) -> None:
    name = visible(target.instance_id)
    host.console.data(f"instance/{name}" if host.format is Format.NAME else f"deleted {name}")


def _all(host: Host, client: Client, *, yes: bool) -> list[str]:
    """The ids of all that are placed, if they may all go."""
    items: list[Message] = client.call("instances")["items"]
    if not items:
        host.console.say("no instances")
    elif not yes:
        names = ", ".join(f"{each['instance_id']} ({views.said(each.get('model'))})" for each in items)
        about, unasked = "all instances are to be deleted", "exo delete --all --yes"
        question = f"This takes off {names}, and their chats end. Go on?"
        confirm.ask(host.console, question, about=about, unasked=unasked)
    return [str(each["instance_id"]) for each in items]


def _ids(given: list[str], *, every: bool) -> list[str]:
    if every == bool(given):
        fault = "INSTANCE cannot be given with --all" if every else "missing argument 'INSTANCE'"
        raise UsageError(fault, "exo delete --help")
    words: list[str] = []
    for word in given:
        words += sys.stdin.read().split() if word == "-" else [word]
    for word in words:
        if word.startswith(("runner/", "node/", "task/")):
            raise UsageError(f"{word!a} is no instance", "exo runners -o value=.instance_id | exo delete -")
    ids = list(dict.fromkeys(word.removeprefix("instance/").removeprefix("model/") for word in words))
    if not all(ids):
        raise UsageError("an instance id is empty", "exo runners")
    return ids
