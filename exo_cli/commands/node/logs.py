"""`exo node logs`."""

import re
import time
from collections.abc import Iterator
from typing import Annotated

import typer

from exo_cli.api import (
    EndpointOption,
    Format,
    Host,
    NotFoundError,
    OutputOption,
)
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.home.paths import path_error
from exo_cli.schemas import documents
from exo_cli.ui import views

LOG_LINE = views.Kind(
    "LogLine",
    "line",
    "at",
    tuple(views.Column(key.upper(), views.field_formatter(key)) for key in ("at", "level", "source", "text")),
)
_LOG_LINE_PATTERN = re.compile(r"(\d{4}-\d\d-\d\dT\S+Z) ([A-Z]+) ([\w.]+): (.*)")
_POLL_SECONDS = 0.2


def logs(
    ctx: typer.Context,
    node: Annotated[
        str | None, typer.Argument(metavar="NODE", help="Node name, ID or ID prefix.", show_default="the local node")
    ] = None,
    lines: Annotated[int, typer.Option("--lines", "-n", min=0, help="Number of recent lines to show.")] = 50,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream new lines.")] = False,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Print the logs of any node in the cluster.

    The local node's logs are available even when it is stopped. In JSON output each line has a time, level and source,
    except traceback lines, which have only text.
    """
    host = Host.of(ctx)
    if node or host.selected_endpoint:
        log_lines = _stream_node_logs(host, node, lines, follow)
    else:
        log_lines = _read_local_logs(host, lines, follow)
    is_plain_text = host.allows_summary
    if not is_plain_text and not follow:
        host.show_list(LOG_LINE, {"items": [_parse_log_line(line) for line in log_lines]})
        return
    for line in log_lines:
        if is_plain_text:
            host.console.text(f"{line}\n")
        elif host.format is Format.JSON:  # a single JSON document cannot be streamed
            host.show_json_lines([_parse_log_line(line)])
        else:
            host.show_list(LOG_LINE, {"items": [_parse_log_line(line)]})
            host.headers = False  # Print the header only above the first line.


def _parse_log_line(line: str) -> documents.LogLine:
    """Split a log line into time, level, source and text. Unstructured lines have only text."""
    match = _LOG_LINE_PATTERN.fullmatch(line)
    if match is None:
        return {"at": None, "level": None, "source": None, "text": line}
    at, level, source, text = match.groups()
    return {"at": at, "level": level, "source": source, "text": text}


def _stream_node_logs(host: Host, node: str | None, count: int, follow: bool) -> Iterator[str]:
    """Yield log lines over RPC from the connected node, or through it from another node."""
    node_id = node and node.removeprefix("node/")
    with host.connect() as client:
        for event in client.stream(rpc.node_logs(node_id=node_id, lines=count, follow=follow)):
            if event.get("type") == "line":
                yield str(event.get("text"))


def _read_local_logs(host: Host, count: int, follow: bool) -> Iterator[str]:
    """Yield the last `count` lines of the local log file, and with `follow` each new one. Needs no running node."""
    from exo_cli.engine.system.filesystem.log_files import read_lines_after  # imported lazily for start-up time

    path = host.paths.output
    try:
        lines, position = read_lines_after(path, None, include_partial=not follow)
        if position is None:
            raise NotFoundError(f"no node has run on this machine yet ({path})", "exo node start --detach")
        if count:
            yield from lines[-count:]
        while follow:
            time.sleep(_POLL_SECONDS)
            lines, position = read_lines_after(path, position)
            yield from lines
    except OSError as error:
        raise path_error(path, error, "cannot read") from None
