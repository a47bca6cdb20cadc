"""What other nodes say, fetched for all who read here in one go. The other node is its real streams, without a wire."""

from contextlib import ExitStack

import pytest
import trio
import trio.testing

from exo_cli.engine.core.chunks import MAX_STREAMS_PER_POLL
from exo_cli.engine.core.errors import FailedError, UnavailableError
from exo_cli.engine.core.protocol.messages import ErrorResponse, PollResponse
from exo_cli.engine.dataplane.requests import UNREACHABLE_TIMEOUT_SECONDS, RemoteRequests
from exo_cli.engine.dataplane.streams import MAX_BATCH_BYTES, StreamRegistry, collect_frames


class Other:
    """Another node."""

    def __init__(self):
        self.streams, self.asked, self.refuses, self.is_away = StreamRegistry(), [], False, False

    async def ask(self, _address, message, _timeout_seconds):
        self.asked.append(set(message.after))
        if self.is_away:
            raise trio.BrokenResourceError
        if self.refuses:
            return ErrorResponse(code="gone", reason="no")
        known = {task_id: stream for task_id in message.after if (stream := self.streams.find(task_id))}
        unknown = tuple(set(message.after) - set(known))
        self.streams.record_poll(known, now := trio.current_time())
        if not unknown:
            with trio.move_on_after(message.wait_seconds):
                await self.streams.wait_for_frames(known, message.after, now)
        return PollResponse(frames=collect_frames(known, message.after), unknown=unknown)


@pytest.fixture
def other():
    return Other()


@pytest.fixture
def elsewhere(other, nursery):
    return RemoteRequests(other.ask, nursery)


async def said(stream, after=-1):
    with trio.fail_after(1):
        return [frame.text for frame in await stream.read(after)]


async def test_one_question_is_for_all_who_read(other, elsewhere):
    theirs = [other.streams.open(name, "i") for name in "abc"]
    with elsewhere.subscribe("a", "x") as a, elsewhere.subscribe("b", "x") as b:
        for step in range(5):
            for stream in theirs:
                stream.put_text(str(step))
            assert [await said(each, step - 1) for each in (a, b)] == [[str(step)]] * 2
        assert len(other.asked) <= 7
        # Who comes while a question waits for news does not wait with it.
        with elsewhere.subscribe("c", "x") as c:
            assert await said(c) == [*"01234"]
            assert other.asked[-1] == {"a", "b", "c"}
    await trio.testing.wait_all_tasks_blocked()
    count = len(other.asked)
    theirs[0].put_text("nobody reads")
    await trio.testing.wait_all_tasks_blocked()
    assert len(other.asked) == count


async def test_a_stream_that_is_lost_takes_no_other_along(other, elsewhere):
    there = other.streams.open("a", "i")
    with elsewhere.subscribe("a", "x") as a, elsewhere.subscribe("lost", "x") as lost:
        with pytest.raises(FailedError, match="started anew"):
            await said(lost)
        there.put_text("still here")
        assert await said(a) == ["still here"]
        other.refuses = True
        there.put_text("!")
        with pytest.raises(UnavailableError, match="refused"):
            await said(a, 1)


async def test_a_node_that_is_away_for_long_has_lost_its_streams(other, elsewhere, autojump_clock):
    there = other.streams.open("a", "i")
    with elsewhere.subscribe("a", "x") as a:
        other.is_away = True
        await trio.sleep(UNREACHABLE_TIMEOUT_SECONDS / 2)
        other.is_away = False
        there.put_text("back")
        assert await said(a) == ["back"]
        with ExitStack() as others:
            for name in "bcde":
                others.enter_context(elsewhere.subscribe(name, "x"))
            other.is_away = True
            await trio.sleep(UNREACHABLE_TIMEOUT_SECONDS * 0.8)
        await trio.sleep(UNREACHABLE_TIMEOUT_SECONDS * 0.4)  # others who leave do not put it off
        assert isinstance(a.failure, UnavailableError)


async def test_what_others_wait_for_too_long_is_asked_for_by_itself(other, elsewhere):
    for name in "ab":
        other.streams.open(name, "i")
    with elsewhere.subscribe("a", "x"), elsewhere.subscribe("b", "x", dedicated=True):
        await trio.testing.wait_all_tasks_blocked()
        assert sorted(map(sorted, other.asked)) == [["a"], ["b"]]


async def test_more_are_read_than_one_question_takes(other, elsewhere):
    names = [f"t{number}" for number in range(MAX_STREAMS_PER_POLL + 2)]
    with ExitStack() as stack:
        streams = [stack.enter_context(elsewhere.subscribe(name, "x")) for name in names]
        for name in names:
            other.streams.open(name, "i").put_text(name)
        assert [(await said(stream))[0] for stream in streams] == names
    assert max(map(len, other.asked)) == MAX_STREAMS_PER_POLL


def test_what_goes_into_a_message_is_what_has_room():
    streams = StreamRegistry()
    names = ("large", "larger", "small")
    for name, size in zip(names, (MAX_BATCH_BYTES // 12, MAX_BATCH_BYTES // 6, 1), strict=True):
        streams.open(name, "i").put_text("x" * size)
    known = {name: streams.find(name) for name in names}
    assert list(collect_frames(known, dict.fromkeys(names, -1))) == ["large", "small"]
    assert list(collect_frames(known, {"large": 0, "larger": -1, "small": 0})) == ["larger"]
