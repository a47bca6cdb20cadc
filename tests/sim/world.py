"""Discrete-event simulator with a network that drops, delays, duplicates and partitions messages.

Nodes route with the real `RouteTable`, over the LAN and any networks that `Links` adds.
All randomness is drawn from `rng` in event order, so the seed determines the whole run.
"""

import heapq
import json
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from pydantic import BaseModel

from exo_cli.engine.core.consensus.effects import Publish, SendRequest, Subscribe
from exo_cli.engine.core.consensus.routes import RouteTable
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.protocol.messages import ErrorResponse, Message, decode_envelope, encode_envelope
from exo_cli.engine.node.recorder import Recorder
from tests.sim.downtime import DowntimeRecord
from tests.sim.rare_states import RareState

if TYPE_CHECKING:
    from exo_cli.engine.core.consensus.replica import Replica
    from tests.sim.links import Links
    from tests.sim.node import SimNode

MTU_BYTES = 850
"""Like a real MTU, this passes heartbeats but not `InstanceCreated`. Simulated cards and IDs are short."""


class InvariantViolationError(AssertionError):
    """The simulated cluster violated an invariant."""


class World:
    """The virtual clock, RNG, network and global history shared by all simulated nodes."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.seed, self.now, self.steps = seed, 0.0, 0
        self.trace: deque[tuple[float, str, tuple[object, ...]]] = deque(maxlen=20000)
        self.nodes: dict[str, SimNode] = {}
        self.subscribers: dict[tuple[str, str], set[str]] = {}
        self.links: Links | None = None
        self._routes: dict[str, RouteTable] = {}
        self._published = 0
        self.partitions: set[tuple[str, str]] = set()
        self.tuned_placements: set[str] = set()
        self.refusing: set[str] = set()
        """Nodes that accept no connections. Their own requests work, but nobody can subscribe to them."""
        self.small_mtu: set[tuple[str, str]] = set()
        """Directions in which messages over `MTU_BYTES` are dropped."""
        self.packet_loss: dict[tuple[str, str], float] = {}
        self.drop_probability = self.duplicate_probability = self.slow_probability = 0.0
        self.delay_seconds = 0.02
        self.log_lines: dict[tuple[int, int], bytes] = {}
        self.previous_terms: dict[tuple[int, int], int] = {}
        self.hashes: dict[tuple[int, int], str] = {}
        self.masters: dict[int, str] = {}
        self.rolled_back_instances: set[str] = set()
        self.deleted_instances: set[str] = set()
        self.placement_ids: dict[str, str] = {}
        self.epochs = self.restores = 0
        self.downtime = DowntimeRecord(self)
        self.rare_states: Counter[RareState] = Counter()
        self.admin_operations = False
        self.has_impairments = False
        self.has_hardware = False
        self.has_restores = False
        self.fallbacks: tuple[dict[str, str], ...] = ()
        self.compile_seconds = 0.0
        self.has_permanent_errors = False
        self.has_failure_causes = False
        self.gpu_fractions: dict[str, float] = {}
        """The part of their advertised memory that some nodes' GPUs can allocate."""
        self.load_faults: dict[str, str] = {}
        """The cause with which every load fails on some nodes."""
        self.head_fault: str | None = None
        """What a default MTP head does wrong: "crash" or "loss". With "any loss", prompt lookup is slow too."""
        self.overflows_float16 = False
        """Whether every model fails unless its plan dictates a precision."""
        self.unloadable_kv_bits: int | None = None
        """An instance with this option fails every load."""
        self.crashing_draft: str | None = None
        """An instance with this option loads, and then crashes in every request."""
        self.extra_load_seconds = 0.0
        self.recording_dir: Path | None = None
        self.recorders: list[Recorder] = []
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = 0

    def make_stepper(self, node: SimNode) -> Replica | Recorder:
        """Return the node's replica, wrapped in a Recorder if recording is enabled."""
        if self.recording_dir is None:
            return node.replica
        self.recorders.append(
            Recorder(self.recording_dir / f"{node.name}-{node.incarnation}", node.replica, node.seeds)
        )
        return self.recorders[-1]

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Schedule a callback. Callbacks due at the same time run in FIFO order."""
        self._sequence += 1
        heapq.heappush(self._queue, (self.now + seconds, self._sequence, callback))

    def run(self, until: float) -> None:
        """Run scheduled callbacks until the virtual clock reaches `until`."""
        while self._queue and self._queue[0][0] <= until:
            self.now, _, callback = heapq.heappop(self._queue)
            callback()
        self.now = until

    def log_trace(self, source: str, *parts: object) -> None:
        """Append a trace entry, deferring formatting until the trace is read."""
        self.trace.append((self.now, source, parts))

    def format_trace(self, lines: int) -> list[str]:
        """Format the last `lines` trace entries."""
        entries = list(self.trace)[max(0, len(self.trace) - lines) :]
        return [
            f"{now:9.3f} {source:>3} {' '.join(_format_trace_value(part) for part in parts)}"
            for now, source, parts in entries
        ]

    def fail(self, reason: str) -> None:
        """Raise an invariant violation tagged with the seed and the virtual time."""
        raise InvariantViolationError(f"seed {self.seed}, {self.now:.3f} s: {reason}")

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return probability > 0 and self.rng.random() < probability

    # Network

    def is_partitioned(self, source: str, target: str) -> bool:
        """Return whether messages from `source` to `target` are blocked. Partitions can be one-way."""
        is_cut = (source, target) in self.partitions or (self.links and not self.links.networks_between(source, target))
        return source != target and bool(is_cut)

    def can_connect(self, source: str, target: str) -> bool:
        return source == target or not (target in self.refusing or self.is_partitioned(source, target))

    def _is_passable(self, source: SimNode, target: SimNode, address: str, payload: bytes) -> bool:
        """Return whether a message gets from `source` to `target` on the network of `address`."""
        pair = (source.name, target.name)
        if (pair in self.small_mtu and len(payload) > MTU_BYTES) or self.chance(self.packet_loss.get(pair, 0.0)):
            return False
        has_link = self.links is None or self.links.has_route(source.name, target.name, address)
        return has_link and not self.is_partitioned(source.name, target.name)

    def _sample_delay(self) -> float:
        if self.chance(self.slow_probability):
            return self.rng.uniform(0.5, 7.0)
        return self.rng.uniform(0.0005, self.delay_seconds)

    def _addresses(self, node: SimNode) -> list[str]:
        return list(self.links.addresses(node).values()) if self.links else [node.address]

    def find_node(self, address: str) -> SimNode | None:
        return next((node for node in self.nodes.values() if address in self._addresses(node)), None)

    def routes(self, node: SimNode) -> RouteTable:
        """Return a running node's route table, with its subscriptions up to date."""
        if node.name not in self._routes:
            self._routes[node.name] = RouteTable()
        routes = self._routes[node.name]
        for change in routes.sync(node.replica.state, node.name, node.replica.facts):
            subscribers = self.subscribers.setdefault((change.address, change.topic), set())
            (subscribers.add if change.enabled else subscribers.discard)(node.name)
        return routes

    def subscribe(self, node: SimNode, subscription: Subscribe) -> None:
        self.routes(node).set_subscription(subscription)
        self.routes(node)

    def disconnect(self, node: SimNode) -> None:
        self._routes.pop(node.name, None)
        for subscribers in self.subscribers.values():
            subscribers.discard(node.name)

    def publish(self, source: SimNode, publish: Publish) -> None:
        """Send a message to every subscriber on every link, with independent loss, delay and duplication."""
        self.routes(source)
        self._published += 1
        envelope = copy_with(source.replica.build_envelope(publish.message), {"sequence": self._published})
        payload = encode_envelope(envelope)
        received = decode_envelope(payload)

        def deliver(target: SimNode, address: str) -> None:
            if source.name not in self.refusing and self._is_passable(source, target, address, payload):
                target.receive_message(received, publish.topic, address)

        for address in self._addresses(source):
            for name in sorted(self.subscribers.get((address, publish.topic), ())):
                copies = 2 if self.chance(self.duplicate_probability) else 1
                for _ in range(copies):
                    if not self.chance(self.drop_probability):
                        self.call_later(self._sample_delay(), partial(deliver, self.nodes[name], address))

    def send_request(self, source: SimNode, request: SendRequest) -> None:
        """Send a request, hedged like `PeerNetwork.request`. The sender receives exactly one response or error."""
        routes, envelope = self.routes(source), source.replica.build_envelope(request.message)
        candidates = routes.candidates(source.replica.state, source.name, request.address, request.message)
        incarnation, owner, failed, started = source.incarnation, routes.owner(request.address), set(), set()
        is_done = False

        def finish(response: bytes | None, error: str) -> None:
            nonlocal is_done
            if not is_done and response:
                routes.learn(decode_envelope(response), source.name)
            is_done = True
            source.receive_response(incarnation, request.request_id, response, error)

        def start_attempts() -> None:
            if is_done or not source.is_alive or source.incarnation != incarnation:
                return
            for address in routes.select(request.address, candidates, self.now, failed):
                if address not in started:
                    started.add(address)
                    attempt(address)
            if not routes.select(request.address, candidates, self.now, failed):
                self.call_later(0.01, lambda: finish(None, "connection refused"))
            elif len(started) < len(candidates):
                self.call_later(0.25, start_attempts)

        def attempt(address: str) -> None:
            target = self.find_node(address)
            is_listening = target is not None and target.is_alive and target.name not in self.refusing
            if not is_listening or self.chance(self.drop_probability / 2):
                failed.add(address)
                return

            def respond(message: Message) -> None:
                if not (isinstance(message, ErrorResponse) and message.code == "duplicate_id"):
                    self.routes(target).learn(envelope, target.name)
                response = encode_envelope(target.replica.build_envelope(message))
                if not self.chance(self.drop_probability):
                    self.call_later(self._sample_delay(), lambda: deliver_response(response))

            def deliver_response(response: bytes) -> None:
                is_expected = address == request.address or target.name == owner
                if is_expected and self._is_passable(target, source, address, response):
                    finish(response, "")

            def deliver_request() -> None:
                if self._is_passable(source, target, address, payload := encode_envelope(envelope)):
                    target.receive_request(payload, respond)

            self.call_later(self._sample_delay(), deliver_request)

        self.call_later(request.timeout_seconds, lambda: finish(None, "timeout"))
        start_attempts()


def _format_trace_value(value: object) -> str:
    """Format a value for the simulation trace. A pydantic model prints as its type and JSON fields."""
    if not isinstance(value, BaseModel):
        return str(value)
    fields = value.model_dump(mode="json", exclude_none=True)
    name = fields.pop("type", type(value).__name__)
    return f"{name} {json.dumps(fields)}"
