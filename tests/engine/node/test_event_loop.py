"""The pump: what of a step is still done when the disk does not take its vote."""

from types import SimpleNamespace

import trio

from exo_cli.engine.core.consensus.effects import (
    AppendFailed,
    ClientResponse,
    Effects,
    EndTask,
    Publish,
    ResponseReceived,
    SendRequest,
    SendResponse,
    Subscribe,
    Tick,
)
from exo_cli.engine.core.events import TaskDeleted
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.protocol.messages import Ack, CommandResult, Vote
from exo_cli.engine.log.memory import MemoryLog
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.net.memory import MemoryNetwork, MemoryTransport
from exo_cli.engine.node.event_loop import ROTATE_RETRY_SECONDS, EventLoop, ResponseFuture
from tests.support.builders import a_record


def a_header(index):
    return SegmentHeader(
        version="1", cluster_id="c", node_id="a", base_index=index, base_term=1, state_hash="0", state={}
    )


class Door:
    """A replica whose first step is given; the others ask for nothing, and are kept."""

    def __init__(self, first):
        self._first, self.state, self.given = first, SimpleNamespace(index=-1), []

    def start(self, _now):
        return self._first

    def step(self, given, _now):
        self.given.append(given)
        return Effects()


def no_room(_vote):
    raise OSError(28, "No space left on device")


async def test_of_a_vote_that_is_not_on_the_disk_no_other_node_hears(nursery):
    client, other, ended = ResponseFuture(), ResponseFuture(), []
    end, answer = EndTask("t", "runner_failed", "it failed"), CommandResult(command_id="x", status="unknown")
    door = Door(
        Effects(
            vote=Vote(term=2, candidate="a"),
            reset_log=a_header(7),
            records=[a_record(TaskDeleted(task_id="t"), 8)],
            messages=[
                Publish("gossip", Ack()),
                SendRequest(1, "b:1", Ack(), 5.0),
                SendResponse(other, Ack()),
                Subscribe("b:1", "events"),
            ],
            actions=[end],
            responses=[ClientResponse(client, answer)],
        )
    )
    log, transport = MemoryLog(a_header(-1)), MemoryTransport(MemoryNetwork(), "a:1")
    pump = EventLoop(door, log, None, transport, nursery, ended.append, None, no_room, writes_to_disk=False)
    await pump.start()
    nursery.start_soon(pump.run)
    await trio.testing.wait_all_tasks_blocked()
    assert (log.last_index, transport.is_subscribed("b:1", "events")) == (7, True)
    assert (ended, client.result, other.result) == ([end], answer, None)
    failed, replied = door.given
    assert isinstance(failed, AppendFailed)
    assert (replied.request_id, replied.envelope) == (1, None)
    assert isinstance(replied, ResponseReceived)


class FullLog(MemoryLog):
    """One whose disk has room for records, and for no new segment."""

    tries = 0

    def rotate(self, header):
        self.tries += 1
        raise OSError(28, "No space left on device")


async def test_a_disk_without_room_for_a_segment_is_left_alone_for_a_while(nursery, autojump_clock):
    log = FullLog(a_header(-1), limits=LogLimits(segment_bytes=0))
    door = Door(Effects())
    door.header = lambda: a_header(-1)
    pump = EventLoop(door, log, None, None, nursery, None, None, None, writes_to_disk=False)
    nursery.start_soon(pump.run)
    for _ in range(100):
        await pump.enqueue(Tick())
        await trio.sleep(ROTATE_RETRY_SECONDS / 50)
    assert log.tries == 2
