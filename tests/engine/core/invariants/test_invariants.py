"""Invariant checker: a minimal log per finding kind, healthy logs, and incremental checks versus a full scan."""

from itertools import count

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.consensus.master import SETTLE_SECONDS
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.events import (
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TermStarted,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
)
from exo_cli.engine.core.invariants.checker import (
    CONVERGENCE_TIMEOUT,
    MAX_REMOVED_TRACES,
    MAX_TRACE_EVENTS,
    EventTraces,
    InvariantChecker,
)
from exo_cli.engine.core.invariants.convergence import CONVERGENCE_RULES, INDEX_UPDATERS, ReverseIndex, scan_violations
from exo_cli.engine.core.invariants.findings import MAX_RESOLVED_FINDINGS, Findings
from exo_cli.engine.core.protocol import commands as protocol_commands
from exo_cli.engine.core.reducer import apply, fold_event
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import CreateRunner, Shutdown, TaskStatus
from exo_cli.engine.core.topology import Edge
from tests.support.builders import a_download, a_node, a_record, a_status, a_task, a_wish, an_instance
from tests.support.builders import at as time_at

LONG = CONVERGENCE_TIMEOUT.total_seconds() + 1


def joined(node_id="a", incarnation=1):
    return NodeJoined(node_id=node_id, facts=a_node(node_id), incarnation=incarnation)


def gathered(node_id="a"):
    return NodeGatheredInfo(node_id=node_id, facts=a_node(node_id))


def placed(instance_id="i", nodes=("a",)):
    return InstanceCreated(instance=an_instance(instance_id, nodes))


def status(name, runner_id="i-0", attempt=1):
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=a_status(name), attempt=attempt)


def deleted(instance_id="i"):
    return InstanceDeleted(instance_id=instance_id)


def task(task_id="t", instance_id="i", state=TaskStatus.RUNNING):
    return TaskCreated(task_id=task_id, task=a_task(task_id, instance_id, state))


def ended(task_id="t", state=TaskStatus.COMPLETE):
    return TaskStatusUpdated(task_id=task_id, task_status=state)


def download(node_id="a", kind="Ongoing"):
    return NodeDownloadProgress(download_progress=a_download(node_id, kind=kind))


def edge(source="a", sink="b", kind=TopologyEdgeCreated):
    return kind(edge=Edge(source=source, sink=sink, address=f"{sink}:7101"))


def lost(node_id="a"):
    return NodeTimedOut(node_id=node_id)


def checked(*events, timed=True, state=None):
    """Return a log's findings as (kind, id, since, until). A number in `events` advances the clock by that many
    seconds.
    """
    return [
        (finding.kind, finding.id, finding.since_index, finding.until_index)
        for finding in findings_of(*events, timed=timed, state=state).sorted_by_index()
    ]


def findings_of(*events, timed=True, state=None):
    state = state or State()
    findings = Findings()
    checker = InvariantChecker(state, findings, timed=timed)
    seconds = 0.0
    for event in events:
        if isinstance(event, int | float):
            seconds += event
            continue
        index, at = state.index + 1, time_at(seconds) if timed else None
        affected = checker.before_apply(state, event, index, at)
        state.index = index
        fold_event(state, event, index, at)
        checker.after_apply(state, affected, event, index, at)
        assert checker.violations == scan_violations(state)
    checker.finish(state)
    return findings


UP = [joined("a"), joined("b"), placed(), status("Ready")]  # records 0 to 3

LASTING = {
    "failed runner never shuts down": (
        [*UP, status("Failed"), deleted(), LONG, gathered()],
        ("stale_runner", "i-0", 5, None),
    ),
    "runner on a lost node never shuts down": (
        [*UP, lost("a"), deleted(), LONG, gathered("b")],
        ("stale_runner", "i-0", 4, None),
    ),
    "runner revived after shutdown": (
        [*UP, deleted(), status("Shutdown"), status("Idle")],
        ("stale_runner", "i-0", 6, None),
    ),
    "runner without an instance": ([joined(), status("Ready", "x-0")], ("stale_runner", "x-0", 1, None)),
    "runner stuck in shutdown": (
        [*UP, status("ShuttingDown"), LONG, gathered()],
        ("overdue_runner", "i-0", 4, None),
    ),
    "task on a deleted instance": (
        [*UP, task(), deleted(), status("Shutdown"), LONG, gathered()],
        ("orphan_task", "t", 5, None),
    ),
    "open task on a failed runner": (
        [*UP, task(), status("Failed"), LONG, gathered()],
        ("orphan_task", "t", 5, None),
    ),
    "task on an unknown instance": ([*UP, task(instance_id="j")], ("orphan_task", "t", 4, None)),
    "download on a lost node": (
        [joined("a"), joined("b"), download(), lost(), download(), LONG, gathered("b")],
        ("ghost_download", "a/tiny", 4, None),
    ),
    "facts from a lost node": ([joined("a"), joined("b"), lost(), gathered()], ("ghost_node", "a", 3, None)),
    "edge to a lost node": (
        [joined("a"), joined("b"), lost("b"), edge(), LONG, gathered()],
        ("ghost_node", "b", 3, None),
    ),
}


@pytest.mark.parametrize(("log", "finding"), LASTING.values(), ids=LASTING)
def test_persistent_violation_yields_one_finding(log, finding):
    assert checked(*log) == [finding]


HARD = {
    "backward transition": ([*UP, status("Idle")], ("illegal_transition", "i-0", 4, 4)),
    "ready after failure": ([*UP, status("Failed"), status("Ready")], ("illegal_transition", "i-0", 5, 5)),
    "older attempt": ([*UP, status("Ready", attempt=2), status("Ready")], ("attempt_regression", "i-0", 5, 5)),
    "finished task resumes": (
        [*UP, task(), ended(), ended(state=TaskStatus.RUNNING)],
        ("illegal_transition", "t", 6, 6),
    ),
    "instance created twice": ([*UP, placed()], ("overwritten_instance", "i", 4, 4)),
}


@pytest.mark.parametrize(("log", "finding"), HARD.values(), ids=HARD)
def test_safety_violation_is_reported_at_its_index(log, finding):
    findings = findings_of(*log)
    assert [
        (actual.kind, actual.id, actual.since_index, actual.until_index) for actual in findings.sorted_by_index()
    ] == [finding]
    assert findings.fails_check


HEALTHY = {
    "runners shut down after a delete": [
        *UP,
        task(),
        ended(state=TaskStatus.CANCELLED),
        deleted(),
        30,
        status("Shutdown"),
        LONG,
        gathered(),
    ],
    "log ends within the convergence timeout": [*UP, deleted(), 59, gathered()],
    "master completes a delete after downtime": [
        *UP,
        deleted(),
        86400,
        TermStarted(master="a", cluster_id="c"),
        35,
        status("Shutdown"),
        gathered(),
    ],
    "node loss in one batch": [*UP, lost(), status("Shutdown"), deleted()],
    "task reported after its instance was deleted": [
        *UP,
        deleted(),
        status("Shutdown"),
        task(),
        ended(),
        TaskDeleted(task_id="t"),
        LONG,
        gathered(),
    ],
    "reports that skip steps": [
        joined(),
        placed(),
        status("Idle"),
        status("Ready"),
        status("Ready"),
        status("Failed"),
        status("Shutdown"),
    ],
    "a new attempt": [*UP, status("Failed"), status("Idle", attempt=2), LONG, gathered()],
    "a restart": [*UP, status("ShuttingDown"), 8, status("Shutdown"), status("Idle", attempt=2), LONG, gathered()],
    "node rejoins": [
        *UP,
        download(),
        lost(),
        status("Shutdown"),
        deleted(),
        LONG,
        joined(incarnation=2),
        download(),
        LONG,
        gathered(),
    ],
    "edges removed with their node": [joined("a"), joined("b"), edge(), edge("b", "a"), lost("b"), LONG, gathered()],
}


@pytest.mark.parametrize("log", HEALTHY.values(), ids=HEALTHY)
def test_healthy_log_has_no_findings(log):
    assert checked(*log) == []


def test_resolved_convergence_finding_does_not_fail_check():
    findings = findings_of(*UP, deleted(), LONG, gathered(), status("Shutdown"))
    (finding,) = findings.sorted_by_index()
    assert (finding.kind, finding.since_index, finding.until_index) == ("stale_runner", 4, 6)
    assert not findings.fails_check


def test_finding_includes_events_reason_and_remedy():
    findings = findings_of(*UP, status("Failed"), deleted(), LONG, gathered())
    assert findings.sorted_by_index()[0].to_dict() == {
        "kind": "stale_runner",
        "id": "i-0",
        "since_index": 5,
        "until_index": None,
        "events": [2, 3, 4],
        "why": "runner i-0 failed at record 4, its instance was deleted, and no RunnerShutdown followed",
        "remedy": "exo runners forget i-0",
        "look": None,
    }


KILLED = RunnerStatusUpdated(
    runner_id="i-0", runner_status=a_status("Failed", error_message=f"killed\n{'x' * 999}"), attempt=1
)
BROUGHT_BACK = "had shut down at record 5, and a late RunnerIdle revived it"
SAID = [
    ([*UP, KILLED, deleted()], "runner i-0 failed at record 4 (killed), its instance was deleted, and no"),
    ([*UP, deleted(), KILLED], "runner i-0 failed at record 5 (killed), after its instance was deleted, and no"),
    ([*UP, lost(), deleted()], "runner i-0 was RunnerReady when its node was lost, and no RunnerShutdown followed"),
    ([*UP, lost(), status("Running")], "runner i-0 reported RunnerRunning at record 5, after its node was lost, and"),
    (
        [joined(), placed(nodes=("a", "a")), status("Ready", "i-1"), placed()],
        "runner i-1 was RunnerReady when its instance was recreated without it",
    ),
    ([*UP, deleted(), status("Shutdown"), status("Idle")], f"runner i-0 {BROUGHT_BACK}"),
    ([*UP, status("Shutdown"), deleted(), lost(), status("Idle")], "runner i-0 had shut down at record 4, and a late"),
    ([*UP[:3], deleted(), status("Idle")], "runner i-0 reported RunnerIdle after its instance was deleted at record 3"),
    ([*UP[:3], lost(), status("Idle")], "runner i-0 reported RunnerIdle after its node was lost at record 3"),
    ([placed(), status("Idle")], "runner i-0 reported RunnerIdle, but its node is not a cluster member"),
    ([status("Ready", "x-0")], "runner x-0 reported RunnerReady, but belongs to no instance"),
    ([*UP, status("ShuttingDown")], "runner i-0 started shutting down, but no RunnerShutdown followed"),
    ([*UP, task(), deleted(), status("Shutdown")], "task t is Running, and was left open when its instance i was"),
    ([*UP, deleted(), status("Shutdown"), task()], "task t is Running, but its instance i was deleted at record 4"),
    ([*UP, task(instance_id="j")], "task t is Running, but its instance j was never placed"),
    ([*UP, task(), KILLED], "task t is Running, but runner i-0 failed (killed)"),
    ([*UP, KILLED, task()], "task t is Running, but runner i-0 failed at record 4 (killed)"),
    ([joined(), lost(), download()], "download a/tiny was reported after its node was lost at record 1"),
    ([download()], "download a/tiny was reported, but its node is not a cluster member"),
    ([joined("a"), joined("b"), lost("b"), edge()], "node b has connections, but it was lost at record 2"),
    ([joined("a"), edge()], "node b has connections, but it left or never joined"),
    ([joined("a"), lost(), gathered()], "node a sent facts, but it was lost at record 1"),
]


@pytest.mark.parametrize(("log", "prefix"), SAID, ids=[prefix for _, prefix in SAID])
def test_finding_explains_its_cause(log, prefix):
    [finding] = [
        candidate
        for candidate in findings_of(*log, LONG, gathered("z")).sorted_by_index()
        if candidate.why.startswith(prefix)
    ]
    assert f"record {finding.since_index}" not in finding.why, "since_index is displayed separately"
    assert len(finding.why) < 200


def test_violation_in_base_state_cites_no_record():
    base = State()
    findings_of(*UP, deleted(), state=base)
    [finding] = findings_of(gathered(), LONG, gathered(), state=base).sorted_by_index()
    assert finding.why == "runner i-0 was RunnerReady when its instance was removed, and no RunnerShutdown followed"


def test_revived_runner_keeps_its_event_trace():
    (finding,) = findings_of(*UP, deleted(), status("Shutdown"), status("Idle")).sorted_by_index()
    assert finding.events == [2, 3, 5, 6]


def test_finding_kind_tracks_current_violation():
    log = [*UP, status("ShuttingDown"), LONG, deleted(), LONG, gathered()]
    assert checked(*log) == [("overdue_runner", "i-0", 4, 5), ("stale_runner", "i-0", 5, None)]


def test_remedy_is_a_command_or_comes_with_a_diagnostic_command():
    for log, _ in [*LASTING.values(), *HARD.values()]:
        for finding in findings_of(*log).sorted_by_index():
            assert (finding.look is None) == finding.remedy.startswith("exo ")
            assert finding.remedy != "exo node list"
            assert "{" not in finding.remedy


# Logs without timestamps

TIMELESS = {
    "completed delete": ([*UP, deleted(), status("ShuttingDown"), status("Shutdown")], []),
    "delete in progress": ([*UP, deleted(), status("ShuttingDown")], []),
    "failure instead of shutdown": ([*UP, deleted(), status("Failed")], [("stale_runner", "i-0", 4, None)]),
    "failure during shutdown": (
        [*UP, deleted(), status("ShuttingDown"), status("Failed")],
        [("stale_runner", "i-0", 4, None)],
    ),
    "no status after delete": ([*UP, deleted()], [("stale_runner", "i-0", 4, None)]),
    "resolved finding": ([*UP, deleted(), status("Failed"), status("Shutdown")], [("stale_runner", "i-0", 4, 6)]),
    "shutting down at the end": ([*UP, status("ShuttingDown")], []),
    "an open task at the end": (
        [*UP, task(), deleted(), status("Shutdown")],
        [("orphan_task", "t", 5, None)],
    ),
    "a worker's task at the end": (
        [*UP, TaskCreated(task_id="t", task=Shutdown(instance_id="i", runner_id="i-0")), deleted(), status("Shutdown")],
        [],
    ),
    "a node known by its facts": ([gathered("a"), placed(), status("Idle", attempt=None)], []),
    "restarted process": (
        [joined(), placed(), status("Failed", attempt=None), status("Idle", attempt=None)],
        [],
    ),
}


@pytest.mark.parametrize(("log", "findings"), TIMELESS.values(), ids=TIMELESS)
def test_untimed_log_is_checked_by_next_status(log, findings):
    assert checked(*log, timed=False) == findings


# Base state and snapshots


def test_base_state_violation_timeout_starts_at_first_record():
    base = State()
    findings_of(*UP, deleted(), state=base)
    assert checked(state=base) == []
    assert checked(gathered(), 59, gathered(), state=base) == []
    assert checked(gathered(), LONG, gathered(), state=base) == [("stale_runner", "i-0", 6, None)]


def test_snapshot_resolves_findings_for_absent_entities():
    findings, state = Findings(), State()
    checker = InvariantChecker(state, findings)
    for index, event in enumerate([joined(), status("Ready", "x-0"), gathered("z")]):
        affected = checker.before_apply(state, event, index, time_at(0))
        apply(state, a_record(event, index))
        checker.after_apply(state, affected, event, index, time_at(0))
    assert len(findings.active) == 2
    checker.install_snapshot(State(index=9))
    assert not findings.active
    assert [finding.until_index for finding in findings.sorted_by_index()] == [9, 9]


# Memory bounds


def test_resolved_findings_are_capped_and_overflow_is_counted():
    findings = findings_of(*UP, *[status("Idle"), status("Ready")] * (MAX_RESOLVED_FINDINGS + 5))
    assert len(findings.resolved) == MAX_RESOLVED_FINDINGS
    assert findings.n_omitted == 5
    assert findings.fails_check


def test_trace_keeps_first_and_last_events():
    traces = EventTraces()
    for index in range(10_000):
        traces.add(("runner", "r"), index)
    trace = traces.get_trace(("runner", "r"))
    assert len(trace) <= MAX_TRACE_EVENTS
    assert trace[:16] == list(range(16))
    assert trace[-32:] == list(range(10_000 - 32, 10_000))


def test_only_recently_removed_traces_are_retained():
    traces = EventTraces()
    for number in range(MAX_REMOVED_TRACES + 10):
        traces.add(("task", str(number)), number)
        traces.mark_removed([("task", str(number))], number)
    assert traces.get_trace(("task", "9")) == []
    assert traces.get_trace(("task", "10")) == [10]
    traces.add(("task", "10"), 5000)
    assert traces.get_trace(("task", "10")) == [10, 5000]


# Properties

NODES, INSTANCES = ("a", "b"), ("i", "j")
STATUSES = ("Idle", "Loading", "Ready", "Failed", "ShuttingDown", "Shutdown")
RUNNERS = st.sampled_from([f"{instance_id}-{rank}" for instance_id in INSTANCES for rank in range(2)])
TASKS = st.sampled_from(["t", "u"])
ANY_EVENT = st.one_of(
    st.builds(joined, st.sampled_from(NODES)),
    st.builds(gathered, st.sampled_from(NODES)),
    st.builds(lost, st.sampled_from(NODES)),
    st.builds(placed, st.sampled_from(INSTANCES), st.sampled_from([("a",), ("b",), ("a", "b"), ("b", "a")])),
    st.builds(deleted, st.sampled_from(INSTANCES)),
    st.builds(status, st.sampled_from(STATUSES), RUNNERS, st.sampled_from([None, 1, 2])),
    st.builds(task, TASKS, st.sampled_from([*INSTANCES, "k"]), st.sampled_from(list(TaskStatus))),
    st.builds(ended, TASKS, st.sampled_from(list(TaskStatus))),
    st.builds(TaskDeleted, task_id=TASKS),
    st.builds(TaskCreated, task_id=TASKS, task=st.builds(CreateRunner, instance_id=st.sampled_from(INSTANCES))),
    st.builds(download, st.sampled_from(NODES), st.sampled_from(["Ongoing", "Completed"])),
    st.builds(
        edge,
        st.sampled_from(NODES),
        st.sampled_from(NODES),
        st.sampled_from([TopologyEdgeCreated, TopologyEdgeDeleted]),
    ),
)


@settings(max_examples=150, deadline=None, database=None)
@given(st.lists(ANY_EVENT | st.integers(1, 90), max_size=40), st.booleans())
def test_incremental_check_matches_full_scan(log, timed):
    state = State()
    findings = findings_of(*log, timed=timed, state=state)
    still_violated = {key for key in findings.active if key in scan_violations(state)}
    ghost_nodes = {key for key in findings.active if key[0] == "ghost_node"}
    assert set(findings.active) <= still_violated | ghost_nodes, "only current violations stay active"
    incremental, rebuilt = ReverseIndex(State()), ReverseIndex(state)
    replayed = State()
    for event in log:
        if not isinstance(event, int):
            INDEX_UPDATERS.get(type(event), lambda *_: None)(incremental, replayed, event)
            fold_event(replayed, event, 0, None)
    assert incremental.tasks_by_instance == rebuilt.tasks_by_instance
    assert incremental.runners_by_node == rebuilt.runners_by_node


SOME = "i-which"
REPORTS = st.builds(
    lambda rank, node, attempt, name: protocol_commands.ReportRunner(
        node_id=node, runner_id=f"{SOME}-{rank}", attempt=attempt, status=a_status(name)
    ),
    st.integers(0, 1),
    st.sampled_from(NODES),
    st.integers(1, 3),
    st.sampled_from([*STATUSES, "Ready", "Running"]),
)
WISHES = st.one_of(
    st.builds(lambda new: a_wish(new=new, min_nodes=1 + new), st.booleans()),
    st.just(protocol_commands.DeleteInstance(instance_id=SOME)),
    st.just(protocol_commands.RestartInstance(instance_id=SOME)),
    st.builds(
        lambda node, incarnation: protocol_commands.ReportNode(
            node_id=node, incarnation=incarnation, facts=a_node(node)
        ),
        st.sampled_from(NODES),
        st.integers(1, 3),
    ),
    st.builds(lambda node: protocol_commands.ReportNodeLost(node_id=node), st.sampled_from(NODES)),
    st.builds(lambda node: protocol_commands.ReportDownload(progress=a_download(node)), st.sampled_from(NODES)),
    st.builds(
        lambda task_id, state, begins, ends: protocol_commands.ReportTask(
            task=a_task(task_id, SOME, state), begins=begins, ends=ends
        ),
        TASKS,
        st.sampled_from([TaskStatus.COMPLETE, TaskStatus.FAILED]),
        st.booleans(),
        st.booleans(),
    ),
)


@settings(max_examples=80, deadline=None, database=None)
@given(st.lists(st.tuples(REPORTS, REPORTS, WISHES, st.integers(0, 9), st.integers(0, 9)), min_size=3, max_size=40))
def test_decider_never_produces_findings(steps):
    state, findings, command_ids = State(), Findings(), count()
    checker = InvariantChecker(state, findings)
    seconds, since = 0.0, {}

    def say(command):
        decision = decide(state, command, f"c-{next(command_ids)}")
        for event in () if isinstance(decision, Rejection) else decision:
            record = a_record(event, state.index + 1, seconds=seconds)
            affected = checker.before_apply(state, event, record.index, record.at)
            apply(state, record)
            checker.after_apply(state, affected, event, record.index, record.at)

    for node in NODES:
        say(protocol_commands.ReportNode(node_id=node, incarnation=1, facts=a_node(node)))
    say(a_wish(min_nodes=2))
    for *commands, pause, pick in steps:
        seconds += pause
        # Emulate the master and the supervisors, which eventually remove every stopping runner.
        stopping = {runner_id for _, runner_id in scan_violations(state) if runner_id in state.runners}
        since = {runner_id: since.get(runner_id, seconds) for runner_id in stopping}
        for runner_id, started_at in list(since.items()):
            if seconds - started_at > SETTLE_SECONDS and runner_id in state.runners:
                instance = state.instance_of_runner(runner_id)
                if instance is None:
                    say(protocol_commands.ForgetRunner(runner_id=runner_id))
                else:
                    node_id, attempt = instance.shard_for_runner(runner_id).node_id, state.runners[runner_id].attempt
                    say(
                        protocol_commands.ReportRunner(
                            node_id=node_id, runner_id=runner_id, attempt=attempt, status=a_status("Shutdown")
                        )
                    )
        for command in commands:
            say(aimed(command, state, pick))
        assert not [finding.to_dict() for finding in findings.sorted_by_index()]


def aimed(command, state, pick):
    """Replace PLACEHOLDER_ID with a current or past instance. Most runner reports also get the runner's own node."""
    instance_ids = [*state.instances, *state.instances, *state.past_instances] or ["i-none"]
    retargeted = type(command).model_validate_json(
        command.model_dump_json().replace(SOME, instance_ids[pick % len(instance_ids)])
    )
    if not isinstance(retargeted, protocol_commands.ReportRunner) or pick == 9:
        return retargeted
    instance = state.instance_of_runner(retargeted.runner_id)
    return (
        retargeted.model_copy(update={"node_id": instance.shard_for_runner(retargeted.runner_id).node_id})
        if instance
        else retargeted
    )


def test_master_settles_before_convergence_timeout():
    assert CONVERGENCE_TIMEOUT.total_seconds() >= SETTLE_SECONDS * 2


def test_every_convergence_rule_has_a_test_case():
    assert {rule.kind for rule in CONVERGENCE_RULES} <= {kind for _, (kind, *_) in LASTING.values()}
