"""The event loop when the disk is full."""

import trio

from exo_cli.engine.core.consensus.effects import (
    AppendFailed,
    ClientResponse,
    Effects,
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
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.core.state import State
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.node.event_loop import ROTATE_RETRY_SECONDS, EventLoop, ResponseFuture
from tests.support.builders import make_node_facts, make_record
from tests.support.memory_log import MemoryLog
from tests.support.memory_transport import MemoryNetwork, MemoryTransport


def make_header(index):
    return SegmentHeader(
        version="1", cluster_id="c", node_id="a", base_index=index, base_term=1, state_hash="0", state={}
    )


class FakeReplica:
    """Return fixed effects from `start` and record all later inputs."""

    def __init__(self, start_effects):
        self._start_effects, self.state, self.inputs = start_effects, State(), []
        self.node_id, self.facts = "a", make_node_facts("a")

    def start(self, _now):
        return self._start_effects

    def step(self, replica_input, _now):
        self.inputs.append(replica_input)
        return Effects()


def raise_disk_full(_vote):
    raise OSError(28, "No space left on device")


async def test_unpersisted_vote_is_not_sent_to_peers(nursery):
    client, peer, actions = ResponseFuture(), ResponseFuture(), []
    end_task, result = EndTask("t", "runner_failed", "it failed"), CommandResult(command_id="x", status="unknown")
    replica = FakeReplica(
        Effects(
            vote=Vote(term=2, candidate="a"),
            reset_log=make_header(7),
            records=[make_record(TaskDeleted(task_id="t"), 8)],
            messages=[
                Publish("gossip", Ack()),
                SendRequest(1, "b:1", Ack(), 5.0),
                SendResponse(peer, Ack()),
                Subscribe("b:1", "events"),
            ],
            actions=[end_task],
            responses=[ClientResponse(client, result)],
        )
    )
    log, transport = MemoryLog(make_header(-1)), MemoryTransport(MemoryNetwork(), "a:1")
    event_loop = EventLoop(replica, log, None, transport, nursery, actions.append, None, raise_disk_full)
    await event_loop.start()
    nursery.start_soon(event_loop.run)
    await trio.testing.wait_all_tasks_blocked()
    assert (log.last_index, transport.is_subscribed("b:1", "events")) == (7, True)
    assert (actions, client.result, peer.result) == ([end_task], result, None)
    failure, response = replica.inputs
    assert isinstance(failure, AppendFailed)
    assert (response.request_id, response.envelope) == (1, None)
    assert isinstance(response, ResponseReceived)


class FullLog(MemoryLog):
    """A log that accepts records but has no space for a new segment."""

    attempts = 0

    def rotate(self, header):
        self.attempts += 1
        raise OSError(28, "No space left on device")


async def test_segment_rotation_backs_off_when_disk_is_full(nursery, autojump_clock, inline_threads):
    log = FullLog(make_header(-1), limits=LogLimits(segment_bytes=0))
    replica = FakeReplica(Effects())
    replica.build_header = lambda: make_header(-1)
    event_loop = EventLoop(replica, log, None, None, nursery, None, None, None)
    nursery.start_soon(event_loop.run)
    for _ in range(100):
        await event_loop.enqueue(Tick())
        await trio.sleep(ROTATE_RETRY_SECONDS / 50)
    assert log.attempts == 2
