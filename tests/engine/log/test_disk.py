"""The on-disk log: crash recovery, corruption detection and locking.

Most tests truncate, pad or bit-flip a valid log and check the recovery rules in `exo_cli.engine.log`. The rest kill
real writer processes or limit their disk space.
"""

import io
import os
import signal
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.errors import BadDataError, ConflictError, ExitCode, NotFoundError
from exo_cli.engine.core.events import By, Record, RunnerStatusUpdated
from exo_cli.engine.core.protocol.log_format import (
    SegmentFooter,
    SegmentHeader,
    append_crc,
    encode_footer,
    encode_header,
    encode_record,
)
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.reader import ScannedLine, SkippedLine, TornTail, list_segments, scan_log
from exo_cli.engine.system.software.installation import upgrade_command

FIRST_SEGMENT = f"{0:020}.log"


def make_header(base_index: int = -1, base_term: int = 0) -> SegmentHeader:
    return SegmentHeader(
        version="1.0",
        cluster_id="c-1",
        node_id="n-1",
        base_index=base_index,
        base_term=base_term,
        state_hash="0" * 64,
        state={"name": "größer"},
    )


def make_record(index: int, text: str = "größer 🦀") -> Record:
    event = RunnerStatusUpdated(runner_id="r-1", runner_status=RunnerFailed(error_message=text))
    return Record(index=index, term=1, at=datetime(2026, 1, 2, tzinfo=UTC), by=By(node="n-1"), event=event)


def make_lines(count: int, first: int = 0) -> list[bytes]:
    """Return the lines of a valid segment: a header and `count` records."""
    return [encode_header(make_header(first - 1)), *(encode_record(make_record(first + n)) for n in range(count))]


LINES = make_lines(80)


def write_segment(folder: Path, data: bytes, first: int = 0) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{first:020}.log"
    path.write_bytes(data)
    return path


def record_indexes(entries: list) -> list[int]:
    return [entry.line.index for entry in entries if isinstance(entry, ScannedLine) and isinstance(entry.line, Record)]


def reopen(folder: Path) -> DiskLog:
    return DiskLog.open_or_create(folder, make_header)


def assert_rejected(path: Path, *, record: int | None = None, byte: int | None = None) -> None:
    """Check that readers and the writer reject the segment, report the location and leave it unchanged."""
    before = path.read_bytes()
    for read in (lambda: list(scan_log(path)), lambda: list(scan_log(path.parent)), lambda: reopen(path.parent)):
        with pytest.raises(BadDataError) as caught:
            read()
        assert caught.value.exit_code == ExitCode.BAD_DATA == 12
        assert str(path) in caught.value.message
        assert caught.value.hints
        if record is not None:
            assert f"record {record} " in caught.value.message
            assert caught.value.details["record"] == record
        if byte is not None:
            assert f"byte {byte})" in caught.value.message
            assert caught.value.details["byte"] == byte
    assert path.read_bytes() == before


def assert_torn_tail_recovered(path: Path, intact_indexes: list[int], torn_at: int) -> None:
    """Check that readers only report the torn tail, while the writer truncates it, warns and can append."""
    before = path.read_bytes()
    for source in (path, path.parent, io.BytesIO(before)):
        entries = list(scan_log(source))
        assert record_indexes(entries) == intact_indexes
        assert [entry.offset for entry in entries if isinstance(entry, TornTail)] == [torn_at]
        assert isinstance(entries[-1], TornTail)
    assert path.read_bytes() == before
    log = reopen(path.parent)
    assert len(log.warnings) == 1
    assert str(path) in log.warnings[0]
    assert f"byte {torn_at}" in log.warnings[0]
    next_index = len(intact_indexes)
    log.append([make_record(next_index)])
    assert [record.index for record in log.read(0)] == [*intact_indexes, next_index]
    log.close()
    entries = list(scan_log(path.parent))
    assert record_indexes(entries) == [*intact_indexes, next_index]
    assert not [entry for entry in entries if isinstance(entry, TornTail)]


class TestTornTails:
    @pytest.mark.long
    def test_truncation_anywhere_in_last_two_records_is_recovered(self, tmp_path):
        valid = b"".join(make_lines(4))
        ends = [sum(map(len, make_lines(4)[: n + 2])) for n in range(4)]
        for cut in range(ends[1], len(valid) + 1):
            folder = tmp_path / str(cut)
            path = write_segment(folder, valid[:cut])
            intact = [n for n, end in enumerate(ends) if end - 1 <= cut]  # A record is intact without its newline.
            torn = [entry for entry in scan_log(path) if isinstance(entry, TornTail)]
            if cut in ends:
                assert not torn
                assert record_indexes(list(scan_log(path))) == intact
            else:
                torn_at = cut if cut + 1 in ends else max(end for end in ends if end <= cut)
                assert torn == [TornTail(str(path), torn_at, cut - torn_at)]
                assert_torn_tail_recovered(path, intact, torn_at)

    def test_missing_final_newline_is_restored(self, tmp_path):
        valid = b"".join(make_lines(2))
        path = write_segment(tmp_path / "log", valid[:-1])
        reopen(tmp_path / "log").close()
        assert path.read_bytes() == valid

    @pytest.mark.parametrize("padding", [1, 7, 512, 5000])
    def test_trailing_zeros_are_truncated(self, tmp_path, padding):
        header, *records = make_lines(3)
        valid = header + b"".join(records)
        last = len(valid) - len(records[-1])
        assert_torn_tail_recovered(write_segment(tmp_path / "after", valid + b"\0" * padding), [0, 1, 2], len(valid))
        assert_torn_tail_recovered(
            write_segment(tmp_path / "inside", valid[: last + 20] + b"\0" * padding), [0, 1], last
        )
        assert_torn_tail_recovered(
            write_segment(tmp_path / "newline", valid[:-1] + b"\0" * padding), [0, 1, 2], len(valid) - 1
        )

    def test_unwritten_blocks_in_last_line_are_torn_tail(self, tmp_path):
        lines = [*make_lines(2), encode_record(make_record(2, "x" * 3000))]
        valid = b"".join(lines)
        last = len(valid) - len(lines[-1])
        block = -(-last // 512) * 512
        assert_torn_tail_recovered(
            write_segment(tmp_path / "inside", valid[:block] + b"\0" * 1024 + valid[block + 1024 :]), [0, 1], last
        )
        assert_torn_tail_recovered(
            write_segment(tmp_path / "front", valid[:last] + b"\0" * 512 + valid[last + 512 :]), [0, 1], last
        )
        # The hole covers three records of a batch and part of the fourth.
        lines = [*make_lines(2), *(encode_record(make_record(n)) for n in range(2, 6))]
        last = sum(map(len, lines[:2])) + len(lines[2])
        hole = sum(map(len, lines[3:6])) + 50
        valid = b"".join(lines)
        assert_torn_tail_recovered(
            write_segment(tmp_path / "batch", valid[:last] + b"\0" * hole + valid[last + hole :]), [0, 1], last
        )

    def test_truncation_inside_utf8_character_is_recovered(self, tmp_path):
        valid = b"".join(make_lines(3))
        for character in ("ö".encode(), "🦀".encode()):
            cut = valid.rindex(character) + 1
            with pytest.raises(UnicodeDecodeError):
                valid[:cut].decode()
            assert_torn_tail_recovered(
                write_segment(tmp_path / str(cut), valid[:cut]), [0, 1], sum(map(len, make_lines(2)))
            )

    def test_truncated_header_yields_empty_log(self, tmp_path):
        header = make_lines(0)[0]
        for cut in (*range(40), len(header) // 2, len(header) - 2):
            assert_torn_tail_recovered(write_segment(tmp_path / str(cut), header[:cut]), [], 0)
        assert_torn_tail_recovered(write_segment(tmp_path / "zeros", b"\0" * 4096), [], 0)
        assert_torn_tail_recovered(write_segment(tmp_path / "whole", header[:-1]), [], len(header) - 1)

    def test_newest_segment_with_torn_header_is_removed(self, tmp_path):
        for cut in (0, 30):
            folder = tmp_path / str(cut)
            write_segment(folder, b"".join(make_lines(3)))
            newest = write_segment(folder, make_lines(0, first=3)[0][:cut], first=3)
            entries = list(scan_log(folder))
            assert record_indexes(entries) == [0, 1, 2]
            assert entries[-1] == TornTail(str(newest), 0, cut)
            log = reopen(folder)
            assert log.warnings == [str(entries[-1])]
            log.append([make_record(3)])
            assert [record.index for record in log.read(0)] == [0, 1, 2, 3]
            log.close()
            assert list_segments(folder) == [folder / FIRST_SEGMENT]


class TestCorruption:
    @pytest.mark.long
    @pytest.mark.parametrize("mask", [0x01, 0x80, 0x0A, 0xFF])
    def test_bit_flip_before_last_record_is_rejected(self, tmp_path, mask):
        lines = make_lines(4)
        valid = b"".join(lines)
        starts = [sum(map(len, lines[:n])) for n in range(5)]
        for offset in range(0, starts[4], 1 if mask == 1 else 7):
            line = max(n for n in range(5) if starts[n] <= offset)
            corrupt = valid[:offset] + bytes([valid[offset] ^ mask]) + valid[offset + 1 :]
            path = write_segment(tmp_path / "log", corrupt)
            assert_rejected(path, record=line - 1 if line else None, byte=starts[line])

    @pytest.mark.long
    def test_bit_flip_in_last_record_is_not_treated_as_torn_write(self, tmp_path):
        lines = make_lines(3)
        valid = b"".join(lines)
        start = len(valid) - len(lines[-1])
        for offset in range(start, len(valid)):
            path = write_segment(tmp_path / "log", valid[:offset] + bytes([valid[offset] ^ 1]) + valid[offset + 1 :])
            assert_rejected(path, record=2, byte=start)

    def test_zeroed_newline_between_records_is_rejected(self, tmp_path):
        lines = make_lines(3)
        path = write_segment(tmp_path / "log", b"".join(lines[:3])[:-1] + b"\0" + lines[3])
        assert_rejected(path, record=1)
        assert_rejected(write_segment(tmp_path / "cut", path.read_bytes()[:-10]), record=1)

    def test_zeros_before_intact_records_are_rejected(self, tmp_path):
        lines = make_lines(3)
        assert_rejected(write_segment(tmp_path / "log", b"".join(lines[:3]) + b"\0" * 600 + b"\n" + lines[3]), record=2)
        assert_rejected(
            write_segment(tmp_path / "glued", b"".join(lines[:3]) + b"\0" * 600 + lines[3] + b"\n"), record=2
        )

    def test_partial_record_before_intact_record_is_rejected(self, tmp_path):
        lines = make_lines(3)
        assert_rejected(write_segment(tmp_path / "log", b"".join(lines[:3])[:-9] + lines[3]), record=1)

    def test_torn_tail_in_older_segment_is_rejected(self, tmp_path):
        path = write_segment(tmp_path, b"".join(make_lines(3))[:-20])
        write_segment(tmp_path, b"".join(make_lines(2, first=3)), first=3)
        with pytest.raises(BadDataError, match="record 2 "):
            list(scan_log(tmp_path))
        log = reopen(tmp_path)
        with pytest.raises(BadDataError, match="record 2 "):
            log.read(0)
        assert [record.index for record in log.read(3)] == [3, 4]
        log.close()
        assert record_indexes(list(scan_log(path))) == [0, 1]

    @pytest.mark.parametrize("text", [b"hello", b"hello\n", b"\x89PNG\r\n\x1a\n", b"{}\n", b"\n", b'{"index":0'])
    def test_non_log_file_is_rejected(self, tmp_path, text):
        assert_rejected(write_segment(tmp_path, text), byte=0)

    def test_segment_without_header_is_rejected(self, tmp_path):
        assert_rejected(write_segment(tmp_path / "log", b"".join(make_lines(3)[1:])), byte=0)
        assert_rejected(write_segment(tmp_path / "cut", b"".join(make_lines(1)[1:])[:-4]), byte=0)

    def test_index_gap_fails_writer_but_not_reader(self, tmp_path):
        lines = make_lines(4)
        path = write_segment(tmp_path, b"".join(lines[:2] + lines[3:]))
        assert record_indexes(list(scan_log(path))) == [0, 2, 3]
        with pytest.raises(BadDataError, match="expected record 1, got 2"):
            reopen(tmp_path)

    def test_misnamed_segment_is_rejected(self, tmp_path):
        write_segment(tmp_path, b"".join(make_lines(2, first=7)), first=9)
        with pytest.raises(BadDataError, match="belongs to another segment"):
            reopen(tmp_path)

    def test_skip_bad_skips_corrupt_records(self, tmp_path):
        lines = make_lines(5)
        lines[2] = lines[2].replace(b"RunnerFailed", b"RunnerFazled")
        lines[5] = lines[5][:-30]
        path = write_segment(tmp_path, b"".join(lines))
        entries = list(scan_log(path, skip_bad=True))
        assert record_indexes(entries) == [0, 2, 3]
        [skipped] = [entry for entry in entries if isinstance(entry, SkippedLine)]
        assert (skipped.number, skipped.offset, skipped.unknown) == (3, len(lines[0] + lines[1]), False)
        assert isinstance(entries[-1], TornTail)

    def test_skip_bad_skips_corrupt_header(self, tmp_path):
        lines = make_lines(2)
        path = write_segment(tmp_path, b"rubbish\n" + b"".join(lines[1:]))
        assert record_indexes(list(scan_log(path, skip_bad=True))) == [0, 1]

    def test_read_detects_corruption_after_open(self, tmp_path):
        log = reopen(tmp_path)
        log.append([make_record(n) for n in range(3)])
        path = tmp_path / FIRST_SEGMENT
        data = path.read_bytes()
        path.write_bytes(data.replace(b'{"index":1', b'{"index":7'))
        with pytest.raises(BadDataError, match="record 1 ") as caught:
            log.read(0)
        assert caught.value.details["byte"] == data.index(b'{"index":1')
        log.close()


CORRUPTIONS = {
    "blank": lambda line: b"\n",
    "cut": lambda line: line[:-30] + b"\n",
    "flipped": lambda line: line.replace(b"r-1", b"r-2", 1),
    "twice": lambda line: line + line,
    "zeros": lambda line: b"\0" * len(line),
    "open": lambda line: line[:-1],
}


@pytest.mark.long
@settings(max_examples=60, deadline=None, database=None)
@given(
    st.dictionaries(st.integers(0, 80), st.sampled_from(sorted(CORRUPTIONS)), max_size=6),
    st.integers(0, 80),
    st.booleans(),
)
@example({5: "blank", 31: "blank"}, 80, True)
@example({32: "open"}, 32, False)
def test_batched_scan_matches_line_by_line_scan(tmp_path_factory, corruptions, count, skip_bad):
    lines = [CORRUPTIONS.get(corruptions.get(n, ""), bytes)(line) for n, line in enumerate(LINES[: count + 1])]
    path = write_segment(tmp_path_factory.mktemp("log"), b"".join(lines))
    results = []
    for source in (path, io.BytesIO(path.read_bytes())):
        results.append(entries := [])
        try:
            for entry in scan_log(source, str(path), skip_bad=skip_bad):
                entries.append(entry)  # noqa: PERF402 - keep the entries before an error
        except BadDataError as error:
            entries.append((error.message, error.details))
    assert results[0] == results[1]


class TestNewerLogs:
    def test_unknown_event_requires_skip_unknown(self, tmp_path):
        lines = make_lines(3)
        head = lines[2].partition(b',"crc":"')[0]
        lines[2] = append_crc(head.replace(b"RunnerStatusUpdated", b"CoffeeMade") + b"}")
        path = write_segment(tmp_path, b"".join(lines))
        with pytest.raises(BadDataError, match=r"record 1 .*'CoffeeMade'") as caught:
            list(scan_log(path))
        assert "--skip-unknown" in caught.value.hints[0]
        with pytest.raises(BadDataError):
            list(scan_log(path, skip_bad=True))
        with pytest.raises(BadDataError):
            reopen(tmp_path)
        entries = list(scan_log(path, skip_unknown=True))
        assert record_indexes(entries) == [0, 2]
        assert [entry.unknown for entry in entries if isinstance(entry, SkippedLine)] == [True]

    def test_newer_format_is_rejected_with_upgrade_hint(self, tmp_path):
        path = write_segment(tmp_path, append_crc(b'{"kind":"exo-log","format":99}') + b"".join(make_lines(2)[1:]))
        assert_rejected(path)
        with pytest.raises(BadDataError, match="format 99") as caught:
            list(scan_log(path, skip_bad=True, skip_unknown=True))
        assert caught.value.hints[0] == upgrade_command()


class TestSegments:
    def test_multiple_segments_read_as_single_log(self, tmp_path):
        for first, count in ((0, 100), (100, 1), (101, 200)):
            footer = SegmentFooter(index=first + count - 1, term=1, state_hash="0" * 64)
            write_segment(tmp_path, b"".join(make_lines(count, first)) + encode_footer(footer), first)
        (tmp_path / "notes.log").write_text("unrelated file")
        entries = list(scan_log(tmp_path))
        assert record_indexes(entries) == list(range(301))
        assert len([entry for entry in entries if isinstance(entry.line, SegmentHeader)]) == 3
        log = reopen(tmp_path)
        assert (log.first_index, log.last_index) == (0, 300)
        for first in (0, 63, 64, 99, 100, 101, 165, 300):
            assert [record.index for record in log.read(first)] == list(range(first, 301))
        assert [record.index for record in log.read(99, limit_bytes=1)] == [99]
        log.append([make_record(301)])
        assert [record.index for record in log.read(299)] == [299, 300, 301]
        log.close()
        # Any suffix of segments is a log.
        (tmp_path / FIRST_SEGMENT).unlink()
        log = reopen(tmp_path)
        assert log.first_index == 100
        assert log.read(100)[-1].index == 301
        log.close()

    def test_concatenated_segments_scan_from_stream(self, tmp_path):
        both = b"".join(make_lines(2)) + b"".join(make_lines(2, first=2))
        assert record_indexes(list(scan_log(io.BytesIO(both)))) == [0, 1, 2, 3]

    def test_append_continues_after_footer(self, tmp_path):
        log = reopen(tmp_path)
        log.append([make_record(0)])
        log.close(SegmentFooter(index=0, term=1, state_hash="ab" * 32))
        entries = []
        log = DiskLog.open_or_create(tmp_path, make_header, visit=entries.append)
        assert [type(line).__name__ for line in entries] == ["SegmentHeader", "Record", "SegmentFooter"]
        log.append([make_record(n) for n in range(1, 200)])
        assert [record.index for record in log.read(0)] == list(range(200))
        log.close()
        log = reopen(tmp_path)
        assert [record.index for record in log.read(127)] == list(range(127, 200))
        log.close()

    def test_header_is_created_only_for_new_log(self, tmp_path):
        entries = []
        log = DiskLog.open_or_create(tmp_path, lambda: make_header(4, 2), visit=entries.append)
        assert entries == [log.header] == [make_header(4, 2)]
        log.close()
        log = DiskLog.open_or_create(tmp_path, lambda: pytest.fail("the log already exists"))
        assert (log.header, log.last_index, log.last_term, log.warnings) == (make_header(4, 2), 4, 2, [])
        log.close()

    def test_missing_log_raises_not_found(self, tmp_path):
        with pytest.raises(NotFoundError):
            list(scan_log(tmp_path))
        with pytest.raises(NotFoundError):
            list(scan_log(tmp_path / "none.log"))


class TestRestarts:
    def test_restart_moves_old_segments_to_abandoned(self, tmp_path):
        write_segment(tmp_path, b"".join(make_lines(3)))
        write_segment(tmp_path, b"".join(make_lines(2, first=3)), first=3)
        log = reopen(tmp_path)
        log.restart(make_header(2, 7).model_copy(update={"adopted_from": {"term": 1, "index": 4}}))
        log.append([make_record(3).model_copy(update={"term": 7})])
        log.restart(make_header(9, 8))
        log.close()
        assert [path.name for path in list_segments(tmp_path)] == [f"{10:020}.log"]
        older, newer = sorted((tmp_path / "abandoned").iterdir())
        assert {older.name.split("-", 1)[1], newer.name.split("-", 1)[1]} == {"1-4", "7-3"}
        first = next(path for path in (older, newer) if path.name.endswith("-1-4"))
        assert record_indexes(list(scan_log(first))) == [0, 1, 2, 3, 4]
        assert record_indexes(list(scan_log(tmp_path))) == []

    @pytest.mark.parametrize("moved", [True, False])
    def test_interrupted_restart_is_completed_on_open(self, tmp_path, moved):
        if not moved:
            write_segment(tmp_path, b"".join(make_lines(3)))
        (tmp_path / "restart.tmp").write_bytes(encode_header(make_header(1, 7)))
        log = reopen(tmp_path)
        assert (log.last_index, log.last_term) == (1, 7)
        assert len(log.warnings) == 1
        log.close()
        assert [path.name for path in list_segments(tmp_path)] == [f"{2:020}.log"]
        assert len(list((tmp_path / "abandoned").rglob("*.log"))) == (0 if moved else 1)

    def test_incomplete_restart_file_is_discarded(self, tmp_path):
        write_segment(tmp_path, b"".join(make_lines(3)))
        (tmp_path / "restart.tmp").write_bytes(encode_header(make_header(1, 7))[:-5])
        (tmp_path / "new.tmp").write_bytes(b"")
        log = reopen(tmp_path)
        assert (log.last_index, log.warnings) == (2, [])
        log.close()
        assert not list(tmp_path.glob("*.tmp"))


WRITER_PRELUDE = """
import resource, sys
from pathlib import Path
sys.path.insert(0, {here!r})
from test_disk import make_header, make_record
from exo_cli.engine.log.disk import DiskLog
log = DiskLog.open_or_create(Path({folder!r}), make_header)
"""


def spawn_writer(folder: Path, script: str) -> subprocess.Popen:
    text = WRITER_PRELUDE.format(here=str(Path(__file__).parent), folder=str(folder)) + script
    return subprocess.Popen(
        [sys.executable, "-c", text],
        stdout=subprocess.PIPE,
        stdin=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[3],
    )


class TestProcesses:
    @pytest.mark.long
    def test_second_writer_is_rejected_with_lock_holder_pid(self, tmp_path):
        with spawn_writer(tmp_path, "print('open', flush=True); input()") as process:
            assert process.stdout.readline() == "open\n"
            with pytest.raises(ConflictError, match=f"in use by pid {process.pid}") as caught:
                reopen(tmp_path)
            assert caught.value.details["pid"] == process.pid
            assert record_indexes(list(scan_log(tmp_path))) == []  # readers need no lock
            process.kill()
        reopen(tmp_path).close()

    @pytest.mark.long
    def test_sigkill_loses_no_acknowledged_record(self, tmp_path):
        script = """
index = 0
while True:
    log.append([make_record(index + n, "x" * (index * 37 % 5000)) for n in range(3)])
    index += 3
    print(index - 1, flush=True)
"""
        acknowledged = -1
        for _ in range(3):
            with spawn_writer(tmp_path, script.replace("index = 0", "index = log.last_index + 1")) as process:
                for _ in range(40):
                    acknowledged = int(process.stdout.readline())
                process.send_signal(signal.SIGKILL)
                for line in process.stdout:
                    acknowledged = int(line)
            entries = list(scan_log(tmp_path))
            assert record_indexes(entries) == list(range(len(record_indexes(entries))))
            assert record_indexes(entries)[-1] >= acknowledged
        log = reopen(tmp_path)
        log.append([make_record(log.last_index + 1)])
        log.close()
        assert not [entry for entry in scan_log(tmp_path) if not isinstance(entry, ScannedLine)]

    @pytest.mark.long
    def test_full_disk_rolls_back_only_failed_batch(self, tmp_path):
        # RLIMIT_FSIZE acts like a full disk: a short write, then an error.
        script = """
log.append([make_record(0)])
end = log._writer.end_offset
resource.setrlimit(resource.RLIMIT_FSIZE, (end + 1000, resource.RLIM_INFINITY))
for _ in range(3):
    try:
        log.append([make_record(1), make_record(2, "x" * 2000), make_record(3)])
    except OSError as error:
        print(error.errno, error.filename, log.last_index, log._writer.path.stat().st_size - end)
log.append([make_record(1)])
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
log.append([make_record(2), make_record(3)])
print([record.index for record in log.read(0)])
"""
        with spawn_writer(tmp_path, script) as process:
            output = process.stdout.read().splitlines()
        assert output == [f"27 {tmp_path / FIRST_SEGMENT} 0 0"] * 3 + ["[0, 1, 2, 3]"]
        assert record_indexes(list(scan_log(tmp_path))) == [0, 1, 2, 3]

    @pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
    def test_failed_rollback_is_repeated_before_the_next_append(self, tmp_path):
        log = reopen(tmp_path)
        log.append([make_record(0)])
        saved_fd = os.dup(log._writer._fd)
        full = os.open("/dev/full", os.O_RDWR)
        os.dup2(full, log._writer._fd)  # Both writes and truncation now fail.
        with pytest.raises(OSError, match="No space left"):
            log.append([make_record(1)])
        os.write(saved_fd, b'{"half of a record')
        with pytest.raises(OSError, match=FIRST_SEGMENT):
            log.append([make_record(1)])
        os.dup2(saved_fd, log._writer._fd)
        os.close(saved_fd)
        os.close(full)
        log.append([make_record(1)])
        log.close()
        assert record_indexes(list(scan_log(tmp_path))) == [0, 1]

    @pytest.mark.long
    def test_read_memory_does_not_grow_with_log_length(self, tmp_path):
        script = """
import resource
from exo_cli.engine.log.reader import scan_log
for round in range(40):
    log.append([make_record(log.last_index + 1 + n, "x" * 100) for n in range(500)])
    if round in (3, 39):
        for _ in scan_log(Path({folder!r})): pass
        log.read(log.last_index // 2, limit_bytes=1000)
        print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
""".replace("{folder!r}", repr(str(tmp_path)))
        with spawn_writer(tmp_path, script) as process:
            short, long = (int(line) for line in process.stdout)
        assert long < short * 1.1
