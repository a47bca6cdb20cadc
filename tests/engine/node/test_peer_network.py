"""Messaging over several links, between a real `PeerNetwork` and a peer with one transport per link."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.effects import Subscribe
from exo_cli.engine.core.protocol.messages import (
    Ack,
    AdmitTask,
    ControlRequest,
    Envelope,
    InvalidMessageError,
    PeerHeartbeat,
    PollRequest,
    Welcome,
    encode_envelope,
)
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.core.topology import Edge, Endpoint, edge_key
from exo_cli.engine.net.contract import TopicMessage
from exo_cli.engine.node.peer_network import PeerNetwork
from tests.support.builders import make_node_facts
from tests.support.memory_transport import MemoryNetwork, MemoryTransport

OWN, LAN, CABLE, BRIDGE = "10.0.0.1:7101", "10.0.0.2:7101", "169.254.0.2:7101", "172.17.0.1:7101"
POLL, ADMIT = PollRequest(after={}), AdmitTask(task_id="t", instance_id="i")


def make_facts(name, *addresses):
    endpoints = tuple(Endpoint(address=address) for address in addresses)
    return make_node_facts(name).model_copy(update={"addresses": addresses[:1], "endpoints": endpoints})


@pytest.fixture
async def pair(nursery):
    wires, state = MemoryNetwork(), State()
    state.nodes["b"] = Node(facts=make_facts("b", LAN, CABLE, BRIDGE))
    for address, rate in ((LAN, 10**6), (CABLE, 10**9)):
        state.edges[edge_key("a", "b", address)] = Edge(source="a", sink="b", address=address, bytes_per_second=rate)
    replica = SimpleNamespace(state=state, node_id="a", facts=make_facts("a", OWN, BRIDGE))
    replica.build_envelope = lambda body: Envelope(source="a", body=body)
    transport, ends = MemoryTransport(wires, OWN), [MemoryTransport(wires, address) for address in (LAN, CABLE)]
    network = PeerNetwork(replica, transport)
    pair = SimpleNamespace(network=network, transport=transport, state=state, served=[], received=[], answerers={})
    pair.cut = lambda address: wires.partition({OWN}, {address})
    network.subscribe(Subscribe(LAN, "gossip"))

    async def beat():
        for sequence in range(1000):
            body = PeerHeartbeat(address=LAN, term=0, head=0)
            for end in ends:
                end.publish("gossip", encode_envelope(Envelope(source="b", sequence=sequence, body=body)))
            await trio.sleep(0.5)

    async def listen():
        while True:
            pair.received += [
                envelope.sequence for envelope in map(network.accept, await transport.receive()) if envelope
            ]

    for end in ends:

        async def serve(_payload, address=end.address):
            pair.served.append(address)
            return encode_envelope(Envelope(source=pair.answerers.get(address, "b"), body=Ack()))

        await nursery.start(end.serve, serve, serve)
    nursery.start_soon(beat)
    nursery.start_soon(listen)
    await trio.sleep(1.1)
    return pair


@pytest.mark.parametrize("cut", [LAN, CABLE])
async def test_each_heartbeat_arrives_once_while_any_link_works(pair, autojump_clock, cut):
    pair.cut(cut)
    await trio.sleep(2)
    assert pair.received == list(range(7))


async def test_own_address_is_never_dialed(pair, autojump_clock):
    assert [pair.transport.is_subscribed(address, "gossip") for address in (CABLE, BRIDGE)] == [True, False]
    with pytest.raises(trio.BrokenResourceError, match="own address"):
        await pair.network.request(BRIDGE, POLL, 5)


@pytest.mark.parametrize("message", [POLL, ADMIT], ids=["poll", "admit"])
async def test_request_leaves_a_link_that_goes_silent(pair, autojump_clock, message):
    await pair.network.request(LAN, POLL, 5)
    pair.cut(CABLE)
    with trio.fail_after(1.2):
        await pair.network.request(LAN, message, 5)
    assert pair.served == [CABLE, LAN]


async def test_control_request_is_sent_once_and_then_avoids_the_silent_link(pair, autojump_clock):
    pair.cut(CABLE)
    with pytest.raises(trio.TooSlowError):
        await pair.network.request(LAN, ControlRequest(method="stop"), 5)
    await pair.network.request(LAN, ControlRequest(method="stop"), 5)
    assert pair.served == [LAN]


async def test_failure_of_the_only_live_link_is_not_delayed_by_a_dead_one(pair, autojump_clock):
    pair.cut(LAN)
    await trio.sleep(2)
    pair.answerers[CABLE] = "c"
    with pytest.raises(trio.BrokenResourceError), trio.fail_after(0.2):
        await pair.network.request(LAN, POLL, 5)


async def test_response_of_another_node_is_ignored(pair, autojump_clock):
    pair.answerers[CABLE] = "c"
    assert (await pair.network.request(LAN, POLL, 5)).source == "b"


async def test_welcome_gives_a_route_to_an_unreachable_advertised_address(pair, autojump_clock):
    vpn = "10.8.0.2:7101"
    welcome = Welcome(cluster_id="c", master="b", master_address=vpn, term=0, head=0, endpoints={"b": (vpn, LAN)})
    pair.network.learn(Envelope(source="b", body=welcome))
    assert (await pair.network.request(vpn, POLL, 5)).source == "b"


@pytest.mark.parametrize("version", [11, 13])
async def test_peer_of_another_version_is_recorded_until_it_is_upgraded(pair, autojump_clock, version):
    with pytest.raises(InvalidMessageError):
        pair.network.accept(
            TopicMessage("gossip", encode_envelope(Envelope(v=version, source="b", incarnation=1, body=Ack())))
        )
    assert pair.network.refusals["b"].protocol == version
    await trio.sleep(1)
    assert not pair.network.refusals
