"""Startup order of a node's components, and its shutdown."""

import threading
from contextlib import ExitStack

import pytest
import trio
from trio.testing import MockClock

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.node.facts import FactsProbe
from exo_cli.engine.node.node import Node
from exo_cli.engine.rpc.node_json import local_node_item
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.node_options import NodeOptions
from tests.support.builders import make_node_facts
from tests.support.ports import free_port

STOP_LIMIT_SECONDS = 15.0
"""A stop takes a fraction of a second. The rest is for a loaded machine."""


def test_node_status_is_available_while_the_replica_starts(monkeypatch):
    """The transport already accepts requests at this point."""
    node = Node(NodeOptions(on_demand=True), find_paths(), lambda _item: node.request_stop())
    start, items = EventLoop.start, []

    async def query_then_start(event_loop):
        items.append(local_node_item(node))
        await start(event_loop)

    async def probe_facts(_probe, _address, _runners=()):
        return make_node_facts("a")

    monkeypatch.setattr(EventLoop, "start", query_then_start)
    monkeypatch.setattr(FactsProbe, "probe", probe_facts)
    monkeypatch.setattr("exo_cli.engine.runner.launch.blas_environment", lambda *_: {})
    with ExitStack() as stack:
        trio.run(node.main, stack)
    assert [item["node_id"] for item in items] == [node.node_id]


@pytest.mark.long
def test_node_with_a_runner_and_an_open_stream_stops_without_waiting_for_a_timeout(tmp_path, monkeypatch):
    """The node's clock stands still during the stop, so that even a short timeout would exceed the limit."""
    monkeypatch.setattr("exo_cli.engine.runner.launch.blas_environment", lambda *_: {})
    monkeypatch.setattr(
        "exo_cli.engine.node.facts.probe_node", lambda name, addresses, **_: make_node_facts(name, addresses=addresses)
    )
    script = tmp_path / "script"
    script.write_text("token Hello\nblock\n")
    options = NodeOptions(listen=f"127.0.0.1:{free_port()}", beacon=False, engine=f"scripted:{script}")
    paths, clock, ready = find_paths(), MockClock(rate=1.0), trio.Event()
    node = Node(options, paths, lambda _item: ready.set())
    stopped = threading.Event()

    def stop_during_a_chat():
        with Client(Endpoint(f"unix:{paths.control_socket}")) as client:
            instance_id = client.call("place", model="tiny")["item"]["instance_id"]
            list(client.stream("wait", instance_id=instance_id, **{"for": "ready"}))
            chat = client.stream("chat", messages=[{"role": "user", "content": "hi"}])
            next(event for event in chat if event.get("text") == "Hello")
            trio.from_thread.run_sync(setattr, clock, "rate", 0.0)
            trio.from_thread.run_sync(node.request_stop)
            is_in_time = stopped.wait(STOP_LIMIT_SECONDS)
            trio.from_thread.run_sync(setattr, clock, "rate", 1.0)
            with pytest.raises(ExoError, match="is stopping"):
                list(chat)
        return is_in_time

    async def run_node():
        with ExitStack() as stack:
            await node.main(stack)
        stopped.set()

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_node)
            await ready.wait()
            return await trio.to_thread.run_sync(stop_during_a_chat)

    assert trio.run(main, clock=clock), f"the node did not stop within {STOP_LIMIT_SECONDS:g} s"
    assert node.executor.pids == {}
    assert node.state.runners == {}
