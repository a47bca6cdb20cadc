"""Generation merges a request's choices into one event stream that terminates once."""

import threading

import pytest
import trio

from exo_cli.api import BadStateError
from exo_cli.engine.core.protocol import rpc
from exo_serve.generation import MAX_BUFFERED_EVENTS, ChoiceDelta, ChoiceResult, Generation, NodeRequest
from tests.support.fake_rpc_server import CHAT_RESULT, make_chunk_events, reply_with_events


@pytest.fixture
def start_generation(context, nursery):
    """Return a function that starts a Generation with a given number of choices."""

    def start(choices=1):
        generation = Generation("g", context.node, NodeRequest(rpc.chat, [{}] * choices))
        generation.start(nursery)
        return generation

    return start


async def test_buffered_events_are_received_in_one_batch(node, start_generation):
    sent = threading.Event()

    def chat(_params):
        yield from make_chunk_events(*"abcdefgh")
        sent.set()
        threading.Event().wait()

    node(chat=chat)
    active = start_generation()
    await trio.to_thread.run_sync(sent.wait, 5)
    await trio.testing.wait_all_tasks_blocked()
    events = await active.receive_events()
    assert [event.event["text"] for event in events] == [*"abcdefgh"]
    assert await active.receive_events(0.01) == []


async def test_choice_result_follows_all_deltas(node, start_generation):
    texts = [str(number) for number in range(3 * MAX_BUFFERED_EVENTS)]
    node(chat=reply_with_events(*make_chunk_events(*texts), outcome={"item": CHAT_RESULT}))
    active, received = start_generation(choices=2), []
    while (events := await active.receive_events()) is not None:
        received += events
    for choice in range(2):
        *deltas, end = [event for event in received if event.choice == choice]
        assert [delta.event["text"] for delta in deltas if isinstance(delta, ChoiceDelta)] == texts
        assert isinstance(end, ChoiceResult)


async def test_first_error_aborts_all_choices(node, start_generation):
    fake = node(chat=reply_with_events(*make_chunk_events("a"), outcome=None))
    active = start_generation(choices=3)
    n_events = 0
    while n_events < 3:
        n_events += len(await active.receive_events())
    for code in ("first", "second"):
        active.abort(BadStateError("aborted", code=code))
    with pytest.raises(BadStateError) as caught:
        await active.receive_events()
    assert caught.value.code == "first"
    await trio.to_thread.run_sync(fake.wait_for_disconnect)
