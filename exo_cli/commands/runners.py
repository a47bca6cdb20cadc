"""`exo runners`: the runner processes and their states; their logs, a restart, and forgetting a lost one."""

import re
from typing import Annotated

import typer

from exo_cli import watch as exo_cli_watch
from exo_cli.api import EndpointOption, HeadersOption, Host, OutputOption
from exo_cli.engine.core.errors import ExoError, UsageError
from exo_cli.ui import replay, views
from exo_cli.ui.console import visible
from exo_cli.watch import RECONNECT_SECONDS, ReconnectOption, WatchOption

app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)

WhyOption = Annotated[bool, typer.Option("--why", help="Say why nothing happens to them, as exo runners why does.")]
RunnerArgument = Annotated[str, typer.Argument(metavar="RUNNER", help="Its id, or the beginning of it.")]


@app.callback()
def runners(
    ctx: typer.Context,
    watch: WatchOption = False,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    reasons: WhyOption = False,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List the runner processes and their states."""
    if ctx.invoked_subcommand is None and reasons:
        why(ctx)
    elif ctx.invoked_subcommand is None:
        _list(Host.of(ctx), watch, reconnect_timeout)
    elif watch or reasons:
        option = "--watch" if watch else "--why"
        raise UsageError(f"{option} belongs to the list, not to {ctx.invoked_subcommand}", f"exo runners {option}")


@app.command("list")
def list_runners(
    ctx: typer.Context,
    watch: WatchOption = False,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List them; the same as exo runners alone."""
    _list(Host.of(ctx), watch, reconnect_timeout)


def _list(host: Host, is_watched: bool, reconnect_seconds: float) -> None:
    if is_watched:
        exo_cli_watch.watch(host, views.RUNNER, "runners", reconnect_seconds)
    with host.connect() as client:
        host.show_list(views.RUNNER, client.call("runners"), "no runners")


@app.command()
def why(
    ctx: typer.Context,
    subject: Annotated[
        str, typer.Argument(metavar="ID", help="A runner, instance, model or node.", show_default="all of them")
    ] = "",
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Say why nothing happens to runners: the planner's rules, and the one fact that stops each."""
    host = Host.of(ctx)
    with host.connect() as client:
        reply = client.call("why", id=_named(subject))
    if not host.takes_summary:
        host.show_list(replay.REASON, reply)
    elif not reply["items"]:
        host.console.say("no model is placed")
    else:
        for line in replay.reason_lines(reply["items"]):
            host.console.data(line)


def _named(subject: str) -> str:
    """A thing without what kind it is: names of models have a / themselves."""
    return re.sub("^(runner|instance|node|model)/", "", subject)


@app.command()
def logs(
    ctx: typer.Context,
    runner: RunnerArgument,
    lines: Annotated[int, typer.Option("--lines", "-n", min=0, help="How many of the last lines.")] = 50,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on with what comes.")] = False,
    endpoint: EndpointOption = None,
) -> None:
    """Print what a runner's process has printed."""
    host = Host.of(ctx)
    with host.connect() as client:
        runner_id, has_said = runner.removeprefix("runner/"), False
        for event in client.stream("runner_logs", runner_id=runner_id, lines=lines, follow=follow):
            if event.get("type") == "line":
                has_said = True
                host.console.text(f"{event.get('text', '')}\n")
    if not has_said:
        host.console.say("it has printed nothing")


@app.command()
def restart(
    ctx: typer.Context,
    runner: Annotated[str, typer.Argument(metavar="RUNNER", help="The id of a runner or of its instance, or a model.")],
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Whether to wait until it is ready again.")] = True,
    timeout: Annotated[float, typer.Option(metavar="TIME", help="How long to wait.", show_default="10m")] = 600.0,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Start the runners of an instance afresh.

    The ranks of an instance work as one group, so all of them restart.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        try:
            reply = client.call("restart", runner_id=_named(runner), **host.command())
        except ExoError as error:
            # One after another, so that somebody answers meanwhile.
            if isinstance(candidates := error.details.get("candidates"), list):
                error.hints = tuple(f"exo runners restart {each}" for each in candidates)
            raise
        if wait:
            instance_id = str(reply["item"].get("instance_id"))
            reply["item"] = host.wait_instance(client, instance_id, "ready", timeout)
    if host.takes_summary:
        host.console.data(f"restarted {visible(str(reply['item'].get('instance_id')))}")
    else:
        host.show_item(views.RUNNER if "runner_id" in reply["item"] else views.INSTANCE, reply)


@app.command()
def forget(
    ctx: typer.Context, runner: RunnerArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Strike a runner whose node is gone or silent from the list."""
    host = Host.of(ctx)
    with host.connect() as client:
        reply = client.call("forget", runner_id=runner.removeprefix("runner/"), **host.command())
        host.show_item(views.RUNNER, reply)
