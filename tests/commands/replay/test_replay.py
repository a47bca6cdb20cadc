"""Tests for the summary, JSON output and exit codes of `exo replay`."""

import json
import shutil
from datetime import UTC, datetime

import pytest

from exo_cli.engine.core.events import By, NodeTimedOut, Record
from exo_cli.engine.core.protocol.log_format import SegmentHeader, encode_header, encode_record
from exo_cli.engine.core.state import State

AT = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def _make_record_line(index: int, term: int = 1) -> bytes:
    by = By(node="n-a", user="\x1b[31mmallory\u202e")
    return encode_record(Record(index=index, term=term, at=AT, by=by, event=NodeTimedOut(node_id="n-b")))


@pytest.fixture
def write_log(tmp_path):
    """Return a function that writes a header and the given encoded records, and returns the log path."""
    state = State()
    header = encode_header(
        SegmentHeader(
            version="0.1.0",
            cluster_id="c-a",
            node_id="n-a",
            base_index=-1,
            base_term=0,
            state_hash=state.hash(),
            state=state.dump(),
        )
    )

    def write(*records: bytes):
        path = tmp_path / "log.jsonl"
        path.write_bytes(b"".join((header, *records)))
        return str(path)

    return write


def test_replay_json_has_expected_fields(exo, write_log):
    outcome = exo("replay", write_log(_make_record_line(0), _make_record_line(1)), "-o", "json")
    document = json.loads(outcome.out)
    assert (outcome.code, outcome.err) == (0, "")
    assert (document["kind"], document["schema"], document["revision"]) == ("Replay", 1, 1)
    assert document["item"].keys() >= {
        "format",
        "events",
        "first_index",
        "last_index",
        "state_hash",
        "torn_tail",
        "state",
        "findings",
        "notes",
    }
    assert document["item"]["torn_tail"] is None


def test_summary_shows_event_and_finding_counts(exo, write_log):
    lines = exo("replay", write_log(_make_record_line(0), _make_record_line(1)), "--verbose").out.splitlines()
    assert "events      2 (0 to 1)" in lines
    assert "findings    0 now (--check adds those of the past)" in lines
    assert "findings    0" in exo("replay", write_log(_make_record_line(0)), "--check").out.splitlines()


def test_at_option_stops_at_record_index(exo, write_log):
    path = write_log(_make_record_line(0), _make_record_line(1), _make_record_line(2))
    assert json.loads(exo("replay", path, "--at", "1", "-o", "json").out)["revision"] == 1
    assert exo("replay", path, "--at", "9").code == 3


def test_findings_exit_1_only_with_check(exo, write_log):
    path = write_log(_make_record_line(0), _make_record_line(5))
    outcome = exo("replay", path, "--check")
    assert outcome.code == 1
    assert "index_gap" in outcome.out
    assert json.loads(exo("replay", path, "--check", "-o", "json").out)["item"]["findings"][0]["kind"] == "index_gap"
    assert exo("replay", path).code == 0


@pytest.mark.long
def test_follow_prints_index_gap_with_remedy(start_program, write_log):
    process = start_program("replay", write_log(_make_record_line(0), _make_record_line(5)), "--follow")
    lines = [process.stdout.readline().decode().split() for _ in range(4)]
    assert [fields[0] for fields in lines] == ["0", "5", "finding", "remedy:"]
    assert lines[2][1] == "index_gap"


def test_torn_tail_is_a_warning_unless_strict(exo, write_log):
    path = write_log(_make_record_line(0), _make_record_line(1)[:-20])
    outcome = exo("replay", path, "-o", "json")
    assert outcome.code == 0
    assert outcome.err.startswith("warning: the log ends in the middle of a record")
    assert json.loads(outcome.out)["item"]["torn_tail"]
    assert exo("replay", path, "--strict").code == 12
    for args in (("--export", "-"), ("--reducer", "exo_cli.engine.core.reducer:apply")):
        outcome = exo("replay", path, *args)
        assert outcome.code == 0
        assert outcome.err.startswith("warning: the log ends in the middle of a record")


def test_corrupt_record_exits_12_with_location(exo, write_log):
    bad = bytearray(_make_record_line(1))
    bad[30] ^= 1
    path = write_log(_make_record_line(0), bytes(bad), _make_record_line(2))
    outcome = exo("replay", path)
    assert (outcome.code, outcome.out) == (12, "")
    assert "line 3, byte " in outcome.err
    assert json.loads(exo("replay", path, "-o", "json").err)["error"]["details"]["line"] == 3
    assert exo("replay", path, "--skip-bad").code == 0


def test_replay_reads_log_from_stdin(exo, write_log, tmp_path):
    write_log(_make_record_line(0))
    assert exo("replay", "-", stdin=(tmp_path / "log.jsonl").read_bytes()).code == 0


def test_missing_log_exits_3(exo, tmp_path):
    assert exo("replay", str(tmp_path / "none")).code == 3


def test_trace_hint_names_the_log_with_the_gap(exo, write_log, tmp_path):
    shorter = str(shutil.copy(write_log(_make_record_line(0)), tmp_path / "shorter.jsonl"))
    path = write_log(_make_record_line(0), _make_record_line(5))
    assert f"  trace:  exo replay {path} --events --from 0 --to 10\n" in exo("replay", shorter, path, "--check").out
