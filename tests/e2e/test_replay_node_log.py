"""Replay checks pass on a real node's log and detect injected faults."""

from datetime import timedelta

import pytest

from exo_cli.engine.core.events import (
    InstanceCreated,
    InstanceDeleted,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    Record,
    RunnerStatusUpdated,
    TaskCreated,
)
from exo_cli.engine.core.protocol.log_format import decode_line, encode_record
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.log.reader import scan_log
from exo_cli.engine.replay import replay
from tests.e2e.cluster import wait_until
from tests.support.builders import make_instance, make_node_facts, make_status, make_task


@pytest.fixture(scope="module")
def home(new_home, script):
    """A stopped node whose log covers placement, chats, a runner crash, a node crash and deletion."""
    home = new_home()
    engine = script('token "a"')
    home.start(engine=engine, name="own")
    instance_id = home.place("tiny", engine)
    home.exo("chat", "-m", "tiny", "hello", "--no-stdin").ok()
    [process] = home.runner_processes()
    process.kill()
    wait_until(lambda: home.runner_processes() not in ([], [process]), "another process")
    wait_until(lambda: is_ready(home), "a runner that is ready again")
    home.exo("chat", "-m", "tiny", "hello again", "--no-stdin").ok()
    home.kill()
    home.start(engine=engine, name="own")
    wait_until(lambda: is_ready(home), "a runner that is ready after the restart")
    home.delete(instance_id)
    home.stop()
    home.start(engine=engine, name="own")
    home.delete(home.place("tiny", engine))
    home.stop()
    return home


def is_ready(home):
    return [runner["status"] for runner in home.runners()] == ["RunnerReady"]


@pytest.fixture(scope="module")
def parsed_log(home):
    """The header and records of the node's log."""
    entries = [entry.line for entry in scan_log(home.paths.log)]
    return entries[0], [entry for entry in entries if isinstance(entry, Record)]


def check_log(path):
    report = replay(str(path), check=True)
    findings = [(finding["kind"], finding["id"], finding["since_index"]) for finding in report["item"]["findings"]]
    return findings, report["exit_code"]


@pytest.mark.long
def test_real_log_has_no_findings(home, parsed_log):
    assert check_log(home.path) == ([], 0)
    _, records = parsed_log
    assert {"InstanceCreated", "RunnerStatusUpdated", "TaskCreated", "InstanceDeleted"} <= {
        record.event.type for record in records
    }
    assert any(record.event.runner_status.type == "RunnerFailed" for record in records if is_status(record))
    result = home.exo("replay", home.path, "--check", "--strict")
    result.ok()


def is_status(record):
    return isinstance(record.event, RunnerStatusUpdated)


# Fault injectors: each returns the modified records and the expected findings.


def append_events(records, *events):
    """Return `records` with `events` appended. An integer advances the clock by that many seconds."""
    result, timestamp = list(records), records[-1].at
    for event in events:
        if isinstance(event, int):
            timestamp += timedelta(seconds=event)
        else:
            result.append(
                records[-1].model_copy(update={"index": result[-1].index + 1, "at": timestamp, "event": event})
            )
    return result


def inject_late_status(records):
    first = next(record.event for record in records if is_status(record))
    late = RunnerStatusUpdated(runner_id=first.runner_id, runner_status=make_status("Idle"), attempt=99)
    return append_events(records, late), [("stale_runner", first.runner_id, records[-1].index + 1)]


def inject_lost_node_without_cleanup(records):
    events = [
        NodeJoined(node_id="ghost", facts=make_node_facts("ghost"), incarnation=1),
        InstanceCreated(instance=make_instance("i-spliced", ("ghost",))),
        RunnerStatusUpdated(runner_id="i-spliced-0", runner_status=make_status("Ready"), attempt=1),
        NodeTimedOut(node_id="ghost"),
        InstanceDeleted(instance_id="i-spliced"),
    ]
    return append_events(records, *events, 61, make_node_info_event(records)), [
        ("stale_runner", "i-spliced-0", records[-1].index + 4)
    ]


def inject_orphan_task(records):
    instance = next(record.event.instance for record in records if isinstance(record.event, InstanceCreated))
    task = make_task("t-spliced", instance.instance_id, TaskStatus.RUNNING)
    created = TaskCreated(task_id="t-spliced", task=task)
    return append_events(records, created, 61, make_node_info_event(records)), [
        ("orphan_task", "t-spliced", records[-1].index + 1)
    ]


def make_node_info_event(records):
    joined = next(record.event for record in records if isinstance(record.event, NodeJoined))
    return NodeGatheredInfo(node_id=joined.node_id, facts=joined.facts)


def inject_index_gap(records):
    index = records[-1].index + 3
    return [*records[:-1], records[-1].model_copy(update={"index": index})], [("index_gap", "log", index)]


def inject_term_regression(records):
    last = records[-1]
    assert last.term > 0
    older = last.model_copy(
        update={"index": last.index + 1, "term": last.term - 1, "event": make_node_info_event(records)}
    )
    return [*records, older], [("term_regression", "log", last.index + 1)]


def inject_illegal_transition(records):
    ready = next(record for record in records if is_status(record) and record.event.runner_status.type == "RunnerReady")
    position = records.index(ready) + 1
    illegal_event = ready.event.model_copy(update={"runner_status": make_status("Loading")})
    shifted = [record.model_copy(update={"index": record.index + 1}) for record in records[position:]]
    spliced = ready.model_copy(update={"index": ready.index + 1, "event": illegal_event})
    return [*records[:position], spliced, *shifted], [("illegal_transition", ready.event.runner_id, spliced.index)]


@pytest.mark.long
@pytest.mark.parametrize(
    "inject",
    [
        inject_late_status,
        inject_lost_node_without_cleanup,
        inject_orphan_task,
        inject_index_gap,
        inject_term_regression,
        inject_illegal_transition,
    ],
)
@pytest.mark.sweep(2)
def test_injected_fault_is_the_only_finding(tmp_path, home, parsed_log, inject):
    _, records = parsed_log
    header = next(iter(sorted(home.paths.log.glob("*.log")))).read_bytes().splitlines(keepends=True)[0]
    assert decode_line(header).base_index == -1
    spliced, expected = inject(records)
    (tmp_path / "spliced.log").write_bytes(header + b"".join(map(encode_record, spliced)))
    assert check_log(tmp_path / "spliced.log") == (expected, 1)
