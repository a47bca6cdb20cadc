"""Batched polling of streams that another node serves."""

from contextlib import ExitStack

import pytest
import trio
import trio.testing

from exo_cli.engine.core.chunks import MAX_STREAMS_PER_POLL
from exo_cli.engine.core.errors import FailedError, UnavailableError
from exo_cli.engine.core.protocol.messages import ErrorResponse, PollResponse
from exo_cli.engine.dataplane.forwarding import UNREACHABLE_TIMEOUT_SECONDS, RemoteRequests
from exo_cli.engine.dataplane.streams import MAX_BATCH_BYTES, StreamRegistry, collect_frames


class FakePeer:
    """A peer with a real stream registry and no network."""

    def __init__(self):
        self.streams, self.polls, self.rejects, self.is_down = StreamRegistry(), [], False, False

    async def send_request(self, _address, message, _timeout_seconds):
        self.polls.append(set(message.after))
        if self.is_down:
            raise trio.BrokenResourceError
        if self.rejects:
            return ErrorResponse(code="gone", reason="no")
        streams_by_id = {task_id: stream for task_id in message.after if (stream := self.streams.find(task_id))}
        unknown = tuple(set(message.after) - set(streams_by_id))
        self.streams.record_poll(streams_by_id, now := trio.current_time())
        if not unknown:
            with trio.move_on_after(message.wait_seconds):
                await self.streams.wait_for_frames(streams_by_id, message.after, now)
        return PollResponse(frames=collect_frames(streams_by_id, message.after), unknown=unknown)


@pytest.fixture
def peer():
    return FakePeer()


@pytest.fixture
def remote(peer, nursery):
    return RemoteRequests(peer.send_request, nursery)


async def read_texts(stream, after=-1):
    with trio.fail_after(60):
        return [frame.text for frame in await stream.read(after)]


async def test_single_poll_serves_all_subscribers(peer, remote):
    peer_streams = [peer.streams.open(name, "i") for name in "abc"]
    with remote.subscribe("a", "x") as a, remote.subscribe("b", "x") as b:
        for step in range(5):
            for stream in peer_streams:
                stream.put_text(str(step))
            assert [await read_texts(reader, step - 1) for reader in (a, b)] == [[str(step)]] * 2
        assert len(peer.polls) <= 7
        # A new subscriber does not wait for the pending long poll.
        with remote.subscribe("c", "x") as c:
            assert await read_texts(c) == [*"01234"]
            assert peer.polls[-1] == {"a", "b", "c"}
    await trio.testing.wait_all_tasks_blocked()
    count = len(peer.polls)
    peer_streams[0].put_text("unread")
    await trio.testing.wait_all_tasks_blocked()
    assert len(peer.polls) == count


async def test_lost_stream_does_not_affect_other_streams(peer, remote):
    peer_stream = peer.streams.open("a", "i")
    with remote.subscribe("a", "x") as a, remote.subscribe("lost", "x") as lost:
        with pytest.raises(FailedError, match="node restarted"):
            await read_texts(lost)
        peer_stream.put_text("still here")
        assert await read_texts(a) == ["still here"]
        peer.rejects = True
        peer_stream.put_text("!")
        with pytest.raises(UnavailableError, match="rejected"):
            await read_texts(a, 1)


async def test_streams_fail_after_unreachable_timeout(peer, remote, autojump_clock):
    peer_stream = peer.streams.open("a", "i")
    with remote.subscribe("a", "x") as a:
        peer.is_down = True
        await trio.sleep(UNREACHABLE_TIMEOUT_SECONDS / 2)
        peer.is_down = False
        peer_stream.put_text("back")
        assert await read_texts(a) == ["back"]
        with ExitStack() as subscriptions:
            for name in "bcde":
                subscriptions.enter_context(remote.subscribe(name, "x"))
            peer.is_down = True
            await trio.sleep(UNREACHABLE_TIMEOUT_SECONDS * 0.8)
        await trio.sleep(UNREACHABLE_TIMEOUT_SECONDS * 0.4)  # Other readers unsubscribing must not reset the timeout.
        assert isinstance(a.failure, UnavailableError)


async def test_dedicated_subscription_is_polled_separately(peer, remote):
    for name in "ab":
        peer.streams.open(name, "i")
    with remote.subscribe("a", "x"), remote.subscribe("b", "x", dedicated=True):
        await trio.testing.wait_all_tasks_blocked()
        assert sorted(map(sorted, peer.polls)) == [["a"], ["b"]]


async def test_subscriptions_beyond_poll_limit_are_split(peer, remote):
    names = [f"t{number}" for number in range(MAX_STREAMS_PER_POLL + 2)]
    with ExitStack() as stack:
        streams = [stack.enter_context(remote.subscribe(name, "x")) for name in names]
        for name in names:
            peer.streams.open(name, "i").put_text(name)
        assert [(await read_texts(stream))[0] for stream in streams] == names
    assert max(map(len, peer.polls)) == MAX_STREAMS_PER_POLL


def test_collect_frames_respects_batch_size_limit():
    streams = StreamRegistry()
    names = ("large", "larger", "small")
    for name, size in zip(names, (MAX_BATCH_BYTES // 12, MAX_BATCH_BYTES // 6, 1), strict=True):
        streams.open(name, "i").put_text("x" * size)
    streams_by_id = {name: streams.find(name) for name in names}
    assert list(collect_frames(streams_by_id, dict.fromkeys(names, -1))) == ["large", "small"]
    assert list(collect_frames(streams_by_id, {"large": 0, "larger": -1, "small": 0})) == ["larger"]
