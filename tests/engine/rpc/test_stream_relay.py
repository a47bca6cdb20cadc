"""Streams of a command line on another machine, which asks for each part of them."""

import trio

from exo_cli.engine.core.protocol.messages import Control
from exo_cli.engine.rpc.server import SEND_SECONDS, Relay


async def test_whose_terminal_is_stopped_for_a_while_gets_the_rest(autojump_clock, nursery):
    async def chat(_params, tell):
        await tell({"type": "chunk", "text": "so"})
        await trio.sleep_forever()

    relay = Relay(nursery, {"chat": chat})
    stream_id = (await relay.answer(Control(method="chat"))).stream_id
    for _ in range(2):
        assert len(await relay.take(stream_id, -1, 1.0)) == 1
        await trio.sleep(SEND_SECONDS - 1)
        relay.drop_left()
        assert relay.knows(stream_id)
    await trio.sleep(2)
    relay.drop_left()
    await trio.testing.wait_all_tasks_blocked()
    assert not relay.knows(stream_id)
