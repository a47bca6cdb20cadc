"""Every way in which an open answer can end before its time, at every phase, against a fake node.

There is one error, in OpenAI's words; a stream has its mark after it. The stream of another instance is not touched.
"""

import threading
from contextlib import asynccontextmanager
from functools import partial
from queue import Queue

import pytest
import trio

from exo_cli.api import BadStateError, ExoError, UnavailableError, WaitTimeoutError
from exo_serve import streaming
from tests.serve.client import CHAT, HI, text_in
from tests.support.fake_rpc_server import ANSWER, STARTED, answers, chunks, script

WAITING = {"type": "waiting", "text": "m is busy"}
PHASES = {
    "queued": [WAITING],
    "prefill": [WAITING, STARTED],
    "between two tokens": [WAITING, STARTED, *chunks("a")],
}
DELETED = BadStateError("i was deleted", code="instance_deleted")


class Held:
    """A chat that comes to some phase, and ends as it is told."""

    def __init__(self, events):
        self.events, self.end = events, Queue()
        self._is_there = threading.Event()

    def __call__(self, _params):
        yield from self.events
        self._is_there.set()
        end = self.end.get()
        if isinstance(end, ExoError):
            raise end
        return end

    async def wait_there(self):
        """Until it is in its phase."""
        assert await trio.to_thread.run_sync(self._is_there.wait, 5)


@pytest.fixture(params=PHASES)
def held(request):
    """An answer; in each phase, if the test does not say in which."""
    return Held(PHASES[request.param])


@pytest.fixture
def fake(node, held):
    """A node with it, and with another instance."""
    other = Held([STARTED, *chunks("x")])
    fake = node(chat=lambda params: {"m": held, "other": other}[params["model"]](params))
    fake.other = other
    return fake


@asynccontextmanager
async def begun(served, held, model="m", **fields):
    """A client whose answer is in its phase."""
    async with served.connected() as client:
        await client.ask("POST", CHAT, {"model": model, "messages": HI, **fields})
        await held.wait_there()
        yield client


@asynccontextmanager
async def beside(fake, served):
    """A stream of another instance, which has to be whole whatever happens in the block."""
    async with begun(served, fake.other, "other", stream=True) as client:
        yield
        fake.other.end.put({"item": ANSWER})
        events = (await client.answer()).events
    assert text_in(events) == "x"
    assert events[-1]["choices"][0]["finish_reason"] == "stop"


async def by_the_node(_served, _desk, held, error):
    held.end.put(error)


async def by_its_id(served, desk, _held, _error):
    *_, generation_id = desk.running
    assert (await served.ask("POST", f"/v1/cancel/{generation_id}")).status == 200


ENDINGS = [
    (by_the_node, DELETED, 503),
    (by_the_node, BadStateError("runner r failed", code="runner_failed"), 503),
    (by_the_node, BadStateError("node n is stopping", code="node_stopping"), 503),
    (by_the_node, UnavailableError("there is no master", code="no_master"), 503),
    (by_the_node, WaitTimeoutError("no instance became ready in time"), 504),
    (by_its_id, BadStateError("the request was cancelled", code="cancelled"), 499),
]
each_ending = pytest.mark.parametrize(("end", "error", "status"), ENDINGS, ids=[each[1].code for each in ENDINGS])


@each_ending
async def test_a_stream_ends_with_one_error_and_its_mark(fake, desk, served, held, monkeypatch, end, error, status):
    monkeypatch.setattr(streaming, "KEEP_ALIVE_SECONDS", 0.01)
    async with beside(fake, served), begun(served, held, stream=True) as client:
        await client.wait_says("data: ")  # its head is out: the status can say nothing any more
        await end(served, desk, held, error)
        *events, last = (await client.answer()).events
    assert (last["error"]["message"], last["error"]["code"]) == (error.message, error.code)
    assert not any("error" in event for event in events)


async def test_a_fault_of_our_own_ends_a_stream_too(node, served):
    """Here it is a piece of which the words are missing."""
    node(chat=script(STARTED, *chunks("a"), {"type": "chunk"}, ends={"item": ANSWER}))
    last = (await served.chat(stream=True)).events[-1]
    assert (last["error"]["type"], last["error"]["code"]) == ("server_error", "internal")


@each_ending
@pytest.mark.parametrize("held", ["queued", "prefill"], indirect=True)
async def test_a_stream_that_said_nothing_ends_with_a_status(fake, desk, served, held, end, error, status):
    async with beside(fake, served), begun(served, held, stream=True) as client:
        await end(served, desk, held, error)
        answer = await client.answer()
    assert (answer.status, answer.error["code"]) == (status, error.code)


@each_ending
async def test_a_whole_answer_ends_with_a_status(fake, desk, served, held, end, error, status):
    async with beside(fake, served), begun(served, held) as client:
        await end(served, desk, held, error)
        answer = await client.answer()
    assert (answer.status, answer.error["code"]) == (status, error.code)


@pytest.mark.parametrize("stream", [False, True])
async def test_a_client_that_goes_away_cancels_it_in_the_same_step(fake, served, held, stream):
    """The node says nothing more, and hears of it all the same."""
    async with beside(fake, served):
        async with begun(served, held, stream=stream):
            pass
        await trio.to_thread.run_sync(partial(fake.wait_left, but=1))


async def test_a_client_that_took_nothing_goes_away(node, served):
    """So much was said that the server waits for it to read."""
    fake = node(chat=script(STARTED, *chunks(*["x" * 100_000] * 200), ends=None))
    async with served.connected() as client:
        await client.ask("POST", CHAT, {"model": "m", "messages": HI, "stream": True})
        await client.wait_says("xxx")
    await trio.to_thread.run_sync(fake.wait_left)


async def test_who_reads_nothing_holds_up_nobody(node, served):
    """Its node and the server hold what it does not take; whoever else asks has a whole answer meanwhile."""
    much = script(STARTED, *chunks(*["x" * 100_000] * 200), ends={"item": ANSWER})
    node(chat=lambda params: (much if params["model"] == "m" else answers("hi"))(params))
    async with served.connected() as slow:
        await slow.ask("POST", CHAT, {"model": "m", "messages": HI, "stream": True})
        await slow.wait_says("xxx")
        for _ in range(3):
            assert text_in((await served.chat(model="other", stream=True)).events) == "hi"


async def test_the_node_is_gone(fake, served, held):
    async with begun(served, held) as client:
        fake.close()
        answer = await client.answer()
    assert (answer.status, answer.error["code"]) == (503, "unavailable")
    assert "the node ended the connection" in answer.error["message"]


@pytest.mark.parametrize("held", ["between two tokens"], indirect=True)
async def test_after_its_last_token_it_is_whole(fake, desk, served, held):
    """Also for who has read nothing of it yet."""
    async with begun(served, held, stream=True) as client:
        [generation_id] = desk.running
        held.end.put({"item": ANSWER})
        with trio.fail_after(5):
            while desk.running:  # noqa: ASYNC110 - nothing tells
                await trio.sleep(0.001)
        assert (await served.ask("POST", f"/v1/cancel/{generation_id}")).status == 404
        served.stop()
        events = (await client.answer()).events
    assert events[-1]["choices"][0]["finish_reason"] == "stop"


async def test_what_is_asked_after_the_end_ends_too(node, desk, served):
    """Whoever was on the way when the instance was deleted, or the server stopped."""
    fake = node(chat=Held([]))
    async with served.connected() as client:
        desk.stop()
        await client.ask("POST", CHAT, {"model": "m", "messages": HI, "stream": True})
        assert (await client.answer()).error["code"] == "stopping"
    await trio.to_thread.run_sync(fake.wait_left)
