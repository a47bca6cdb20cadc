"""Generate realistic event logs with node joins and losses, placements, chats, crashes and deletions.

Logs are deterministic for a seed and satisfy the invariants: deleting an instance also ends its runners and tasks.
"""

import random
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import count, islice
from pathlib import Path

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.events import (
    By,
    DeleteReason,
    DownloadKind,
    DownloadProgress,
    Event,
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    Record,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TermStarted,
)
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.protocol.log_format import (
    SegmentFooter,
    SegmentHeader,
    encode_footer,
    encode_header,
    encode_record,
)
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.runners import (
    RunnerConnected,
    RunnerConnecting,
    RunnerFailed,
    RunnerIdle,
    RunnerLoaded,
    RunnerLoading,
    RunnerReady,
    RunnerRunning,
    RunnerShutdown,
    RunnerShuttingDown,
    RunnerStatus,
    RunnerWarmingUp,
)
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import TaskStatus, TextGeneration
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.log.segment import LogLimits, compact_segments

START_TIME = datetime(2026, 1, 1, tzinfo=UTC)
CARD = ModelCard(
    model_id="tiny", n_layers=30, hidden_size=576, n_heads=9, n_kv_heads=3, head_dim=64, vocab_size=49152,
    storage_bytes=1 << 27, embedding_bytes=1 << 24, context_length=8192, family="llama",
)  # fmt: skip
MAX_NODES, MAX_INSTANCES = 8, 60
# Frequency per thousand of each scenario, keyed by `SyntheticCluster` method name.
_SCENARIO_WEIGHTS = {"chat": 955, "place": 20, "crash": 8, "delete": 10, "report_facts": 4, "lose_node": 1, "join": 2}


class SyntheticCluster:
    """A simulated cluster that interleaves scenarios, each of which is a generator of events."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.id_counter = count()
        self.nodes: list[str] = []
        self.instances: dict[str, Instance] = {}
        self.attempts: dict[str, int] = {}
        self.busy: set[str] = set()
        self.scenarios: list[Iterator[Event]] = []
        self.is_atomic = False

    def events(self) -> Iterator[Event]:
        """Yield an endless stream of events from randomly interleaved scenarios."""
        yield TermStarted(master="n-0", cluster_id="c-bench")
        for _ in range(3):
            yield from self.join()
        scenario: Iterator[Event] = iter(())
        while True:
            if len(self.scenarios) < 6:
                self.scenarios.append(
                    getattr(self, self.rng.choices(list(_SCENARIO_WEIGHTS), list(_SCENARIO_WEIGHTS.values()))[0])()
                )
            if not self.is_atomic:
                scenario = self.rng.choice(self.scenarios)
            if (event := next(scenario, None)) is None:
                self.scenarios.remove(scenario)
            else:
                yield event

    def join(self) -> Iterator[Event]:
        if len(self.nodes) < MAX_NODES:
            node_id = f"n-{next(self.id_counter)}" if self.nodes else "n-0"
            self.nodes.append(node_id)
            yield NodeJoined(node_id=node_id, facts=self._random_facts(), incarnation=1)

    def report_facts(self) -> Iterator[Event]:
        yield NodeGatheredInfo(node_id=self.rng.choice(self.nodes), facts=self._random_facts())

    def _random_facts(self) -> NodeFacts:
        free = self.rng.randrange(1 << 33)
        return NodeFacts(name="n", version="1", memory_bytes=1 << 34, memory_available_bytes=free, cores=8)

    def chat(self) -> Iterator[Event]:
        if (instance_id := self._claim_idle_instance()) is None:
            return
        task_id = f"t-{next(self.id_counter):012}"
        task = TextGeneration(
            task_id=task_id, instance_id=instance_id, digest=f"{self.rng.getrandbits(64):016x}",
            prompt_tokens=self.rng.randrange(4000), client="exo", sampling=Sampling(),
        )  # fmt: skip
        yield TaskCreated(task_id=task_id, task=task)
        if self.rng.random() < 0.2:
            yield RunnerStatusUpdated(
                runner_id=f"{instance_id}-0", runner_status=RunnerRunning(), **self._attempt_kwargs(instance_id)
            )
            yield RunnerStatusUpdated(
                runner_id=f"{instance_id}-0", runner_status=RunnerReady(), **self._attempt_kwargs(instance_id)
            )
        tokens = self.rng.randrange(1, 500)
        yield TaskStatusUpdated(
            task_id=task_id, task_status=TaskStatus.COMPLETE, tokens=tokens, seconds=tokens / 20, finish_reason="stop"
        )
        yield TaskDeleted(task_id=task_id)
        self.busy.discard(instance_id)

    def _attempt_kwargs(self, instance_id: str) -> dict[str, int]:
        return {"attempt": self.attempts[instance_id]}

    def _claim_idle_instance(self) -> str | None:
        """Mark a random idle instance as busy and return its ID, or None if there is none."""
        idle = [candidate for candidate in self.instances if candidate not in self.busy]
        if not idle:
            return None
        instance_id = self.rng.choice(idle)
        self.busy.add(instance_id)
        return instance_id

    def place(self) -> Iterator[Event]:
        if len(self.instances) >= MAX_INSTANCES:
            return
        nodes = self.rng.sample(self.nodes, min(len(self.nodes), self.rng.randint(1, 3)))
        instance = make_instance(f"i-{next(self.id_counter):012}", nodes)
        instance_id = instance.instance_id
        self.instances[instance_id], self.attempts[instance_id] = instance, 0
        self.busy.add(instance_id)
        yield InstanceCreated(instance=instance)
        for node_id in nodes:
            yield from self._download(node_id)
        yield from self._start_runners(instance)
        self.busy.discard(instance_id)

    def _download(self, node_id: str) -> Iterator[Event]:
        total = CARD.storage_bytes
        for part in range(4):
            kind = DownloadKind.COMPLETED if part == 3 else DownloadKind.ONGOING
            progress = DownloadProgress(
                node_id=node_id, model_id=CARD.model_id, kind=kind,
                downloaded_bytes=total * (part + 1) // 4, total_bytes=total,
            )  # fmt: skip
            if node_id in self.nodes:
                yield NodeDownloadProgress(download_progress=progress)

    def _start_runners(self, instance: Instance) -> Iterator[Event]:
        self.attempts[instance.instance_id] += 1
        steps: list[RunnerStatus] = [
            RunnerIdle(), RunnerConnecting(), RunnerConnected(), RunnerLoading(layers_loaded=3, total_layers=15),
            RunnerLoading(layers_loaded=9, total_layers=15), RunnerLoaded(), RunnerWarmingUp(), RunnerReady(),
        ]  # fmt: skip
        for status in steps:
            yield from self._update_all_runners(instance, status)

    def _update_all_runners(self, instance: Instance, status: RunnerStatus) -> Iterator[Event]:
        for runner_id in instance.runner_ids:
            yield RunnerStatusUpdated(
                runner_id=runner_id, runner_status=status, **self._attempt_kwargs(instance.instance_id)
            )

    def crash(self) -> Iterator[Event]:
        if (instance_id := self._claim_idle_instance()) is not None:
            failed = RunnerFailed(
                error_message="killed by signal 9", phase="RunnerReady", signal=9, cause=FailureCause.SIGNAL
            )
            yield RunnerStatusUpdated(
                runner_id=f"{instance_id}-0", runner_status=failed, **self._attempt_kwargs(instance_id)
            )
            yield from self._update_all_runners(self.instances[instance_id], RunnerShutdown())
            yield from self._start_runners(self.instances[instance_id])
            self.busy.discard(instance_id)

    def delete(self) -> Iterator[Event]:
        if (instance_id := self._claim_idle_instance()) is not None:
            yield from self._delete_instance(instance_id, DeleteReason.REQUESTED)

    def _delete_instance(self, instance_id: str, reason: DeleteReason) -> Iterator[Event]:
        instance = self.instances.pop(instance_id)
        yield InstanceDeleted(instance_id=instance_id, reason=reason)
        if reason is DeleteReason.REQUESTED:
            yield from self._update_all_runners(instance, RunnerShuttingDown())
        yield from self._update_all_runners(instance, RunnerShutdown())
        self.busy.discard(instance_id)

    def lose_node(self) -> Iterator[Event]:
        """Time out a node whose instances are idle, and delete them with no other events in between."""
        node_id = self.rng.choice(self.nodes)
        affected_ids = [instance.instance_id for instance in self.instances.values() if node_id in instance.node_ids]
        if len(self.nodes) > 3 and node_id != "n-0" and self.busy.isdisjoint(affected_ids):
            self.nodes.remove(node_id)
            self.busy.update(affected_ids)
            self.is_atomic = True
            yield NodeTimedOut(node_id=node_id)
            for instance_id in affected_ids:
                yield from self._delete_instance(instance_id, DeleteReason.NODE_LOST)
            self.is_atomic = False


def make_instance(instance_id: str, nodes: list[str]) -> Instance:
    """Build a pipeline-parallel instance across the given nodes."""
    boundaries = [30 * rank // len(nodes) for rank in range(len(nodes) + 1)]
    shards = tuple(
        Shard(
            runner_id=f"{instance_id}-{rank}", node_id=node_id, rank=rank, world_size=len(nodes),
            start_layer=boundaries[rank], end_layer=boundaries[rank + 1], n_layers=30,
        )
        for rank, node_id in enumerate(nodes)
    )  # fmt: skip
    return Instance(instance_id=instance_id, model_card=CARD, context_tokens=8192, shards=shards)


def generate_events(n_events: int, *, seed: int = 0) -> Iterator[Event]:
    """Generate the first `n_events` events of the synthetic cluster with this seed."""
    return islice(SyntheticCluster(seed).events(), n_events)


def write_segments(directory: Path, events: Iterable[Event], limits: LogLimits | None = None) -> Path:
    """Write events as log segments, with the same rotation, compression and retention as a node."""
    limits = limits or LogLimits()
    directory.mkdir(parents=True)
    state, by, file, size = State(), By(node="n-0"), None, 0
    for index, event in enumerate(events):
        if file is None or size >= limits.segment_bytes:
            if file is not None:
                file.write(encode_footer(SegmentFooter(index=index - 1, term=1, state_hash=state.hash())))
                file.close()
                list(compact_segments(directory, limits))
            file = (directory / f"{index:020}.log").open("wb")
            size = file.write(encode_segment_header(state))
        at = START_TIME + timedelta(milliseconds=200 * index)
        record = Record(index=index, term=1, at=at, by=by, cause=index - 1 if index else None, event=event)
        apply(state, record)
        size += file.write(encode_record(record))
    if file is not None:
        file.write(encode_footer(SegmentFooter(index=state.index, term=1, state_hash=state.hash())))
        file.close()
    return directory


def encode_segment_header(state: State) -> bytes:
    """Encode the header line of a segment that starts at `state`."""
    return encode_header(
        SegmentHeader(
            version="1", cluster_id="c-bench", node_id="n-0", base_index=state.index, base_term=state.term,
            state_hash=state.hash(), state=state.dump(),
        )
    )  # fmt: skip
