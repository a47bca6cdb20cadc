"""`exo state`: the state of the cluster as it is kept, now or at an earlier record."""

from typing import Annotated, Literal

import typer

from exo_cli.api import EndpointOption, Host, NotFoundError, UsageError
from exo_cli.engine.core.lib.json_values import at

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def state(
    ctx: typer.Context,
    path: Annotated[
        str, typer.Argument(metavar="PATH", help="Only what stands there, as .instances.", show_default="all of it")
    ] = "",
    index: Annotated[
        int | None,
        typer.Option(
            "--at", metavar="INDEX", help="As it was at this record; negative: from the end.", show_default="now"
        ),
    ] = None,
    output: Annotated[Literal["json"], typer.Option("--output", "-o", help="It is always JSON.")] = "json",
    endpoint: EndpointOption = None,
) -> None:
    """Print the state of the cluster as JSON, as its events add up to it.

    An earlier one is folded from the log on this machine, for which no node has to run.
    """
    host = Host.of(ctx)
    if index is None:
        with host.connect() as client:
            whole = client.call("state")["item"]
    else:
        whole = _state_at(host, index)
    part = at(whole, path)
    if part is None:
        raise NotFoundError(f"nothing stands at {path!a} in the state", "exo state")
    host.console.document(part)


def _state_at(host: Host, index: int) -> object:
    """Raises UsageError, NotFoundError: the log is elsewhere, or does not have it."""
    from exo_cli.engine.replay import replay

    if host.endpoint.socket_path != str(host.config.control_socket):
        raise UsageError("--at reads the log of this machine, not of another node", "exo state --at INDEX")
    log = host.config.log
    if not log.exists():
        raise NotFoundError(f"there is no log on this machine yet ({log})", "exo node start --detach")
    return at(replay(str(log), at=index, cache=host.config.sidecars), "item.state")
