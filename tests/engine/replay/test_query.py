"""Replay queries: event traces, filters, statistics, and lookup by negative index or timestamp."""

import json
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.events import (
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeJoined,
    NodeTimedOut,
    RunnerStatusUpdated,
    TaskCreated,
    TaskStatusUpdated,
)
from exo_cli.engine.core.protocol.log_format import SegmentHeader, encode_header, encode_record
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.query import ReplayQuery
from exo_cli.engine.replay.source import read_last_index
from tests.support.builders import (
    EPOCH,
    make_download,
    make_instance,
    make_node_facts,
    make_record,
    make_status,
    make_task,
)

RECORDINGS = Path(__file__).parents[2] / "data" / "recordings"
ORPHANED = "its instance is gone, and no RunnerShutdown was logged"
TWO_NODE_INSTANCE = make_instance("i", ("a", "b"))


def status_event(runner_id, name, **fields):
    return RunnerStatusUpdated(runner_id=runner_id, runner_status=make_status(name, **fields), attempt=1)


EVENTS = [
    NodeJoined(node_id="a", facts=make_node_facts("a"), incarnation=1),
    NodeJoined(node_id="b", facts=make_node_facts("b"), incarnation=1),
    InstanceCreated(instance=TWO_NODE_INSTANCE),
    status_event("i-0", "Idle"),
    status_event("i-1", "Idle"),
    status_event("i-1", "Ready"),
    TaskCreated(task_id="t", task=make_task("t", "i")),
    NodeTimedOut(node_id="b"),
    TaskStatusUpdated(task_id="t", task_status=TaskStatus.FAILED, error_message="node lost"),
    InstanceDeleted(instance_id="i", reason="node_lost"),
    status_event("i-0", "Shutdown"),
]


def write_log(path, events=EVENTS, seconds=1.0):
    empty = State()
    header = SegmentHeader(
        version="1",
        cluster_id="c",
        node_id="a",
        base_index=-1,
        base_term=0,
        state_hash=empty.hash(),
        state=empty.dump(),
    )
    records = [make_record(event, index, seconds=seconds * index) for index, event in enumerate(events)]
    path.write_bytes(encode_header(header) + b"".join(map(encode_record, records)))
    return str(path)


@pytest.fixture
def log(tmp_path):
    return write_log(tmp_path / "log")


def explain(path, entity_id, **options):
    return replay(path, query=ReplayQuery(explain=entity_id, **options))["item"]["history"]


def get_indexes(trace):
    return [row["index"] for row in trace["records"]]


@pytest.mark.parametrize(
    ("entity_id", "expected", "now"),
    [
        ("i-0", [2, 3, 9, 10], "it is not in the state"),
        ("i-1", [2, 4, 5, 7, 9], f"it has been RunnerReady since record 5, {ORPHANED}"),
        ("i", [2, 3, 4, 5, 6, 7, 8, 9], "it is not in the state"),
        ("t", [6, 8, 9], "it is Failed"),
        ("a", [0, 2, 3, 9], "it is a cluster member"),
        ("b", [1, 2, 4, 5, 7, 9], "it is not in the state"),
        ("tiny", [2, 9], "it is not placed"),
    ],
)  # fmt: skip
def test_trace_includes_all_related_events(log, entity_id, expected, now):
    trace = explain(log, entity_id)
    assert (trace["id"], get_indexes(trace)) == (entity_id, expected)
    assert trace["final_state"] == now


def test_stale_runner_trace_covers_its_lifecycle():
    trace = explain(str(RECORDINGS / "stale-after-crash.bin"), "runner-2217")
    descriptions = {row["index"]: row["what"] for row in trace["records"]}
    assert "instance-3898d190f9ebdacc" in descriptions[8]
    assert descriptions[72].endswith("RunnerRunning -> RunnerFailed: Terminated (signal 9)")
    assert descriptions[74] == "instance instance-3898d190f9ebdacc deleted"
    assert trace["final_state"].endswith("no RunnerShutdown was logged")
    assert [row["kind"] for row in trace["findings"]] == ["stale_runner"]


def test_trace_includes_journal_rejections_and_runner_output(tmp_path):
    home = tmp_path / "home"
    for directory in ("data/log", "state/journal", "state/runners"):
        (home / directory).mkdir(parents=True)
    write_log(home / "data/log" / f"{0:020}.log")
    lines = [
        {"at": "2026-01-01T00:00:05Z", "kind": "refused", "code": "stale", "reason": "RunnerIdle of i-1 is too late"},
        {"at": "2026-01-01T00:00:06Z", "kind": "refused", "code": "stale", "reason": "of i-0"},
        {"at": "2026-01-01T00:00:06Z", "kind": "counts", "n_i-1": 3},
    ]
    (home / "state/journal/journal.jsonl").write_text("\n".join(map(json.dumps, lines)) + "\n{torn")
    (home / "state/runners/i-1.log").write_text("".join(f"line {n}\n" for n in range(30)))
    for path in (home, home / "data/log", home / "data/log" / f"{0:020}.log"):
        trace = explain(str(path), "i-1")
        assert [row["reason"] for row in trace["journal"]] == ["RunnerIdle of i-1 is too late"]
        assert (trace["output"][0], trace["output"][-1]) == ("line 20", "line 29")


def test_explain_rejects_unknown_and_ambiguous_ids(log):
    with pytest.raises(NotFoundError, match="no ID in the log matches 'x'"):
        explain(log, "x")
    with pytest.raises(NotFoundError, match="no record from 10 onward mentions 't'"):
        replay(log, query=ReplayQuery(explain="t", first=10))
    with pytest.raises(UsageError, match="ambiguous") as caught:
        explain(log, "i-")
    assert caught.value.message.splitlines()[1:] == ["  i-0", "  i-1"]


def query_indexes(path, *filters, **bounds):
    emitted = []
    replay(path, query=ReplayQuery(filters=filters, on_event=emitted.append, **bounds))
    return [row["index"] for row in emitted]


@pytest.mark.parametrize(
    ("filters", "bounds", "expected"),
    [
        ((), {}, list(range(11))),
        ((), {"first": 9}, [9, 10]),
        ((), {"first": -2}, [9, 10]),
        ((), {"first": 2, "last": -8}, [2, 3]),
        (("type=RunnerStatusUpdated",), {}, [3, 4, 5, 10]),
        (("type=RunnerStatusUpdated", "id=i-1"), {}, [4, 5]),
        (("term=7",), {}, []),
        (("node=a",), {"last": 1}, [0, 1]),
    ],
)
def test_events_are_filtered_and_bounded(log, filters, bounds, expected):
    assert query_indexes(log, *filters, **bounds) == expected


@pytest.mark.parametrize("text", ["colour=red", "type", "=x"])
def test_invalid_filter_is_rejected(log, text):
    with pytest.raises(UsageError, match="invalid filter"):
        query_indexes(log, text)


@pytest.mark.parametrize("torn", [b"", b'{"index":11,"term":1,', b'{"kind":"exo-log","form'])
@pytest.mark.parametrize("n_events", [3, 700])
def test_last_index_ignores_torn_tail(tmp_path, n_events, torn):
    path = write_log(tmp_path / "log", [EVENTS[0]] * n_events)
    with Path(path).open("ab") as file:
        file.write(torn)
    assert replay(path, at=-1)["revision"] == read_last_index(path) == n_events - 1
    emitted = []
    replay(path, query=ReplayQuery(on_event=lambda row: emitted.append(row["index"]), first=-2))
    assert emitted == [n_events - 2, n_events - 1]


@pytest.mark.parametrize("newest", ["header", "half a header", "nothing"])
def test_last_record_can_precede_newest_segment(tmp_path, newest):
    state = replay(write_log(tmp_path / f"{0:020}.log"))["item"]["state"]
    header = SegmentHeader(
        version="1", cluster_id="c", node_id="a", base_index=10, base_term=1, state_hash="", state=state
    )
    raw = encode_header(header)
    (tmp_path / f"{11:020}.log").write_bytes({"header": raw, "half a header": raw[:50], "nothing": b""}[newest])
    assert replay(str(tmp_path), at=-1)["revision"] == 10
    assert replay(str(tmp_path), at=-2)["revision"] == 9


def test_negative_index_on_empty_log_raises_not_found(tmp_path):
    with pytest.raises(NotFoundError, match="has no records yet"):
        replay(write_log(tmp_path / "log", []), at=-1)


def test_at_accepts_negative_index_and_timestamp(log):
    assert replay(log, at=-1)["revision"] == 10
    assert replay(log, at=-4)["revision"] == 7
    for seconds, index in ((0, 0), (3.5, 3), (4, 4), (100, 10)):
        timestamp = (EPOCH + timedelta(seconds=seconds)).isoformat()
        assert replay(log, at=timestamp)["revision"] == index
        assert replay(log, at=datetime.fromisoformat(timestamp).replace(tzinfo=None).isoformat())["revision"] == index
    with pytest.raises(UsageError, match="invalid index or timestamp"):
        replay(log, at="tomorrow")
    with pytest.raises(UsageError, match="no timestamps"):
        replay(str(RECORDINGS / "clean.bin"), at="2026-01-01T00:00:00Z")
    assert replay(str(RECORDINGS / "clean.bin"), at=-1)["revision"] == 77


def query_statistics(path, **options):
    return replay(path, query=ReplayQuery(stats=True, **options))["item"]["statistics"]


def test_statistics_count_types_nodes_and_bytes(log, tmp_path):
    stats = query_statistics(log)
    assert {row["type"]: row["events"] for row in stats["types"]}["RunnerStatusUpdated"] == 4
    size = (tmp_path / "log").stat().st_size - len((tmp_path / "log").read_bytes().splitlines(keepends=True)[0])
    assert sum(row["bytes"] for row in stats["types"]) == size
    assert stats["hours"] == {"2026-01-01T00:00Z": 11}
    assert query_statistics(log, first=3, last=5)["types"] == [
        {"type": "RunnerStatusUpdated", "events": 3, "bytes": stats["types"][0]["bytes"] - _record_size(tmp_path, 10)}
    ]


def _record_size(tmp_path, index):
    return len((tmp_path / "log").read_bytes().splitlines(keepends=True)[index + 1])


def test_statistics_flag_download_progress_flood(tmp_path):
    progress = [
        NodeDownloadProgress(
            download_progress=make_download("b", "tiny", "Ongoing", downloaded_bytes=n, total_bytes=9999)
        )
        for n in range(400)
    ]
    quiet = query_statistics(write_log(tmp_path / "quiet", [*EVENTS[:2], *progress], seconds=1.0))
    loud = query_statistics(write_log(tmp_path / "loud", [*EVENTS[:2], *progress], seconds=0.1))
    assert (quiet["busiest"][0]["id"], quiet["busiest"][0]["flood"]) == ("b/tiny", False)
    first = loud["busiest"][0]
    assert (first["id"], first["type"], first["events"], first["flood"]) == (
        "b/tiny", "NodeDownloadProgress", 400, True,
    )  # fmt: skip


def test_upstream_statistics_count_chunk_events():
    stats = query_statistics(str(RECORDINGS / "clean.bin"))
    assert {row["type"]: row["events"] for row in stats["types"]}["ChunkGenerated"] == 24
