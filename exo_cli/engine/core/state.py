"""The replicated cluster state.

The maps are insertion-ordered dicts with immutable values; only a resumed instance reuses an ID. The replica owns the
state and only the reducer mutates it, so call `copy()` to retain a snapshot.
"""

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import MISSING, dataclass, field, fields
from datetime import datetime
from typing import cast, dataclass_transform

from pydantic import ConfigDict, Field, TypeAdapter

from exo_cli.engine.core.declaration import Declaration, PendingPlacement
from exo_cli.engine.core.events import DeleteReason, DownloadProgress
from exo_cli.engine.core.failure_causes import Defect, FailureCause
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.ids import Identifier, ModelName, instance_id_from_runner_id, make_runner_id
from exo_cli.engine.core.instance import Instance, Shard, Tuning
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.memory_limits import MemoryLimit
from exo_cli.engine.core.observed_speeds import ObservedSpeed
from exo_cli.engine.core.runners import SERVING, RunnerStatus, is_compiling
from exo_cli.engine.core.tasks import Task
from exo_cli.engine.core.topology import Edge, NodeFacts

N_EPOCH_TAGS = 1 << 6
MAX_OUTCOMES = 1000
MAX_TOMBSTONES = 100
MAX_TUNINGS = 100
MAX_DELETED_DECLARATIONS = 200
MAX_ENDED_PLACEMENTS = 1000


@dataclass_transform(frozen_default=True)
def _statically_frozen_dataclass[T](cls: type[T]) -> type[T]:
    """Create a dataclass that is frozen only for type checkers; `frozen=True` would triple construction time."""
    return dataclass(slots=True)(cls)


@_statically_frozen_dataclass
class Runner:
    """A runner's status, the attempt that reported it, and the log index and time at which the status began.

    `ring_endpoint` (`host:port`), where the runner listens for other ranks, is retained from `RunnerIdle`, and
    `device_bytes` from `RunnerLoaded`. This is a dataclass for speed: the reducer creates one for nearly every record.
    """

    __pydantic_config__ = ConfigDict(extra="forbid")

    status: RunnerStatus
    attempt: int | None = None
    since_index: int = -1
    since: datetime | None = None
    ring_endpoint: str | None = None
    device_bytes: tuple[int, ...] | None = None


class Node(FrozenModel):
    """A cluster member: its resources and the process incarnation that it joined with."""

    facts: NodeFacts
    incarnation: int = 0
    since_index: int = -1


class Cordon(FrozenModel):
    """A node's cordon: its start time (the master's clock) and the delay before remaining instances are evicted."""

    since: datetime | None = None
    ends_after_seconds: float | None = None


class Failures(FrozenModel):
    """The consecutive runner failures of an instance, cleared by a completed request or a minute of serving.

    `runner_id`, `phase`, `cause`, `path` and `defect` describe the latest one. Serving resumed at `serving_since`.
    `network_count` is how many of the failures were network errors, which are retried without limit.
    `is_held` lasts from a failure with a cause until the master decides about it, which may make it `terminal`.
    """

    count: int = Field(ge=1)
    last_index: int
    last_at: datetime | None = None
    last_error: str | None = None
    runner_id: Identifier
    phase: str | None = None
    serving_since: datetime | None = None
    terminal: bool = False
    network_count: int | None = None
    cause: FailureCause | None = None
    path: str | None = None
    is_held: bool = False
    defect: Defect | None = None

    @property
    def n_own(self) -> int:
        """How many of the failures were not network errors."""
        return self.count - (self.network_count or 0)

    @property
    def blocks_restart(self) -> bool:
        """Whether the failed runner stays in the state, and no runner of its instance starts."""
        return self.terminal or self.is_held

    @property
    def summary(self) -> str:
        """How often the instance has failed, as a phrase such as `failed 5 times in a row`."""
        return "failed" if self.count == 1 else f"failed {self.count} times in a row"


class Outcome(FrozenModel):
    """A command's result, retained to deduplicate retries. `index` is its last record, or -1 if it produced none."""

    index: int
    subject: str | None = None
    changed: str = "unchanged"


class Ending(FrozenModel):
    """The tombstone of a deleted instance: the reason, its model, and its nodes in rank order."""

    reason: DeleteReason
    model_id: ModelName
    node_ids: tuple[str, ...] = ()
    placement_id: Identifier


@dataclass(slots=True)
class State:
    """The cluster state after applying all records up to `index`.

    `used_at` is when each instance was placed or last started or finished a request. `endings` holds the tombstones of
    recently deleted instances. Both are excluded from the hash.

    `declarations` has what should run, by model ID, in the order of their current revisions. `yielding` has the
    instances whose turn is over; see `scheduler.turns`.

    `cordons` is keyed by node ID and includes offline nodes. `successor` is the target of a pending leadership
    transfer. `is_strict` means that the cluster requires a quorum to make progress.

    `cordon_generations` counts how often each node was cordoned or uncordoned, so it is odd for a cordoned node. After
    a partition, the higher count prevails (a causal-length set).

    `ended_placements` is keyed by placement ID. `conditions`, `speeds` and `memory_limits` may name
    nodes that are no longer members.

    `roster` has every node that has joined and is not retired. It gives each a distinct *epoch tag*, which keeps
    the terms of concurrent takeovers apart.
    """

    index: int = -1
    term: int = 0
    cluster_id: str = ""
    master: str = ""
    voters: tuple[str, ...] = ()
    nodes: dict[str, Node] = field(default_factory=dict[str, Node])
    edges: dict[str, Edge] = field(default_factory=dict[str, Edge])
    instances: dict[str, Instance] = field(default_factory=dict[str, Instance])
    past_instances: dict[str, int] = field(default_factory=dict[str, int])
    failures: dict[str, Failures] = field(default_factory=dict[str, Failures])
    runners: dict[str, Runner] = field(default_factory=dict[str, Runner])
    tasks: dict[str, Task] = field(default_factory=dict[str, Task])
    downloads: dict[str, dict[str, DownloadProgress]] = field(default_factory=dict[str, dict[str, DownloadProgress]])
    outcomes: dict[str, Outcome] = field(default_factory=dict[str, Outcome])
    used_at: dict[str, datetime] = field(default_factory=dict[str, datetime])
    endings: dict[str, Ending] = field(default_factory=dict[str, Ending])
    cordons: dict[str, Cordon] = field(default_factory=dict[str, Cordon])
    successor: str = ""
    is_strict: bool = False
    ended_placements: dict[str, DeleteReason] = field(default_factory=dict[str, DeleteReason])
    conditions: tuple[Condition, ...] = ()
    speeds: tuple[ObservedSpeed, ...] = ()
    tunings: tuple[Tuning, ...] = ()
    memory_limits: tuple[MemoryLimit, ...] = ()
    yielding: tuple[str, ...] = ()
    roster: dict[str, int] = field(default_factory=dict[str, int])
    cordon_generations: dict[str, int] = field(default_factory=dict[str, int])
    declarations: dict[str, Declaration] = field(default_factory=dict[str, Declaration])

    def copy(self) -> State:
        """Return an independent copy of the state that shares only immutable values."""
        clone = State(self.index, self.term, self.cluster_id, self.master, self.voters)
        clone.successor = self.successor
        clone.is_strict = self.is_strict
        clone.conditions = self.conditions
        clone.yielding = self.yielding
        clone.speeds = self.speeds
        clone.tunings = self.tunings
        clone.memory_limits = self.memory_limits
        for name in _DICT_FIELDS:
            setattr(clone, name, dict(cast("dict[str, object]", getattr(self, name))))
        clone.downloads = {node: dict(models) for node, models in self.downloads.items()}  # the only nested dicts
        return clone

    @property
    def pending_placements(self) -> Mapping[str, PendingPlacement]:
        """What each replica that awaits rescheduling has lost, by placement ID."""
        return {
            replica.placement_id: replica.pending
            for declaration in self.declarations.values()
            for group in declaration.groups
            for replica in group.replicas
            if replica.pending is not None
        }

    def iter_facts(self) -> Iterator[NodeFacts]:
        """Iterate over the facts of the members."""
        return (node.facts for node in self.nodes.values())

    def all_nodes(self) -> dict[str, Node]:
        """Return the nodes whose runners may hold memory."""
        return self.nodes

    def runner_attempts(self, instance: Instance) -> dict[str, int | None]:
        """Return the attempt number of each of an instance's runners that is in the state, by runner ID."""
        return {key: self.runners[key].attempt for key in instance.runner_ids if key in self.runners}

    def is_sole_member(self, node_id: str) -> bool:
        """Return whether the cluster has no member or voter other than `node_id`. Lost nodes may still be voters."""
        return not (self.nodes.keys() | set(self.voters)) - {node_id}

    def name_of(self, node_id: str) -> str:
        """Return a node's name, or its ID if it is not a member."""
        return self.nodes[node_id].facts.name if node_id in self.nodes else node_id

    def has_joined(self, node_id: str) -> bool:
        """Return whether a node is a member, or was lost and may return."""
        return node_id in self.nodes or node_id in self.roster or node_id in self.voters

    def is_retired(self, node_id: str) -> bool:
        """Return whether a former member has left permanently. A log without a roster cannot tell."""
        return bool(self.roster) and node_id not in self.roster and node_id not in self.nodes

    def cordon_generation(self, node_id: str) -> int:
        return self.cordon_generations.get(node_id, 0)

    def is_majority(self, node_ids: Iterable[str]) -> bool:
        """Return whether these nodes include more than half of the voters."""
        return 2 * len(set(self.voters).intersection(node_ids)) > len(self.voters)

    def epoch_tag(self, node_id: str) -> int:
        """Return a node's tag in the roster, or the one that it would get by joining."""
        if node_id in self.roster:
            return self.roster[node_id]
        # Counting from 0 would give the same tag to nodes that join on opposite sides of a partition.
        tag = int.from_bytes(hashlib.sha256(node_id.encode()).digest()[:2]) % N_EPOCH_TAGS
        while tag in self.roster.values() and len(self.roster) < N_EPOCH_TAGS:
            tag = (tag + 1) % N_EPOCH_TAGS
        return tag

    def instance_of_runner(self, runner_id: str) -> Instance | None:
        """Return a runner's instance, or None if it has none."""
        instance_id = instance_id_from_runner_id(runner_id)
        instance = self.instances.get(instance_id)
        if instance is not None and instance.shard_for_runner(runner_id):
            return instance
        was_deleted = instance is None and instance_id in self.past_instances
        if was_deleted:
            return None
        # A runner ID normally starts with its instance's ID. This one may not, so search all instances.
        return next((candidate for candidate in self.instances.values() if candidate.shard_for_runner(runner_id)), None)

    def shard_of_runner(self, runner_id: str) -> Shard | None:
        """Return a runner's shard, or None if its instance was deleted."""
        instance = self.instance_of_runner(runner_id)
        return instance.shard_for_runner(runner_id) if instance is not None else None

    def node_of_runner(self, runner_id: str) -> str | None:
        """Return the ID of a runner's node, from its instance or that instance's tombstone. None if both are gone."""
        if (shard := self.shard_of_runner(runner_id)) is not None:
            return shard.node_id
        instance_id = instance_id_from_runner_id(runner_id)
        tombstone = self.endings.get(instance_id)
        if tombstone is None:
            return None
        for rank, node_id in enumerate(tombstone.node_ids):
            if runner_id == make_runner_id(instance_id, rank):
                return node_id
        return None

    def incarnations_of(self, instance: Instance) -> tuple[int, ...]:
        """Return the incarnation of each of an instance's nodes in rank order, or -1 for one that is not a member."""
        return tuple(self.nodes[node_id].incarnation if node_id in self.nodes else -1 for node_id in instance.node_ids)

    def instance_components(self) -> list[Instance]:
        """Return the components of all instances: one entry for each use of a model's files."""
        return [component for instance in self.instances.values() for component in instance.components]

    def downloads_of(self, instance: Instance) -> list[DownloadProgress]:
        """Return the reported downloads of an instance in rank order, then those of its draft model and adapter."""
        downloads = list[DownloadProgress]()
        for component in instance.components:
            for node_id in component.node_ids:
                if progress := self.downloads.get(node_id, {}).get(component.model_card.model_id):
                    downloads.append(progress)
        return downloads

    def was_deleted_automatically(self, instance_id: str) -> bool:
        """Return whether an instance was deleted without a user request, so that it may be placed again on demand."""
        tombstone = self.endings.get(instance_id)
        return tombstone is not None and not tombstone.reason.cancels_requests

    def latest_tombstone(self, model_id: str) -> Ending | None:
        return next(
            (tombstone for tombstone in reversed(self.endings.values()) if tombstone.model_id == model_id), None
        )

    def dump(self) -> dict[str, object]:
        """Serialize the state to JSON-compatible values, as used by snapshots and `exo replay`."""
        return cast("dict[str, object]", ADAPTER.dump_python(self, mode="json", exclude_none=True))

    def hash(self) -> str:
        """Return the SHA-256 of the state's canonical JSON (sorted keys, no whitespace, no timestamps)."""
        text = json.dumps(strip_unhashed_fields(self.dump()), sort_keys=True, separators=(",", ":"), ensure_ascii=False)
        return hashlib.sha256(text.encode()).hexdigest()


@dataclass(slots=True)
class _ReachableView(State):
    silent_nodes: dict[str, Node] = field(default_factory=dict[str, Node])

    def iter_facts(self) -> Iterator[NodeFacts]:
        """Iterate over the facts of the members."""
        return (node.facts for node in self.nodes.values())

    def all_nodes(self) -> dict[str, Node]:
        return self.nodes | self.silent_nodes


def with_reachable_nodes(state: State, is_reachable: Callable[[str], bool]) -> State:
    """Return a shallow view of the state whose `nodes` omit the unreachable ones, which are about to time out.

    Those nodes stay in `all_nodes()`, because their reservations still take the memory of any node on the same host.
    """
    view = _ReachableView(**{entry.name: getattr(state, entry.name) for entry in fields(State)})
    view.silent_nodes = {node_id: node for node_id, node in state.nodes.items() if not is_reachable(node_id)}
    view.nodes = {node_id: node for node_id, node in state.nodes.items() if node_id not in view.silent_nodes}
    return view


ADAPTER: TypeAdapter[State] = TypeAdapter(State)
_DICT_FIELDS = tuple(entry.name for entry in fields(State) if entry.default_factory is not MISSING)
_NOT_HASHED = frozenset({"since", "last_at", "serving_since", "used_at", "endings"})


def is_serving(state: State, instance: Instance, *, ignoring: str = "") -> bool:
    """Return whether every runner of an instance, other than `ignoring`, can accept requests."""
    for shard in instance.shards:
        runner = state.runners.get(shard.runner_id)
        is_runner_serving = runner is not None and runner.status.type in SERVING
        if not is_runner_serving and shard.runner_id != ignoring:
            return False
    return True


def find_compiling_node(state: State, instance: Instance) -> str | None:
    """Return the ID of a node on which one of an instance's runners is compiling GPU kernels, or None."""
    for shard in instance.shards:
        runner = state.runners.get(shard.runner_id)
        if runner is not None and is_compiling(runner.status):
            return shard.node_id
    return None


def has_busy_neighbor(state: State, instance: Instance) -> bool:
    """Return whether another instance is loading or running requests on one of an instance's nodes."""
    for other in state.instances.values():
        if other.instance_id == instance.instance_id or set(other.node_ids).isdisjoint(instance.node_ids):
            continue
        statuses = {state.runners[each].status.type for each in other.runner_ids if each in state.runners}
        if statuses & {"RunnerLoading", "RunnerWarmingUp", "RunnerRunning"}:
            return True
    return False


def load(dumped: object) -> State:
    """Deserialize a state snapshot. Raise pydantic's ValidationError if it is invalid."""
    return ADAPTER.validate_python(dumped)


def strip_unhashed_fields(value: object) -> object:
    """Recursively remove the fields that the state's hash ignores, such as timestamps, from a dumped value."""
    if isinstance(value, dict):
        children = cast("dict[str, object]", value)
        return {key: strip_unhashed_fields(child) for key, child in children.items() if key not in _NOT_HASHED}
    if isinstance(value, list):
        return [strip_unhashed_fields(child) for child in cast("list[object]", value)]
    return value
