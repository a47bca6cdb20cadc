"""No runner stays ready through five consecutive failures of its own."""

import pytest

from exo_cli.engine.core.events import TaskStatusUpdated
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.runner import health
from tests.sim.chats import SimChat
from tests.sim.executor import SimExecutor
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


def test_simulator_detects_a_judge_that_suspects_nothing(monkeypatch):
    monkeypatch.setattr(health, "is_suspect", lambda _: False)
    with pytest.raises(InvariantViolationError, match="after 5 failures of its own"):
        chat_with_stale_runner(1, 2)


def test_log_check_detects_a_runner_that_outlives_its_marked_failures(monkeypatch):
    def fail_only_the_task(self, _process, task):
        self.node.task_outcomes[task.task_id] = "runner_failed"
        self.node.end_chat(task.task_id, TaskStatus.FAILED)

    monkeypatch.setattr(SimExecutor, "_fail_task", fail_only_the_task)
    with pytest.raises(InvariantViolationError, match="stayed ready after"):
        chat_with_stale_runner(1, 2)
