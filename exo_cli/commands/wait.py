"""`exo wait`: wait for instances, runners, nodes or tasks to reach a condition."""

from typing import Annotated

import typer

from exo_cli.api import EndpointOption, Format, HeadersOption, Host, OutputOption, normalize_model_name
from exo_cli.cmdutil.watch_option import RECONNECT_SECONDS, ReconnectOption
from exo_cli.engine.client.watch_client import ReconnectingClient
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import sanitize
from exo_cli.ui.table import Role

IDLE_TIMEOUT_SECONDS = 300.0

app = typer.Typer(rich_markup_mode=None, add_completion=False)
WAIT_RESULT = views.Kind(
    "WaitTarget",
    "target",
    "target",
    (
        views.Column("TARGET", views.field_formatter("target")),
        views.Column("STATUS", views.field_formatter("status")),
        views.Column("PROGRESS", views.field_formatter("progress"), role=Role.MESSAGE),
    ),
)
TARGET_KINDS = ("Instance", "Runner", "Task", "Node")


@app.command()
def wait(
    ctx: typer.Context,
    targets: Annotated[
        list[str],
        typer.Argument(
            metavar="TARGET",
            help="instance/ID, runner/ID, task/ID, node/NAME, rollout/MODEL, an ID prefix or a model name.",
        ),
    ],
    goal: Annotated[
        str, typer.Option("--for", metavar="WHAT", help="Condition: ready, running, created, deleted, or PATH=VALUE.")
    ] = "ready",
    every: Annotated[bool, typer.Option("--all/--any", help="Wait for all targets, or for any one.")] = True,
    must_exist: Annotated[bool, typer.Option("--must-exist", help="Exit with 3 if a target does not exist.")] = False,
    timeout: Annotated[
        float | None,
        typer.Option(
            metavar="TIME",
            help="Maximum total time to wait (e.g. 90s, 5m); 0 checks once and exits with 8 if unmet.",
            show_default="5m without progress",
        ),
    ] = None,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Wait for resources to reach a condition.

    An instance is ready when all its runners are serving, a model when any rollout of it has also finished, and a node
    when it accepts new work. PATH=VALUE matches a field of the target's JSON output, e.g. status=loading. Targets need
    not exist yet, and a condition counts even if it holds only briefly.

    Exits with 7 and the reason as soon as a target can no longer reach the condition, or with 6 on timeout.
    """
    host = Host.of(ctx)
    goal = goal.removeprefix("condition=")  # --for=condition=Ready, as in kubectl
    if "=" in goal:
        field_path = goal.partition("=")[0].removeprefix(".")
        _check_paths([field_path], targets)
    else:
        goal = goal.lower()
    if host.path:  # -o value=PATH
        _check_paths([host.path], targets)
    params: rpc.WaitParams = {
        "targets": list(dict.fromkeys(map(normalize_model_name, targets))),
        "for": goal,
        "any": not every,
        "must_exist": must_exist,
        "timeout_seconds": timeout,
        "idle_seconds": IDLE_TIMEOUT_SECONDS if timeout is None else None,
    }
    if host.console.shows_bars:  # Progress bars need the progress of each node.
        params["per_node"] = True
    with host.connect(timeout_seconds=timeout) as client:
        reply = host.follow(ReconnectingClient(client, host.console.info, reconnect_timeout).stream(rpc.wait(**params)))
    if host.format is Format.NAME:
        for item in reply["items"]:
            host.console.data(sanitize(str(item["target"])))
    else:
        host.show_list(WAIT_RESULT, reply)


def _check_paths(paths: list[str], targets: list[str]) -> None:
    """Raise UsageError for a field path that none of the targets' resource kinds has, since it could never match."""
    from exo_cli.schemas import get_kind_fields
    from exo_cli.ui.output import validate_fields

    named_kinds = {target.partition("/")[0].capitalize() for target in targets}
    has_bare_name = not named_kinds.issubset(TARGET_KINDS)  # A target without `KIND/` could be of any kind.
    candidate_kinds = [kind for kind in TARGET_KINDS if has_bare_name or kind in named_kinds]
    fields = {field: None for kind in candidate_kinds for field in get_kind_fields(kind)}
    validate_fields(paths, ["target", "status", *fields], "exo wait --help")
