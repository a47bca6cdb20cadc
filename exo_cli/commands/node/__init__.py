"""`exo node`: the command group, with `list` and `show`."""

from typing import Annotated

import typer

from exo_cli.api import EndpointOption, HeadersOption, Host, OutputOption
from exo_cli.cmdutil.watch_option import RECONNECT_SECONDS, ReconnectOption, WatchOption, watch_resource
from exo_cli.commands.node import drain, logs, restart, service, start
from exo_cli.commands.node.options import with_node_options
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views

app = typer.Typer(
    help="Start, stop and inspect nodes.", rich_markup_mode=None, add_completion=False, no_args_is_help=True
)
app.command()(start.start)
app.command()(start.stop)
app.command("restart")(with_node_options(restart.restart, start.start, "strict"))


@app.command("list")
def list_nodes(
    ctx: typer.Context,
    watch: WatchOption = False,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List the nodes of the cluster."""
    host = Host.of(ctx)
    if watch:
        watch_resource(host, views.NODE, "nodes", reconnect_timeout)  # does not return
    host.show_list(views.NODE, host.call(rpc.nodes()), "no nodes")


@app.command()
def show(
    ctx: typer.Context,
    node: Annotated[
        str | None,
        typer.Argument(metavar="NODE", help="Node name, ID or ID prefix.", show_default="the connected node"),
    ] = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Show the details of a node."""
    host = Host.of(ctx)
    host.show_item(views.NODE, host.call(rpc.node(node_id=node and node.removeprefix("node/"))))


app.command()(logs.logs)
app.command()(drain.drain)
app.command()(drain.uncordon)
app.add_typer(service.build_service_app(start.start), name="service")
