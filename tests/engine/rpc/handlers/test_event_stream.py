"""What is committed, as clients follow it: from any record on, without a gap, and not a record before it counts."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.events import TaskDeleted
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.state import State, load
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.memory import MemoryLog
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.rpc.handlers.status import EventLogHandlers
from tests.support.builders import a_record, a_state

BASE = 4


class Node:
    """A node whose log goes on when something waits for a change; the last record of each batch is not applied yet."""

    def __init__(self, log):
        self.state, self.log, self.batches = State(index=BASE), log, []
        self.pump = EventLoop(
            SimpleNamespace(state=self.state), log, None, None, None, None, None, None,
            writes_to_disk=isinstance(log, DiskLog),
        )  # fmt: skip
        self.event_log, self.read_records = log, self.pump.read_records
        self.write(3)

    def write(self, count):
        """So many more records."""
        first = self.log.last_index + 1
        self.log.append([a_record(TaskDeleted(task_id=f"t-{at}"), at) for at in range(first, first + count)])
        self.state.index = self.log.last_index - 1

    async def wait_changed(self, _seconds):
        if not self.batches:
            self.following.cancel()
            await trio.sleep_forever()
        self.write(self.batches.pop(0))


@pytest.fixture(params=["disk", "memory"])
def node(request, tmp_path):
    header = SegmentHeader(
        version="1", cluster_id="c", node_id="a", base_index=BASE, base_term=1, state_hash="0", state={"index": BASE}
    )
    log = MemoryLog(header) if request.param == "memory" else DiskLog.open_or_create(tmp_path / "log", lambda: header)
    yield Node(log)
    log.close()


async def told(node, **params):
    """What is told until nothing more comes."""
    events = []

    async def tell(event):
        events.append(event)

    with trio.CancelScope() as node.following:
        await EventLogHandlers(node).events(params, tell)
    begun, *records = events
    assert begun["type"] == "begun"
    assert [each["record"]["event"]["task_id"] for each in records] == [
        f"t-{each['record']['index']}" for each in records
    ]
    return begun["after"], [each["record"]["index"] for each in records]


async def test_all_that_counts_is_told_once(node):
    assert await told(node, after=BASE) == (4, [5, 6])
    assert await told(node) == (6, [])


async def test_what_comes_is_told_too(node):
    node.batches = [1, 1000, 1]
    assert await told(node, after=5, follow=True) == (5, list(range(6, 1009)))


async def test_what_the_log_has_not_any_more(node):
    with pytest.raises(NotFoundError, match="record 4 is not here any more: the log of this node begins at 5"):
        await told(node, after=3)
    with pytest.raises(UsageError):
        await told(node, after="3")


async def test_the_state_is_told_whole():
    state = a_state(nodes="ab")
    said = await EventLogHandlers(SimpleNamespace(state=state)).state({}, None)
    assert (said["revision"], [*said["item"]["nodes"]]) == (100, ["a", "b"])
    assert load(said["item"]).hash() == state.hash()
