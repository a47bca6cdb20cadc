"""Startup order of a node's components."""

from contextlib import ExitStack

import trio

from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.node.facts import FactsProbe
from exo_cli.engine.node.node import Node
from exo_cli.engine.rpc.node_json import local_node_item
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.paths import find_paths
from tests.support.builders import make_node_facts


def test_node_status_is_available_while_the_replica_starts(monkeypatch):
    """The transport already accepts requests at this point."""
    node = Node(NodeOptions(solo=True), find_paths(), lambda _item: node.request_stop())
    start, items = EventLoop.start, []

    async def query_then_start(event_loop):
        items.append(local_node_item(node))
        await start(event_loop)

    async def probe_facts(_probe, _address):
        return make_node_facts("a")

    monkeypatch.setattr(EventLoop, "start", query_then_start)
    monkeypatch.setattr(FactsProbe, "probe", probe_facts)
    monkeypatch.setattr("exo_cli.engine.node.bootstrap.blas_environment", lambda *_: {})
    with ExitStack() as stack:
        trio.run(node.main, stack)
    assert [item["node_id"] for item in items] == [node.node_id]
