"""RPC streams that remote clients read by polling."""

import trio

from exo_cli.engine.core.protocol.messages import ControlRequest
from exo_cli.engine.rpc.server import CLIENT_STALL_SECONDS, RpcRelay


async def test_stream_survives_paused_client_until_stall_timeout(autojump_clock, nursery):
    async def chat(_params, emit):
        await emit({"type": "chunk", "text": "so"})
        await trio.sleep_forever()

    relay = RpcRelay(nursery, {"chat": chat})
    stream_id = (await relay.handle_request(ControlRequest(method="chat"))).stream_id
    for _ in range(2):
        assert len(await relay.poll(stream_id, -1, 1.0)) == 1
        await trio.sleep(CLIENT_STALL_SECONDS - 1)
        relay.expire_idle_streams()
        assert relay.has_stream(stream_id)
    await trio.sleep(2)
    relay.expire_idle_streams()
    await trio.testing.wait_all_tasks_blocked()
    assert not relay.has_stream(stream_id)
