"""`exo state`: print the cluster state, now or at an earlier log index."""

from typing import Annotated, Literal

import typer

from exo_cli.api import EndpointOption, Host, NotFoundError, UsageError
from exo_cli.cmdutil.log_position import parse_stop_point
from exo_cli.engine.core.lib.json_values import get_json_path
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.home.paths import is_missing
from exo_cli.engine.system.waits import waiting_for

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def state(
    ctx: typer.Context,
    path: Annotated[
        str, typer.Argument(metavar="PATH", help="Path to print, e.g. .instances.", show_default="the whole state")
    ] = "",
    at: Annotated[
        str | None,
        typer.Option(
            "--at",
            metavar="INDEX|TIME",
            help="Log index (-1 is the last) or time (e.g. 20:21, or 10m for 10 minutes ago).",
            show_default="now",
        ),
    ] = None,
    output: Annotated[Literal["json"], typer.Option("--output", "-o", help="Output format (always JSON).")] = "json",
    endpoint: EndpointOption = None,
) -> None:
    """Print the cluster state as JSON.

    With --at, the state is rebuilt from the local event log, which does not require a running node.
    """
    host = Host.of(ctx)
    if at is None:
        document: object = host.call(rpc.state())["item"]
    else:
        document = _replay_state(host, parse_stop_point(at, "--at"))
    value = get_json_path(document, path)
    if value is None:
        raise NotFoundError(f"path {path!a} not found in the state", "exo state")
    host.console.document(value)


@waiting_for("the log to be replayed")
def _replay_state(host: Host, at: int | str) -> object:
    """Return the state at a log index or time by replaying the local log. Raises UsageError or NotFoundError."""
    from exo_cli.engine.replay import replay

    if host.endpoint.socket_path != str(host.paths.control_socket):
        raise UsageError("--at reads the local event log and cannot target another node", "exo state --at INDEX")
    log = host.paths.find_replay_log()
    if is_missing(log):
        raise NotFoundError(f"no event log on this machine yet ({log})", "exo node start --detach")
    result = replay(str(log), at=at, cache=host.paths.sidecars, warn=host.console.warning)
    return get_json_path(result, "item.state")
