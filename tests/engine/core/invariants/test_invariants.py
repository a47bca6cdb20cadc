"""Invariant checker: a minimal log per finding kind, healthy logs, and incremental checks versus a full scan."""

from itertools import count

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.consensus.master import SETTLE_SECONDS
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.events import (
    ConditionCleared,
    ConditionRaised,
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
from exo_cli.engine.core.health import Condition, ConditionKind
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
from tests.support.builders import (
    make_download,
    make_instance,
    make_node_facts,
    make_place_command,
    make_record,
    make_status,
    make_task,
)
from tests.support.builders import wall_time as time_at

PAST_TIMEOUT = CONVERGENCE_TIMEOUT.total_seconds() + 1


def join_event(node_id="a", incarnation=1):
    return NodeJoined(node_id=node_id, facts=make_node_facts(node_id), incarnation=incarnation)


def facts_event(node_id="a"):
    return NodeGatheredInfo(node_id=node_id, facts=make_node_facts(node_id))


def place_event(instance_id="i", nodes=("a",)):
    return InstanceCreated(instance=make_instance(instance_id, nodes))


def status_event(name, runner_id="i-0", attempt=1):
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=make_status(name), attempt=attempt)


def delete_event(instance_id="i"):
    return InstanceDeleted(instance_id=instance_id)


def task_event(task_id="t", instance_id="i", state=TaskStatus.RUNNING):
    return TaskCreated(task_id=task_id, task=make_task(task_id, instance_id, state))


def task_status_event(task_id="t", state=TaskStatus.COMPLETE):
    return TaskStatusUpdated(task_id=task_id, task_status=state)


def download_event(node_id="a", kind="Ongoing"):
    return NodeDownloadProgress(download_progress=make_download(node_id, kind=kind))


def edge_event(source="a", sink="b", kind=TopologyEdgeCreated):
    return kind(edge=Edge(source=source, sink=sink, address=f"{sink}:7101"))


def timeout_event(node_id="a"):
    return NodeTimedOut(node_id=node_id)


def process_event(kind, event_type=ConditionRaised):
    return event_type(condition=Condition(kind=ConditionKind(kind), node_id="a", observer_id="a", subject="i-0"))


def summarize_findings(*events, timed=True, state=None):
    """Return a log's findings as (kind, id, since, until). A number in `events` advances the clock by that many
    seconds.
    """
    return [
        (finding.kind, finding.id, finding.since_index, finding.until_index)
        for finding in check_log(*events, timed=timed, state=state).sorted_by_index()
    ]


def check_log(*events, timed=True, state=None):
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


READY_LOG = [join_event("a"), join_event("b"), place_event(), status_event("Ready")]  # records 0 to 3

CONVERGENCE_CASES = {
    "failed runner never shuts down": (
        [*READY_LOG, status_event("Failed"), delete_event(), PAST_TIMEOUT, facts_event()],
        ("stale_runner", "i-0", 5, None),
    ),
    "runner on a lost node never shuts down": (
        [*READY_LOG, timeout_event("a"), delete_event(), PAST_TIMEOUT, facts_event("b")],
        ("stale_runner", "i-0", 4, None),
    ),
    "runner revived after shutdown": (
        [*READY_LOG, delete_event(), status_event("Shutdown"), status_event("Idle")],
        ("stale_runner", "i-0", 6, None),
    ),
    "runner without an instance": ([join_event(), status_event("Ready", "x-0")], ("stale_runner", "x-0", 1, None)),
    "process without a runner": (
        [join_event(), process_event("runner_untracked")],
        ("untracked_runner", "i-0", 1, None),
    ),
    "runner without a process": (
        [*READY_LOG, process_event("runner_missing"), process_event("runner_missing", ConditionCleared)],
        ("missing_runner", "i-0", 4, 5),
    ),
    "runner stuck in shutdown": (
        [*READY_LOG, status_event("ShuttingDown"), PAST_TIMEOUT, facts_event()],
        ("overdue_runner", "i-0", 4, None),
    ),
    "task on a deleted instance": (
        [*READY_LOG, task_event(), delete_event(), status_event("Shutdown"), PAST_TIMEOUT, facts_event()],
        ("orphan_task", "t", 5, None),
    ),
    "open task on a failed runner": (
        [*READY_LOG, task_event(), status_event("Failed"), PAST_TIMEOUT, facts_event()],
        ("orphan_task", "t", 5, None),
    ),
    "task on an unknown instance": ([*READY_LOG, task_event(instance_id="j")], ("orphan_task", "t", 4, None)),
    "download on a lost node": (
        [
            join_event("a"),
            join_event("b"),
            download_event(),
            timeout_event(),
            download_event(),
            PAST_TIMEOUT,
            facts_event("b"),
        ],
        ("ghost_download", "a/tiny", 4, None),
    ),
    "facts from a lost node": (
        [join_event("a"), join_event("b"), timeout_event(), facts_event()],
        ("ghost_node", "a", 3, None),
    ),
    "edge to a lost node": (
        [join_event("a"), join_event("b"), timeout_event("b"), edge_event(), PAST_TIMEOUT, facts_event()],
        ("ghost_node", "b", 3, None),
    ),
}


@pytest.mark.parametrize(("log", "finding"), CONVERGENCE_CASES.values(), ids=CONVERGENCE_CASES)
def test_persistent_violation_yields_one_finding(log, finding):
    assert summarize_findings(*log) == [finding]


SAFETY_CASES = {
    "backward transition": ([*READY_LOG, status_event("Idle")], ("illegal_transition", "i-0", 4, 4)),
    "ready after failure": (
        [*READY_LOG, status_event("Failed"), status_event("Ready")],
        ("illegal_transition", "i-0", 5, 5),
    ),
    "older attempt": (
        [*READY_LOG, status_event("Ready", attempt=2), status_event("Ready")],
        ("attempt_regression", "i-0", 5, 5),
    ),
    "finished task resumes": (
        [*READY_LOG, task_event(), task_status_event(), task_status_event(state=TaskStatus.RUNNING)],
        ("illegal_transition", "t", 6, 6),
    ),
    "instance created twice": ([*READY_LOG, place_event()], ("overwritten_instance", "i", 4, 4)),
}


@pytest.mark.parametrize(("log", "finding"), SAFETY_CASES.values(), ids=SAFETY_CASES)
def test_safety_violation_is_reported_at_its_index(log, finding):
    findings = check_log(*log)
    assert [
        (actual.kind, actual.id, actual.since_index, actual.until_index) for actual in findings.sorted_by_index()
    ] == [finding]
    assert findings.fails_check


HEALTHY_LOGS = {
    "runners shut down after a delete": [
        *READY_LOG,
        task_event(),
        task_status_event(state=TaskStatus.CANCELLED),
        delete_event(),
        30,
        status_event("Shutdown"),
        PAST_TIMEOUT,
        facts_event(),
    ],
    "log ends within the convergence timeout": [*READY_LOG, delete_event(), 59, facts_event()],
    "master completes a delete after downtime": [
        *READY_LOG,
        delete_event(),
        86400,
        TermStarted(master="a", cluster_id="c"),
        35,
        status_event("Shutdown"),
        facts_event(),
    ],
    "node loss in one batch": [*READY_LOG, timeout_event(), status_event("Shutdown"), delete_event()],
    "task reported after its instance was deleted": [
        *READY_LOG,
        delete_event(),
        status_event("Shutdown"),
        task_event(),
        task_status_event(),
        TaskDeleted(task_id="t"),
        PAST_TIMEOUT,
        facts_event(),
    ],
    "reports that skip steps": [
        join_event(),
        place_event(),
        status_event("Idle"),
        status_event("Ready"),
        status_event("Ready"),
        status_event("Failed"),
        status_event("Shutdown"),
    ],
    "a new attempt": [*READY_LOG, status_event("Failed"), status_event("Idle", attempt=2), PAST_TIMEOUT, facts_event()],
    "a restart": [
        *READY_LOG,
        status_event("ShuttingDown"),
        8,
        status_event("Shutdown"),
        status_event("Idle", attempt=2),
        PAST_TIMEOUT,
        facts_event(),
    ],
    "node rejoins": [
        *READY_LOG,
        download_event(),
        timeout_event(),
        status_event("Shutdown"),
        delete_event(),
        PAST_TIMEOUT,
        join_event(incarnation=2),
        download_event(),
        PAST_TIMEOUT,
        facts_event(),
    ],
    "edges removed with their node": [
        join_event("a"),
        join_event("b"),
        edge_event(),
        edge_event("b", "a"),
        timeout_event("b"),
        PAST_TIMEOUT,
        facts_event(),
    ],
}


@pytest.mark.parametrize("log", HEALTHY_LOGS.values(), ids=HEALTHY_LOGS)
def test_healthy_log_has_no_findings(log):
    assert summarize_findings(*log) == []


def test_resolved_convergence_finding_does_not_fail_check():
    findings = check_log(*READY_LOG, delete_event(), PAST_TIMEOUT, facts_event(), status_event("Shutdown"))
    (finding,) = findings.sorted_by_index()
    assert (finding.kind, finding.since_index, finding.until_index) == ("stale_runner", 4, 6)
    assert not findings.fails_check


def test_finding_includes_events_reason_and_remedy():
    findings = check_log(*READY_LOG, status_event("Failed"), delete_event(), PAST_TIMEOUT, facts_event())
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
    runner_id="i-0", runner_status=make_status("Failed", error_message=f"killed\n{'x' * 999}"), attempt=1
)
REVIVED = "had shut down at record 5, and a late RunnerIdle revived it"
EXPLANATION_CASES = [
    ([*READY_LOG, KILLED, delete_event()], "runner i-0 failed at record 4 (killed), its instance was deleted, and no"),
    (
        [*READY_LOG, delete_event(), KILLED],
        "runner i-0 failed at record 5 (killed), after its instance was deleted, and no",
    ),
    (
        [*READY_LOG, timeout_event(), delete_event()],
        "runner i-0 was RunnerReady when its node was lost, and no RunnerShutdown followed",
    ),
    (
        [*READY_LOG, timeout_event(), status_event("Running")],
        "runner i-0 reported RunnerRunning at record 5, after its node was lost, and",
    ),
    (
        [join_event(), place_event(nodes=("a", "a")), status_event("Ready", "i-1"), place_event()],
        "runner i-1 was RunnerReady when its instance was recreated without it",
    ),
    ([*READY_LOG, delete_event(), status_event("Shutdown"), status_event("Idle")], f"runner i-0 {REVIVED}"),
    (
        [*READY_LOG, status_event("Shutdown"), delete_event(), timeout_event(), status_event("Idle")],
        "runner i-0 had shut down at record 4, and a late",
    ),
    (
        [*READY_LOG[:3], delete_event(), status_event("Idle")],
        "runner i-0 reported RunnerIdle after its instance was deleted at record 3",
    ),
    (
        [*READY_LOG[:3], timeout_event(), status_event("Idle")],
        "runner i-0 reported RunnerIdle after its node was lost at record 3",
    ),
    ([place_event(), status_event("Idle")], "runner i-0 reported RunnerIdle, but its node is not a cluster member"),
    ([status_event("Ready", "x-0")], "runner x-0 reported RunnerReady, but belongs to no instance"),
    ([*READY_LOG, status_event("ShuttingDown")], "runner i-0 started shutting down, but no RunnerShutdown followed"),
    (
        [*READY_LOG, task_event(), delete_event(), status_event("Shutdown")],
        "task t is Running, and was left open when its instance i was",
    ),
    (
        [*READY_LOG, delete_event(), status_event("Shutdown"), task_event()],
        "task t is Running, but its instance i was deleted at record 4",
    ),
    ([*READY_LOG, task_event(instance_id="j")], "task t is Running, but its instance j was never placed"),
    ([*READY_LOG, task_event(), KILLED], "task t is Running, but runner i-0 failed (killed)"),
    ([*READY_LOG, KILLED, task_event()], "task t is Running, but runner i-0 failed at record 4 (killed)"),
    (
        [join_event(), timeout_event(), download_event()],
        "download a/tiny was reported after its node was lost at record 1",
    ),
    ([download_event()], "download a/tiny was reported, but its node is not a cluster member"),
    (
        [join_event("a"), join_event("b"), timeout_event("b"), edge_event()],
        "node b has connections, but it was lost at record 2",
    ),
    ([join_event("a"), edge_event()], "node b has connections, but it left or never joined"),
    ([join_event("a"), timeout_event(), facts_event()], "node a sent facts, but it was lost at record 1"),
]


@pytest.mark.parametrize(("log", "prefix"), EXPLANATION_CASES, ids=[prefix for _, prefix in EXPLANATION_CASES])
def test_finding_explains_its_cause(log, prefix):
    [finding] = [
        candidate
        for candidate in check_log(*log, PAST_TIMEOUT, facts_event("z")).sorted_by_index()
        if candidate.why.startswith(prefix)
    ]
    assert f"record {finding.since_index}" not in finding.why, "since_index is displayed separately"
    assert len(finding.why) < 200


def test_violation_in_base_state_cites_no_record():
    base = State()
    check_log(*READY_LOG, delete_event(), state=base)
    [finding] = check_log(facts_event(), PAST_TIMEOUT, facts_event(), state=base).sorted_by_index()
    assert finding.why == "runner i-0 was RunnerReady when its instance was removed, and no RunnerShutdown followed"


def test_revived_runner_keeps_its_event_trace():
    (finding,) = check_log(*READY_LOG, delete_event(), status_event("Shutdown"), status_event("Idle")).sorted_by_index()
    assert finding.events == [2, 3, 5, 6]


def test_finding_kind_tracks_current_violation():
    log = [*READY_LOG, status_event("ShuttingDown"), PAST_TIMEOUT, delete_event(), PAST_TIMEOUT, facts_event()]
    assert summarize_findings(*log) == [("overdue_runner", "i-0", 4, 5), ("stale_runner", "i-0", 5, None)]


def test_remedy_is_a_command_or_comes_with_a_diagnostic_command():
    for log, _ in [*CONVERGENCE_CASES.values(), *SAFETY_CASES.values()]:
        for finding in check_log(*log).sorted_by_index():
            assert (finding.look is None) == finding.remedy.startswith("exo ")
            assert finding.remedy != "exo node list"
            assert "{" not in finding.remedy


# Logs without timestamps

UNTIMED_CASES = {
    "completed delete": ([*READY_LOG, delete_event(), status_event("ShuttingDown"), status_event("Shutdown")], []),
    "delete in progress": ([*READY_LOG, delete_event(), status_event("ShuttingDown")], []),
    "failure instead of shutdown": (
        [*READY_LOG, delete_event(), status_event("Failed")],
        [("stale_runner", "i-0", 4, None)],
    ),
    "failure during shutdown": (
        [*READY_LOG, delete_event(), status_event("ShuttingDown"), status_event("Failed")],
        [("stale_runner", "i-0", 4, None)],
    ),
    "no status after delete": ([*READY_LOG, delete_event()], [("stale_runner", "i-0", 4, None)]),
    "resolved finding": (
        [*READY_LOG, delete_event(), status_event("Failed"), status_event("Shutdown")],
        [("stale_runner", "i-0", 4, 6)],
    ),
    "shutting down at the end": ([*READY_LOG, status_event("ShuttingDown")], []),
    "an open task at the end": (
        [*READY_LOG, task_event(), delete_event(), status_event("Shutdown")],
        [("orphan_task", "t", 5, None)],
    ),
    "a worker's task at the end": (
        [
            *READY_LOG,
            TaskCreated(task_id="t", task=Shutdown(instance_id="i", runner_id="i-0")),
            delete_event(),
            status_event("Shutdown"),
        ],
        [],
    ),
    "a node known by its facts": ([facts_event("a"), place_event(), status_event("Idle", attempt=None)], []),
    "restarted process": (
        [join_event(), place_event(), status_event("Failed", attempt=None), status_event("Idle", attempt=None)],
        [],
    ),
}


@pytest.mark.parametrize(("log", "findings"), UNTIMED_CASES.values(), ids=UNTIMED_CASES)
def test_untimed_log_is_checked_by_next_status(log, findings):
    assert summarize_findings(*log, timed=False) == findings


# Base state and snapshots


def test_base_state_violation_timeout_starts_at_first_record():
    base = State()
    check_log(*READY_LOG, delete_event(), state=base)
    assert summarize_findings(state=base) == []
    assert summarize_findings(facts_event(), 59, facts_event(), state=base) == []
    assert summarize_findings(facts_event(), PAST_TIMEOUT, facts_event(), state=base) == [
        ("stale_runner", "i-0", 6, None)
    ]


def test_snapshot_resolves_findings_for_absent_entities():
    findings, state = Findings(), State()
    checker = InvariantChecker(state, findings)
    for index, event in enumerate([join_event(), status_event("Ready", "x-0"), facts_event("z")]):
        affected = checker.before_apply(state, event, index, time_at(0))
        apply(state, make_record(event, index))
        checker.after_apply(state, affected, event, index, time_at(0))
    assert len(findings.active) == 2
    checker.install_snapshot(State(index=9))
    assert not findings.active
    assert [finding.until_index for finding in findings.sorted_by_index()] == [9, 9]


# Memory bounds


def test_resolved_findings_are_capped_and_overflow_is_counted():
    findings = check_log(*READY_LOG, *[status_event("Idle"), status_event("Ready")] * (MAX_RESOLVED_FINDINGS + 5))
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
    st.builds(join_event, st.sampled_from(NODES)),
    st.builds(facts_event, st.sampled_from(NODES)),
    st.builds(timeout_event, st.sampled_from(NODES)),
    st.builds(place_event, st.sampled_from(INSTANCES), st.sampled_from([("a",), ("b",), ("a", "b"), ("b", "a")])),
    st.builds(delete_event, st.sampled_from(INSTANCES)),
    st.builds(status_event, st.sampled_from(STATUSES), RUNNERS, st.sampled_from([None, 1, 2])),
    st.builds(task_event, TASKS, st.sampled_from([*INSTANCES, "k"]), st.sampled_from(list(TaskStatus))),
    st.builds(task_status_event, TASKS, st.sampled_from(list(TaskStatus))),
    st.builds(TaskDeleted, task_id=TASKS),
    st.builds(TaskCreated, task_id=TASKS, task=st.builds(CreateRunner, instance_id=st.sampled_from(INSTANCES))),
    st.builds(download_event, st.sampled_from(NODES), st.sampled_from(["Ongoing", "Completed"])),
    st.builds(
        edge_event,
        st.sampled_from(NODES),
        st.sampled_from(NODES),
        st.sampled_from([TopologyEdgeCreated, TopologyEdgeDeleted]),
    ),
)


@pytest.mark.long
@settings(max_examples=150, deadline=None, database=None)
@given(st.lists(ANY_EVENT | st.integers(1, 90), max_size=40), st.booleans())
def test_incremental_check_matches_full_scan(log, timed):
    state = State()
    findings = check_log(*log, timed=timed, state=state)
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


PLACEHOLDER_ID = "i-which"
REPORTS = st.builds(
    lambda rank, node, attempt, name: protocol_commands.ReportRunner(
        node_id=node, runner_id=f"{PLACEHOLDER_ID}-{rank}", attempt=attempt, status=make_status(name)
    ),
    st.integers(0, 1),
    st.sampled_from(NODES),
    st.integers(1, 3),
    st.sampled_from([*STATUSES, "Ready", "Running"]),
)
COMMANDS = st.one_of(
    st.builds(lambda new: make_place_command(new=new, min_nodes=1 + new), st.booleans()),
    st.just(protocol_commands.DeleteInstance(instance_id=PLACEHOLDER_ID)),
    st.just(protocol_commands.RestartInstance(instance_id=PLACEHOLDER_ID)),
    st.builds(
        lambda node, incarnation: protocol_commands.ReportNode(
            node_id=node, incarnation=incarnation, facts=make_node_facts(node)
        ),
        st.sampled_from(NODES),
        st.integers(1, 3),
    ),
    st.builds(lambda node: protocol_commands.ReportNodeLost(node_id=node), st.sampled_from(NODES)),
    st.builds(lambda node: protocol_commands.ReportDownload(progress=make_download(node)), st.sampled_from(NODES)),
    st.builds(
        lambda task_id, state, begins, ends: protocol_commands.ReportTask(
            task=make_task(task_id, PLACEHOLDER_ID, state), begins=begins, ends=ends
        ),
        TASKS,
        st.sampled_from([TaskStatus.COMPLETE, TaskStatus.FAILED]),
        st.booleans(),
        st.booleans(),
    ),
)


@pytest.mark.long
@settings(max_examples=80, deadline=None, database=None)
@given(st.lists(st.tuples(REPORTS, REPORTS, COMMANDS, st.integers(0, 9), st.integers(0, 9)), min_size=3, max_size=40))
def test_decider_never_produces_findings(steps):
    state, findings, command_ids = State(), Findings(), count()
    checker = InvariantChecker(state, findings)
    seconds, since = 0.0, {}

    def submit(command):
        decision = decide(state, command, f"c-{next(command_ids)}")
        for event in () if isinstance(decision, Rejection) else decision:
            record = make_record(event, state.index + 1, seconds=seconds)
            affected = checker.before_apply(state, event, record.index, record.at)
            apply(state, record)
            checker.after_apply(state, affected, event, record.index, record.at)

    for node in NODES:
        submit(protocol_commands.ReportNode(node_id=node, incarnation=1, facts=make_node_facts(node)))
    submit(make_place_command(min_nodes=2))
    for *commands, pause, pick in steps:
        seconds += pause
        # Emulate the master and the supervisors, which eventually remove every stopping runner.
        stopping = {runner_id for _, runner_id in scan_violations(state) if runner_id in state.runners}
        since = {runner_id: since.get(runner_id, seconds) for runner_id in stopping}
        for runner_id, started_at in list(since.items()):
            if seconds - started_at > SETTLE_SECONDS and runner_id in state.runners:
                instance = state.instance_of_runner(runner_id)
                if instance is None:
                    submit(protocol_commands.ForgetRunner(runner_id=runner_id))
                else:
                    node_id, attempt = instance.shard_for_runner(runner_id).node_id, state.runners[runner_id].attempt
                    submit(
                        protocol_commands.ReportRunner(
                            node_id=node_id, runner_id=runner_id, attempt=attempt, status=make_status("Shutdown")
                        )
                    )
        for command in commands:
            submit(retarget_command(command, state, pick))
        assert not [finding.to_dict() for finding in findings.sorted_by_index()]


def retarget_command(command, state, pick):
    """Replace PLACEHOLDER_ID with a current or past instance. Most runner reports also get the runner's own node."""
    instance_ids = [*state.instances, *state.instances, *state.past_instances] or ["i-none"]
    retargeted = type(command).model_validate_json(
        command.model_dump_json().replace(PLACEHOLDER_ID, instance_ids[pick % len(instance_ids)])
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
    assert {rule.kind for rule in CONVERGENCE_RULES} <= {kind for _, (kind, *_) in CONVERGENCE_CASES.values()}
