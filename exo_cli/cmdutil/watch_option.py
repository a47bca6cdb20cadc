"""Shared implementation of `--watch`, and the `--timeout` of the commands that wait for a model."""

from typing import Annotated, NoReturn

import typer

from exo_cli.api import Host
from exo_cli.engine.client.watch_client import RECONNECT_SECONDS, Delta, ListTracker, ReconnectingClient
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import Format

WatchOption = Annotated[bool, typer.Option("--watch", "-w", help="Watch for changes until interrupted.")]
ReconnectOption = Annotated[
    float,
    typer.Option(
        "--reconnect-timeout",
        metavar="TIME",
        help="How long to retry after losing the connection to the node.",
        show_default="1m",
    ),
]
TimeoutOption = Annotated[
    float | None,
    typer.Option(metavar="TIME", help="Maximum total time to wait (e.g. 5m).", show_default="10m without progress"),
]
__all__ = ["RECONNECT_SECONDS", "ReconnectOption", "TimeoutOption", "WatchOption", "watch_resource"]


def watch_resource(host: Host, kind: views.Kind, resource: str, reconnect_seconds: float) -> NoReturn:
    """Watch a resource list until interrupted: redraw the table on a terminal, or print each change to a pipe."""
    tracker = ListTracker(kind.key)
    with host.connect() as client:
        reconnecting_client = ReconnectingClient(client, host.console.info, reconnect_seconds)
        for event in reconnecting_client.stream(rpc.watch(what=resource)):
            if event.get("type") != "changed":
                continue
            deltas = tracker.update(event)
            if host.format is Format.TABLE and host.console.on_terminal:
                host.console.clear_screen()
                host.show_list(kind, event, f"no {resource}")
            else:
                _print_deltas(host, kind, deltas)
    raise UnavailableError("the node closed the watch stream", "exo node show")


def _print_deltas(host: Host, kind: views.Kind, deltas: list[Delta]) -> None:
    """Print the changes as JSON lines, or as table rows under a header that is printed only once."""
    if host.json_output:
        host.show_json_lines(_select_delta_fields(host, delta)._asdict() for delta in deltas)
        return
    rows = [_mark_gone(delta.object) if delta.type == "DELETED" else delta.object for delta in deltas if delta.object]
    # SYNCED ends a full listing, which gets its header even if it is empty.
    if rows or any(delta.type == "SYNCED" for delta in deltas):
        host.show_list(kind, {"items": rows})
        host.headers = False


def _select_delta_fields(host: Host, delta: Delta) -> Delta:
    """Reduce a delta's object, if it has one, to the fields that `--fields` selects."""
    return delta._replace(object=host.select_fields(delta.object)) if delta.object else delta


def _mark_gone(item: JsonObject) -> JsonObject:
    return {**item, **{key: "gone" for key in ("status", "state", "stage", "phase") if key in item}}
