"""`exo events`: print the event log as JSON lines, or run a command for each event."""

import json
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from datetime import datetime
from typing import Annotated, Literal, get_args

import typer

from exo_cli.api import ConflictError, EndpointOption, FailedError, Host, NotFoundError, UsageError
from exo_cli.cmdutil.log_position import parse_position
from exo_cli.cmdutil.watch_option import RECONNECT_SECONDS, ReconnectOption
from exo_cli.engine.client.watch_client import ReconnectingClient
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.event_cursor import parse_cursor

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def events(
    ctx: typer.Context,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream new events until interrupted.")] = False,
    types: Annotated[
        list[str] | None, typer.Option("--type", metavar="TYPE", help="Filter by event type; repeatable.")
    ] = None,
    after: Annotated[
        str | None,
        typer.Option(
            metavar="CURSOR|TIME",
            help="Start after this cursor, log index or time (e.g. 20:21, or 10m for 10 minutes ago).",
            show_default="the oldest record; with --follow, now",
        ),
    ] = None,
    command: Annotated[
        str | None, typer.Option("--exec", metavar="COMMAND", help="Pipe each event to COMMAND instead of printing it.")
    ] = None,
    rewind: Annotated[
        bool, typer.Option("--rewind", help="If a partition undoes events, warn and resume at the last shared record.")
    ] = False,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: Annotated[
        Literal["json", "jsonl"], typer.Option("--output", "-o", help="Output format (always JSON lines).")
    ] = "jsonl",
    endpoint: EndpointOption = None,
) -> None:
    """Print cluster events as JSON lines.

    Events are the records of the event log, which does not store prompts or responses. The --exec command is split by
    shell rules but runs without a shell, and receives event data only on stdin.

    Each event has a cursor to resume from. If its history has been replaced, as on the losing side of a partition, the
    command exits with code 11 (cursor_expired). List the state again, and continue from there.
    """
    host = Host.of(ctx)
    _check_types(types or [])
    hook_argv = None if command is None else _parse_exec_command(command)

    cursor = parse_cursor(after or "")
    after_index, after_time = (cursor.last_index, None) if cursor else _parse_after(after)
    params = rpc.EventsParams(
        follow=follow,
        after=after_index,
        after_time=None if after_time is None else after_time.isoformat(),
        cursor=after if cursor else None,
        whole=after is None and not follow,
        types=types or None,
    )

    n_failed = 0
    with host.connect() as client:
        reconnecting_client = ReconnectingClient(client, host.console.info, reconnect_timeout)
        for record in _stream_records(host, reconnecting_client, params, rewind=rewind):
            if hook_argv is None:
                host.console.json_line(record)
            elif not _run_event_hook(host, hook_argv, record):
                n_failed += 1
    if hook_argv and n_failed:
        raise FailedError(f"{hook_argv[0]} failed for {format_count(n_failed, 'event')}", "exo events --help")


def _stream_records(
    host: Host, client: ReconnectingClient, params: rpc.EventsParams, *, rewind: bool
) -> Iterator[JsonObject]:
    """Yield each record with its cursor. Raises ConflictError if the cursor expires and cannot be rewound."""
    while True:
        try:
            for event in client.stream(rpc.events(**params)):
                if warning := event.get("warning"):
                    host.console.warning(warning)
                if event.get("type") == "record":
                    yield {**event["record"], "cursor": event["cursor"]}
        except ConflictError as error:
            shared_cursor = error.details.get("shared_cursor")
            if not (rewind and shared_cursor):
                raise
            host.console.warning(f"the events after {shared_cursor} were undone; resuming there, so some may repeat")
            params = {**params, "cursor": str(shared_cursor)}
        else:
            return


def _parse_after(after: str | None) -> tuple[int | None, datetime | None]:
    """Parse --after into (log index, time), of which at most one is set. Raises UsageError."""
    try:
        start = None if after is None else parse_position(after, "--after")
    except UsageError as error:
        raise UsageError(error.message.replace("(expected ", "(expected a cursor, "), "exo events --help") from None
    if isinstance(start, datetime):
        return None, start
    if start is not None and start < -1:
        raise UsageError(f"--after: {start} is not a log index or -1", "exo events --after 10m")
    return start, None


def event_types() -> list[str]:
    """Return the names of all event types."""
    from exo_cli.engine.core.events import Event

    event_union = get_args(Event)[0]  # Event is Annotated[union, discriminator].
    return [event_class.__name__ for event_class in get_args(event_union)]


def _check_types(types: list[str]) -> None:
    """Raise UsageError for an unknown event type, which would never match."""
    if not types:
        return
    from difflib import get_close_matches

    valid_types = event_types()
    for name in types:
        if name not in valid_types:
            similar = get_close_matches(name, valid_types, n=1) or ["RunnerStatusUpdated"]
            raise UsageError(f"unknown event type {name!a}", f"exo events --type {similar[0]}")


def _parse_exec_command(command: str) -> list[str]:
    """Split the --exec command into argv. Raises UsageError if malformed, NotFoundError if the program is missing."""
    try:
        argv = shlex.split(command)
    except ValueError as error:
        raise UsageError(f"--exec: cannot parse {command!a}: {str(error).lower()}", "exo events --help") from None
    if not argv:
        raise UsageError("--exec: command is empty", "exo events --exec 'jq .event'")
    if shutil.which(argv[0]) is None:
        raise NotFoundError(f"--exec: command not found: {argv[0]!a}", f"command -v {quote(argv[0])}")
    return argv


def _run_event_hook(host: Host, argv: list[str], record: JsonObject) -> bool:
    """Run the --exec command with a record on stdin and return whether it succeeded. Report a nonzero exit."""
    try:
        process = subprocess.run(argv, input=json.dumps(record).encode() + b"\n", check=False)
    except OSError as error:  # e.g. a script without a shebang
        raise FailedError(f"--exec: cannot run {argv[0]}: {error.strerror}", f"head -1 {quote(argv[0])}") from None
    if process.returncode:
        host.console.info(f"{argv[0]} exited with {process.returncode} for record {record['index']}")
    return process.returncode == 0
