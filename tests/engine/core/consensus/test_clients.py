"""Clients never lead, and never keep a full member from leading."""

from exo_cli.engine.core.consensus.effects import ConditionsChanged, FactsChanged, MessageReceived
from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.protocol.messages import PeerHeartbeat
from exo_cli.engine.core.state import Node
from tests.support.builders import make_node_facts
from tests.support.replica_harness import ReplicaHarness, make_voter_state

CLIENT_FACTS = make_node_facts("b", is_client=True, votes=False)


def start_follower(name):
    return ReplicaHarness(name, (), make_voter_state(voters=("c",))).start()


def test_client_does_not_take_over():
    client = start_follower("b")
    client.step(FactsChanged(CLIENT_FACTS))
    for _ in range(int(3 * LOST_SECONDS)):
        client.tick(1.0)
    assert not client.replica.is_master


def test_member_takes_over_although_a_client_has_a_longer_log():
    member = start_follower("a")
    heartbeat = PeerHeartbeat(address="b:7101", term=3, head=99, is_client=True)
    envelope = start_follower("b").replica.build_envelope(heartbeat)
    for _ in range(int(LOST_SECONDS) + 2):
        member.step(MessageReceived(envelope))
        member.tick(1.0)
    assert member.replica.is_master


def test_slow_link_to_a_client_is_no_condition_of_the_cluster():
    member = start_follower("a")
    member.replica.state.nodes["b"] = Node(facts=CLIENT_FACTS)
    links = (Condition(kind=ConditionKind.LINK_SLOW, node_id=name, observer_id="a", peer_id="a") for name in "bc")
    member.step(ConditionsChanged(tuple(links)))
    assert [condition.node_id for condition in member.replica.list_conditions(0.0)] == ["c"]
