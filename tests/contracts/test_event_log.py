"""Contract tests for `ports.EventLog`, on disk and in memory."""

from datetime import UTC, datetime

import pytest

from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.events import By, Record, RunnerStatusUpdated, TaskDeleted
from exo_cli.engine.core.protocol.log_format import SegmentFooter, SegmentHeader
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.log.contract import EventLog
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.segment import LogLimits
from tests.support.memory_log import MemoryLog


def make_header(base_index: int = -1, base_term: int = 0) -> SegmentHeader:
    return SegmentHeader(
        version="1.0",
        cluster_id="c-1",
        node_id="n-1",
        base_index=base_index,
        base_term=base_term,
        state_hash="0" * 64,
        state={"index": base_index, "name": "größer"},
    )


def make_record(index: int, term: int = 1) -> Record:
    at = datetime(2026, 1, 2, 3, 4, 5, 678000, tzinfo=UTC)
    return Record(index=index, term=term, at=at, by=By(node="n-1"), event=TaskDeleted(task_id=f"t-{index}"))


@pytest.fixture(params=["disk", "memory"])
def make_log(request, tmp_path):
    logs = []

    def make(header: SegmentHeader, **options) -> EventLog:
        if request.param == "disk":
            log: EventLog = DiskLog.open_or_create(tmp_path / f"log{len(logs)}", lambda: header, **options)
        else:
            log = MemoryLog(header, **options)
        logs.append(log)
        return log

    yield make
    for log in logs:
        log.close()


def test_a_new_log_is_empty(make_log):
    log = make_log(make_header())
    assert log.last_index == -1
    assert log.first_index == 0
    assert log.read(0) == []
    assert log.read(5) == []


def test_log_from_snapshot_starts_after_base_index(make_log):
    log = make_log(make_header(base_index=41, base_term=3))
    assert (log.first_index, log.last_index, log.last_term) == (42, 41, 3)
    log.append([make_record(42, 3)])
    assert log.read(42) == [make_record(42, 3)]
    with pytest.raises(NotFoundError, match="begins at record 42, not at 41"):
        log.read(41)


def test_read_returns_appended_records(make_log):
    log = make_log(make_header())
    log.append([make_record(0), make_record(1)])
    log.append([])
    log.append([make_record(2, term=4)])
    assert (log.last_index, log.last_term) == (2, 4)
    assert log.read(0) == [make_record(0), make_record(1), make_record(2, term=4)]
    assert log.read(2) == [make_record(2, term=4)]
    assert log.read(3) == []


def test_special_characters_round_trip(make_log):
    log = make_log(make_header())
    status = RunnerFailed(error_message='"crc":"00000000"}\n,"crc":"00000000"}\n\0ß🦀\u2028')
    record = make_record(0).model_copy(update={"event": RunnerStatusUpdated(runner_id="r-0", runner_status=status)})
    log.append([record])
    assert log.read(0) == [record]


def test_timestamps_are_truncated_to_milliseconds(make_log):
    log = make_log(make_header())
    exact = make_record(0).model_copy(update={"at": datetime(2026, 1, 2, 3, 4, 5, 678901, tzinfo=UTC)})
    log.append([exact])
    assert log.read(0) == [make_record(0)]


def test_read_respects_byte_limit_but_returns_at_least_one_record(make_log):
    log = make_log(make_header())
    log.append([make_record(index) for index in range(300)])
    assert [record.index for record in log.read(100, limit_bytes=1)] == [100]
    records = log.read(7, limit_bytes=2000)
    assert [record.index for record in records] == list(range(7, 7 + len(records)))
    assert 5 < len(records) < 30
    n_read, first = 0, 0
    while batch := log.read(first, limit_bytes=3000):
        n_read, first = n_read + len(batch), batch[-1].index + 1
    assert n_read == 300


@pytest.mark.parametrize("indexes", [[1], [0, 2], [0, 0], [5]])
def test_append_asserts_consecutive_indexes(make_log, indexes):
    log = make_log(make_header())
    with pytest.raises(AssertionError):
        log.append([make_record(index) for index in indexes])
    assert log.last_index == -1
    log.append([make_record(0)])
    assert log.read(0) == [make_record(0)]


def test_restart_discards_existing_records(make_log):
    log = make_log(make_header())
    log.append([make_record(index) for index in range(5)])
    log.restart(make_header(base_index=1, base_term=9))
    assert (log.first_index, log.last_index, log.last_term) == (2, 1, 9)
    assert log.header.base_term == 9
    assert log.read(2) == []
    log.append([make_record(2, 9)])
    assert log.read(2) == [make_record(2, 9)]


def test_close_is_idempotent_and_prevents_writes(make_log):
    log = make_log(make_header())
    log.append([make_record(0)])
    log.close(SegmentFooter(index=0, term=1, state_hash="0" * 64))
    log.close()
    with pytest.raises(AssertionError):
        log.append([make_record(1)])
    with pytest.raises(AssertionError):
        log.restart(make_header())


def test_full_segment_rotates(make_log):
    log = make_log(make_header(), limits=LogLimits(segment_bytes=1000))
    assert not log.is_full
    for start in range(0, 40, 10):
        log.append([make_record(index) for index in range(start, start + 10)])
        assert log.is_full
        log.rotate(make_header(base_index=start + 9, base_term=1))
        assert not log.is_full
        assert (log.header.base_index, log.last_index, log.last_term) == (start + 9, start + 9, 1)
    log.append([make_record(40)])
    # Only the two newest segments are readable; a follower that lags further gets a snapshot.
    assert log.first_index == 30
    assert [record.index for record in log.read(30)] == list(range(30, 41))
    with pytest.raises(NotFoundError):
        log.read(29)
