"""How a node lists the members of its cluster."""

from types import SimpleNamespace

import trio

from exo_cli.engine.core.consensus.effects import ResponseReceived, SendRequest
from exo_cli.engine.rpc.node_json import node_items
from tests.support.builders import make_node_facts, make_state
from tests.support.replica_harness import ReplicaHarness


def test_node_that_starts_while_its_master_is_off_does_not_list_it_as_alive(monkeypatch):
    state = make_state(nodes={"a": make_node_facts("a"), "b": make_node_facts("b", is_client=True)})
    harness = ReplicaHarness("b", ("a:7101",), state).start()
    node = SimpleNamespace(node_id="b", state=state, replica=harness.replica)
    monkeypatch.setattr(trio, "current_time", lambda: harness.seconds)
    [hello] = [effect for effect in harness.tick().messages if isinstance(effect, SendRequest)]
    assert [item["state"] for item in node_items(node)] == ["alive", "alive"]
    harness.step(ResponseReceived(hello.request_id, None, "peer unreachable"))
    assert [item["state"] for item in node_items(node)] == ["suspect", "alive"]
