"""Client support for watches: turn list snapshots into deltas, and resume streams after a disconnect."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any, NamedTuple, Protocol

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Answering, Message
from exo_cli.engine.core.errors import UnavailableError

# These change constantly, so they do not count as modifications.
_FIGURES = frozenset({"memory_available_bytes", "tokens", "tokens_per_second", "age_seconds"})


class Delta(NamedTuple):
    """A watch event: ADDED, MODIFIED or DELETED with an object, or SYNCED or RESYNC without one."""

    type: str
    revision: object
    object: Message | None


class Changing:
    """Converts successive snapshots of a list to deltas. `items` holds the current items by ID.

    Applying the deltas always reproduces the list: ADDED for every item, then SYNCED, then changes. After a gap in the
    node's history, RESYNC clears the list and the sequence restarts.
    """

    def __init__(self, key: str) -> None:
        """`key` names the field that identifies an item."""
        self._key = key
        self._is_synced = False
        self.items: dict[str, Message] = {}

    def take(self, event: Message) -> list[Delta]:
        """Apply a `changed` event and return the resulting deltas."""
        revision = event.get("revision")
        before, after = self.items, {str(item.get(self._key)): item for item in event.get("items") or ()}
        self.items = after
        deltas = [Delta(kind, revision, item) for kind, item in _differences(before, after)]
        if self._is_synced and event.get("gap") and deltas:
            added = [Delta("ADDED", revision, item) for item in after.values()]
            return [Delta("RESYNC", revision, None), *added, Delta("SYNCED", revision, None)]
        if not self._is_synced:
            self._is_synced = True
            deltas.append(Delta("SYNCED", revision, None))
        return deltas


def _differences(before: dict[str, Message], after: dict[str, Message]) -> Iterator[tuple[str, Message]]:
    for key, item in after.items():
        if key not in before:
            yield "ADDED", item
        elif _without_figures(before[key]) != _without_figures(item):
            yield "MODIFIED", item
    for key, item in before.items():
        if key not in after:
            yield "DELETED", item


def _without_figures(item: Message) -> Message:
    return {key: value for key, value in item.items() if key not in _FIGURES}


RECONNECT_SECONDS = 60.0
_LOST = {"lost", "hung", "absent"}
_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.1, 1.0


class Clock(Protocol):
    """The subset of the `time` module used for backoff."""

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        ...

    def sleep(self, seconds: float, /) -> None:
        """Block for `seconds`."""
        ...


class Keeping:
    """A client wrapper whose streams survive disconnects and node restarts.

    It resends the request with the position of the last event, so no event is skipped or repeated.
    """

    def __init__(
        self, client: Client, say: Callable[[str], None], seconds: float = RECONNECT_SECONDS, clock: Clock = time
    ) -> None:
        """Retry for `reconnect_seconds` after each disconnect, passing a notice for the user to `report`."""
        self._client, self._say, self._clock = client, say, clock
        # A solo node and its state disappear with the connection.
        self._seconds = 0.0 if client.hello.get("solo") else seconds

    def stream(self, method: str, /, **params: Any) -> Answering:
        """Call `Client.stream`, resuming after disconnects. A `timeout_seconds` parameter spans all attempts.

        Raises:
            UnavailableError: reconnecting timed out.
        """
        deadline = self._clock.monotonic() + params.get("timeout_seconds", 0.0)
        lost_at: float | None = None
        backoff = _PAUSE_SECONDS
        while True:
            try:
                with closing(self._client.stream(method, **params)) as events:
                    while True:
                        try:
                            event = next(events)
                        except StopIteration as stop:
                            result: Message = stop.value
                            return result
                        lost_at, backoff = None, _PAUSE_SECONDS
                        params |= _behind(event)
                        yield event
            except UnavailableError as error:
                if error.details.get("reason") not in _LOST or self._seconds <= 0:
                    raise
                if lost_at is None:
                    lost_at = self._clock.monotonic()
                    self._say(f"{error.message}; reconnecting")
                backoff = self._come_back(error, lost_at + self._seconds, backoff)
            if "timeout_seconds" in params:
                params.setdefault("of_seconds", params["timeout_seconds"])
                # A timeout of zero would mean "check once".
                params["timeout_seconds"] = max(0.001, deadline - self._clock.monotonic())

    def _come_back(self, lost: UnavailableError, end: float, pause: float) -> float:
        """Reconnect with exponential backoff until `deadline`, and return the next backoff in seconds."""
        while (remaining := end - self._clock.monotonic()) > 0:
            self._clock.sleep(min(pause, remaining))
            pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)
            try:
                self._client.renew()
            except UnavailableError as error:
                if error.details.get("reason") not in _LOST:
                    raise
            else:
                return pause
        message = f"{lost.message}; could not reconnect within {self._seconds:g} s"
        raise UnavailableError(message, *lost.hints, details=lost.details)


def _behind(event: Message) -> Message:
    """Return the request parameters that resume a stream after `event`."""
    match event:
        case {"type": "begun", "after": after, "term": term} | {"type": "changed", "revision": after, "term": term}:
            return {"after": after, "term": term}
        case {"type": "begun", "after": after} | {"type": "record", "record": {"index": after}}:
            return {"after": after}
        case _:
            return {}
