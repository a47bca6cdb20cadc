"""`exo tasks`: list, show and cancel running requests."""

from typing import Annotated

import typer

from exo_cli.api import EndpointOption, HeadersOption, Host, OutputOption, UsageError
from exo_cli.cmdutil.watch_option import RECONNECT_SECONDS, ReconnectOption, WatchOption, watch_resource
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import sanitize

app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)

TaskArgument = Annotated[str, typer.Argument(metavar="TASK", help="Task ID or ID prefix.")]


@app.callback()
def tasks(
    ctx: typer.Context,
    watch: WatchOption = False,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List the running requests on all nodes."""
    if ctx.invoked_subcommand is None:
        _print_tasks(Host.of(ctx), watch, reconnect_timeout)
    elif watch:
        raise UsageError(f"--watch cannot be used with {ctx.invoked_subcommand}", "exo tasks --watch")


@app.command("list")
def list_tasks(
    ctx: typer.Context,
    watch: WatchOption = False,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List running requests (same as exo tasks)."""
    _print_tasks(Host.of(ctx), watch, reconnect_timeout)


def _print_tasks(host: Host, watching: bool, reconnect_seconds: float) -> None:
    if watching:
        watch_resource(host, views.TASK, "tasks", reconnect_seconds)
    reply = host.call(rpc.tasks())
    if reply["silent"]:
        host.console.info(f"no response from {', '.join(map(str, reply['silent']))}")
    host.show_list(views.TASK, reply, "no tasks")


@app.command()
def show(ctx: typer.Context, task: TaskArgument, output: OutputOption = None, endpoint: EndpointOption = None) -> None:
    """Show the details of a task."""
    host = Host.of(ctx)
    host.show_item(views.TASK, host.call(rpc.task(task_id=task.removeprefix("task/"))))


@app.command()
def cancel(
    ctx: typer.Context, task: TaskArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Cancel a task and notify its client."""
    host = Host.of(ctx)
    reply = host.call(rpc.cancel_task(task_id=task.removeprefix("task/")))
    host.console.info(f"cancelled {sanitize(str(reply['item']['task_id']))}")
    if not host.allows_summary:
        host.show_item(views.TASK, reply)
