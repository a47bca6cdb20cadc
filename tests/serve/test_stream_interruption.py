"""Every cause of response interruption, in every phase, against a fake node.

The client gets one OpenAI-format error, then [DONE] if streaming. Other instances' streams are unaffected.
"""

import threading
from contextlib import asynccontextmanager
from functools import partial
from queue import Queue

import pytest
import trio

from exo_cli.api import BadStateError, ExoError, UnavailableError, WaitTimeoutError
from exo_serve import streaming
from tests.serve.client import CHAT_PATH, MESSAGES, join_deltas
from tests.support.fake_rpc_server import CHAT_RESULT, STARTED, make_chunk_events, reply_with_chat, reply_with_events
from tests.support.tiers import sample_first

WAITING = {"type": "waiting", "text": "m is busy"}
PHASES = {
    "queued": [WAITING],
    "prefill": [WAITING, STARTED],
    "between two tokens": [WAITING, STARTED, *make_chunk_events("a")],
}
DELETED = BadStateError("instance deleted", code="instance_deleted")


class PausedChat:
    """A chat handler that emits its events, then blocks until a result or error is put on `end`."""

    def __init__(self, events):
        self.events, self.end = events, Queue()
        self._paused = threading.Event()

    def __call__(self, _params):
        yield from self.events
        self._paused.set()
        end = self.end.get()
        if isinstance(end, ExoError):
            raise end
        return end

    async def wait_paused(self):
        """Wait until the handler has emitted all its events."""
        assert await trio.to_thread.run_sync(self._paused.wait, 5)


@pytest.fixture(params=PHASES)
def paused(request):
    """A chat handler paused in each phase in turn."""
    return PausedChat(PHASES[request.param])


@pytest.fixture
def fake(node, paused):
    """A fake node serving the paused chat as model "m", and a second model "other"."""
    other = PausedChat([STARTED, *make_chunk_events("x")])
    fake = node(chat=lambda params: {"m": paused, "other": other}[params["model"]](params))
    fake.other = other
    return fake


@asynccontextmanager
async def open_request(api, paused, model="m", **fields):
    """Send a request and yield its connection once the handler has paused."""
    async with api.connect() as client:
        await client.request("POST", CHAT_PATH, {"model": model, "messages": MESSAGES, **fields})
        await paused.wait_paused()
        yield client


@asynccontextmanager
async def unaffected_stream(fake, api):
    """Open a stream on another instance and assert that it completes after the block."""
    async with open_request(api, fake.other, "other", stream=True) as client:
        yield
        fake.other.end.put({"item": CHAT_RESULT})
        events = (await client.read_response()).events
    assert join_deltas(events) == "x"
    assert events[-1]["choices"][0]["finish_reason"] == "stop"


async def fail_from_node(_api, _context, paused, error):
    paused.end.put(error)


async def cancel_by_id(api, context, _paused, _error):
    *_, generation_id = context.running
    assert (await api.request("POST", f"/v1/cancel/{generation_id}")).status == 200


INTERRUPTIONS = [
    (fail_from_node, DELETED, 503),
    (fail_from_node, BadStateError("runner r failed", code="runner_failed"), 503),
    (fail_from_node, BadStateError("node n is stopping", code="node_stopping"), 503),
    (fail_from_node, UnavailableError("there is no master", code="no_master"), 503),
    (fail_from_node, WaitTimeoutError("no instance became ready in time"), 504),
    (cancel_by_id, BadStateError("the request was cancelled", code="cancelled"), 499),
]
parametrize_interruptions = pytest.mark.parametrize(
    ("end", "error", "status"), INTERRUPTIONS, ids=[case[1].code for case in INTERRUPTIONS]
)


@pytest.mark.long
@parametrize_interruptions
async def test_interrupted_stream_ends_with_one_error_and_done(
    fake, context, api, paused, monkeypatch, end, error, status
):
    monkeypatch.setattr(streaming, "KEEP_ALIVE_SECONDS", 0.01)
    async with unaffected_stream(fake, api), open_request(api, paused, stream=True) as client:
        await client.read_until("data: ")  # Headers are sent, so the status can no longer change.
        await end(api, context, paused, error)
        *events, last = (await client.read_response()).events
    assert (last["error"]["message"], last["error"]["code"]) == (error.message, error.code)
    assert not any("error" in event for event in events)


async def test_internal_error_terminates_stream(node, api):
    """A chunk without a text field triggers the error."""
    node(chat=reply_with_events(STARTED, *make_chunk_events("a"), {"type": "chunk"}, outcome={"item": CHAT_RESULT}))
    last = (await api.chat(stream=True)).events[-1]
    assert (last["error"]["type"], last["error"]["code"]) == ("server_error", "internal")


@parametrize_interruptions
@pytest.mark.parametrize("paused", sample_first(["queued", "prefill"]), indirect=True)
async def test_interruption_before_first_token_sets_http_status(fake, context, api, paused, end, error, status):
    async with unaffected_stream(fake, api), open_request(api, paused, stream=True) as client:
        await end(api, context, paused, error)
        response = await client.read_response()
    assert (response.status, response.error["code"]) == (status, error.code)


@pytest.mark.long
@parametrize_interruptions
async def test_interrupted_non_streaming_request_sets_http_status(fake, context, api, paused, end, error, status):
    async with unaffected_stream(fake, api), open_request(api, paused) as client:
        await end(api, context, paused, error)
        response = await client.read_response()
    assert (response.status, response.error["code"]) == (status, error.code)


@pytest.mark.parametrize("stream", [False, True])
async def test_client_disconnect_cancels_request_immediately(fake, api, paused, stream):
    """Cancellation must not wait for another event from the node."""
    async with unaffected_stream(fake, api):
        async with open_request(api, paused, stream=stream):
            pass
        await trio.to_thread.run_sync(partial(fake.wait_for_disconnect, remaining=1))


async def test_disconnect_under_backpressure_cancels_request(node, api):
    fake = node(chat=reply_with_events(STARTED, *make_chunk_events(*["x" * 100_000] * 200), outcome=None))
    async with api.connect() as client:
        await client.request("POST", CHAT_PATH, {"model": "m", "messages": MESSAGES, "stream": True})
        await client.read_until("xxx")
    await trio.to_thread.run_sync(fake.wait_for_disconnect)


async def test_slow_reader_does_not_block_other_clients(node, api):
    large_script = reply_with_events(STARTED, *make_chunk_events(*["x" * 100_000] * 200), outcome={"item": CHAT_RESULT})
    node(chat=lambda params: (large_script if params["model"] == "m" else reply_with_chat("hi"))(params))
    async with api.connect() as slow:
        await slow.request("POST", CHAT_PATH, {"model": "m", "messages": MESSAGES, "stream": True})
        await slow.read_until("xxx")
        for _ in range(3):
            assert join_deltas((await api.chat(model="other", stream=True)).events) == "hi"


async def test_lost_node_connection_returns_503(fake, api, paused):
    async with open_request(api, paused) as client:
        fake.close()
        response = await client.read_response()
    assert (response.status, response.error["code"]) == (503, "unavailable")
    assert "the node closed the connection" in response.error["message"]


@pytest.mark.parametrize("paused", ["between two tokens"], indirect=True)
async def test_finished_but_unread_stream_survives_cancel_and_shutdown(fake, context, api, paused):
    async with open_request(api, paused, stream=True) as client:
        [generation_id] = context.running
        paused.end.put({"item": CHAT_RESULT})
        with trio.fail_after(60):
            while context.running:  # noqa: ASYNC110 - no event
                await trio.sleep(0.001)
        assert (await api.request("POST", f"/v1/cancel/{generation_id}")).status == 404
        api.stop()
        events = (await client.read_response()).events
    assert events[-1]["choices"][0]["finish_reason"] == "stop"


async def test_request_during_shutdown_is_rejected(node, context, api):
    fake = node(chat=PausedChat([]))
    async with api.connect() as client:
        context.stop()
        await client.request("POST", CHAT_PATH, {"model": "m", "messages": MESSAGES, "stream": True})
        assert (await client.read_response()).error["code"] == "stopping"
    await trio.to_thread.run_sync(fake.wait_for_disconnect)
