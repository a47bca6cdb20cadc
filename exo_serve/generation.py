"""Merge the RPC streams of a request's `n` choices into one event stream, independently of HTTP.

Every early termination (rejection, instance deletion, client disconnect, cancellation, shutdown) goes through `abort`.
That closes the RPC connections, which cancels the work on the node. The consumer receives the buffered events and then
the error.
"""

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import trio

from exo_cli.api import ExoError, InternalError, rpc

if TYPE_CHECKING:
    from exo_cli.api import AsyncClient

CLIENT_NAME = "exo serve"
# Buffer size for a slow client. A full buffer applies backpressure to the node.
MAX_BUFFERED_EVENTS = 64
# The remaining choices wait here, so that one request cannot overflow a runner's queue.
MAX_CONCURRENT_CHOICES = 8
# A node sends a `waiting` event every 15 seconds without output, so after this long it counts as unresponsive.
NODE_SILENCE_SECONDS = 18.0
_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class NodeRequest:
    """A streaming RPC method, with one set of parameters per choice."""

    method: rpc.Method[..., Any, Any, Any]
    choices: Sequence[Mapping[str, object]]

    @property
    def is_inference(self) -> bool:
        """Whether the request runs a model, as opposed to a download or an event stream."""
        return self.method in (rpc.chat, rpc.embed, rpc.image)

    @property
    def account_id(self) -> object:
        return self.choices[0].get("account_id") if self.choices else None

    def with_params(self, params: Mapping[str, object]) -> NodeRequest:
        """Return a copy in which every choice also has `params`."""
        return NodeRequest(self.method, [{**choice, **params} for choice in self.choices])


@dataclass(frozen=True, slots=True)
class ChoiceDelta:
    """An incremental RPC event for one choice."""

    choice: int
    event: rpc.GenerationEvent


@dataclass(frozen=True, slots=True)
class ChoiceResult:
    """The final RPC result of one choice, and how long it waited for a ready instance."""

    choice: int
    item: rpc.Generation
    load_seconds: float = 0.0


GenerationEvent = ChoiceDelta | ChoiceResult


class Generation:
    """A running request. Call `start`, then `receive_events` until it returns None or raises."""

    def __init__(self, generation_id: str, node: AsyncClient, request: NodeRequest) -> None:
        self.generation_id = generation_id
        self._node = node
        self.request = request
        self.results = list[ChoiceResult]()
        """Results of the choices that have finished."""
        self.task_ids = list[str]()
        """The tasks that the node has started for the choices."""
        self.has_output = False
        """Whether any choice has produced output."""
        self._error: ExoError | None = None
        self._wait_reason = ""
        self._last_event_at = 0.0
        self._scopes = [trio.CancelScope() for _ in request.choices[:MAX_CONCURRENT_CHOICES]]
        self._send, self._events = trio.open_memory_channel[GenerationEvent](MAX_BUFFERED_EVENTS)

    def start(self, nursery: trio.Nursery, max_tasks: int = MAX_CONCURRENT_CHOICES) -> None:
        """Start up to `max_tasks` tasks that stream the choices from the node."""
        self._last_event_at = trio.current_time()
        pending = iter(range(len(self.request.choices)))  # The tasks share it as a work queue.
        with self._send:
            for scope in self._scopes[:max_tasks]:
                nursery.start_soon(self._stream_choices, pending, scope, self._send.clone())

    @property
    def wait_reason(self) -> str:
        """One line on why the model is not producing output, or "" if unknown or if the request runs no model."""
        if not self.request.is_inference:
            return ""
        silent_seconds = trio.current_time() - self._last_event_at
        if silent_seconds >= NODE_SILENCE_SECONDS:
            return f"no response from the exo node ({silent_seconds:.0f} s)"
        return self._wait_reason

    def abort(self, error: ExoError) -> bool:
        """Cancel all choices, keeping the first error. Return False, with no effect, if all have already finished."""
        if len(self.results) == len(self.request.choices):
            return False
        self._error = self._error or error
        for scope in self._scopes:
            scope.cancel()
        return True

    async def receive_events(self, timeout_seconds: float = math.inf) -> list[GenerationEvent] | None:
        """Wait for an event and return all buffered events: `[]` on timeout, None once every choice has finished.

        Raises the ExoError that aborted the generation.
        """
        with trio.move_on_after(timeout_seconds):
            try:
                events = [await self._events.receive()]
            except trio.EndOfChannel:
                if self._error is not None:
                    raise self._error from None
                return None
            with suppress(trio.WouldBlock, trio.EndOfChannel):
                while True:
                    events.append(self._events.receive_nowait())
            return events
        return []

    async def _stream_choice(self, choice: int, send: trio.MemorySendChannel[GenerationEvent]) -> None:
        """Run one choice's RPC, and send its deltas and then its result. Status events only update the wait reason."""
        client_params = {"client": CLIENT_NAME} if self.request.is_inference else {}
        params = {**client_params, **self.request.choices[choice]}
        sent_at = trio.current_time()
        load_seconds = 0.0
        async with self._node.stream(self.request.method(**params)) as events:
            async for event in events:
                self._last_event_at = trio.current_time()
                if event.get("type") == "waiting":  # Blank out control characters, so that the reason is one line.
                    self._wait_reason = "".join(char if char.isprintable() else " " for char in event["text"])
                    continue
                self._wait_reason = ""
                if event.get("type") == "started":
                    self.task_ids.append(event["task_id"])
                    load_seconds = load_seconds or self._last_event_at - sent_at  # It recurs after a migration.
                    continue
                self.has_output = True
                try:
                    # Avoid a checkpoint, so events that arrive together are written together.
                    send.send_nowait(ChoiceDelta(choice, event))
                except trio.WouldBlock:
                    await send.send(ChoiceDelta(choice, event))
            result = ChoiceResult(choice, events.result["item"], load_seconds)
            if params.get("count_only"):  # The token limit was 0, so report it as reached.
                result.item["finish_reason"] = "length"
            self.results.append(result)
            await send.send(result)

    async def _stream_choices(
        self, pending: Iterator[int], scope: trio.CancelScope, send: trio.MemorySendChannel[GenerationEvent]
    ) -> None:
        """Run choices from the shared queue until it is empty. Any error aborts the whole generation."""
        with scope, send:
            try:
                for choice in pending:
                    await self._stream_choice(choice, send)
            except ExoError as error:
                self.abort(error)
            except Exception as error:
                self.abort(report_internal_error(error))


def report_internal_error(error: Exception) -> ExoError:
    """Log an unexpected exception and return an error that is safe to send to the client."""
    _LOG.error("request failed", exc_info=error)
    return InternalError(f"internal error in exo serve: {type(error).__name__}")
