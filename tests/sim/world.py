"""Discrete-event simulator with a network that drops, delays, duplicates and partitions messages.

Messages are opaque here. All randomness is drawn from `rng` in event order, so the seed determines the whole run.
"""

import heapq
import json
from collections import deque
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from pydantic import BaseModel

from exo_cli.engine.core.consensus.effects import Publish, SendRequest
from exo_cli.engine.core.protocol.messages import Message, encode_envelope
from exo_cli.engine.node.recorder import Recorder

if TYPE_CHECKING:
    from exo_cli.engine.core.consensus.replica import Replica
    from tests.sim.node import Shell


class BrokenPromiseError(AssertionError):
    """The simulated cluster violated an invariant."""


class World:
    """The virtual clock, RNG, network and global history shared by all simulated nodes."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.seed, self.now, self.steps = seed, 0.0, 0
        self.trace: deque[tuple[float, str, tuple[object, ...]]] = deque(maxlen=20000)
        self.nodes: dict[str, Shell] = {}
        self.follows: dict[tuple[str, str], set[str]] = {}
        self.cuts: set[tuple[str, str]] = set()
        self.drop = self.repeat = self.slow = 0.0
        self.delay_seconds = 0.02
        self.lines: dict[tuple[int, int], bytes] = {}
        self.before: dict[tuple[int, int], int] = {}
        self.hashes: dict[tuple[int, int], str] = {}
        self.masters: dict[int, str] = {}
        self.undone: set[str] = set()
        self.ended: set[str] = set()
        self.epochs = 0
        self.admin_operations = False
        self.records: Path | None = None
        self.recorders: list[Recorder] = []
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def door(self, node: "Shell") -> "Replica | Recorder":
        """Return the node's replica, wrapped in a Recorder if recording is enabled."""
        if self.records is None:
            return node.replica
        self.recorders.append(Recorder(self.records / f"{node.name}-{node.incarnation}", node.replica, node.seeds))
        return self.recorders[-1]

    def later(self, seconds: float, do: Callable[[], None]) -> None:
        """Schedule a callback. Callbacks due at the same time run in FIFO order."""
        self._count += 1
        heapq.heappush(self._queue, (self.now + seconds, self._count, do))

    def run(self, until: float) -> None:
        """Run scheduled callbacks until the virtual clock reaches `until`."""
        while self._queue and self._queue[0][0] <= until:
            self.now, _, callback = heapq.heappop(self._queue)
            callback()
        self.now = until

    def note(self, who: str, *parts: object) -> None:
        """Append a trace entry, deferring formatting until the trace is read."""
        self.trace.append((self.now, who, parts))

    def told(self, lines: int) -> list[str]:
        """Format the last `lines` trace entries."""
        entries = list(self.trace)[max(0, len(self.trace) - lines) :]
        return [f"{now:9.3f} {source:>3} {' '.join(_short(part) for part in parts)}" for now, source, parts in entries]

    def fail(self, why: str) -> None:
        """Raise an invariant violation tagged with the seed and the virtual time."""
        raise BrokenPromiseError(f"seed {self.seed}, {self.now:.3f} s: {why}")

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return probability > 0 and self.rng.random() < probability

    # Network

    def is_cut(self, one: str, other: str) -> bool:
        """Return whether messages from `source` to `target` are blocked. Partitions can be one-way."""
        return one != other and (one, other) in self.cuts

    def _delay(self) -> float:
        if self.chance(self.slow):
            return self.rng.uniform(0.5, 7.0)
        return self.rng.uniform(0.0005, self.delay_seconds)

    def at(self, address: str) -> "Shell | None":
        return self.nodes.get(address.partition(":")[0])

    def publish(self, source: "Shell", publish: Publish) -> None:
        """Send a message to every subscriber, with independent loss, delay and duplication."""
        payload = encode_envelope(source.replica.build_envelope(publish.message))
        for name in sorted(self.follows.get((source.address, publish.topic), ())):
            target = self.nodes[name]
            copies = 2 if self.chance(self.repeat) else 1
            for _ in range(copies):
                if not self.chance(self.drop):
                    self.later(self._delay(), lambda target=target: self._hear(source, target, payload))

    def _hear(self, source: "Shell", target: "Shell", payload: bytes) -> None:
        if not self.is_cut(source.name, target.name):
            target.hear(payload)

    def ask(self, source: "Shell", ask: SendRequest) -> None:
        """Send a request. The sender receives exactly one response or error."""
        incarnation, payload = source.incarnation, encode_envelope(source.replica.build_envelope(ask.message))
        target = self.at(ask.address)
        self.later(ask.timeout_seconds, lambda: source.replied(incarnation, ask.request_id, None, "timeout"))
        if target is None or not target.is_alive or self.chance(self.drop / 2):
            self.later(0.01, lambda: source.replied(incarnation, ask.request_id, None, "connection refused"))
            return

        def answer(message: Message) -> None:
            response = encode_envelope(target.replica.build_envelope(message))
            if not self.chance(self.drop):
                self.later(self._delay(), lambda: back(response))

        def back(answered: bytes) -> None:
            if not self.is_cut(target.name, source.name):
                source.replied(incarnation, ask.request_id, answered, "")

        def arrive() -> None:
            if not self.is_cut(source.name, target.name):
                target.asked(payload, answer)

        self.later(self._delay(), arrive)


def _short(value: object) -> str:
    if not isinstance(value, BaseModel):
        return str(value)
    fields = value.model_dump(mode="json", exclude_none=True)
    name = fields.pop("type", type(value).__name__)
    return f"{name} {json.dumps(fields)}"
