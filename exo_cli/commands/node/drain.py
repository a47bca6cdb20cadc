"""`exo node drain` and `uncordon`."""

from functools import partial
from typing import Annotated

import typer

from exo_cli.api import (
    EndpointOption,
    Host,
    InfeasibleError,
    OutputOption,
    WaitTimeoutError,
)
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import sanitize

NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="Node name, ID or ID prefix.")]


def drain(
    ctx: typer.Context,
    node: NodeArgument,
    timeout: Annotated[
        float,
        typer.Option(metavar="TIME", help="Time allowed for migration and for requests to finish.", show_default="10m"),
    ] = 600.0,
    force: Annotated[
        bool, typer.Option("--force", help="Delete instances left at the timeout, even if they fit nowhere else.")
    ] = False,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Cordon a node and migrate its instances to other nodes.

    Each instance stops only after its replacement is ready and its running requests finish. If you interrupt this
    command, the node stays cordoned and the migration continues.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        stream = client.stream(
            rpc.drain(
                node_id=node.removeprefix("node/"), timeout_seconds=timeout, force=force, **host.command_metadata()
            )
        )
        try:
            reply = host.follow(stream, partial(_on_drain_event, host))
        except (InfeasibleError, WaitTimeoutError) as error:
            error.message = host.console.names.substitute(error.message)
            raise
    host.show_outcome(views.NODE, reply, f"drained {reply['item']['node_id']}")


def _on_drain_event(host: Host, event: rpc.ProgressEvent) -> None:
    """Show a drain's progress. Once the node is cordoned, announce that, and make Ctrl-C say that it stays so."""
    if event.get("type") == "cordoned":
        name = sanitize(str((event.get("item") or {}).get("node_id")))
        host.interrupt_message = (
            f"interrupted; node {name} stays cordoned and keeps draining"
            f" (exo node drain {name} waits for it, exo node uncordon {name} cancels it)"
        )
        host.console.step(f"node {name} is cordoned: it accepts no new instances")
    host.show_progress(event)


def uncordon(
    ctx: typer.Context,
    node: NodeArgument,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
    reset_limits: Annotated[
        bool, typer.Option("--reset-limits", help="Also drop the limits that exo set when its memory ran out.")
    ] = False,
) -> None:
    """Allow placement on a node again. Migrated instances do not move back."""
    host = Host.of(ctx)
    with host.connect_to_latest_log() as client:
        request = rpc.uncordon(node_id=node.removeprefix("node/"), reset_limits=reset_limits, **host.command_metadata())
        reply = client.call(request)
    host.show_outcome(views.NODE, reply, f"uncordoned {reply['item']['node_id']}")
