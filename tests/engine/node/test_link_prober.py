"""Address publication and the routing of data requests."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.links import candidate_endpoints
from exo_cli.engine.core.protocol.messages import Ack, AdmitTask, PollRequest
from exo_cli.engine.core.protocol.model_sharing import DownloadCoordinator, PeerInventory
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.core.topology import Edge
from exo_cli.engine.net import interfaces
from exo_cli.engine.node.link_prober import request_over_best_link
from tests.support.builders import make_node_facts

LAN, CABLE = "10.0.0.2:7101", "10.1.0.2:7101"


@pytest.fixture
def state(monkeypatch):
    state = State()
    for number, name in enumerate("ab", 1):
        hosts = {"lo": "127.0.0.1", "tb0": f"10.1.0.{number}", "en0": f"10.0.0.{number}", "docker0": "172.17.0.1"}
        found = [interfaces.Interface(device, 1, (host,), ("fe80::1",)) for device, host in hosts.items()]
        monkeypatch.setattr(interfaces, "list_interfaces", found.copy)
        endpoints = interfaces.list_endpoints(address := f"10.0.0.{number}:7101", ["tb0"], listens_on_all=True)
        facts = make_node_facts(name).model_copy(update={"addresses": (address,), "endpoints": endpoints})
        state.nodes[name] = Node(facts=facts)
    for address, rate in ((LAN, 10**6), (CABLE, 10**9)):
        state.edges[address] = Edge(source="a", sink="b", address=address, bytes_per_second=rate)
    return state


def test_only_usable_addresses_are_probed(state):
    endpoints = [(entry.address, entry.interface, entry.is_preferred) for entry in candidate_endpoints(state, "a", "b")]
    assert endpoints == [(LAN, "en0", False), (CABLE, "tb0", True)]
    assert [entry.address for entry in interfaces.list_endpoints(LAN, (), listens_on_all=False)] == [LAN]


async def test_only_idempotent_requests_fall_back(state):
    dialed = []

    async def request(address, *_, **__):
        dialed.append(address)
        if address == CABLE:
            raise trio.TooSlowError
        return SimpleNamespace(body=Ack())

    event_loop = SimpleNamespace(replica=SimpleNamespace(state=state, node_id="a"), request=request)
    assert await request_over_best_link(event_loop, LAN, PollRequest(after={}), 1) == Ack()
    with pytest.raises(trio.TooSlowError):
        await request_over_best_link(event_loop, LAN, AdmitTask(task_id="t", instance_id="i"), 1)
    assert dialed == [CABLE, LAN, CABLE]


def test_files_come_from_the_peers_with_fast_links():
    rates = {"wifi": 10, "cable": 1000, "other-cable": 900}
    coordinator = DownloadCoordinator("a", 0, is_offline=True, link_rate=rates.__getitem__)
    files = {f"part-{number}": 1 for number in range(20)}
    coordinator.update_inventories(dict.fromkeys(rates, PeerInventory("nothing", files)), 0)
    assert {coordinator.select_source(file, 0)[0] for file in files} == {"cable", "other-cable"}
