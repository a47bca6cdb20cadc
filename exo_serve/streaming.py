"""Send a generation as an HTTP response, either streamed or as one JSON document.

The status line is deferred, so a request that fails before its first token (unknown model, prompt too long, queue full)
gets an error status even when streaming. After `KEEP_ALIVE_SECONDS` without output, the stream starts anyway and sends
keep-alives, with the reason for the wait; a later failure becomes its final event.
"""

import json
import logging
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import groupby

import trio

from exo_cli.api import BadStateError, ExitCode, ExoError, Hint, JsonObject, UsageError, rpc
from exo_serve.body_limits import MAX_BODY_BYTES
from exo_serve.generation import ChoiceDelta, ChoiceResult, Generation, GenerationEvent, report_internal_error
from exo_serve.http import ClientDisconnectedError, Exchange
from exo_serve.redaction import redact_error, redact_wait_reason

KEEP_ALIVE_SECONDS = 10.0
EMPTY_EVENT_SECONDS = 30.0
"""After this much silence, each keep-alive adds an empty event, since SDKs hide comments and pings from idle timers."""
RETRY_AFTER_SECONDS = 1
PENDING_RETRY_AFTER_SECONDS = 10
"""A pending placement needs a node to return and the model to load."""
WAIT_LOG_SECONDS = 20.0
MAX_STATUS_DELAY_SECONDS = 240.0
"""How long a whole response withholds its status. Node.js waits 300 seconds for it, and Python's SDKs 600."""
LOOP_ERROR_CODE = "repetition_loop"
_LOG = logging.getLogger(__name__)
_RETRYABLE_STATUSES = frozenset({429, 503})
_OVERFLOW = re.compile(r"(?:(\d+) tokens; )?the context length is (\d+)")
_STREAM_HEADERS = {"cache-control": "no-cache", "x-accel-buffering": "no"}
# Error codes take precedence over exit codes. Clients retry 429 and 5xx automatically.
_STATUS_BY_ERROR_CODE = {
    "unsupported": 400,
    "no_key": 401,
    "wrong_key": 401,
    "foreign_page": 403,
    "guest_key": 403,
    "method_not_allowed": 405,
    "too_slow": 408,
    "too_large": 413,
    "busy": 429,
    "cancelled": 499,
    "version_mismatch": 503,
}
_STATUS_BY_EXIT_CODE = {
    ExitCode.USAGE: 400,
    ExitCode.NOT_FOUND: 404,
    ExitCode.CONFLICT: 409,
    ExitCode.INFEASIBLE: 400,  # retrying would not help
    ExitCode.UNAVAILABLE: 503,
    ExitCode.BAD_STATE: 503,
    ExitCode.TIMEOUT: 504,
}


class StreamSerializer(ABC):
    """Serializes one streaming response, by default as server-sent events. Choices are numbered from 0."""

    content_type = "text/event-stream"

    def serialize_keep_alive(self) -> bytes:
        return b": keep-alive\n\n"  # an SSE comment, which clients ignore

    def serialize_wait(self, reason: str) -> bytes:
        """Serialize a keep-alive that says, in one line, why there is no output."""
        return f": {reason}\n\n".encode() + self.serialize_keep_alive()

    def serialize_empty_event(self) -> bytes:
        """Serialize an event that reaches the client's application but adds nothing to the response."""
        return b""

    def serialize_start(self) -> bytes:
        return b""

    @abstractmethod
    def serialize_delta(self, piece: ChoiceDelta) -> bytes: ...

    def serialize_result(self, end: ChoiceResult) -> bytes:
        return b""

    def serialize_done(self) -> bytes:
        """Serialize the terminator of a successful stream."""
        return b""

    @abstractmethod
    def serialize_error(self, error: ExoError) -> bytes:
        """Serialize an error object, followed by the API's stream terminator."""


class ResponseSerializer(StreamSerializer):
    """Serializes both streaming and non-streaming responses for one API."""

    @abstractmethod
    def build_response(self, pieces: Sequence[ChoiceDelta], ends: Sequence[ChoiceResult]) -> JsonObject:
        """Build the non-streaming response body from all deltas and results."""


ErrorFormatter = Callable[[int, ExoError], JsonObject]
"""Builds an API's error body from an HTTP status and an error."""


def get_http_status(error: ExoError) -> int:
    """Map an error to its HTTP status."""
    return _STATUS_BY_ERROR_CODE.get(error.code) or _STATUS_BY_EXIT_CODE.get(error.exit_code, 500)


def format_error_message(error: ExoError) -> str:
    """Format an error's message and hints as one string, without `--help` hints, which only suit the CLI."""
    message = _describe_overflow(error.message) if error.code == "context_overflow" else error.message
    hints = [f"try: {hint}" for hint in error.hints if not hint.endswith("--help")]
    return "\n".join([message, *hints])


def _describe_overflow(message: str) -> str:
    """Prefix a context overflow message with Anthropic's and OpenAI's wording for that error.

    Agents and LiteLLM match that wording to recognize that they must shorten the prompt.
    """
    match = _OVERFLOW.search(message)
    if match is None:
        return message if "prompt is too long" in message else f"prompt is too long: {message}"
    prompt_tokens, context_tokens = match.groups()  # Some messages omit the length of the prompt.
    counts = f": {prompt_tokens} tokens > {context_tokens} maximum" if prompt_tokens else ""
    return f"prompt is too long{counts}. This model's maximum context length is {context_tokens} tokens.\n{message}"


def join_delta_text(deltas: Sequence[ChoiceDelta], choice: int = 0, kind: str = "chunk") -> str:
    """Concatenate one choice's text deltas of the given kind (`chunk` or `reasoning`)."""
    return "".join(delta.event["text"] for delta in deltas if delta.choice == choice and delta.event["type"] == kind)


def format_warning(item: rpc.Generation) -> JsonObject:
    """Return a result's warning as the `exo_warning` field that every API uses, or {} if it has none."""
    return {"exo_warning": warning} if (warning := item["usage"].get("warning")) else {}


def has_content(event: rpc.GenerationEvent) -> bool:
    """Return False for an event with empty text, which only carries the logprobs of markers or tool calls."""
    return event.get("text") != ""


def merge_content_blocks(deltas: Sequence[ChoiceDelta]) -> list[rpc.GenerationEvent]:
    """Convert deltas to ordered content blocks, merging adjacent text of the same type."""
    blocks = list[rpc.GenerationEvent]()
    content_events = (delta.event for delta in deltas if has_content(delta.event))
    for event_type, group in groupby(content_events, key=lambda event: event["type"]):
        events = list(group)
        if event_type == "call":
            blocks += events
        else:
            logprobs = [entry for event in events for entry in event.get("logprobs", ())]
            text = "".join(event["text"] for event in events)
            blocks.append({"type": event_type, "text": text, "logprobs": logprobs})
    return blocks


async def send_error(exchange: Exchange, error: ExoError, format_error: ErrorFormatter) -> None:
    """Send an error response, with Retry-After and Allow headers where they apply."""
    status = get_http_status(error)
    retry_seconds = PENDING_RETRY_AFTER_SECONDS if error.code == "placement_pending" else RETRY_AFTER_SECONDS
    headers = {"retry-after": str(retry_seconds)} if status in _RETRYABLE_STATUSES else {}
    if allowed_methods := error.details.get("allow"):
        headers["allow"] = str(allowed_methods)
    await exchange.reply(status, format_error(status, redact_error(exchange, error)), headers)


def _start_generation(exchange: Exchange, generation: Generation) -> None:
    disconnect_error = BadStateError(
        "the client closed its side of the connection before the response was complete", code="cancelled"
    )
    exchange.on_disconnect(partial(generation.abort, disconnect_error))
    # Each running choice sends the node its own copy of the prompt, whereas embeddings divide their inputs.
    copy_bytes = 0 if generation.request.method is rpc.embed else exchange.size_bytes
    generation.start(exchange.nursery, max_tasks=MAX_BODY_BYTES // max(1, copy_bytes))


async def collect_deltas(exchange: Exchange, generation: Generation) -> list[ChoiceDelta]:
    """Run a generation to its end and return its incremental output. Raises the ExoError that aborted it.

    The reason for a long wait goes to the server's log, because the client cannot be told yet: common clients reject
    interim responses, and starting the body commits to a status. That is done only before clients would give up.
    """
    _start_generation(exchange, generation)
    next_keep_alive_at = trio.current_time() + MAX_STATUS_DELAY_SECONDS
    deltas = list[ChoiceDelta]()
    while (events := await generation.receive_events(WAIT_LOG_SECONDS)) is not None:
        if not events and (reason := generation.wait_reason):
            model = generation.request.choices[0].get("model")
            _LOG.warning("%a, %s: %s", model, generation.generation_id, re.sub(r"^waiting for i-\w+: ", "", reason))
            reason = redact_wait_reason(exchange, reason)
            exchange.headers["x-exo-wait-reason"] = reason.encode("ascii", "replace").decode().strip()
        deltas += (event for event in events if isinstance(event, ChoiceDelta))
        if trio.current_time() >= next_keep_alive_at:
            await exchange.keep_alive()
            next_keep_alive_at = trio.current_time() + KEEP_ALIVE_SECONDS
    return deltas


async def stream_generation(exchange: Exchange, generation: Generation, serializer: StreamSerializer) -> None:
    """Run a generation and stream its output, with keep-alives during silences.

    An ExoError before the stream starts is raised. A later error is sent as the stream's final event.
    """
    _start_generation(exchange, generation)
    last_output_at = trio.current_time()
    # Wait for the first events before sending the status, so that an early failure gets an error status.
    events = await generation.receive_events(KEEP_ALIVE_SECONDS)
    headers = {"content-type": serializer.content_type, **_STREAM_HEADERS}
    exchange.start_response(200, headers, serializer.serialize_start())
    next_keep_alive_at = trio.current_time()
    has_message_ended = False  # Nothing may be added to an ended message, not even a keep-alive's empty event.
    try:
        while events is not None:  # None marks the end of the generation.
            now = trio.current_time()
            if events:  # The list is empty after a timeout.
                has_message_ended = isinstance(events[-1], ChoiceResult)
            output = b"".join(_serialize_event(serializer, event) for event in events)
            if output:
                last_output_at = now
                next_keep_alive_at = now + KEEP_ALIVE_SECONDS
                await exchange.write(output)
            elif now >= next_keep_alive_at:  # No events came, or the serializer dropped them (e.g. hidden reasoning).
                reason = redact_wait_reason(exchange, generation.wait_reason)
                keep_alive = _serialize_keep_alive(
                    serializer, reason, now - last_output_at, has_message_ended=has_message_ended
                )
                next_keep_alive_at = now + KEEP_ALIVE_SECONDS
                await exchange.write(keep_alive)
            seconds_to_keep_alive = max(0.0, next_keep_alive_at - trio.current_time())
            events = await generation.receive_events(seconds_to_keep_alive)
        if any(map(_is_loop, generation.results)):
            raise UsageError(
                "exo ended the answer because the model kept repeating itself",
                Hint.advice("rephrase the request, or raise loop_tolerance if the repetition is intended"),
                code=LOOP_ERROR_CODE,
            )
        final_frame = serializer.serialize_done()
    except ClientDisconnectedError:
        raise
    except Exception as error:
        client_error = error if isinstance(error, ExoError) else report_internal_error(error)
        final_frame = serializer.serialize_error(redact_error(exchange, client_error))
    await exchange.end(final_frame)


def _serialize_keep_alive(
    serializer: StreamSerializer, wait_reason: str, silent_seconds: float, *, has_message_ended: bool
) -> bytes:
    """Serialize a keep-alive, which includes the reason for the wait if there is one.

    SDKs hide keep-alives from the application, so the application's idle timer may still expire. After a long silence,
    this therefore adds an empty event: a regular event of the API that has no content.
    """
    data = serializer.serialize_wait(wait_reason) if wait_reason else serializer.serialize_keep_alive()
    if silent_seconds >= EMPTY_EVENT_SECONDS and not has_message_ended:  # An event would extend the ended message.
        data += serializer.serialize_empty_event()
    return data


def _serialize_event(serializer: StreamSerializer, event: GenerationEvent) -> bytes:
    if isinstance(event, ChoiceDelta):
        return serializer.serialize_delta(event)
    return b"" if _is_loop(event) else serializer.serialize_result(event)


def _is_loop(result: ChoiceResult) -> bool:
    """Whether a result ends its stream with an error. Agents would take `length` for their own limit, and resume."""
    return result.item.get("cut_by") == "loop"


def encode_sse(data: JsonObject, name: str = "") -> bytes:
    """Encode a server-sent event with JSON data and an optional event name."""
    name_line = f"event: {name}\n" if name else ""
    return f"{name_line}data: {json.dumps(data, separators=(',', ':'))}\n\n".encode()


def now_seconds() -> int:
    """Return the current Unix time, as used in OpenAI responses."""
    return int(time.time())  # noqa: TID251 - wall-clock timestamp


def now_rfc3339() -> str:
    """Return the current UTC time in RFC 3339 format, as used in Ollama responses."""
    return datetime.fromtimestamp(time.time(), UTC).isoformat().replace("+00:00", "Z")  # noqa: TID251 - timestamp
