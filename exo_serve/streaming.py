"""Send a generation as an HTTP response, either streamed or as one JSON document.

The status line is deferred, so a request that fails before its first token (unknown model, prompt too long, queue full)
gets an error status even when streaming. After `KEEP_ALIVE_SECONDS` without output, the stream starts anyway and sends
keep-alives; a later failure becomes its final event.
"""

import json
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import groupby
from typing import Protocol

from exo_cli.api import BadStateError, ExitCode, ExoError
from exo_serve.generation import End, Event, Generation, Item, Piece, unforeseen
from exo_serve.http import Exchange, LeftError

KEEP_ALIVE_SECONDS = 10.0
RETRY_SECONDS = 1
_TEMPORARY = frozenset({429, 503})
_STREAM_HEADERS = {"cache-control": "no-cache", "x-accel-buffering": "no"}
# Error codes take precedence over exit codes. Clients retry 429 and 5xx automatically.
_BY_CODE = {
    "no_key": 401,
    "wrong_key": 401,
    "foreign_page": 403,
    "method_not_allowed": 405,
    "too_slow": 408,
    "too_large": 413,
    "busy": 429,
    "cancelled": 499,
}
_BY_EXIT = {
    ExitCode.USAGE: 400,
    ExitCode.NOT_FOUND: 404,
    ExitCode.INFEASIBLE: 400,  # retrying would not help
    ExitCode.UNAVAILABLE: 503,
    ExitCode.BAD_STATE: 503,
    ExitCode.TIMEOUT: 504,
}


class StreamVoice(Protocol):
    """Serializes one streaming response in an API's wire format. Choices are numbered from 0."""

    kind: str
    """The Content-Type of the stream."""

    @property
    def silence(self) -> bytes:
        """The bytes sent to keep an idle stream open."""

    def begin(self) -> bytes:
        """Serialize the stream's preamble."""

    def piece(self, piece: Piece) -> bytes:
        """Serialize incremental output for one choice."""

    def end(self, end: End) -> bytes:
        """Serialize the final result of one choice."""

    def over(self) -> bytes:
        """Serialize the terminator of a successful stream."""

    def broken(self, error: ExoError) -> bytes:
        """Serialize an error object, followed by the API's stream terminator."""


class Voice(StreamVoice, Protocol):
    """Serializes both streaming and non-streaming responses for one API."""

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """Build the non-streaming response body from all deltas and results."""


Errors = Callable[[int, ExoError], Item]
"""Builds an API's error body from an HTTP status and an error."""


def status_of(error: ExoError) -> int:
    """Map an error to its HTTP status."""
    return _BY_CODE.get(error.code) or _BY_EXIT.get(error.exit_code, 500)


def said(error: ExoError) -> str:
    """Format an error's message and hints as one string."""
    return "\n".join([error.message, *(f"try: {hint}" for hint in error.hints)])


def text_in(pieces: Sequence[Piece], choice: int = 0, kind: str = "chunk") -> str:
    """Concatenate one choice's text deltas of the given kind (`chunk` or `reasoning`)."""
    return "".join(delta.event["text"] for delta in pieces if delta.choice == choice and delta.event["type"] == kind)


def blocks_in(pieces: Sequence[Piece]) -> list[Item]:
    """Convert deltas to ordered content blocks, merging adjacent text of the same type."""
    blocks = list[Item]()
    for kind, events in groupby((delta.event for delta in pieces), key=lambda event: str(event["type"])):
        if kind == "call":
            blocks += events
        else:
            blocks.append({"type": kind, "text": "".join(event["text"] for event in events)})
    return blocks


async def refuse(exchange: Exchange, error: ExoError, errors: Errors) -> None:
    """Send an error response, with Retry-After and Allow headers where they apply."""
    status = status_of(error)
    headers = {"retry-after": str(RETRY_SECONDS)} if status in _TEMPORARY else {}
    if methods := error.details.get("allow"):
        headers["allow"] = str(methods)
    await exchange.reply(status, errors(status, error), headers)


async def answer(exchange: Exchange, generation: Generation, voice: Voice, *, stream: bool) -> None:
    """Run a generation and send its response. Raises any ExoError that occurs before the response starts."""
    if stream:
        await tell(exchange, generation, voice)
    else:
        _begin(exchange, generation)
        await exchange.reply(200, await _whole(generation, voice))


def _begin(exchange: Exchange, generation: Generation) -> None:
    disconnect_error = BadStateError(
        "the client closed its side of the connection before the response was complete", code="cancelled"
    )
    exchange.when_left(partial(generation.abort, disconnect_error))
    generation.begin(exchange.nursery)


async def _whole(generation: Generation, voice: Voice) -> Item:
    all_events = list[Event]()
    while (events := await generation.take()) is not None:
        all_events += events
    deltas = [event for event in all_events if isinstance(event, Piece)]
    return voice.whole(deltas, [event for event in all_events if isinstance(event, End)])


async def tell(exchange: Exchange, generation: Generation, voice: StreamVoice) -> None:
    """Run a generation and stream its output. Raises any ExoError that occurs before the stream starts."""
    _begin(exchange, generation)
    events = await generation.take(KEEP_ALIVE_SECONDS)
    exchange.begin(200, {"content-type": voice.kind, **_STREAM_HEADERS}, voice.begin())
    try:
        while events is not None:
            await exchange.write(b"".join(_said(voice, event) for event in events) or voice.silence)
            events = await generation.take(KEEP_ALIVE_SECONDS)
        final_frame = voice.over()
    except LeftError:
        raise
    except Exception as error:
        final_frame = voice.broken(error if isinstance(error, ExoError) else unforeseen(error))
    await exchange.end(final_frame)


def _said(voice: StreamVoice, event: Event) -> bytes:
    return voice.piece(event) if isinstance(event, Piece) else voice.end(event)


KIND = "text/event-stream"
KEEP_ALIVE = b": keep-alive\n\n"
"""An SSE comment, which clients ignore."""


def event(data: Item, name: str = "") -> bytes:
    """Encode a server-sent event with JSON data and an optional event name."""
    name_line = f"event: {name}\n" if name else ""
    return f"{name_line}data: {json.dumps(data, separators=(',', ':'))}\n\n".encode()


def now_seconds() -> int:
    """Return the current Unix time, as used in OpenAI responses."""
    return int(time.time())  # noqa: TID251 - wall-clock timestamp


def now_text() -> str:
    """Return the current UTC time in RFC 3339 format, as used in Ollama responses."""
    return datetime.fromtimestamp(time.time(), UTC).isoformat().replace("+00:00", "Z")  # noqa: TID251 - timestamp
