"""Builders for test data: model cards, nodes, instances and cluster states."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from functools import cached_property
from types import SimpleNamespace

from exo_cli.engine.core import runners
from exo_cli.engine.core.adoption import ForeignServer
from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.consensus.effects import Now
from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.events import By, DownloadKind, DownloadProgress, Event, InstanceCreated, Record
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.placement.engines import ENGINES
from exo_cli.engine.core.placement.ledger import Ledger, NodeMemory
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.protocol.messages import PROTOCOL_VERSION
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.reducer import apply, fold_event
from exo_cli.engine.core.runners import RunnerStatus
from exo_cli.engine.core.scheduler.planner import LocalRunner, LocalState
from exo_cli.engine.core.scheduler.routing import RoutingTable
from exo_cli.engine.core.state import Node, Runner, State
from exo_cli.engine.core.tasks import TaskStatus, TextGeneration
from exo_cli.engine.core.topology import NodeFacts

MIB = 1 << 20
EPOCH = datetime(2026, 1, 1, tzinfo=UTC)


def wall_time(seconds: float) -> datetime:
    """Return the wall-clock time `seconds` after `EPOCH`."""
    return EPOCH + timedelta(seconds=seconds)


def make_card(
    model_id: str = "tiny", *, n_layers: int = 12, layer_bytes: int = 10 * MIB, **overrides: object
) -> ModelCard:
    """Build a model card with round sizes: no embedding, and 512 bytes of KV cache per token and layer."""
    fields: dict[str, object] = {
        "model_id": model_id,
        "n_layers": n_layers,
        "hidden_size": 64,
        "n_heads": 4,
        "n_kv_heads": 4,
        "head_dim": 16,
        "vocab_size": 100,
        "storage_bytes": n_layers * layer_bytes,
        "embedding_bytes": 0,
        "context_length": 512,
        "family": "llama",
        **overrides,
    }
    return ModelCard.model_validate(fields)


def make_node_facts(name: str = "a", *, memory_bytes: int = 8192 * MIB, **overrides: object) -> NodeFacts:
    """Build the facts of a node with all of its memory available."""
    facts: dict[str, object] = {
        "name": name,
        "version": "1",
        "protocol": PROTOCOL_VERSION,
        "addresses": (f"{name}:7101",),
        "memory_bytes": memory_bytes,
        "memory_available_bytes": memory_bytes,
        "model_memory_bytes": overrides.get("memory_available_bytes", memory_bytes),
        "backends": ("mlx_cpu",),
        "cores": 2,
        **overrides,
    }
    return NodeFacts.model_validate(facts)


def make_instance(
    instance_id: str = "i", node_ids: Iterable[str] = ("a",), card: ModelCard | None = None, **overrides: object
) -> Instance:
    """Build an instance with one shard per node, in rank order. Runner IDs are `i-0`, `i-1`, ..."""
    card, names = card or make_card(), tuple(node_ids)
    boundaries = [card.n_layers * rank // len(names) for rank in range(len(names) + 1)]
    shards = tuple(
        Shard(
            runner_id=f"{instance_id}-{rank}",
            node_id=node_id,
            rank=rank,
            world_size=len(names),
            start_layer=boundaries[rank],
            end_layer=boundaries[rank + 1],
            n_layers=card.n_layers,
        )
        for rank, node_id in enumerate(names)
    )
    fields = {"instance_id": instance_id, "model_card": card, "context_tokens": 512, "shards": shards, **overrides}
    return Instance.model_validate(fields)


def make_status(name: str, **fields: object) -> RunnerStatus:
    """Build a runner status from its short name, e.g. "Ready"."""
    status: RunnerStatus = getattr(runners, f"Runner{name}")(**fields)
    return status


INVALID_MODEL_NAMES = (
    "", ".", "..", "../../etc", "/etc/passwd", "a/../../b", "a/b/c", "org/", "org/..", "org/name@", "org/name@..",
    "-x", "org--tiny", "org/a--b", "org/a-", "org-/a", "org/tiny@a..b", "~/x", "%2e%2e", "a\x00b", "a\n",
    "org/tiny\n", "\x1b[2J", "a\u202eb", "x" * 300,
)  # fmt: skip
"""Malformed model names, including path traversal attempts."""


def make_download(
    node_id: str, model_id: str = "tiny", kind: str = "Completed", **overrides: object
) -> DownloadProgress:
    """Build a download progress report. `kind` omits the "Download" prefix."""
    return DownloadProgress(
        node_id=node_id,
        model_id=model_id,
        kind=DownloadKind(f"Download{kind}"),
        **overrides,  # type: ignore[arg-type]
    )


def make_task(
    task_id: str = "t", instance_id: str = "i", status: TaskStatus = TaskStatus.PENDING, **overrides: object
) -> TextGeneration:
    return TextGeneration.model_validate(
        {"task_id": task_id, "instance_id": instance_id, "task_status": status, **overrides}
    )


def make_place_command(card: ModelCard | None = None, **overrides: object) -> PlaceInstance:
    return PlaceInstance.model_validate({"model_card": card or make_card(), **overrides})


def make_record(event: Event, index: int = 0, *, term: int = 1, seconds: float = 0.0, **by: object) -> Record:
    return Record(
        index=index,
        term=term,
        at=wall_time(seconds),
        by=By.model_validate({"node": "a", **by}),
        cause=None,
        event=event,
    )


def make_state(
    *,
    nodes: Mapping[str, NodeFacts] | Iterable[str] = ("a", "b", "c"),
    instances: Iterable[Instance] = (),
    runners: Mapping[str, str | RunnerStatus] | None = None,
    attempt: int = 1,
    downloads: Iterable[DownloadProgress] = (),
    tasks: Iterable[TextGeneration] = (),
) -> State:
    """Build a cluster state with master `a`. Runner statuses may be short names."""
    facts = nodes if isinstance(nodes, Mapping) else {name: make_node_facts(name) for name in nodes}
    state = State(index=100, term=1, cluster_id="c-test", master="a", voters=("a",))
    state.nodes = {name: Node(facts=node_facts, incarnation=1) for name, node_facts in facts.items()}
    for instance in instances:
        fold_event(state, InstanceCreated(instance=instance), 0, None)
    for runner_id, status in (runners or {}).items():
        state.runners[runner_id] = Runner(
            status=make_status(status) if isinstance(status, str) else status,
            attempt=attempt,
            since_index=0,
            since=wall_time(0),
        )
    for progress in downloads:
        state.downloads.setdefault(progress.node_id, {})[progress.model_id] = progress
    state.tasks = {task.task_id: task for task in tasks}
    return state


def make_local_state(node_id: str, state: State, runners: Mapping[str, str | RunnerStatus] | None = None) -> LocalState:
    """Build a node's local runner state. A runner missing from `state` gets a single-node instance."""
    local = LocalState(node_id)
    for runner_id, status in (runners or {}).items():
        instance = state.instance_of_runner(runner_id) or make_instance(runner_id.rpartition("-")[0], (node_id,))
        resolved = make_status(status) if isinstance(status, str) and status else status
        local.runners[runner_id] = runner = LocalRunner(
            runner_id, instance, attempt=1, status=None if isinstance(resolved, str) else resolved
        )
        # Once a runner has connected, idle siblings cannot be members of its group.
        sibling_ids = [sibling_id for sibling_id in instance.runner_ids if sibling_id in state.runners]
        runner.group_attempts = {
            sibling_id: state.runners[sibling_id].attempt
            for sibling_id in sibling_ids
            if runner.status_name == "RunnerConnecting" or state.runners[sibling_id].status.type != "RunnerIdle"
        }
    return local


def make_master_replica() -> SimpleNamespace:
    """Build the members of a working master's `Replica` that the router reads."""
    return SimpleNamespace(
        is_master=True,
        follower=SimpleNamespace(link=None),
        membership=FailureDetector(),
        has_working_master=lambda _now: True,
    )


class RoutingNode:
    """The members of a node that the router needs to choose a replica."""

    leftover_ids = frozenset()
    secret, has_cluster_secret, list_conditions = Secret(bytes(32)), False, list
    discovery = SimpleNamespace(known_peers=SimpleNamespace(missed_names={}))

    @cached_property
    def routing_table(self) -> RoutingTable:
        return RoutingTable()

    def now(self) -> Now:
        return Now(0.0, wall_time(0))


def make_adopted_card(node_id):
    server = ForeignServer(kind="ollama", node_id=node_id, n_slots=1)
    return ENGINES["adopted"].stand_in_card.model_copy(update={"server": server, "context_length": 4096})


def node_memory(state: State, engine: str = "mlx") -> dict[str, NodeMemory]:
    """Return each node's budget for an engine."""
    ledger = Ledger(state)
    return {node_id: ledger.for_engine(node_id, engine) for node_id in state.nodes}


def apply_to_copy(state: State, record: Record) -> State:
    """Return the state after applying a record, without modifying `state`."""
    new_state = state.copy()
    apply(new_state, record)
    return new_state
