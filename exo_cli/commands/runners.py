"""`exo runners`: list, diagnose, restart and forget runner processes, and print their logs."""

import re
from collections.abc import Iterable
from typing import Annotated

import typer

from exo_cli.api import EndpointOption, HeadersOption, Host, OutputOption, normalize_model_name
from exo_cli.cmdutil.watch_option import RECONNECT_SECONDS, ReconnectOption, TimeoutOption, WatchOption, watch_resource
from exo_cli.engine.core.errors import ExoError, UsageError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import replay, views
from exo_cli.ui.console import Format, sanitize
from exo_cli.ui.runner_summary import summarize_runners

app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)

WhyOption = Annotated[bool, typer.Option("--why", help="Explain what blocks each runner (same as exo runners why).")]
RunnerArgument = Annotated[
    str, typer.Argument(metavar="RUNNER", help="Model, host name, or runner or instance ID or prefix.")
]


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
        _print_runners(Host.of(ctx), watch, reconnect_timeout)
    elif watch or reasons:
        option = "--watch" if watch else "--why"
        raise UsageError(f"{option} cannot be used with {ctx.invoked_subcommand}", f"exo runners {option}")


app.command("list", help="List runners (same as exo runners).")(runners)


def _print_runners(host: Host, watching: bool, reconnect_seconds: float) -> None:
    """List or watch the runners, and warn about those in a degraded mode (a fallback, such as having no GPU)."""
    if watching:
        watch_resource(host, views.RUNNER, "runners", reconnect_seconds)  # does not return
    reply = host.call(rpc.runners())
    if host.prints_default_table:
        for item in reply["items"]:  # Show host names even in a pipe, where other tables keep the IDs.
            node_id = item.get("node_id")
            error = item.get("error")
            item["node_id"] = node_id and host.console.names.substitute(node_id)
            item["error"] = error and host.console.names.substitute(error)
    host.show_list(views.RUNNER, reply, "no runners")
    if note := reply.get("note"):
        host.console.warning(note, "exo status")
    if not host.prints_items:
        _print_fallbacks(host, [fallback for item in reply["items"] for fallback in item.get("fallbacks", ())])


def _print_fallbacks(host: Host, fallbacks: list[rpc.Fallback]) -> None:
    for line in views.format_fallback_warnings(fallbacks):
        host.console.info(line)


@app.command()
def why(
    ctx: typer.Context,
    subject: Annotated[
        str, typer.Argument(metavar="ID", help="A runner, instance, model or node.", show_default="all")
    ] = "",
    output: OutputOption = None,
    endpoint: EndpointOption = None,
    rules: Annotated[bool, typer.Option("--rules", help="List each planner rule, and what blocks it.")] = False,
) -> None:
    """Explain what each runner is doing or waiting for."""
    host = Host.of(ctx)
    reply = host.call(rpc.why(id=_normalize_selector(subject)))
    if not host.allows_summary:  # JSON, names or --fields
        host.show_list(replay.PLANNER_REASON, reply)
    elif not reply["items"]:
        host.console.info("no model is placed")
    else:
        _print_reasons(host, reply["items"], list_rules=rules)


def _print_reasons(host: Host, reasons: list[rpc.Reason], *, list_rules: bool) -> None:
    if list_rules:
        lines: Iterable[str] = replay.format_planner_reasons(reasons)
    else:
        lines = summarize_runners(reasons, *_fetch_runners_and_instances(host))
    for line in lines:
        if host.format is Format.TABLE and host.console.on_terminal:
            host.console.prose(sanitize(host.console.names.substitute_message(line)))
        else:
            host.console.data(sanitize(line))


def _fetch_runners_and_instances(host: Host) -> tuple[list[rpc.Runner], list[rpc.Instance]]:
    with host.connect() as client:
        return client.call(rpc.runners())["items"], client.call(rpc.instances())["items"]


def _normalize_selector(subject: str) -> str:
    """Strip a resource prefix such as `runner/`, and make the path of a model absolute."""
    return normalize_model_name(re.sub("^(runner|instance|node)/", "", subject))


@app.command()
def logs(
    ctx: typer.Context,
    runner: RunnerArgument,
    lines: Annotated[int, typer.Option("--lines", "-n", min=0, help="Number of recent lines to show.")] = 50,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream new lines.")] = False,
    endpoint: EndpointOption = None,
) -> None:
    """Print a runner's logs."""
    host = Host.of(ctx)
    with host.connect_to_latest_log() as client:
        runner_id = _normalize_selector(runner)
        has_output = False
        for event in client.stream(rpc.runner_logs(runner_id=runner_id, lines=lines, follow=follow)):
            if event.get("type") == "line":
                has_output = True
                host.console.text(f"{event.get('text', '')}\n")
            elif event.get("type") == "selected":  # RUNNER matches several ranks, and the node has picked one.
                host.console.info(f"showing {event['runner_id']}; other ranks: {', '.join(event['others'])}")
    if not has_output:
        host.console.info("no log output")


@app.command()
def restart(
    ctx: typer.Context,
    runner: RunnerArgument,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the instance is ready.")] = True,
    timeout: TimeoutOption = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Restart the runners of an instance.

    The ranks of an instance form one group, so they all restart.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        try:
            reply = client.call(rpc.restart(runner_id=_normalize_selector(runner), **host.command_metadata()))
        except ExoError as error:
            # If RUNNER is ambiguous, suggest restarting each match separately, so that a replica stays available.
            if isinstance(candidates := error.details.get("candidates"), list):
                error.hints = tuple(f"exo runners restart {quote(candidate)}" for candidate in candidates)
            raise
        if wait:
            instance_id = str(reply["item"].get("instance_id"))
            reply["item"] = host.wait_instance(client, instance_id, "ready", timeout)
            _print_fallbacks(host, reply["item"].get("fallbacks", []))
    kind = views.RUNNER if "runner_id" in reply["item"] else views.INSTANCE  # Waiting yields an instance.
    host.show_outcome(kind, reply, f"restarted {reply['item'].get('instance_id')}")


@app.command()
def forget(
    ctx: typer.Context, runner: RunnerArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Remove a runner whose node is lost or unresponsive."""
    host = Host.of(ctx)
    host.show_item(
        views.RUNNER, host.call(rpc.forget(runner_id=_normalize_selector(runner), **host.command_metadata()))
    )
