"""No runner stays ready through five consecutive failures of its own."""

import pytest

from exo_cli.engine.core.events import TaskStatusUpdated
from exo_cli.engine.core.tasks import TaskStatus
from tests.sim import executor
from tests.sim.chats import SimChat
from tests.sim.invariants import check_logs_converged
from tests.sim.test_placements import Cluster
from tests.sim.world import InvariantViolationError

pytestmark = pytest.mark.long


def chat_with_stale_runner(n_nodes, interval_seconds):
    """Send eight requests, and return their outcomes and how many the log marks as the runner's failures."""
    cluster = Cluster(n_nodes)
    instance_id = cluster.place(min_nodes=n_nodes)
    cluster.run(3)
    client = cluster.nodes[-1]
    instance = client.replica.state.instances[instance_id]
    cluster.world.nodes[instance.node_ids[0]].executor.processes[instance.runner_ids[0]].is_stale = True
    chats = []
    for number in range(8):
        chats.append(SimChat(client, f"t{number}", instance))
        cluster.run(interval_seconds)
    cluster.settle()
    events = check_logs_converged(cluster.world)
    n_marked = sum(isinstance(event, TaskStatusUpdated) and event.is_runner_fault for event in events)
    return {chat.outcome for chat in chats}, n_marked


@pytest.mark.parametrize(("n_nodes", "interval_seconds", "n_marked"), [(1, 2, 1), (2, 0, 8)])
def test_stale_runner_restarts_and_every_request_completes(n_nodes, interval_seconds, n_marked):
    assert chat_with_stale_runner(n_nodes, interval_seconds) == ({TaskStatus.COMPLETE}, n_marked)


@pytest.mark.parametrize(("limit", "violation"), [(5, "after 5 failures of its own"), (100, "stayed ready after")])
def test_simulator_and_log_check_each_detect_a_runner_that_stays_ready(monkeypatch, limit, violation):
    def fail_only_the_task(self, _process, task):
        self.node.task_outcomes[task.task_id] = "runner_failed"
        self.node.end_chat(task.task_id, TaskStatus.FAILED)

    monkeypatch.setattr(executor.SimExecutor, "judge_failure", fail_only_the_task)
    monkeypatch.setattr(executor, "MAX_CONSECUTIVE_FAILURES", limit)
    with pytest.raises(InvariantViolationError, match=violation):
        chat_with_stale_runner(1, 2)
