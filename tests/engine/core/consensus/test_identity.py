"""Duplicate node IDs: the clone stops and the original keeps running, regardless of message timing."""

import pytest

from exo_cli.engine.core.consensus.effects import (
    Effects,
    Now,
    RequestReceived,
    ResponseReceived,
    SendRequest,
    SendResponse,
    Tick,
)
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.protocol.messages import Envelope, ErrorResponse, Hello, Welcome
from exo_cli.engine.core.state import Node, State
from tests.support.builders import EPOCH, make_instance, make_node_facts, make_state


def make_now(seconds):
    return Now(seconds, EPOCH)


def start_replica(address="a:1", *, peers=("b:1",), state=None, started_at=0.0):
    replica = Replica("a", 2, address, make_node_facts("a"), state or State(), "1", peers)
    replica.start(make_now(started_at))
    return replica


def tick_until_hello(replica, seconds):
    """Tick from `seconds` until the replica sends a Hello, and return the request and its time."""
    for tick in range(100):
        for send in replica.step(Tick(), make_now(seconds + tick * 0.5)).messages:
            if isinstance(send, SendRequest) and isinstance(send.message, Hello):
                return send, seconds + tick * 0.5
    raise AssertionError("no Hello was sent")


def deliver_response(replica, request, body, seconds, source="b"):
    envelope = Envelope(cluster="c", source=source, incarnation=1, version="1", body=body)
    return replica.step(ResponseReceived(request.request_id, envelope), make_now(seconds))


def make_duplicate_id_error(address="b:1", **details):
    return ErrorResponse(code="duplicate_id", reason="node id a is in use", details={"address": address, **details})


@pytest.mark.parametrize(
    ("own_uptime", "peer_uptime", "stops"),
    [(1.0, 100.0, True), (1.0, 1.5, True), (30.0, 1.0, False), (100.0, 1000.0, False)],
)
def test_newer_duplicate_stops_only_if_recently_started(own_uptime, peer_uptime, stops):
    replica = start_replica()
    request, seconds = tick_until_hello(replica, own_uptime)
    effects = deliver_response(
        replica, request, make_duplicate_id_error(uptime_seconds=peer_uptime), seconds, source="a"
    )
    assert (effects.stop is not None) == stops
    assert [entry.fields["why"] for entry in effects.journal] == ["node id a is in use"]


@pytest.mark.parametrize(("address", "stops"), [("a:1", False), ("c:1", True)])
def test_address_breaks_tie_between_simultaneous_duplicates(address, stops):
    replica = start_replica(address)
    request, seconds = tick_until_hello(replica, 0.2)
    hello = Hello(address="b:1", facts=make_node_facts("a"))
    envelope = Envelope(cluster="", source="a", incarnation=2, version="1", body=hello)
    hello_effects = replica.step(RequestReceived(envelope, "b"), make_now(seconds))
    assert any(
        isinstance(send, SendResponse) and isinstance(send.message, ErrorResponse) for send in hello_effects.messages
    )
    effects = deliver_response(replica, request, make_duplicate_id_error(uptime_seconds=0.2), seconds, source="a")
    assert (effects.stop is not None) == stops


def test_master_at_new_address_survives_stale_duplicate_id_errors():
    state = make_state(nodes=("a", "b", "c"), instances=[make_instance("i", ("a",))])
    replica = start_replica("a:2", peers=("b:7101", "c:7101"), state=state)
    welcome = Welcome(cluster_id="c-test", master="a", master_address="a:2", term=2, head=100, peers={})
    seconds = 0.0
    for earliest, response in (
        (0.0, make_duplicate_id_error("a:7101")),
        (3.0, welcome),
        (25.0, make_duplicate_id_error("a:7101")),
        (27.0, welcome),
    ):
        request, seconds = tick_until_hello(replica, max(earliest, seconds))
        assert deliver_response(replica, request, response, seconds, source=request.address[0]).stop is None


def test_node_stops_after_repeated_duplicate_id_errors_from_third_party():
    replica = start_replica()
    stopped = []
    seconds = 0.0
    for _ in range(6):
        request, seconds = tick_until_hello(replica, seconds + 0.5)
        stopped.append(deliver_response(replica, request, make_duplicate_id_error("z:1"), seconds).stop is not None)
    assert not stopped[0]
    assert stopped[-1]


def test_delayed_rejection_from_the_grace_period_does_not_stop_the_node():
    replica = start_replica()
    for earliest, delay in ((0.0, 0.0), (1.0, 4.0)):
        request, seconds = tick_until_hello(replica, earliest)
        replica.step(Tick(), make_now(seconds + delay))
        assert deliver_response(replica, request, make_duplicate_id_error("z:1"), seconds + delay).stop is None


def test_own_address_as_peer_is_logged_and_marked_contacted():
    replica = start_replica(state=make_state(nodes=("a", "x")), peers=("localhost:1",))
    request, seconds = tick_until_hello(replica, 0.5)
    effects = deliver_response(
        replica, request, make_duplicate_id_error("a:1", uptime_seconds=1.0), seconds, source="a"
    )
    assert effects.stop is None
    assert [entry.fields["why"] for entry in effects.journal] == ["this is the node's own address"]
    assert "localhost:1" in replica.follower.link.contacted


def test_previous_address_is_probed_once_without_logging_errors():
    replica = start_replica("a:2", peers=(), state=make_state(nodes=("a",)))
    assert replica.is_master
    request, seconds = tick_until_hello(replica, 0.5)
    assert request.address == "a:7101"
    effects = replica.step(ResponseReceived(request.request_id, None, "connection refused"), make_now(seconds))
    assert (effects.journal, replica.follower.link.peer_errors) == ([], {})
    with pytest.raises(AssertionError, match="no Hello was sent"):
        tick_until_hello(replica, seconds + 1.0)


@pytest.mark.parametrize(("address", "incarnation", "stops"), [("b:1", 3, True), ("b:1", 1, False), ("a:1", 3, False)])
def test_node_stops_when_superseded_by_newer_incarnation_at_other_address(address, incarnation, stops):
    """Uptime is irrelevant. A newer incarnation at the same address means this node lost its start counter."""
    state = make_state(nodes=("b",))
    state.nodes["a"] = Node(facts=make_node_facts("a", addresses=(address,)), incarnation=incarnation)
    effects = Effects()
    start_replica(state=state).identity.check_logged_incarnation(effects)
    assert (effects.stop is not None) == stops


@pytest.mark.parametrize("address", ["a:1", "b:1"])
@pytest.mark.parametrize("incarnation", [2, 7])
def test_restored_node_counts_on_from_the_incarnation_of_an_earlier_process(address, incarnation):
    state = make_state(nodes=("b",))
    facts = make_node_facts("a", addresses=(address,), started_at_ms=1000)
    state.nodes["a"] = Node(facts=facts, incarnation=incarnation)
    replica, effects = start_replica(state=state), Effects()
    replica.context.set_facts(make_node_facts("a", started_at_ms=2000))
    replica.identity.check_logged_incarnation(effects)
    assert (effects.stop, replica.context.incarnation, replica.is_member) == (None, incarnation + 1, False)
