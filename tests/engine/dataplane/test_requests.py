"""What a node keeps of a chat for whoever reads its answer."""

from contextlib import aclosing

import pytest
import trio

from exo_cli.engine.core.consensus.effects import TaskCancelled
from exo_cli.engine.core.errors import FailedError, UnavailableError
from exo_cli.engine.core.protocol.messages import Ack, ErrorResponse, PollRequest
from exo_cli.engine.dataplane.requests import RequestManager
from exo_cli.engine.dataplane.streams import (
    CANCEL_GRACE_SECONDS,
    MAX_BUFFERED_BYTES,
    MAX_JSON_BYTES_PER_CHAR,
    READER_TIMEOUT_SECONDS,
    RETENTION_SECONDS,
)
from tests.support.builders import a_state, a_task, an_instance


async def test_who_reads_slowly_gets_the_rest_of_what_was_over_long_ago():
    """Between two pieces the client holds up its reader for longer than a finished stream is kept."""
    chats = RequestManager("a", submit_input=None, send_request=None, state=None, nursery=None)
    stream = chats.streams.open("t", "i")
    stream.put_text("so")
    read = chats.read_frames("t", None)
    said = [await anext(read)]
    stream.put_text("much")
    stream.finish(trio.current_time(), "stop")
    chats.streams.remove_expired(trio.current_time() + 2 * RETENTION_SECONDS)
    said += [frame async for frame in read]
    assert [frame.type for frame in said] == ["TokenChunk", "TokenChunk", "Finish"]


class Two:
    """Two nodes: `far` answers, and whoever reads is at `near`."""

    def __init__(self, nursery):
        self.far = RequestManager("a", submit_input=self.feed, send_request=None, state=None, nursery=nursery)
        self.near = RequestManager("b", submit_input=None, send_request=self.ask, state=None, nursery=nursery)
        self.stream, self.is_there, self.asked = self.far.streams.open("t", "i"), True, 0
        self.stream.polled_at = trio.current_time()

    async def feed(self, _event):
        raise AssertionError("nothing is cancelled")

    async def ask(self, _address, message, _seconds):
        assert isinstance(message, PollRequest)
        self.asked += 1
        if not self.is_there:
            raise trio.BrokenResourceError
        return await self.far.handle_peer_request(message)

    def read(self):
        return self.near.read_frames("t", "far")


async def test_who_stops_reading_what_another_node_says_gets_the_rest(autojump_clock, nursery):
    two = Two(nursery)
    two.stream.put_text("so")
    async with aclosing(two.read()) as read:
        said = [await anext(read)]
        for word in ("much", " more"):
            two.stream.put_text(word)
            await trio.sleep(2 * READER_TIMEOUT_SECONDS)
            assert two.far.streams.abandoned_ids(trio.current_time()) == []
        two.stream.finish(trio.current_time(), "stop")
        await trio.sleep(2 * RETENTION_SECONDS)
        two.far.streams.remove_expired(trio.current_time())
        said += [frame async for frame in read]
    assert "".join(frame.text for frame in said[:-1]) == "somuch more"
    assert said[-1].type == "Finish"


async def test_nobody_waits_for_a_runner_that_does_not_hear_of_a_cancel(autojump_clock, nursery):
    fed = []

    async def feed(given):
        fed.append(given)

    chats = RequestManager("a", submit_input=feed, send_request=None, state=None, nursery=nursery)
    stream = chats.streams.open("t", "i")
    chats._tasks["t"] = a_task("t", "i")
    stream.count_tokens(3, trio.current_time())
    await chats.cancel("t")
    await chats.clean_up()
    assert stream.is_open, "its runner may be about to say how far it came"
    await trio.sleep(CANCEL_GRACE_SECONDS + 0.1)
    await chats.clean_up()
    (end,) = stream.read_nowait(-1)
    assert (end.reason, end.usage.tokens) == ("cancelled", 3)
    assert [task.task_id for task, _ in chats.running] == ["t"], "it is still at work"
    assert fed == [TaskCancelled("t")]


async def test_a_node_that_is_lost_is_told_after_what_it_said(autojump_clock, nursery):
    two = Two(nursery)
    two.stream.put_text("so")
    async with aclosing(two.read()) as read:
        assert (await anext(read)).text == "so"
        two.is_there = False
        with pytest.raises(UnavailableError, match="cannot be reached"):
            await anext(read)


async def test_nobody_asks_for_what_nobody_reads_any_more(autojump_clock, nursery):
    two = Two(nursery)
    two.stream.put_text("so")
    async with aclosing(two.read()) as read:
        await anext(read)
    asked = two.asked
    await trio.sleep(2 * READER_TIMEOUT_SECONDS)
    assert two.asked == asked
    assert two.far.streams.abandoned_ids(trio.current_time()) == ["t"]


async def test_what_nobody_reads_of_another_node_is_bounded(autojump_clock, nursery):
    two = Two(nursery)
    two.stream.put_text("x" * (MAX_BUFFERED_BYTES // MAX_JSON_BYTES_PER_CHAR + 1))
    async with aclosing(two.read()) as read:
        await anext(read)
        with pytest.raises(FailedError, match="the rest is lost"):
            await anext(read)


@pytest.mark.parametrize(
    ("said", "faults"),
    [
        (Ack(), []),
        (trio.TooSlowError(), ["node b cannot be reached, while reading its prompt"]),
        (ErrorResponse(code="other_cluster", reason="no"), ["node b refused: no, while reading its prompt"]),
    ],
)
async def test_a_task_ends_that_another_rank_takes_no_part_in(said, faults):
    async def ask(_address, _message, _seconds):
        if isinstance(said, Exception):
            raise said
        return said

    chats = RequestManager("a", submit_input=None, send_request=ask, state=lambda: a_state(nodes="ab"), nursery=None)
    stream = chats.streams.open("t", "i")
    assert await chats.notify_worker_ranks(a_task(), an_instance(node_ids="ab")) is (not faults)
    assert [frame.error for frame in stream.read_nowait(-1)] == faults
