"""Keeping on: what is followed goes on when its connection is lost, be it that the node restarts.

The question is put again with the place up to which it was answered, so that nothing is missed and nothing told twice.

Changing: what came, changed and went in a list that a node tells again and again. Pure.

The deltas add up to the list, whatever was lost in between: first all as ADDED, then SYNCED, then what differs. Where
the node cannot say what happened meanwhile, RESYNC takes back all, and it begins again.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any, NamedTuple, Protocol

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Answering, Message
from exo_cli.engine.core.errors import UnavailableError

# They move all the time: alone they are no change.
_FIGURES = frozenset({"memory_available_bytes", "tokens", "tokens_per_second", "age_seconds"})


class Delta(NamedTuple):
    """ADDED, MODIFIED or DELETED with the thing; SYNCED and RESYNC without."""

    type: str
    revision: object
    object: Message | None


class Changing:
    """One list. `items` are those that it has now, by their ids."""

    def __init__(self, key: str) -> None:
        """`key` has the id of an item."""
        self._key = key
        self._is_synced = False
        self.items: dict[str, Message] = {}

    def take(self, event: Message) -> list[Delta]:
        """The next `changed` event of the node, as deltas."""
        revision = event.get("revision")
        before, after = self.items, {str(each.get(self._key)): each for each in event.get("items") or ()}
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
    """What is needed of `time`."""

    def monotonic(self) -> float:
        """Now."""
        ...

    def sleep(self, seconds: float, /) -> None:
        """Wait."""
        ...


class Keeping:
    """Follows what a node tells, and comes back to it for `seconds` after each loss."""

    def __init__(
        self, client: Client, say: Callable[[str], None], seconds: float = RECONNECT_SECONDS, clock: Clock = time
    ) -> None:
        """`say` gets a line for people when the node is lost."""
        self._client, self._say, self._clock = client, say, clock
        # A solo node goes with the connection, and all that it has.
        self._seconds = 0.0 if client.hello.get("solo") else seconds

    def stream(self, method: str, /, **params: Any) -> Answering:
        """As `Client.stream`, across losses. `timeout_seconds` among the params holds for all of it.

        Raises:
            UnavailableError: the node did not come back in time.
        """
        end = self._clock.monotonic() + params.get("timeout_seconds", 0.0)
        lost_at: float | None = None
        pause = _PAUSE_SECONDS
        while True:
            try:
                with closing(self._client.stream(method, **params)) as answering:
                    while True:
                        try:
                            event = next(answering)
                        except StopIteration as over:
                            result: Message = over.value
                            return result
                        lost_at, pause = None, _PAUSE_SECONDS
                        params |= _behind(event)
                        yield event
            except UnavailableError as error:
                if error.details.get("reason") not in _LOST or self._seconds <= 0:
                    raise
                if lost_at is None:
                    lost_at = self._clock.monotonic()
                    self._say(f"{error.message}: trying to reach it again")
                pause = self._come_back(error, lost_at + self._seconds, pause)
            if "timeout_seconds" in params:
                params.setdefault("of_seconds", params["timeout_seconds"])
                # With nothing left it would be asked for a single look.
                params["timeout_seconds"] = max(0.001, end - self._clock.monotonic())

    def _come_back(self, lost: UnavailableError, end: float, pause: float) -> float:
        """Connect anew, after a pause; how long the next one is to be."""
        while (left := end - self._clock.monotonic()) > 0:
            self._clock.sleep(min(pause, left))
            pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)
            try:
                self._client.renew()
            except UnavailableError as error:
                if error.details.get("reason") not in _LOST:
                    raise
            else:
                return pause
        what = f"{lost.message}, and did not come back within {self._seconds:g} s"
        raise UnavailableError(what, *lost.hints, details=lost.details)


def _behind(event: Message) -> Message:
    """The params that have a question go on behind an event."""
    match event:
        case {"type": "begun", "after": after, "term": term} | {"type": "changed", "revision": after, "term": term}:
            return {"after": after, "term": term}
        case {"type": "begun", "after": after} | {"type": "record", "record": {"index": after}}:
            return {"after": after}
        case _:
            return {}
