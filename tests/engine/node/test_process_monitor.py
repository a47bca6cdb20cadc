"""Comparison of the state with real processes, and removal of the processes that nothing supervises."""

import os
import shutil
import signal
import subprocess
import sys

import pytest
import trio

from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.instance import Placement
from exo_cli.engine.core.protocol.commands import ReportRunner
from exo_cli.engine.core.protocol.instance_json import add_process_findings, paused_runner_items, runner_items
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.core.scheduler.pause import pause_events
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.process_monitor import CHECKS_TO_REPORT, ProcessMonitor, find_mismatches, kill_orphaned_runners
from exo_cli.engine.system.home.paths import HomeLock, find_paths, load_or_create_node_id
from exo_cli.engine.system.runner_processes import HOME_ID_ENV, RUNNER_ID_ENV, read_home_id
from tests.support.builders import make_instance, make_record, make_state
from tests.support.replica_harness import ReplicaHarness

SPLIT = make_instance("i", "ab", placement=Placement(placement_id="i"))


def create_home(path):
    paths = find_paths({"EXO_HOME": str(path)})
    with HomeLock(paths):
        load_or_create_node_id(paths)
    return read_home_id(paths)


@pytest.fixture
def spawn_runner():
    processes = []

    def spawn(home_id, runner_id="i-0"):
        environment = {**os.environ, HOME_ID_ENV: home_id, RUNNER_ID_ENV: runner_id}
        argv, pipe = [sys.executable, "-SI", "-c", "print(flush=True); input()"], subprocess.PIPE
        processes.append(subprocess.Popen(argv, env=environment, stdin=pipe, stdout=pipe, start_new_session=True))
        processes[-1].stdout.readline()
        return processes[-1]

    yield spawn
    for process in processes:
        with process:
            process.kill()


async def test_starting_node_kills_its_stopped_runner_but_not_that_of_a_copied_home(tmp_path, spawn_runner):
    home_id = create_home(tmp_path / "a")
    own, other = spawn_runner(home_id), spawn_runner(create_home(shutil.copytree(tmp_path / "a", tmp_path / "b")))
    own.send_signal(signal.SIGSTOP)
    await kill_orphaned_runners(home_id)
    assert (own.poll(), other.poll()) == (-signal.SIGKILL, None)


@pytest.mark.long
async def test_second_scan_kills_leftovers_but_not_a_helper_in_its_own_session(tmp_path, spawn_runner):
    home_id = create_home(tmp_path)
    earlier_attempt = spawn_runner(home_id)
    await trio.sleep(0.02)  # Linux counts start times in ticks of 10 ms.
    supervised, helper, stray = spawn_runner(home_id), spawn_runner(home_id), spawn_runner(home_id, "old-0")
    monitor = ProcessMonitor(ReplicaHarness().replica, ConditionBoard("a"), home_id, lambda: {"i-0": supervised.pid})
    await monitor.check()
    assert stray.poll() is None
    await monitor.check()
    assert stray.wait() == earlier_attempt.wait() == -signal.SIGKILL
    await monitor.check()
    assert (supervised.poll(), helper.poll()) == (None, None)


def make_follower(state):
    replica = ReplicaHarness(state=state).replica
    replica.follower.link.master_seen_at = trio.current_time()
    return replica


@pytest.mark.parametrize("fault", ["none", "master is silent", "records do not arrive", "report does not arrive"])
async def test_stale_state_is_no_mismatch(fault, mock_clock):
    replica, board = make_follower(make_state(instances=[SPLIT], runners={"i-0": "Ready"})), ConditionBoard("a")
    if fault == "master is silent":
        mock_clock.jump(10)
    elif fault == "records do not arrive":
        replica.follower.link.head = replica.state.index + 1
    elif fault == "report does not arrive":
        report = ReportRunner(node_id="a", runner_id="i-0", attempt=0, status=RunnerFailed(error_message="killed"))
        list(replica.reconciler.list_differences(replica.state, [report], 0.0))
    monitor = ProcessMonitor(replica, board, None, dict)
    for _ in range(CHECKS_TO_REPORT):
        await monitor.check()
    assert bool(board.conditions) == (fault == "none")


async def test_lasting_mismatches_are_reported_and_listed(mock_clock):
    state = make_state(instances=[SPLIT], runners={"i-0": "Ready", "i-1": "Ready"})
    board, pids = ConditionBoard("a"), {"old-0": 7}
    monitor = ProcessMonitor(make_follower(state), board, None, lambda: pids)
    for _ in range(CHECKS_TO_REPORT):
        assert not board.conditions
        await monitor.check()
    assert [each.kind for each in board.conditions] == [ConditionKind.RUNNER_UNTRACKED, ConditionKind.RUNNER_MISSING]
    add_process_findings(items := runner_items(state), board.conditions)
    assert {item["runner_id"]: item.get("process") for item in items} == {
        "i-0": "missing",
        "i-1": None,
        "old-0": "untracked",
    }
    pids = {"i-0": 8}
    await monitor.check()
    assert not board.conditions


def test_starting_failed_and_paused_runners_are_no_mismatch():
    assert not list(find_mismatches(make_state(instances=[SPLIT]), "a", {"i-0": 7}))
    state = make_state(instances=[SPLIT], runners={"i-0": "Failed"})
    assert not list(find_mismatches(state, "a", {}))
    for event in pause_events(state, SPLIT, DeleteReason.NODE_LOST):
        apply(state, make_record(event, state.index + 1))
    del state.nodes["b"]
    assert not list(find_mismatches(state, "a", {"i-0": 7}))
    assert [(item["runner_id"], item["process"]) for item in paused_runner_items(state)] == [("i-0", "paused")]
