"""The journal: size-limited JSON lines whose write failures never reach the node."""

import json
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from exo_cli.engine.log.journal import MAX_FIELD_CHARS, Journal


def make_clock():
    now = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)

    def tick() -> datetime:
        nonlocal now
        now += timedelta(milliseconds=1)
        return now

    return tick


def read_entries(path: Path) -> list[dict]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_entry_is_written_as_json_line(tmp_path):
    journal = Journal(tmp_path / "journal", clock=make_clock())
    journal.record("refused", code="stale", reason="the instance is gone", index=7, ids=("a", "b"), optional=None)
    journal.close()
    assert read_entries(journal.path) == [
        {
            "at": "2026-01-02T03:04:05.001Z",
            "kind": "refused",
            "code": "stale",
            "reason": "the instance is gone",
            "index": 7,
            "ids": ["a", "b"],
            "optional": None,
        }
    ]


def test_timestamp_defaults_to_system_clock(tmp_path):
    journal = Journal(tmp_path)
    journal.record("started")
    journal.close()
    timestamp = datetime.fromisoformat(read_entries(journal.path)[0]["at"])
    assert abs(timestamp.timestamp() - time.clock_gettime(time.CLOCK_REALTIME)) < 60


def test_long_fields_are_truncated(tmp_path):
    journal = Journal(tmp_path)
    journal.record(
        "long", text="ß" * 5000, inner={"text": ["x" * 5000]}, path=Path("/tmp"), odd=b"\xff", bad="\udc80\n\0"
    )
    journal.close()
    [line] = read_entries(journal.path)
    assert len(line["text"]) == len(line["inner"]) == MAX_FIELD_CHARS
    assert (line["path"], line["bad"]) == ("/tmp", "\udc80\n\0")


def test_rotation_keeps_newest_entries_within_size_limit(tmp_path):
    limit = 20_000
    journal = Journal(tmp_path, limit)
    for number in range(2000):
        journal.record("input", number=number, text="x" * 50)
        if number % 10 == 0:
            journal.flush()
            assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= limit
    journal.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == [journal.path.name, journal.backup_path.name]
    numbers = [line["number"] for line in read_entries(journal.backup_path) + read_entries(journal.path)]
    assert numbers == list(range(numbers[0], 2000))
    assert len(numbers) > limit // 2 // 130


def test_reopened_journal_appends_after_torn_line(tmp_path):
    first = Journal(tmp_path)
    first.record("one")
    first.close()
    with first.path.open("ab") as file:
        file.write(b'{"at":"2026')
    second = Journal(tmp_path)
    second.record("two")
    second.close()
    first_line, torn_line, last_line = first.path.read_text().splitlines()
    assert (json.loads(first_line)["kind"], torn_line, json.loads(last_line)["kind"]) == ("one", '{"at":"2026', "two")


def test_counters_are_flushed_once_per_minute(tmp_path):
    journal = Journal(tmp_path)
    for second in range(130):
        journal.increment("heartbeat")
        if second == 70:
            journal.increment("foreign")
        journal.flush_counts(1000.0 + second)
    journal.flush()
    assert [(line["seconds"], line["n_heartbeat"], line.get("n_foreign")) for line in read_entries(journal.path)] == [
        (60, 61, None),
        (60, 60, 1),
    ]
    journal.close()
    assert read_entries(journal.path)[-1]["n_heartbeat"] == 9


def test_counter_keys_are_bounded(tmp_path):
    journal = Journal(tmp_path)
    for number in range(10_000):
        journal.increment(f"key {number}")
    journal.close()
    [line] = read_entries(journal.path)
    assert len(line) < 300
    assert line["n_other"] > 9000


def test_entries_are_buffered_for_at_most_one_second(tmp_path):
    journal = Journal(tmp_path)
    journal.record("one")
    assert not journal.path.exists()
    time.sleep(1.05)
    journal.flush_counts(0.0)
    assert len(read_entries(journal.path)) == 1
    for number in range(2000):
        journal.record("many", number=number)
    assert len(read_entries(journal.path)) > 500, "a large buffer is flushed early"
    journal.close()
    assert len(read_entries(journal.path)) == 2001


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_full_disk_only_drops_entries(tmp_path):
    (tmp_path / "journal.jsonl").symlink_to("/dev/full")
    journal = Journal(tmp_path)
    for _ in range(3):
        journal.record("one")
        journal.flush()
    assert journal.dropped_lines == 3
    (tmp_path / "journal.jsonl").unlink()
    journal.record("two")
    journal.close()
    assert [line["kind"] for line in read_entries(journal.path)] == ["two"]


def test_unusable_directory_only_drops_entries(tmp_path):
    (tmp_path / "file").write_text("")
    journal = Journal(tmp_path / "file" / "journal")
    journal.record("one")
    journal.close()
    assert journal.dropped_lines == 1


def test_unserializable_field_drops_only_its_entry(tmp_path):
    loop: list = []
    loop.append(loop)
    journal = Journal(tmp_path)
    journal.record("loop", value=loop)
    journal.record("deep", value=json.loads("[" * 900 + "]" * 900))
    journal.record("fine")
    journal.close()
    assert journal.dropped_lines + len(read_entries(journal.path)) == 3
    assert read_entries(journal.path)[-1]["kind"] == "fine"


def test_journal_leaks_no_file_descriptors(tmp_path):
    before = len(list(Path("/dev/fd").iterdir()))
    for _ in range(20):
        journal = Journal(tmp_path, 1000)
        for _ in range(20):
            journal.record("one")
        journal.close()
    assert len(list(Path("/dev/fd").iterdir())) <= before
