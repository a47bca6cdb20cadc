"""A lost, rolled-back or wrong report cannot last: the node finds the difference, and restarts nothing."""

import pytest

from exo_cli.engine.core.consensus.master import MasterRole
from exo_cli.engine.core.consensus.reports import Reporter
from exo_cli.engine.core.protocol.commands import ReportDownload, ReportNode, ReportRunner, ReportTask
from exo_cli.engine.core.tasks import TaskStatus
from tests.sim.invariants import check_no_stale_state
from tests.sim.test_placements import Cluster
from tests.sim.world import InvariantViolationError
from tests.support.builders import make_download, make_status, make_task

pytestmark = pytest.mark.long


@pytest.mark.parametrize("name", ["n0", "n1"])
def test_wrong_report_is_corrected(monkeypatch, name):
    cluster = Cluster(2)
    cluster.world.downtime.are_reports_faulty = True
    instance_id, node = cluster.place(nodes=(name,)), cluster.world.nodes[name]
    [process] = node.executor.processes.values()

    def report_runner(status, attempt=process.attempt):
        return ReportRunner(node_id=name, runner_id=process.runner_id, attempt=attempt, status=make_status(status))

    for report in (
        *map(report_runner, ("Running", "Failed", "Shutdown")),
        report_runner("Ready", attempt=10**6),
        *(ReportDownload(progress=make_download(name, "good", kind)) for kind in ("Pending", "Ongoing", "Failed")),
        ReportDownload(progress=make_download(name, "other", "Ongoing")),
        ReportNode(node_id=name, incarnation=node.incarnation, facts=node.facts.model_copy(update={"cores": 99})),
        ReportTask(task=make_task("t", instance_id, status=TaskStatus.RUNNING), ends=False),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(Reporter, "add", lambda *_: None)
            cluster.submit(report)
            with pytest.raises(InvariantViolationError):
                check_no_stale_state(cluster.world)
        cluster.run(1.5)
        check_no_stale_state(cluster.world)
    cluster.settle()
    assert (list(node.executor.processes.values()), node.executor.load_attempts) == ([process], 1)


@pytest.mark.parametrize("min_nodes", [1, 2])
def test_model_starts_and_recovers_although_every_report_is_lost_once(monkeypatch, min_nodes):
    decide, lost = MasterRole._run_decider, []

    def acknowledge_without_logging(self, submission, *args):
        command = submission.command
        if command.type.startswith("Report") and command not in lost:
            lost.append(command)
            return ()
        return decide(self, submission, *args)

    cluster = Cluster(2)
    cluster.world.downtime.are_reports_faulty = True
    monkeypatch.setattr(MasterRole, "_run_decider", acknowledge_without_logging)
    cluster.place(min_nodes=min_nodes)
    [instance] = cluster.settle()
    executor = cluster.world.nodes[instance.node_ids[-1]].executor
    executor.crash(*executor.processes.values())
    assert cluster.settle() == [instance]
    assert {command.type for command in lost} == {"ReportRunner", "ReportDownload"}


def test_end_of_a_request_that_only_a_lone_master_logged_is_reported():
    cluster = Cluster(2)
    instance_id, node = cluster.place(nodes=("n1",)), cluster.nodes[1]
    node.executor._advance_task = lambda *_: None
    node.open_chat(make_task("t", instance_id))
    cluster.run(2)
    cluster.world.partitions = {("n0", "n1")}
    while not node.replica.state.is_sole_member("n1"):
        cluster.run(0.2)
        assert cluster.world.now < 60
    node.end_chat("t", TaskStatus.COMPLETE)
    cluster.run(1)
    assert [list(each.replica.state.tasks) for each in cluster.nodes] == [["t"], []]
    cluster.settle()
