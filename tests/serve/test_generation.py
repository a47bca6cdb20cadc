"""The answers of one request as a sequence of events that ends once."""

import threading

import pytest
import trio

from exo_cli.api import BadStateError
from exo_serve.generation import MAX_BUFFERED_EVENTS, ChoiceDelta, ChoiceResult, Generation, NodeRequest
from tests.support.fake_rpc_server import ANSWER, chunks, script


@pytest.fixture
def generation(desk, nursery):
    """Begun, with as many answers as asked for."""

    def begin(choices=1):
        generation = Generation("g", desk.node, NodeRequest("chat", [{}] * choices))
        generation.start(nursery)
        return generation

    return begin


async def test_what_waits_is_taken_at_once(node, generation):
    said = threading.Event()

    def chat(_params):
        yield from chunks(*"abcdefgh")
        said.set()
        threading.Event().wait()

    node(chat=chat)
    begun = generation()
    await trio.to_thread.run_sync(said.wait, 5)
    await trio.testing.wait_all_tasks_blocked()
    events = await begun.receive_events()
    assert [event.event["text"] for event in events] == [*"abcdefgh"]
    assert await begun.receive_events(0.01) == []


async def test_an_end_comes_after_all_that_was_said(node, generation):
    pieces = [str(number) for number in range(3 * MAX_BUFFERED_EVENTS)]
    node(chat=script(*chunks(*pieces), ends={"item": ANSWER}))
    begun, said = generation(choices=2), []
    while (events := await begun.receive_events()) is not None:
        said += events
    for choice in range(2):
        *mine, end = [event for event in said if event.choice == choice]
        assert [piece.event["text"] for piece in mine if isinstance(piece, ChoiceDelta)] == pieces
        assert isinstance(end, ChoiceResult)


async def test_the_first_error_ends_all(node, generation):
    fake = node(chat=script(*chunks("a"), ends=None))
    begun = generation(choices=3)
    seen = 0
    while seen < 3:
        seen += len(await begun.receive_events())
    for code in ("first", "second"):
        begun.abort(BadStateError("it ends", code=code))
    with pytest.raises(BadStateError) as caught:
        await begun.receive_events()
    assert caught.value.code == "first"
    await trio.to_thread.run_sync(fake.wait_left)
