"""Master failure while responses are streaming."""

import pytest
import trio

from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT_PATH, MESSAGES, join_deltas

pytestmark = pytest.mark.long
N_TOKENS = 160
PENDING_REQUESTS = [
    (CHAT_PATH, {"messages": MESSAGES}),
    ("/v1/responses", {"input": "hi"}),
    ("/v1/messages", {"messages": MESSAGES, "max_tokens": 1}),
    ("/api/chat", {"messages": MESSAGES}),
    ("/api/generate", {}),
]


@pytest.fixture(scope="module")
def pair(homes_root):
    """A master and a follower, each running one model."""
    pair = [
        Home(homes_root / f"master-{name}", homes_root / f"master-{name}-scratch", homes_root / "cache", forks=True)
        for name in "ab"
    ]
    master, follower = pair
    master.start()
    follower.start(peer=master)
    script = homes_root / "master.txt"
    script.write_text(f'rate 40\nrepeat {N_TOKENS} token "w{{n}} "\n')
    for model, home in (("on-master", master), ("on-follower", follower)):
        master.place(model, script, nodes=[home.show()["node_id"]])
    yield pair
    for home in reversed(pair):
        home.close()


@pytest.fixture
def socket_path(pair):
    """The follower's control socket."""
    return pair[1].paths.control_socket


async def test_master_failure_interrupts_only_streams_running_on_master(pair, context, api):
    async with api.connect() as master_client, api.connect() as follower_client:
        for model, client in (("on-master", master_client), ("on-follower", follower_client)):
            await client.request("POST", CHAT_PATH, {"model": model, "messages": MESSAGES, "stream": True})
            await client.read_until('"w0 ')
        pair[0].kill()
        assert (await api.chat(model="on-follower", max_tokens=1)).status == 200
        with trio.fail_after(60):
            complete = (await follower_client.read_response()).events
            with pair[1].fast_forward():
                wait_until(lambda: len(pair[1].nodes()) == 1, "the master to time out")
            pair[0].start("--max-memory", "1MiB")  # Its model no longer fits, which ends the pause.
            interrupted = (await master_client.read_response()).events
    assert interrupted[-1]["error"]["code"] == "node_lost"
    assert "not resumed: needs " in interrupted[-1]["error"]["message"]
    context.auto_place = True
    for path, body in PENDING_REQUESTS:
        rejected = await api.request("POST", path, {"model": "on-master", "stream": True, **body})
        assert (rejected.status, rejected.headers["retry-after"]) == (503, "10"), path
        assert b"on-master is pending" in rejected.data
    assert sorted(item["status"] for item in pair[1].call("instances")["items"]) == ["pending", "ready"]
    text = join_deltas(complete)
    assert text
    assert "".join(f"w{number} " for number in range(N_TOKENS)).endswith(text)
    assert complete[-1]["choices"][0]["finish_reason"] == "stop"
