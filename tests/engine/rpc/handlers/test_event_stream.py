"""Streaming committed records to clients, from any index and without gaps."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import BadDataError, ConflictError, NotFoundError, UsageError
from exo_cli.engine.core.events import TaskDeleted
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.state import State, load
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.memory import MemoryLog
from exo_cli.engine.log.reader import log_size_bytes
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.rpc.handlers.event_log import EventLogHandlers
from tests.support.builders import make_record, make_state

BASE_INDEX = 4


class FakeNode:
    """Append a batch of records on each `wait_changed` call, leaving the last record unapplied."""

    def __init__(self, log):
        self.state, self.log, self.batches = State(index=BASE_INDEX, term=1, cluster_id="c"), log, []
        self.event_loop = EventLoop(
            SimpleNamespace(state=self.state), log, None, None, None, None, None, None,
            writes_to_disk=isinstance(log, DiskLog),
        )  # fmt: skip
        self.event_log, self.read_log = log, self.event_loop.read_log
        self.append_records(3)

    def append_records(self, count):
        first = self.log.last_index + 1
        self.log.append(
            [make_record(TaskDeleted(task_id=f"t-{index}"), index) for index in range(first, first + count)]
        )
        self.state.index = self.log.last_index - 1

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
    start, *records = events
    assert start["type"] == "begun"
    node.warning = start.get("warning")
    assert [item["record"]["event"]["task_id"] for item in records] == [
        f"t-{item['record']['index']}" for item in records
    ]
    return start["after"], [item["record"]["index"] for item in records]


async def test_committed_records_are_emitted_once(node):
    assert await collect_events(node, after=BASE_INDEX) == (4, [5, 6])
    assert await collect_events(node) == (6, [])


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
