"""Replay of files, directories and stdin: torn tails, corruption, stop points and exit codes."""

import io
import json
import sys
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.events import InstanceCreated, InstanceDeleted, NodeJoined, RunnerStatusUpdated
from exo_cli.engine.core.protocol.log_format import (
    SegmentFooter,
    SegmentHeader,
    append_crc,
    encode_footer,
    encode_header,
    encode_record,
)
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State
from exo_cli.engine.replay import replay
from tests.support.builders import make_instance, make_node_facts, make_record, make_status

EVENTS = [
    NodeJoined(node_id="a", facts=make_node_facts("ä-node"), incarnation=1),
    InstanceCreated(instance=make_instance("i")),
    *(RunnerStatusUpdated(runner_id="i-0", runner_status=make_status(name), attempt=1) for name in ("Idle", "Ready")),
    RunnerStatusUpdated(
        runner_id="i-0", runner_status=make_status("Failed", error_message="aus, \u2026 vorbei"), attempt=1
    ),
    InstanceDeleted(instance_id="i"),
]  # fmt: skip
LATE_JOIN = NodeJoined(node_id="b", facts=make_node_facts("b"), incarnation=1)
RECORDS = [make_record(event, index, seconds=index) for index, event in enumerate(EVENTS)]


def state_at(index, records=RECORDS):
    state = State()
    for record in records[: index + 1]:
        apply(state, record)
    return state


def make_header(state=None, **fields):
    state = state or State()
    return encode_header(
        SegmentHeader(
            version="1",
            cluster_id="c",
            node_id="a",
            base_index=state.index,
            base_term=state.term,
            state_hash=state.hash(),
            state=state.dump(),
            **fields,
        )
    )


def make_footer(state, state_hash=None):
    return encode_footer(SegmentFooter(index=state.index, term=state.term, state_hash=state_hash or state.hash()))


LINES = [make_header(), *map(encode_record, RECORDS)]
UNKNOWN_EVENT_LINE = append_crc(
    b'{"index":6,"term":1,"at":"2026-01-01T00:00:06Z","by":{"node":"a"},"cause":null,"event":{"type":"Moon"}}'
)


@pytest.fixture
def write_log(tmp_path):
    """Return a function that writes lines to a single-file log and returns its path."""
    file = tmp_path / "some.log"

    def write(*lines):
        file.write_bytes(b"".join(lines))
        return str(file)

    return write


def replay_item(path, **options):
    return replay(path, **options)["item"]


def test_replay_reads_single_file(write_log):
    result = replay(write_log(*LINES))
    assert (result["revision"], result["exit_code"]) == (5, 0)
    assert result["item"]["state"] == state_at(5).dump()
    assert result["item"]["state_hash"] == state_at(5).hash()
    assert json.loads(json.dumps(result)) == result, "the result must be JSON-serializable"


def write_segments(directory):
    directory.mkdir(parents=True)
    for first, last in [(0, 1), (2, 3), (4, 5)]:
        base = state_at(first - 1)
        lines = [make_header(base), *LINES[first + 1 : last + 2], make_footer(state_at(last))]
        (directory / f"{first:020}.log").write_bytes(b"".join(lines))
    (directory / "abandoned").mkdir()
    (directory / "new.tmp").write_bytes(b"{")


@pytest.mark.parametrize("subdirectory", ["", "log", "data/log"])
def test_replay_finds_segments_in_log_or_home_directory(tmp_path, subdirectory):
    write_segments(tmp_path / "home" / subdirectory if subdirectory else tmp_path / "home")
    assert replay_item(str(tmp_path / "home"), check=True) == replay_item(str(tmp_path / "home"))
    assert replay_item(str(tmp_path / "home"))["state"] == state_at(5).dump()


def test_replay_reads_stdin(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(b"".join(LINES) + b'{"index":6,"te')))
    result = replay("-")
    assert result["revision"] == 5
    assert result["item"]["torn_tail"] == {"path": "<stdin>", "offset": len(b"".join(LINES)), "bytes": 14}


def test_missing_file_and_empty_directory_are_rejected(tmp_path):
    with pytest.raises(NotFoundError, match="log not found"):
        replay(str(tmp_path / "none.log"))
    (tmp_path / "empty").mkdir()
    with pytest.raises(BadDataError, match="contains no event log"):
        replay(str(tmp_path / "empty"))


def test_hint_lists_all_homes_in_parent_directory(tmp_path):
    for name in ("b 1", "a"):
        (tmp_path / "all" / name / "data" / "log").mkdir(parents=True)
        (tmp_path / "all" / name / "data" / "log" / f"{0:020}.log").write_bytes(FULL_LOG)
    (tmp_path / "all" / "other").mkdir()
    with pytest.raises(BadDataError, match="but its subdirectories do") as caught:
        replay(str(tmp_path / "all"))
    assert caught.value.hints == (f"exo replay {tmp_path}/all/a '{tmp_path}/all/b 1' --check",)


@pytest.mark.parametrize("path", ["/dev/null", "some.log", "-", "seg"])
def test_empty_input_is_rejected(tmp_path, monkeypatch, path):
    (tmp_path / "some.log").write_bytes(b"")
    (tmp_path / "seg").mkdir()
    (tmp_path / "seg" / f"{0:020}.log").write_bytes(b"")
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO()))
    with pytest.raises(BadDataError, match="contains no event log") as caught:
        replay(path if path == "-" else str(tmp_path / path), at=None, check=True)
    assert caught.value.hints


@pytest.mark.long
def test_skip_bad_gives_up_on_endless_garbage(monkeypatch):
    endless = io.BufferedReader(io.BytesIO(b"y\n" * 200_000))
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=endless))
    with pytest.raises(BadDataError, match="is not an event log"):
        replay("-", skip_bad=True)
    assert endless.read(), "replay must stop before the end of the input"


# Torn tails

LAST_TWO_BYTES = len(LINES[-2]) + len(LINES[-1])
FULL_LOG = b"".join(LINES)


@pytest.mark.long
@pytest.mark.parametrize("zeros", [0, 4096])
def test_truncation_in_last_two_records_is_a_torn_tail(tmp_path, zeros):
    file = tmp_path / "some.log"
    ends = [len(FULL_LOG) - LAST_TWO_BYTES, len(FULL_LOG) - len(LINES[-1]), len(FULL_LOG)]
    for cut in range(ends[0], len(FULL_LOG) + 1):
        file.write_bytes(FULL_LOG[:cut] + b"\0" * zeros)
        result = replay(str(file), check=True)
        item, n_complete = result["item"], sum(cut >= end - 1 for end in ends)
        assert result["exit_code"] == 0
        assert item["last_index"] == 2 + n_complete
        assert item["state"] == state_at(2 + n_complete).dump()
        if cut in ends and not zeros:
            assert item["torn_tail"] is None
        else:
            torn = item["torn_tail"]
            assert torn["path"] == str(file)
            assert torn["offset"] + torn["bytes"] == cut + zeros
            assert replay(str(file), strict=True)["exit_code"] == 12
    assert file.read_bytes() == FULL_LOG + b"\0" * zeros, "replay must not modify the log"


def test_empty_newest_segment_is_a_torn_tail(tmp_path):
    write_segments(tmp_path / "log")
    (tmp_path / "log" / f"{6:020}.log").write_bytes(b"")
    result = replay(str(tmp_path / "log"))
    assert result["exit_code"] == 0
    assert result["item"]["torn_tail"] == {"path": str(tmp_path / "log" / f"{6:020}.log"), "offset": 0, "bytes": 0}
    assert result["item"]["last_index"] == 5


# Corruption


@pytest.mark.long
@pytest.mark.parametrize("number", range(1, 5))
def test_corruption_error_includes_record_and_offset(write_log, number):
    offset = len(b"".join(LINES[:number]))
    for position in range(offset, offset + len(LINES[number]) - 1, 7):
        corrupt = bytearray(FULL_LOG)
        corrupt[position] ^= 1
        path = write_log(bytes(corrupt))
        with pytest.raises(BadDataError) as caught:
            replay(path)
        assert caught.value.exit_code == 12
        assert caught.value.details["record"] == number - 1
        assert caught.value.details["byte"] == offset
        assert f"record {number - 1} " in str(caught.value)
    result = replay(path, skip_bad=True, check=True)
    assert result["item"]["notes"]["damaged_lines"] == 1
    assert [finding["kind"] for finding in result["item"]["findings"]][:1] == ["index_gap"]
    assert result["exit_code"] == 1
    assert result["item"]["events"] == 5, "later records are still read"


def test_invalid_header_is_rejected_unless_skipped(write_log):
    bad = encode_header(
        SegmentHeader(
            version="1", cluster_id="c", node_id="a", base_index=3, base_term=0, state_hash="", state={"index": 2}
        )
    )
    with pytest.raises(BadDataError, match="line 1, byte 0"):
        replay(write_log(bad, *LINES[1:]))
    assert replay_item(write_log(bad, *LINES[1:]), skip_bad=True)["state"] == state_at(5).dump()


def test_unknown_event_is_rejected_unless_skipped(write_log):
    path = write_log(*LINES, UNKNOWN_EVENT_LINE, encode_record(make_record(LATE_JOIN, 7, seconds=7)))
    with pytest.raises(BadDataError, match="unknown event type 'Moon'"):
        replay(path)
    result = replay(path, skip_unknown=True, check=True)
    assert [(finding["kind"], finding["since_index"]) for finding in result["item"]["findings"]] == [
        ("unknown_event", 6)
    ]
    assert (result["revision"], result["exit_code"]) == (7, 1)


# Stop points


def test_replay_reads_nothing_after_skipped_unknown_event_at_index(write_log):
    path = write_log(*LINES, UNKNOWN_EVENT_LINE, b"corrupt\n", encode_record(make_record(LATE_JOIN, 7, seconds=7)))
    assert replay(path, at=6, skip_unknown=True)["revision"] == 6


@pytest.mark.parametrize("at", range(6))
def test_replay_returns_state_at_index(tmp_path, write_log, at):
    write_segments(tmp_path / "log")
    for path in (write_log(*LINES), str(tmp_path / "log")):
        result = replay(path, at=at)
        assert result["revision"] == at
        assert result["item"]["state"] == state_at(at).dump()


def test_missing_index_raises_not_found(write_log):
    with pytest.raises(NotFoundError, match="has no record 6; the last record is 5"):
        replay(write_log(*LINES), at=6)
    with pytest.raises(NotFoundError, match="has no record 2: it has a gap after record 1"):
        replay(write_log(*LINES[:3], *LINES[4:]), at=2)
    with pytest.raises(NotFoundError, match="begins at record 3, after 1"):
        replay(write_log(make_header(state_at(2)), *LINES[4:]), at=1)


# Exit codes

BAD_HASH = [make_footer(state_at(5), "0" * 64)]
STALE = [encode_record(make_record(LATE_JOIN, 6, seconds=600))]
TORN = [b'{"index":']


@pytest.mark.parametrize(
    ("lines", "options", "code"),
    [
        ([], {"check": True}, 0),
        (STALE, {}, 0),
        (STALE, {"check": True}, 1),
        (BAD_HASH, {}, 13),
        (BAD_HASH + STALE, {"check": True}, 13),
        (BAD_HASH + STALE + TORN, {"check": True}, 13),
        (BAD_HASH + STALE + TORN, {"check": True, "strict": True}, 12),
        (TORN, {"strict": True}, 12),
        ([], {"strict": True}, 0),
    ],
)
def test_exit_code_precedence_is_bad_data_diverged_failed(write_log, lines, options, code):
    assert replay(write_log(*LINES, *lines), **options)["exit_code"] == code


def test_check_reports_stale_runner(write_log):
    (finding,) = replay_item(write_log(*LINES, *STALE), check=True)["findings"]
    assert finding["kind"] == "stale_runner"
    assert (finding["id"], finding["since_index"], finding["until_index"]) == ("i-0", 5, None)
    assert finding["events"] == [1, 2, 3, 4]
    assert finding["remedy"] == "exo runners forget i-0"


def test_remedy_shell_quotes_ids_from_log(write_log):
    state, name = state_at(3), "x;touch PWNED;#"
    state.runners = {name: state.runners["i-0"]}
    late = [encode_record(make_record(LATE_JOIN, index, seconds=index * 100)) for index in (4, 5)]
    (finding,) = replay_item(write_log(make_header(state), *late), check=True)["findings"]
    assert finding["remedy"] == f"exo runners forget '{name}'"


def test_fully_corrupt_log_is_rejected_despite_skip_bad(write_log):
    with pytest.raises(BadDataError, match="contains no event log"):
        replay(write_log(b"\x80garbage\n", b"more\n"), skip_bad=True)
