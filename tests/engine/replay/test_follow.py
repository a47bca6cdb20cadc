"""Following a live log across rotation, restart and torn tails.

Tests write to the log from the polling callback, so they do not depend on timing.
"""

from contextlib import suppress

import pytest

from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.events import (
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeJoined,
    Record,
    RunnerStatusUpdated,
)
from exo_cli.engine.core.invariants.findings import MAX_RESOLVED_FINDINGS
from exo_cli.engine.core.protocol.log_format import SegmentHeader, encode_record
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.reader import tail_log
from exo_cli.engine.replay.follow import follow_log
from exo_cli.engine.replay.query import ReplayQuery
from tests.support.builders import make_download, make_instance, make_node_facts, make_record, make_status


class StepsExhaustedError(Exception):
    """Raised to stop following once the writer has no steps left."""


class ScriptedWriter:
    """A log writer that runs one scripted step each time the reader waits."""

    def __init__(self, directory):
        self.directory, self.state = directory, State()
        self.log = DiskLog.open_or_create(directory, self.header)
        self.steps = []

    def header(self):
        state = self.state
        return SegmentHeader(
            version="1", cluster_id="c", node_id="a", base_index=state.index, base_term=state.term,
            state_hash=state.hash(), state=state.dump(),
        )  # fmt: skip

    def append(self, *events, seconds=None):
        first = self.state.index + 1
        records = [
            make_record(event, first + n, seconds=first + n if seconds is None else seconds)
            for n, event in enumerate(events)
        ]
        for record in records:
            apply(self.state, record)
        self.log.append(records)

    def rotate(self):
        self.log.rotate(self.header())

    def restart(self):
        self.state = State()
        self.log.restart(self.header())

    def wait(self):
        if not self.steps:
            raise StepsExhaustedError
        self.steps.pop(0)()


@pytest.fixture
def writer(tmp_path):
    scripted_writer = ScriptedWriter(tmp_path / "log")
    yield scripted_writer
    scripted_writer.log.close()


def join_event(name):
    return NodeJoined(node_id=name, facts=make_node_facts(name), incarnation=1)


def status_event(name, **fields):
    return RunnerStatusUpdated(runner_id="i-0", runner_status=make_status(name, **fields), attempt=1)


def newest_segment(writer):
    return max(writer.directory.glob("*.log"))


def collect_lines(writer, *, path=None, directory=True):
    lines = []
    with suppress(StepsExhaustedError):
        for line, _ in tail_log(path or newest_segment(writer), writer.directory if directory else None, writer.wait):
            lines.append(line.index if isinstance(line, Record) else type(line).__name__)
    return lines


def test_tail_yields_appended_lines(writer):
    writer.append(join_event("a"))
    writer.steps = [
        lambda: writer.append(join_event("b"), join_event("c")),
        lambda: None,
        lambda: writer.append(join_event("d")),
    ]
    assert collect_lines(writer) == ["SegmentHeader", 0, 1, 2, 3]


def test_tail_follows_two_rotations_between_polls(writer):
    def rotate_twice():
        writer.append(join_event("b"))
        writer.rotate()
        writer.append(join_event("c"))
        writer.rotate()

    writer.append(join_event("a"))
    writer.steps = [rotate_twice, lambda: writer.append(join_event("d"))]
    assert collect_lines(writer) == ["SegmentHeader", 0, 1, "SegmentHeader", 2, "SegmentHeader", 3]


def test_tail_follows_log_restart(writer):
    writer.append(join_event("a"), join_event("b"))
    writer.steps = [writer.restart, lambda: writer.append(join_event("c"))]
    assert collect_lines(writer) == ["SegmentHeader", 0, 1, "SegmentHeader", 0]


@pytest.mark.parametrize("cut", [1, 20, 100])
def test_tail_waits_on_partial_line_and_discards_it_if_truncated(writer, cut):
    writer.append(join_event("a"))
    raw = encode_record(make_record(join_event("b"), 1, seconds=1))
    file, intact_bytes = newest_segment(writer), newest_segment(writer).stat().st_size

    def add(chunk):
        with file.open("ab") as stream:
            stream.write(chunk)

    def truncate_and_append():
        with file.open("r+b") as stream:
            stream.truncate(intact_bytes)
        add(raw)

    writer.steps = [lambda: add(raw[:cut]), lambda: None, truncate_and_append]
    assert collect_lines(writer) == ["SegmentHeader", 0, 1]


def test_tail_of_single_file_ends_on_deletion(writer):
    writer.append(join_event("a"))
    path = newest_segment(writer)
    writer.steps = [lambda: path.unlink()]
    assert len(list(tail_log(path, None, writer.wait))) == 2


@pytest.mark.long
def test_tail_rejects_corrupt_or_unterminated_line(writer):
    path = newest_segment(writer)
    for garbage in (b"{}\n", b"\0" * (40 << 20)):
        with path.open("ab") as stream:
            stream.write(garbage)
        with pytest.raises(BadDataError, match="line 2 is corrupt"):
            list(tail_log(path, None, writer.wait))


def run_follow(path, writer, **options):
    rows, findings = [], []
    query = ReplayQuery(on_event=lambda row: rows.append(row["index"]), **options)
    with pytest.raises(StepsExhaustedError):
        follow_log(
            str(path),
            query,
            lambda finding: findings.append((finding["kind"], finding["until_index"])),
            wait=writer.wait,
        )
    return rows, findings


def test_follow_emits_last_ten_records_then_new_ones(writer):
    writer.append(*(join_event(f"n{n}") for n in range(30)))
    writer.steps = [lambda: writer.append(join_event("x"))]
    assert run_follow(writer.directory, writer)[0] == [*range(20, 30), 30]
    writer.steps = [lambda: writer.append(join_event("y"))]
    assert run_follow(writer.directory, writer, first=-3)[0] == [*range(28, 32)]
    assert run_follow(writer.directory, writer, filters=("id=y",))[0] == [31]


def test_follow_emits_last_ten_records_when_newest_segment_is_empty(writer):
    writer.append(*(join_event(f"n{n}") for n in range(30)))
    writer.rotate()
    assert run_follow(writer.directory, writer)[0] == [*range(20, 30)]


def test_follow_starts_in_segment_containing_first_index(writer):
    for n in range(5):
        writer.append(join_event(f"n{n}"), join_event(f"m{n}"))
        writer.rotate()
    assert run_follow(writer.directory, writer, first=3)[0] == [*range(3, 10)]


def test_follow_reports_finding_start_and_resolution(writer):
    writer.append(
        join_event("a"),
        InstanceCreated(instance=make_instance("i", ("a",))),
        status_event("Idle"),
        status_event("Ready"),
    )
    writer.append(status_event("Running"), InstanceDeleted(instance_id="i"))
    # The wall clock is far ahead of the record timestamps, so the convergence timeout has already expired.
    writer.steps = [lambda: None, lambda: writer.append(status_event("Shutdown")), lambda: None]
    rows, findings = run_follow(writer.directory, writer)
    assert rows == [*range(7)]
    assert findings == [("stale_runner", None), ("stale_runner", 6)]


@pytest.mark.long
def test_follow_reports_findings_beyond_retention_limit(writer):
    def append_invalid_transitions():
        writer.append(*[status_event(name) for _ in range(MAX_RESOLVED_FINDINGS + 5) for name in ("Ready", "Loading")])

    writer.append(join_event("a"), InstanceCreated(instance=make_instance("i", ("a",))), status_event("Idle"))
    writer.steps = [lambda: None, append_invalid_transitions, lambda: writer.append(status_event("Idle"))]
    findings = run_follow(writer.directory, writer)[1]
    assert findings == [("illegal_transition", 4 + 2 * n) for n in range(MAX_RESOLVED_FINDINGS + 5)] + [
        ("illegal_transition", writer.state.index)
    ]


def test_follow_reports_deadlock_start_and_resolution(writer):
    failed = make_download("a", "tiny", "Failed", error_message="404", permanent=True)
    writer.append(join_event("a"), InstanceCreated(instance=make_instance("i", ("a",))), status_event("Idle"))
    writer.steps = [
        lambda: writer.append(NodeDownloadProgress(download_progress=failed)),
        lambda: None,
        lambda: writer.append(NodeDownloadProgress(download_progress=make_download("a"))),
        lambda: None,
    ]
    assert run_follow(writer.directory, writer)[1] == [("no_progress", None), ("no_progress", 4)]


def test_follow_rejects_upstream_logs_and_stdin(tmp_path):
    recording = tmp_path / "events.bin"
    recording.write_bytes(b"\0\0\0\x0c\x81\xa9TestEvent\x80")
    for path in (str(recording), "-"):
        with pytest.raises((UsageError, BadDataError)):
            follow_log(path, ReplayQuery(), print)
