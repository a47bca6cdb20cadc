"""Pending placements through the CLI, and the rejection of protocol 1 peers."""

from contextlib import closing

import pytest

from exo_cli.engine.core.protocol import messages
from exo_cli.engine.net.blocking import BlockingRequester
from tests.e2e.cluster import USER_KEY, wait_until
from tests.support.builders import make_node_facts

pytestmark = pytest.mark.long
PLACEMENT_FILE = '[models.wide]\nnodes = ["desktop", "laptop"]\nmin-nodes = 2\ncontext = 2048\n'


@pytest.fixture(scope="module")
def desktop(new_home, script):
    home = new_home()
    home.start(engine=script('token "hi"'), name="desktop")
    return home


def test_placement_is_pending_until_its_node_returns(desktop, new_home):
    laptop = new_home()
    laptop.start(name="laptop", peer=desktop)
    [change] = desktop.exo("apply", "-f", "-", "-o", "json", stdin=PLACEMENT_FILE).ok().items
    placement_id = change["instance_id"]
    desktop.exo("place", "unwanted", "--nodes", "laptop", "--no-wait").ok()
    desktop.exo("place", "once", "--nodes", "laptop", "--no-wait", "--no-reschedule").ok()
    laptop.stop()
    desktop.exo("wait", "unwanted", "--for", "pending_reason=insufficient_nodes").ok()

    desktop.exo("status", "--check").failed(8, "(wide) is pending: lost laptop; too few")
    assert desktop.exo("runners").ok().out.count("(pending)") == 3
    assert "lost laptop" in desktop.exo("runners", "why", "wide").ok().out
    desktop.exo("diff", "-f", "-", stdin=PLACEMENT_FILE).ok()
    assert desktop.exo("place", "wide", "--no-wait").ok().out.strip() == placement_id
    desktop.exo("delete", "unwanted", "once").ok()

    waiter = desktop.spawn("wait", placement_id)
    laptop.start(name="laptop", peer=desktop)
    waiter.wait().ok()
    [item] = desktop.call("instances")["items"]
    assert (item["placement_id"], item["context_tokens"], len(item["nodes"])) == (placement_id, 2048, 2)
    desktop.exo("delete", placement_id).ok()
    assert desktop.runners() == []


def test_protocol_1_node_is_told_to_upgrade_but_its_cli_is_served(desktop):
    def request(body):
        payload = messages.encode_envelope(messages.Envelope(v=1, source="n-old", body=body))
        with closing(BlockingRequester(desktop.address, USER_KEY)) as requester:
            response = messages.decode_envelope(requester.request(payload, 30))
        assert response.v == 1
        return response.body

    assert "upgrade exo on old" in request(messages.Hello(address="127.0.0.1:1", facts=make_node_facts("old"))).reason
    assert "upgrade exo on old" in desktop.node.err
    wait_until(lambda: desktop.record_counts()["NodeRefused"] == 1, "the refusal in the log")
    assert isinstance(request(messages.ControlRequest(method="node")), messages.ControlResponse)
