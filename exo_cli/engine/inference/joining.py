"""Requests whose answers need something made first: they join the others when it is there, and those write on.

It knows when that is, and not what is made. One thread makes them, one after another.
"""

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import Cancelled
from exo_cli.engine.inference.panics import convert_panics

_WAIT_SECONDS = 0.005
"""How soon a request that has just come is taken up, and a cancel noticed, where nobody else is at work."""


@dataclass(slots=True)
class Waiting:
    """One request. `is_made`: what it needs is there, or `failure` says why it never will be."""

    params: ChatParams
    cancelled: Cancelled
    is_made: threading.Event = field(default_factory=threading.Event)
    failure: Exception | None = None


class Joining:
    """Those that wait, in order."""

    def __init__(self, make: Callable[[ChatParams], object]) -> None:
        """`make` is called in a thread of its own."""
        self._make, self._is_making = make, threading.Lock()
        self._waiting: dict[str, Waiting] = {}

    @property
    def count(self) -> int:
        """How many wait."""
        return len(self._waiting)

    def add(self, task_id: str, params: ChatParams, cancelled: Cancelled) -> None:
        """Begin to make what this one needs."""
        self._waiting[task_id] = Waiting(params, cancelled)
        threading.Thread(target=self._prepare, args=(task_id,), daemon=True).start()

    def due(self, *, is_idle: bool) -> Iterator[tuple[str, Waiting]]:
        """Those that wait no longer: what they need is made, or nobody wants it. Who `is_idle` waits a moment."""
        for task_id, waiting in list(self._waiting.items()):
            if waiting.is_made.wait(_WAIT_SECONDS if is_idle else 0) or waiting.cancelled():
                del self._waiting[task_id]
                yield task_id, waiting

    def _prepare(self, task_id: str) -> None:
        with self._is_making:
            # One that was called off may be gone by now, and then nobody knows any more that it was.
            waiting = self._waiting.get(task_id)
            if waiting is None or waiting.cancelled():
                return
            try:
                with convert_panics():
                    self._make(waiting.params)
            except Exception as error:  # Whatever it is, it is this request's alone.
                waiting.failure = error
        waiting.is_made.set()
