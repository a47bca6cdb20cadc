"""`exo wait TARGET...`: until instances, runners, nodes or tasks are as they should be, or never will be."""

from typing import Annotated

import typer

from exo_cli.api import EndpointOption, Format, HeadersOption, Host, OutputOption
from exo_cli.engine.client.watch import Keeping
from exo_cli.ui import views
from exo_cli.ui.console import visible
from exo_cli.watch import RECONNECT_SECONDS, ReconnectOption

app = typer.Typer(rich_markup_mode=None, add_completion=False)
AWAITED = views.Kind(
    "Awaited",
    "target",
    "target",
    (
        views.Column("TARGET", views.shown("target")),
        views.Column("STATUS", views.shown("status")),
        views.Column("PROGRESS", views.shown("progress"), elastic=True),
    ),
)
FIELDS = ("Instance", "Runner", "Task", "Node")


@app.command()
def wait(
    ctx: typer.Context,
    targets: Annotated[
        list[str],
        typer.Argument(
            metavar="TARGET",
            help="instance/ID, runner/ID, task/ID, node/NAME, the beginning of an id, or a model's name.",
        ),
    ],
    goal: Annotated[
        str, typer.Option("--for", metavar="WHAT", help="ready, running, created, deleted, or PATH=VALUE.")
    ] = "ready",
    every: Annotated[bool, typer.Option("--all/--any", help="Whether all of them have to be so, or one.")] = True,
    must_exist: Annotated[bool, typer.Option("--must-exist", help="What is not there is an error, with 3.")] = False,
    timeout: Annotated[
        float,
        typer.Option(
            metavar="TIME",
            help="How long, as 90s, 5m or 1h; 0 looks once, and ends with 8 if it is not so.",
            show_default="5m",
        ),
    ] = 300.0,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Wait until things are as they should be.

    An instance is ready when every one of its runners answers, a node when it takes new work. PATH=VALUE is compared
    with what -o json shows of the thing, as in status=loading. What is not there yet is waited for. What was so for a
    moment counts.

    Ends with 7 and the reason as soon as a target cannot become so any more, and with 6 when the time is over.
    """
    host = Host.of(ctx)
    goal = goal.removeprefix("condition=")  # --for=condition=Ready, as kubectl has it
    goal = goal if "=" in goal else goal.lower()
    _check_paths([goal.partition("=")[0].removeprefix(".")] if "=" in goal else [], targets)
    _check_paths([host.path] if host.path else [], targets)
    asked = {
        "targets": list(dict.fromkeys(targets)),
        "for": goal,
        "any": not every,
        "must_exist": must_exist,
        "timeout_seconds": timeout,
    }
    with host.connect() as client:
        reply = host.follow(Keeping(client, host.console.say, reconnect_timeout).stream("wait", **asked))
    if host.format is Format.NAME:
        for item in reply["items"]:
            host.console.data(visible(str(item["target"])))
    else:
        host.show_list(AWAITED, reply)


def _check_paths(paths: list[str], targets: list[str]) -> None:
    """Raises UsageError: nothing that is waited for has such a field, so that it would be waited for in vain."""
    if not paths:
        return
    from exo_cli.schemas import fields_in
    from exo_cli.ui.output import check

    kinds = {each.partition("/")[0].capitalize() for each in targets}
    some = [kind for kind in FIELDS if kind in kinds] if kinds <= {*FIELDS} else FIELDS  # a model's name says no kind
    known = {field: None for kind in some for field in fields_in(kind)}
    check(paths, ["target", "status", *known], "exo wait --help")
