"""Server-sent events, as the APIs of OpenAI and Anthropic stream them, and the dates that answers have.

From a generation to an HTTP answer: as a stream with one end, or as one document. The words are the API's own.

The status is decided late: a request that fails before its first word (no such model, a prompt that is too long, a full
queue) gets the status that says so, streamed or not. After ten seconds of silence a stream begins all the same, with
keep-alives, and a failure from then on is its last event.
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
# By its code where that says more than its kind: a client tries again by itself what is 429 or from 500 on.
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
    ExitCode.INFEASIBLE: 400,  # nor will it be in a moment
    ExitCode.UNAVAILABLE: 503,
    ExitCode.BAD_STATE: 503,
    ExitCode.TIMEOUT: 504,
}


class StreamVoice(Protocol):
    """How a stream says things. One object an answer; choices are numbered from 0."""

    kind: str
    """The content type of a stream."""

    @property
    def silence(self) -> bytes:
        """What says in a stream that it goes on."""

    def begin(self) -> bytes:
        """The first words of a stream."""

    def piece(self, piece: Piece) -> bytes:
        """Something new, in a stream."""

    def end(self, end: End) -> bytes:
        """A choice is whole, in a stream."""

    def over(self) -> bytes:
        """The last words of a stream that ended well."""

    def broken(self, error: ExoError) -> bytes:
        """The last words of one that did not: one error object, then the mark that ends every stream of this API."""


class Voice(StreamVoice, Protocol):
    """How one API says things, streamed or whole."""

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """All of it as one document."""


Errors = Callable[[int, ExoError], Item]
"""An error as one API writes it, by its HTTP status."""


def status_of(error: ExoError) -> int:
    """The HTTP status that says what an error of ours says."""
    return _BY_CODE.get(error.code) or _BY_EXIT.get(error.exit_code, 500)


def said(error: ExoError) -> str:
    """An error's message with what to try, as every API has it."""
    return "\n".join([error.message, *(f"try: {hint}" for hint in error.hints)])


def text_in(pieces: Sequence[Piece], choice: int = 0, kind: str = "chunk") -> str:
    """All that one of the answers says, or its `reasoning`."""
    return "".join(piece.event["text"] for piece in pieces if piece.choice == choice and piece.event["type"] == kind)


def blocks_in(pieces: Sequence[Piece]) -> list[Item]:
    """What an answer consists of: its events in their order, those that go on with a text joined."""
    blocks = list[Item]()
    for kind, events in groupby((piece.event for piece in pieces), key=lambda event: str(event["type"])):
        if kind == "call":
            blocks += events
        else:
            blocks.append({"type": kind, "text": "".join(event["text"] for event in events)})
    return blocks


async def refuse(exchange: Exchange, error: ExoError, errors: Errors) -> None:
    """Answer with an error."""
    status = status_of(error)
    headers = {"retry-after": str(RETRY_SECONDS)} if status in _TEMPORARY else {}
    if methods := error.details.get("allow"):
        headers["allow"] = str(methods)
    await exchange.reply(status, errors(status, error), headers)


async def answer(exchange: Exchange, generation: Generation, voice: Voice, *, stream: bool) -> None:
    """Say what a generation comes to. Raises the ExoError that came before the first word."""
    if stream:
        await tell(exchange, generation, voice)
    else:
        _begin(exchange, generation)
        await exchange.reply(200, await _whole(generation, voice))


def _begin(exchange: Exchange, generation: Generation) -> None:
    left = BadStateError("the client closed its side of the connection before the answer was whole", code="cancelled")
    exchange.when_left(partial(generation.abort, left))
    generation.begin(exchange.nursery)


async def _whole(generation: Generation, voice: Voice) -> Item:
    said = list[Event]()
    while (events := await generation.take()) is not None:
        said += events
    pieces = [event for event in said if isinstance(event, Piece)]
    return voice.whole(pieces, [event for event in said if isinstance(event, End)])


async def tell(exchange: Exchange, generation: Generation, voice: StreamVoice) -> None:
    """Stream what a generation comes to. Raises the ExoError that came before the first word."""
    _begin(exchange, generation)
    events = await generation.take(KEEP_ALIVE_SECONDS)
    exchange.begin(200, {"content-type": voice.kind, **_STREAM_HEADERS}, voice.begin())
    try:
        while events is not None:
            await exchange.write(b"".join(_said(voice, event) for event in events) or voice.silence)
            events = await generation.take(KEEP_ALIVE_SECONDS)
        last = voice.over()
    except LeftError:
        raise
    except Exception as error:
        last = voice.broken(error if isinstance(error, ExoError) else unforeseen(error))
    await exchange.end(last)


def _said(voice: StreamVoice, event: Event) -> bytes:
    return voice.piece(event) if isinstance(event, Piece) else voice.end(event)


KIND = "text/event-stream"
KEEP_ALIVE = b": keep-alive\n\n"
"""A comment: every client passes over it."""


def event(data: Item, name: str = "") -> bytes:
    """One event; Anthropic's have a name beside what they say."""
    named = f"event: {name}\n" if name else ""
    return f"{named}data: {json.dumps(data, separators=(',', ':'))}\n\n".encode()


def now_seconds() -> int:
    """A date as OpenAI writes it."""
    return int(time.time())  # noqa: TID251 - a date


def now_text() -> str:
    """A date as Ollama writes it."""
    return datetime.fromtimestamp(time.time(), UTC).isoformat().replace("+00:00", "Z")  # noqa: TID251 - a date
