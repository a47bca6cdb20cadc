"""Comparison of the state with this node's real runner processes, and removal of those that nothing supervises."""

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping

import trio

from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.core.state import State
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.system.runner_processes import (
    KEEPER_SECONDS,
    MarkedProcess,
    find_strays,
    kill_processes,
    list_marked_processes,
    wait_for_keepers,
)

CHECK_SECONDS = 4.0
CHECKS_TO_REPORT = 5
"""A mismatch must outlast the slowest shutdown of a runner, and an election. Counting checks excludes a suspend."""
_EXIT_SECONDS = 5.0
_LOG = logging.getLogger(__name__)


async def kill_orphaned_runners(home_id: str | None, standby_pid: int | None = None) -> None:
    """Kill the runners left by earlier nodes of this home directory. The caller holds its lock."""
    # Reading the environment of a process that is stuck in the kernel can block.
    with trio.move_on_after(2 * _EXIT_SECONDS) as timeout:
        marked = await trio.to_thread.run_sync(list_marked_processes, home_id, abandon_on_cancel=True)
        orphans = [entry for entry in marked if entry.session_id != standby_pid]
        timeout.deadline += KEEPER_SECONDS
        await trio.to_thread.run_sync(wait_for_keepers, orphans, abandon_on_cancel=True)
        for orphan in orphans:
            _LOG.warning("killing %s of runner %s, which outlived its node", orphan, orphan.runner_id)
        await trio.to_thread.run_sync(kill_processes, orphans, _EXIT_SECONDS)


def find_mismatches(state: State, node_id: str, pids: Mapping[str, int]) -> Iterator[tuple[ConditionKind, str, str]]:
    """Yield the kind, runner ID and detail of each difference between the state and a node's supervised processes."""
    paused = set[str]()  # These runners have left the state, but stay loaded while their lost node may return.
    for placement in state.pending_placements.values():
        if placement.is_paused:
            paused.update(placement.instance.runner_ids)
    for runner_id, pid in pids.items():
        is_tracked = runner_id in state.runners or runner_id in paused or state.node_of_runner(runner_id) == node_id
        if not is_tracked:
            yield ConditionKind.RUNNER_UNTRACKED, runner_id, f"pid {pid}"
    for runner_id, runner in state.runners.items():
        if runner_id in pids or isinstance(runner.status, RunnerFailed):  # A failed runner needs no process.
            continue
        if state.node_of_runner(runner_id) == node_id:
            yield ConditionKind.RUNNER_MISSING, runner_id, f"its logged status is {runner.status.type}"


class ProcessMonitor:
    """Reports lasting mismatches as conditions (health alerts), and kills strays: processes that outlive their runner.

    Strays can only appear when a runner exits, so an idle node does not scan the process table.
    """

    def __init__(
        self, replica: Replica, board: ConditionBoard, home_id: str | None, runner_pids: Callable[[], Mapping[str, int]]
    ) -> None:
        """`home_id` is the marker in the environment of this node's runner processes, by which a scan finds them."""
        self._replica = replica
        self._board = board
        self._home_id = home_id
        self._runner_pids = runner_pids
        self._scanned_pids: dict[str, int] | None = None  # By runner ID, as of the last scan. None before the first.
        self._strays: list[MarkedProcess] = []  # Marked processes that belong to no supervised runner.
        self._counts = Counter[tuple[str, ...]]()  # How many checks in a row found each mismatch, by `Condition.key`.

    async def run(self) -> None:
        while True:
            await trio.sleep(CHECK_SECONDS)
            await self.check()

    async def check(self) -> None:
        """Kill stray processes, and report the mismatches that `CHECKS_TO_REPORT` checks in a row have found."""
        await self._kill_strays()
        found = {condition.key: condition for condition in self._list_conditions()}
        self._counts = Counter({key: self._counts[key] + 1 for key in found})
        self._board.report("processes", *(found[key] for key in found if self._counts[key] >= CHECKS_TO_REPORT))

    async def _kill_strays(self) -> None:
        """Scan for strays (processes of no supervised runner), and kill those that the previous scan also found."""
        pids = dict(self._runner_pids())
        if pids == self._scanned_pids and not self._strays:  # A new stray can only appear when the runners change.
            return
        marked = await trio.to_thread.run_sync(list_marked_processes, self._home_id, abandon_on_cancel=True)
        previous_strays = {stray.process for stray in self._strays}
        supervised = {**pids, **self._runner_pids()}  # A runner may have started during the scan.
        self._strays = find_strays(marked, supervised)
        self._scanned_pids = pids
        # A single scan may mistake a starting runner for a stray.
        kill_processes(stray for stray in self._strays if stray.process in previous_strays)

    def _list_conditions(self) -> Iterator[Condition]:
        """Yield an alert for each stray process, and each mismatch between the state and this node's processes."""
        replica = self._replica
        for stray in self._strays:
            detail = f"pid {stray.process.pid} does not exit after SIGKILL"
            yield self._board.build(ConditionKind.RUNNER_UNTRACKED, detail, subject=stray.runner_id)
        if not replica.has_current_state(trio.current_time()):
            return
        for kind, runner_id, detail in find_mismatches(replica.state, replica.node_id, self._runner_pids()):
            if runner_id in replica.reconciler.local.unlogged_runners:
                continue  # The state is merely behind, because the master has not logged this runner's latest status.
            yield self._board.build(kind, detail, subject=runner_id)
