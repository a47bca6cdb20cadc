"""The master is gone while answers are open: what another node works on goes on, what it worked on itself ends."""

import pytest
import trio

from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT, HI, text_in

pytestmark = pytest.mark.long
WORDS = 160


@pytest.fixture(scope="module")
def pair(homes):
    """The master, and a node that is asked."""
    pair = [Home(homes / f"master-{name}", homes / f"master-{name}-scratch", homes / "cache") for name in "ab"]
    master, asked = pair
    master.start()
    asked.start(peer=master)
    wait_until(lambda: len(master.nodes()) == len(asked.nodes()) == 2, "two nodes that see each other")
    script = homes / "master.txt"
    script.write_text(f'rate 40\nrepeat {WORDS} token "w{{n}} "\n')
    for model, home in (("goes", master), ("stays", asked)):
        master.place(model, script, nodes=[home.show()["node_id"]])
    yield pair
    for home in reversed(pair):
        home.close()


@pytest.fixture
def socket_path(pair):
    """The node that is asked."""
    return pair[1].paths.control_socket


async def test_the_master_is_killed(pair, served):
    async with served.connected() as goes, served.connected() as stays:
        for model, client in (("goes", goes), ("stays", stays)):
            await client.ask("POST", CHAT, {"model": model, "messages": HI, "stream": True})
            await client.wait_says('"w0 ')
        pair[0].kill()
        assert (await served.chat(model="stays", max_tokens=1)).status == 200
        with trio.fail_after(30):
            broken = (await goes.answer()).events
            whole = (await stays.answer()).events
            refused = await served.chat(model="goes")
    assert broken[-1]["error"]["code"] == "node_lost"
    assert (refused.status, refused.error["code"]) == (503, "unavailable")
    said = text_in(whole)
    assert said
    assert "".join(f"w{number} " for number in range(WORDS)).endswith(said)
    assert whole[-1]["choices"][0]["finish_reason"] == "stop"
