"""Address publication and the choice among links."""

import pytest

from exo_cli.engine.core.links import candidate_endpoints, find_better_address
from exo_cli.engine.core.protocol.model_sharing import DownloadCoordinator, PeerInventory
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.core.topology import Edge, edge_key
from exo_cli.engine.net import interfaces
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


def test_address_that_a_peer_never_reached_is_replaced(state):
    def better(**advertised_edge):
        edges = (Edge(source="a", sink="b", address=LAN, **advertised_edge), Edge(source="a", sink="b", address=CABLE))
        state.edges = {edge_key("a", "b", edge.address): edge for edge in edges}
        return find_better_address(state, "b")

    assert (better(), better(is_broken=True, rtt_seconds=0.001), better(is_broken=True)) == (None, None, CABLE)


def test_lan_and_cable_come_before_a_vpn_with_the_default_route(monkeypatch):
    hosts = {
        "lo": "127.0.0.1",
        "docker0": "172.17.0.1",
        "utun3": "10.8.0.2",
        "bridge0": "169.254.3.4",
        "en0": "10.0.0.2",
    }
    found = [interfaces.Interface(device, 1, (host,), ()) for device, host in hosts.items()]
    monkeypatch.setattr(interfaces, "list_interfaces", found.copy)
    monkeypatch.setattr(interfaces, "default_route_ip", lambda: "10.8.0.2")
    assert interfaces.list_usable_hosts() == ["10.0.0.2", "169.254.3.4", "10.8.0.2"]
    assert interfaces.default_host() == "10.0.0.2"


def test_files_come_from_the_peers_with_fast_links():
    rates = {"wifi": 10, "cable": 1000, "other-cable": 900}
    coordinator = DownloadCoordinator("a", 0, is_offline=True, link_rate=rates.__getitem__)
    files = {f"part-{number}": 1 for number in range(20)}
    coordinator.update_inventories(dict.fromkeys(rates, PeerInventory("nothing", files)), 0)
    assert {coordinator.select_source(file, 0)[0] for file in files} == {"cable", "other-cable"}
