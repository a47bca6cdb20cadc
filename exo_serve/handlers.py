"""Read-only handlers: health, metrics, cluster state and the event stream.

The state and events are passed through from the node. They contain no prompts or completions, which are never logged.
"""

import re
from contextlib import suppress
from typing import Annotated, cast

from pydantic import ConfigDict, Field, WithJsonSchema

from exo_cli import __version__
from exo_cli.api import ConflictError, ExoError, Hint, UsageError, rpc
from exo_serve.apis import ollama, openai
from exo_serve.context import ServerContext
from exo_serve.generation import ChoiceDelta, NodeRequest
from exo_serve.http import Exchange
from exo_serve.metrics import METRICS_CONTENT_TYPE
from exo_serve.redaction import redact_error
from exo_serve.streaming import StreamSerializer, encode_sse, stream_generation
from exo_serve.validation import RequestModel, parse_query

# Well below Prometheus's default scrape timeout of 10 seconds.
STATUS_TIMEOUT_SECONDS = 2.0


async def show_banner(_context: ServerContext, exchange: Exchange) -> None:
    """Respond to the liveness probe that Ollama clients send to `/`."""
    exchange.start_response(200, {"content-type": "text/plain"})
    await exchange.end(b"exo is running\n")


async def show_version(_context: ServerContext, exchange: Exchange) -> None:
    """Report the emulated Ollama API version and the exo version."""
    await exchange.reply(200, {"version": ollama.API_VERSION, "exo_version": __version__})


async def check_health(context: ServerContext, exchange: Exchange) -> None:
    """Respond with 200 if any model is ready, otherwise with 503 and the reason. A guest sees no names."""
    try:
        instances = (await context.node.call(rpc.instances()))["items"]
        ready_models = sorted({instance["model"] for instance in instances if instance["status"] == "ready"})
        reason = None if ready_models else "no model is ready"
    except ExoError as error:
        ready_models = []
        reason = redact_error(exchange, error).message
    names = [] if exchange.caller.is_guest else ready_models
    await exchange.reply(200 if ready_models else 503, {"status": reason or "ready", "models": names})


async def show_metrics(context: ServerContext, exchange: Exchange) -> None:
    """Respond with server and cluster metrics in Prometheus format."""
    try:
        status = (await context.node.call(rpc.status(), deadline_seconds=STATUS_TIMEOUT_SECONDS))["item"]
    except ExoError:
        status = None
    runners: list[rpc.Runner] = []
    if status is not None:
        with suppress(ExoError):
            request = rpc.runners(remote_memory=True)
            runners = (await context.node.call(request, deadline_seconds=STATUS_TIMEOUT_SECONDS))["items"]
    context.metrics.record_runners(runners)
    # Subscriptions to `/events` are generations too, but do not count as running requests.
    running = [generation for generation in context.running.values() if generation.request.method is not rpc.events]
    exchange.start_response(200, {"content-type": METRICS_CONTENT_TYPE})
    await exchange.end(context.metrics.render(running, status))


_MAX_LOG_INDEX = 1 << 52
"""Larger than any real log index, and exactly representable as a double."""


class EventsQuery(RequestModel):
    """Query of `GET /events`. Start after `cursor`, or the index `after` (-1: all records; default: the latest)."""

    model_config = ConfigDict(extra="forbid", json_schema_extra=None)

    after: Annotated[
        int | None,
        Field(ge=-1, le=_MAX_LOG_INDEX),
        WithJsonSchema({"type": "integer", "minimum": -1, "maximum": _MAX_LOG_INDEX}),
    ] = None
    cursor: Annotated[
        str | None, Field(pattern=rpc.CURSOR_PATTERN), WithJsonSchema({"type": "string", "pattern": rpc.CURSOR_PATTERN})
    ] = None


async def show_state(context: ServerContext, exchange: Exchange) -> None:
    """Respond with the committed cluster state. `/events?cursor=INDEX:TERM:CLUSTER_ID` continues it."""
    await exchange.reply(200, (await context.node.call(rpc.state()))["item"])


async def follow_events(context: ServerContext, exchange: Exchange) -> None:
    """Stream committed log records as server-sent events, resuming from `Last-Event-ID` if present."""
    query = exchange.request.query_params.multi_items()
    if last_event_id := exchange.request.headers.get("last-event-id"):
        if not re.fullmatch(rpc.CURSOR_PATTERN, last_event_id):
            raise UsageError(
                "Last-Event-ID must be a cursor, INDEX:TERM:CLUSTER_ID",
                Hint.advice("to resume from an index, request /events?after=INDEX without the header"),
            )
        query = [(name, value) for name, value in query if name not in EventsQuery.model_fields]
        query.append(("cursor", last_event_id))
    start = parse_query(query, EventsQuery)
    await exchange.read_body()  # Required before a stream can watch for a disconnect.
    if exchange.request.method == "HEAD":  # the stream would never end
        exchange.start_response(200, {"content-type": RecordSerializer.content_type})
        await exchange.end()
        return
    params = cast("rpc.EventsParams", {"follow": True, **start.model_dump(exclude_none=True)})
    with context.open_generation("events-", NodeRequest(rpc.events, [params])) as generation:
        await stream_generation(exchange, generation, RecordSerializer())


class RecordSerializer(StreamSerializer):
    """Serializes log records as server-sent events. Their IDs are cursors."""

    def __init__(self) -> None:
        self._cursor: str | None = None

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        """Serialize a log record, or the initial comment that gives the starting index."""
        event = cast("rpc.RecordEvent", piece.event)
        self._cursor = event["cursor"]
        if event["type"] == "record":
            return f"id: {self._cursor}\n".encode() + encode_sse({**event["record"], "cursor": self._cursor})
        warning = f": warning: {event['warning']}\n" if "warning" in event else ""
        return f": after {event['after']}\n{warning}\n".encode()

    def serialize_error(self, error: ExoError) -> bytes:
        """Serialize an error in OpenAI format. Browsers reconnect with the last ID, which must fail if it expired."""
        id_line = f"id: {self._cursor}\n" if isinstance(error, ConflictError) and self._cursor else ""
        return id_line.encode() + openai.encode_stream_error(error)
