"""`exo tasks`: list running and finished requests; show and cancel running ones."""

from typing import Annotated

import typer

from exo_cli.api import EndpointOption, HeadersOption, Host, OutputOption, UsageError
from exo_cli.cmdutil.watch_option import RECONNECT_SECONDS, ReconnectOption, WatchOption, watch_resource
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import sanitize
from exo_cli.ui.requests import FINISHED_TASK

app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)

TaskArgument = Annotated[str, typer.Argument(metavar="TASK", help="Task ID or ID prefix.")]
FinishedOption = Annotated[
    bool, typer.Option("--finished", help="List finished requests with their times and token counts.")
]
LastOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=1,
        max=rpc.MAX_FINISHED_TASKS,
        help="List the last N finished requests.",
        show_default=str(rpc.DEFAULT_FINISHED_TASKS),
    ),
]


@app.callback()
def tasks(
    ctx: typer.Context,
    finished: FinishedOption = False,
    last: LastOption = None,
    watch: WatchOption = False,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List the running or finished requests on all nodes.

    A finished request has four phases: load (waiting for a ready instance), queue, prefill and decode. exo replay --why
    TASK compares them with the model's usual times. If a request prefilled its history again, MISS gives the cause.
    LOOP says whether its reasoning or its answer was ended for repeating itself.
    """
    if ctx.invoked_subcommand is None:
        _print_tasks(Host.of(ctx), watch, reconnect_timeout, finished=finished, last=last)
    elif watch:
        raise UsageError(f"--watch cannot be used with {ctx.invoked_subcommand}", "exo tasks --watch")
    elif finished or last:
        raise UsageError(f"--finished and --last cannot precede {ctx.invoked_subcommand}", "exo tasks --finished")


app.command("list", help="List running or finished requests (same as exo tasks).")(tasks)


def _print_tasks(host: Host, watching: bool, reconnect_seconds: float, *, finished: bool, last: int | None) -> None:
    """List the finished requests if `finished` or `last` is set. Otherwise list or watch the running ones."""
    if finished or last:
        if watching:
            raise UsageError(
                "--watch cannot be used with --finished or --last", "exo events --follow --type TaskStatusUpdated"
            )
        listing = host.call(rpc.finished_tasks(last=last or rpc.DEFAULT_FINISHED_TASKS), deadline_seconds=60)
        if note := listing.get("note"):
            host.console.info(note)
        host.show_list(FINISHED_TASK, listing, "no finished tasks")
        return
    if watching:
        watch_resource(host, views.TASK, "tasks", reconnect_seconds)  # does not return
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
    if not host.allows_summary:  # The user asked for a format such as JSON, or for --fields.
        host.show_item(views.TASK, reply)
