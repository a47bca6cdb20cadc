"""Streaming committed records to clients, from any index and without gaps."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import BadDataError, ConflictError, NotFoundError, UsageError
from exo_cli.engine.core.events import NodeTimedOut, TaskDeleted
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.state import State, load
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.reader import log_size_bytes
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.rpc.handlers.event_log import EventLogHandlers
from tests.support.builders import make_record, make_state
from tests.support.memory_log import MemoryLog

BASE_INDEX = 4
NOW = datetime(2030, 1, 1, tzinfo=UTC)


class FakeNode:
    """Append a batch of records on each `wait_changed` call, leaving the last record unapplied."""

    def __init__(self, log):
        self.state, self.log, self.batches = State(index=BASE_INDEX, term=1, cluster_id="c"), log, []
        self.event_loop = EventLoop(
            SimpleNamespace(state=self.state), log, None, None, None, None, None, None,
        )  # fmt: skip
        self.event_log, self.read_log = log, self.event_loop.read_log
        self.append_records(3)

    def append_records(self, count):
        first = self.log.last_index + 1
        self.log.append(
            [make_record(TaskDeleted(task_id=f"t-{index}"), index) for index in range(first, first + count)]
        )
        self.state.index = self.log.last_index - 1

    def append_at(self, ages_seconds):
        """Append and apply a record of each age. Return the index of the first."""
        first = self.log.last_index + 1
        records = [make_record(TaskDeleted(task_id=f"t-{first + n}"), first + n) for n in range(len(ages_seconds))]
        times = [NOW - timedelta(seconds=age) for age in ages_seconds]
        self.log.append([record.model_copy(update={"at": at}) for record, at in zip(records, times, strict=True)])
        self.state.index = self.log.last_index
        return first

    def now(self):
        return SimpleNamespace(at=NOW)

    async def wait_changed(self, _seconds):
        if not self.batches:
            self.cancel_scope.cancel()
            await trio.sleep_forever()
        self.append_records(self.batches.pop(0))


@pytest.fixture(params=["disk", "memory"])
def node(request, tmp_path):
    header = SegmentHeader(
        version="1",
        cluster_id="c",
        node_id="a",
        base_index=BASE_INDEX,
        base_term=1,
        state_hash="0",
        state={"index": BASE_INDEX},
    )
    log = MemoryLog(header) if request.param == "memory" else DiskLog.open_or_create(tmp_path / "log", lambda: header)
    yield FakeNode(log)
    log.close()


async def collect_events(node, **params):
    """Run the `events` method until idle; return its start index and the emitted record indexes."""
    events = []

    async def emit(event):
        events.append(event)

    with trio.CancelScope() as node.cancel_scope:
        await EventLogHandlers(node).events(params, emit)
    node.cursor = events[-1].get("cursor")
    start, *records = [event for event in events if event["type"] != "skipped"]
    assert start["type"] == "begun"
    node.warning = start.get("warning")
    assert [item["record"]["event"]["task_id"] for item in records] == [
        f"t-{item['record']['index']}" for item in records
    ]
    return start["after"], [item["record"]["index"] for item in records]


async def test_committed_records_are_emitted_once(node):
    assert await collect_events(node, after=BASE_INDEX) == (4, [5, 6])
    assert await collect_events(node) == (6, [])


def ago(seconds):
    return (NOW - timedelta(seconds=seconds)).isoformat()


@pytest.mark.long
async def test_time_is_found_without_reading_the_log(node, monkeypatch):
    first = node.append_at(range(3000, 0, -1))
    batches, read = [], node.log.read
    monkeypatch.setattr(
        node.log, "read", lambda *args, **options: batches.append(read(*args, **options)) or batches[-1]
    )
    assert await collect_events(node, after_time=ago(3)) == (first + 2997, [first + 2998, first + 2999])
    assert sum(map(len, batches)) < 300
    assert node.warning is None
    for age in (1, 64, 65, 1500, 3000):
        assert (await collect_events(node, after_time=ago(age)))[1] == list(range(first + 3001 - age, first + 3000))
    assert (await collect_events(node, after_time="2000-01-01T00:00:00Z"))[0] == BASE_INDEX


@pytest.mark.parametrize("jump_seconds", [-(10**8), 10**9], ids=["ahead", "reset"])
async def test_clock_jump_hides_no_event(node, jump_seconds):
    first = node.append_at([*range(400, 300, -1), *[jump_seconds] * 5, *range(200, 0, -1)])
    assert (await collect_events(node, after_time=ago(350)))[1] == list(range(first + 51, first + 305))
    assert (await collect_events(node, after_time=ago(250)))[1] == list(range(first + 100, first + 305))
    assert "too many records" in node.warning
    assert (await collect_events(node, after_time=ago(3)))[1] == [first + 303, first + 304]
    assert node.warning is None


async def test_follower_waits_for_a_future_time(node):
    node.batches = [2]
    assert (await collect_events(node, after_time=ago(-60), follow=True))[1] == []
    with pytest.raises(UsageError, match="RFC 3339"):
        await collect_events(node, after_time="12:00")


async def test_cursor_advances_past_filtered_records(node):
    node.log.append([make_record(NodeTimedOut(node_id="b"), 8)])
    node.state.index = 8
    assert await collect_events(node, after=5, types=["TaskDeleted"]) == (5, [6, 7])
    assert node.cursor == "8:1:c"


async def test_follow_emits_new_records(node):
    node.batches = [1, 1000, 1]
    assert await collect_events(node, after=5, follow=True) == (5, list(range(6, 1009)))


async def test_pruned_or_invalid_start_index_is_rejected(node):
    with pytest.raises(NotFoundError, match="record 4 is no longer retained: this node's log starts at 5"):
        await collect_events(node, after=3)
    with pytest.raises(NotFoundError, match="no longer retained"):  # A follower reconnects with its cursor.
        await collect_events(node, cursor="2:1:c")
    with pytest.raises(UsageError):
        await collect_events(node, after=-2)


async def test_cursor_resumes_only_its_own_history(node):
    assert await collect_events(node, cursor="5:1:c") == (5, [6])
    for params in ({"cursor": "5:2:c"}, {"cursor": "5:1:other"}, {"after": 5, "term": 2}):
        with pytest.raises(ConflictError) as caught:
            await collect_events(node, **params)
        assert (caught.value.code, caught.value.details) == ("cursor_expired", {})
    with pytest.raises(UsageError):
        await collect_events(node, cursor="5")


async def test_index_beyond_the_end_warns_and_a_follower_waits_for_it(node):
    assert await collect_events(node, after=9999) == (9999, [])
    assert "record 9999 does not exist yet" in node.warning
    node.batches = [1, 1, 2]
    assert await collect_events(node, after=9, follow=True) == (9, [10])


@pytest.mark.parametrize("node", ["memory"], indirect=True)
async def test_cursor_beyond_the_end_fails_unless_the_node_catches_up(node, autojump_clock):
    node.batches = [4]
    assert await collect_events(node, cursor="9:1:c") == (9, [10])
    node.wait_changed = trio.sleep
    with pytest.raises(ConflictError):
        await collect_events(node, cursor="9999:1:c")


@pytest.mark.parametrize("node", ["disk"], indirect=True)
async def test_missing_log_directory_is_a_clear_error(node, tmp_path):
    (tmp_path / "log").rename(tmp_path / "moved")
    with pytest.raises(BadDataError, match=r"cannot read the event log: .*No such file"):
        await collect_events(node, after=BASE_INDEX)
    assert log_size_bytes(tmp_path / "log") == 0


async def test_state_method_returns_full_state():
    state = make_state(nodes="ab")
    response = await EventLogHandlers(SimpleNamespace(state=state)).state({}, None)
    assert (response["revision"], [*response["item"]["nodes"]]) == (100, ["a", "b"])
    assert load(response["item"]).hash() == state.hash()
