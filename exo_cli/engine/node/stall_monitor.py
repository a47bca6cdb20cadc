"""Reports this node's stalled runners as conditions, and kills those that cannot recover, so that they restart."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import trio

from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.engines import ENGINES, engine_name
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.scheduler.planner import LocalRunner
from exo_cli.engine.core.state import find_compiling_node
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.contracts import RunnerHandle
from exo_cli.engine.runner.stall_detector import SAMPLE_SECONDS, UNREACHABLE_SECONDS, Stall, StallDetector
from exo_cli.engine.system.process_activity import ProcessSampler, read_stall_override

_FOLLOWER_DELAY_SECONDS = 2 * SAMPLE_SECONDS
"""Both ends see a dead connection. Rank 0 gets a head start, so that one fault is one condition."""
_CONNECTED_STATUSES = SERVING | {"RunnerConnected", "RunnerLoading", "RunnerLoaded", "RunnerWarmingUp"}


@dataclass(slots=True)
class _WatchedRunner:
    sampler: ProcessSampler
    detector: StallDetector
    condition: Condition | None = None
    is_ready: bool = False


def _describe_fatal_stall(runner: LocalRunner, stall: Stall) -> str:
    """Return the error message for a runner that is killed because of a stall."""
    if stall.peer_rank is None:
        return f"stalled: {stall.evidence}"
    cause = f"{stall.evidence} for {stall.seconds:.0f} s"
    return f"rank {runner.shard.rank} lost its connection to rank {stall.peer_rank}: {cause}"


class StallMonitor:
    """Samples every runner process, and applies the verdicts of its `StallDetector`."""

    def __init__(
        self,
        replica: Replica,
        board: ConditionBoard,
        list_runners: Callable[[], Iterable[tuple[LocalRunner, RunnerHandle]]],
    ) -> None:
        self._replica = replica
        self._board = board
        self._list_runners = list_runners
        self._min_kill_seconds = read_stall_override() or 0.0
        self._watched: dict[int, _WatchedRunner] = {}

    async def run(self) -> None:
        while True:
            await trio.sleep(SAMPLE_SECONDS)
            self.check()

    def check(self) -> None:
        """Take one sample of every runner."""
        previous = self._watched
        self._watched = {}
        for runner, handle in self._list_runners():
            watched = previous.get(handle.pid) or self._watch(runner, handle.pid)
            self._watched[handle.pid] = watched
            self._check_runner(watched, runner, handle)
        self._board.report("stalls", *(each.condition for each in self._watched.values() if each.condition))

    def _watch(self, runner: LocalRunner, pid: int) -> _WatchedRunner:
        """Create the sampler and the stall detector for a new runner process."""
        uses_gpu = bool(runner.shard.devices) or any(device.runs_mlx for device in self._replica.facts.devices)
        is_builtin_engine = engine_name(runner.instance.engine) in ENGINES  # A plugin might compute anywhere.
        computes_on_cpu = is_builtin_engine and not uses_gpu and not runner.instance.is_foreign
        detector = StallDetector(is_split=runner.shard.world_size > 1, computes_on_cpu=computes_on_cpu)
        return _WatchedRunner(ProcessSampler(pid), detector)

    def _check_runner(self, watched: _WatchedRunner, runner: LocalRunner, handle: RunnerHandle) -> None:
        """Sample one runner, update its condition, and kill it if its stall cannot recover."""
        is_group_compiling = find_compiling_node(self._replica.state, runner.instance) is not None
        if (liveness := handle.ping(is_group_compiling=is_group_compiling)) is None:
            return  # The runner is stopping, or its latest reports have not been read yet.
        # Engines start child processes only during setup. The first sample of a ready runner finds the last children.
        was_ready_at_last_sample = watched.is_ready
        activity = watched.sampler.sample(find_children=liveness.is_setting_up or not was_ready_at_last_sample)
        watched.is_ready = runner.status_name in {"RunnerReady", "RunnerRunning"}

        is_placed = runner.instance.instance_id in self._replica.state.instances
        is_group_intact = is_placed and self._is_group_intact(runner)
        stall = watched.detector.update(liveness, activity, is_group_intact=is_group_intact)
        # An instance that is not placed may be waiting for a lost node. Keep its runners, even if they stall.
        if stall is None or not is_placed:
            watched.condition = None
            return
        self._report_stall(watched, runner, stall)
        if stall.should_kill and stall.seconds >= self._min_kill_seconds:
            handle.fail(_describe_fatal_stall(runner, stall), is_network_error=stall.peer_rank is not None)

    def _report_stall(self, watched: _WatchedRunner, runner: LocalRunner, stall: Stall) -> None:
        """Create or refresh a runner's stall condition. A new stall gets none if another rank is to report it."""
        is_new_stall = watched.condition is None
        if is_new_stall and self._leaves_report_to_other_rank(runner, stall):
            return
        watched.condition = self._build_condition(runner, stall)

    def _is_group_intact(self, runner: LocalRunner) -> bool:
        """Return whether all of an instance's nodes are healthy members, and all its ranks have joined the ring."""
        replica = self._replica
        now = trio.current_time()
        peers = (node_id for node_id in runner.instance.node_ids if node_id != replica.node_id)
        are_alive = all(peer in replica.state.nodes and not replica.membership.is_suspect(peer, now) for peer in peers)
        is_any_disabled = any(replica.context.is_disabled(node_id, now) for node_id in runner.instance.node_ids)
        ranks = map(replica.state.runners.get, runner.instance.runner_ids)
        are_connected = all(rank is not None and rank.status.type in _CONNECTED_STATUSES for rank in ranks)
        return are_alive and are_connected and replica.is_member and not is_any_disabled

    def _leaves_report_to_other_rank(self, runner: LocalRunner, stall: Stall) -> bool:
        """Return whether to leave it to another rank to report a stall.

        Both ends of a dead connection between two ranks see the stall, but only one of them should report it.
        """
        is_dead_connection = stall.peer_rank is not None
        if not is_dead_connection:
            return False
        # Rank 0 reports after UNREACHABLE_SECONDS. The other ranks wait a little longer, so that rank 0 goes first.
        if runner.shard.rank > 0 and stall.seconds < UNREACHABLE_SECONDS + _FOLLOWER_DELAY_SECONDS:
            return True
        # Do not report if any rank of the instance has already done so.
        return any(
            condition.kind is ConditionKind.RUNNER_STALLED and condition.subject in runner.instance.runner_ids
            for condition in self._replica.list_conditions(trio.current_time())
        )

    def _build_condition(self, runner: LocalRunner, stall: Stall) -> Condition:
        peer_id = None if stall.peer_rank is None else runner.instance.node_ids[stall.peer_rank]
        peer = self._replica.state.nodes.get(peer_id or "")
        detail = f"{stall.evidence} on its ring connection to {peer.facts.name}" if peer else stall.evidence
        return self._board.build(ConditionKind.RUNNER_STALLED, detail, peer_id=peer_id, subject=runner.runner_id)
