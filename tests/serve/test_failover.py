"""Master failure while responses are streaming."""

import pytest
import trio

from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT, HI, text_in

pytestmark = pytest.mark.long
WORDS = 160


@pytest.fixture(scope="module")
def pair(homes):
    """A master and a follower, each running one model."""
    pair = [Home(homes / f"master-{name}", homes / f"master-{name}-scratch", homes / "cache") for name in "ab"]
    master, follower = pair
    master.start()
    follower.start(peer=master)
    wait_until(lambda: len(master.nodes()) == len(follower.nodes()) == 2, "two nodes that see each other")
    script = homes / "master.txt"
    script.write_text(f'rate 40\nrepeat {WORDS} token "w{{n}} "\n')
    for model, home in (("on-master", master), ("on-follower", follower)):
        master.place(model, script, nodes=[home.show()["node_id"]])
    yield pair
    for home in reversed(pair):
        home.close()


@pytest.fixture
def socket_path(pair):
    """The follower's control socket."""
    return pair[1].paths.control_socket


async def test_master_failure_interrupts_only_streams_running_on_master(pair, api):
    async with api.connect() as master_client, api.connect() as follower_client:
        for model, client in (("on-master", master_client), ("on-follower", follower_client)):
            await client.request("POST", CHAT, {"model": model, "messages": HI, "stream": True})
            await client.read_until('"w0 ')
        pair[0].kill()
        assert (await api.chat(model="on-follower", max_tokens=1)).status == 200
        with trio.fail_after(30):
            interrupted = (await master_client.read_response()).events
            complete = (await follower_client.read_response()).events
            rejected = await api.chat(model="on-master")
    assert interrupted[-1]["error"]["code"] == "node_lost"
    assert (rejected.status, rejected.error["code"]) == (503, "unavailable")
    text = text_in(complete)
    assert text
    assert "".join(f"w{number} " for number in range(WORDS)).endswith(text)
    assert complete[-1]["choices"][0]["finish_reason"] == "stop"
