"""Client support for watches: turn list snapshots into deltas, and resume streams after a disconnect."""

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Any, NamedTuple, Protocol, cast

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import RESPONSE_TIMEOUT_SECONDS
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.keywords import build_request
from exo_cli.engine.core.protocol.rpc.request import Request

# These change constantly, so they do not count as modifications.
_METRIC_FIELDS = frozenset({"memory_available_bytes", "tokens", "tokens_per_second", "age_seconds"})


class Delta(NamedTuple):
    """A watch event: ADDED, MODIFIED or DELETED with an object, or SYNCED or RESYNC without one."""

    type: str
    revision: object
    object: JsonObject | None


class ListTracker:
    """Converts successive snapshots of a list to deltas. `items` holds the current items by ID.

    Applying the deltas always reproduces the list: ADDED for every item, then SYNCED, then changes. After a gap in the
    node's history, RESYNC clears the list and the sequence restarts.
    """

    def __init__(self, key: str) -> None:
        """`key` names the field that identifies an item."""
        self._key = key
        self._is_synced = False
        self.items: dict[str, JsonObject] = {}

    def update(self, event: rpc.ListChanged) -> list[Delta]:
        """Store a new snapshot of the list, and return the deltas that lead to it from the previous one."""
        revision = event.get("revision")
        before = self.items
        after = {str(item.get(self._key)): item for item in event.get("items") or ()}
        self.items = after
        deltas = [Delta(kind, revision, item) for kind, item in _diff_items(before, after)]
        if self._is_synced and event.get("gap") and deltas:  # Changes were missed, so restart the sequence.
            added = [Delta("ADDED", revision, item) for item in after.values()]
            return [Delta("RESYNC", revision, None), *added, Delta("SYNCED", revision, None)]
        if not self._is_synced:  # This is the first snapshot.
            self._is_synced = True
            deltas.append(Delta("SYNCED", revision, None))
        return deltas


def _diff_items(before: dict[str, JsonObject], after: dict[str, JsonObject]) -> Iterator[tuple[str, JsonObject]]:
    for key, item in after.items():
        if key not in before:
            yield "ADDED", item
        elif _without_metrics(before[key]) != _without_metrics(item):
            yield "MODIFIED", item
    for key, item in before.items():
        if key not in after:
            yield "DELETED", item


def _without_metrics(item: JsonObject) -> JsonObject:
    return {key: value for key, value in item.items() if key not in _METRIC_FIELDS}


RECONNECT_SECONDS = 60.0
_RETRYABLE_REASONS = {"lost", "hung", "absent"}
_INITIAL_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 0.1, 1.0


class Clock(Protocol):
    """The subset of the `time` module used for backoff."""

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""

    def sleep(self, seconds: float, /) -> None:
        """Block for `seconds`."""


class ReconnectingClient:
    """A client wrapper whose streams survive disconnects and node restarts.

    It resends the request with the position of the last event, so no event is skipped or repeated.
    """

    def __init__(
        self,
        client: Client,
        report: Callable[[str], None],
        reconnect_seconds: float = RECONNECT_SECONDS,
        clock: Clock = time,
    ) -> None:
        """Retry for `reconnect_seconds` after each disconnect, passing a notice for the user to `report`."""
        self._client = client
        self._report = report
        self._clock = clock
        # An on-demand node does not come back.
        self._reconnect_seconds = 0.0 if "on_demand" in client.hello else reconnect_seconds

    def stream[ResultT, EventT](
        self, method: Request[ResultT, EventT] | str, /, **params: Any
    ) -> Generator[EventT, None, ResultT]:
        """Call `Client.stream`, resuming after disconnects. A `timeout_seconds` parameter spans all attempts.

        Raises:
            UnavailableError: reconnecting timed out.
        """
        request = build_request(method, params)
        params = {key: value for key, value in request.params.items() if value is not None}
        request_deadline = self._clock.monotonic() + params.get("timeout_seconds", 0.0)
        disconnected_at: float | None = None
        backoff = _INITIAL_BACKOFF_SECONDS
        while True:
            try:
                with closing(self._client.stream(request.method.name, **params)) as events:
                    while True:  # A `for` loop would discard the stream's return value.
                        try:
                            event = next(events)
                        except StopIteration as stop:
                            return cast("ResultT", stop.value)
                        disconnected_at = None  # An event shows that the connection works again.
                        backoff = _INITIAL_BACKOFF_SECONDS
                        params |= _resume_params(event)
                        yield cast("EventT", event)
            except UnavailableError as error:
                if error.details.get("reason") not in _RETRYABLE_REASONS or self._reconnect_seconds <= 0:
                    raise
                if disconnected_at is None:
                    disconnected_at = self._clock.monotonic()
                    self._report(f"{error.message}; reconnecting")
                backoff = self._reconnect(error, deadline=disconnected_at + self._reconnect_seconds, backoff=backoff)
            self._shorten_timeout(params, request_deadline)

    def _shorten_timeout(self, params: JsonObject, deadline: float) -> None:
        """Reduce any timeout in `params` to the time that is left, but not to zero, which would mean "check once"."""
        if "timeout_seconds" in params:
            params.setdefault("of_seconds", params["timeout_seconds"])  # The node's error quotes the original.
            params["timeout_seconds"] = max(0.001, deadline - self._clock.monotonic())

    def _reconnect(self, cause: UnavailableError, deadline: float, backoff: float) -> float:
        """Reconnect with exponential backoff until `deadline`, and return the next backoff in seconds."""
        while (remaining := deadline - self._clock.monotonic()) > 0:
            self._clock.sleep(min(backoff, remaining))
            backoff = min(2 * backoff, _MAX_BACKOFF_SECONDS)
            try:
                self._client.reconnect(handshake_seconds=min(remaining, RESPONSE_TIMEOUT_SECONDS))
            except UnavailableError as error:
                if error.details.get("reason") not in _RETRYABLE_REASONS:
                    raise
            else:
                return backoff
        message = f"{cause.message}; could not reconnect within {self._reconnect_seconds:g} s"
        raise UnavailableError(message, *cause.hints, details=cause.details)


def _resume_params(event: JsonObject) -> JsonObject:
    """Return the parameters that resume a stream after `event`: its position in the log, or {} if it has none."""
    match event:
        case {"cursor": cursor}:
            return {"cursor": cursor}
        case {"type": "begun", "after": after, "term": term} | {"type": "changed", "revision": after, "term": term}:
            return {"after": after, "term": term}
        case {"type": "begun", "after": after}:
            return {"after": after}
        case _:
            return {}
