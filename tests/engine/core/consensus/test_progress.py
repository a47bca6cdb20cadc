"""Replication progress, command acknowledgement and voter changes."""

import pytest

from exo_cli.engine.core.consensus.effects import Effects, MessageReceived
from exo_cli.engine.core.consensus.progress import MIN_STABLE_SECONDS
from exo_cli.engine.core.protocol.messages import PeerHeartbeat
from tests.support.builders import make_node_facts, make_place_command, make_state
from tests.support.replica_harness import ReplicaHarness


def start_master(*peers: str) -> ReplicaHarness:
    """Return node a as the newly elected master and only voter of a cluster with `peers`."""
    state = make_state(nodes=("a", *peers))
    state.voters, state.master, state.term = ("a",), "a", 3
    node = ReplicaHarness("a", (), state).start()
    for _ in range(4):
        node.tick()
    assert node.replica.is_master
    return node


def deliver_heartbeats(
    node: ReplicaHarness,
    *names: str,
    head: int | None = None,
    term: int | None = None,
    unreachable: tuple[str, ...] | None = None,
) -> Effects:
    """Deliver a heartbeat from each named follower and collect the resulting responses.

    By default the followers are caught up and can reach only the master and each other.
    """
    effects = Effects()
    for name in names:
        state = node.replica.state
        body = PeerHeartbeat(
            address=f"{name}:7101",
            term=state.term if term is None else term,
            head=state.index if head is None else head,
            misses=tuple(state.nodes.keys() - {"a", *names}) if unreachable is None else unreachable,
        )
        step_effects = node.step(MessageReceived(ReplicaHarness(name, (), state).replica.build_envelope(body)))
        effects.responses += step_effects.responses
    return effects


def get_replicated_flags(effects: Effects) -> list[bool]:
    return [response.result.replicated for response in effects.responses]


def test_command_is_acknowledged_after_replication_to_second_node():
    node = start_master("b", "c")
    deliver_heartbeats(node, "b", "c")
    assert get_replicated_flags(node.submit(make_place_command())) == []
    assert get_replicated_flags(deliver_heartbeats(node, "b", head=node.replica.state.index - 1)) == []
    assert get_replicated_flags(deliver_heartbeats(node, "c")) == [True]


def test_command_is_acknowledged_as_unreplicated_after_timeout():
    node = start_master("b")
    deliver_heartbeats(node, "b")
    assert get_replicated_flags(node.submit(make_place_command())) == []
    assert get_replicated_flags(node.tick(0.1)) == []
    assert get_replicated_flags(node.tick(0.2)) == [False]


def test_retried_command_from_previous_term_waits_for_replication():
    """The client retries against the new master, which may hold the only copy of the record."""
    old_master = start_master("b")
    old_master.submit(make_place_command())
    node = ReplicaHarness("a", (), old_master.replica.state, incarnation=2).start()
    while not node.replica.is_master:
        node.tick()
    deliver_heartbeats(node, "b", head=1)
    assert get_replicated_flags(node.submit(make_place_command())) == []
    assert get_replicated_flags(deliver_heartbeats(node, "b")) == [True]
    assert len(node.replica.state.instances) == 1


def test_heartbeats_from_earlier_term_do_not_advance_match_index():
    """A record from an earlier term can be overwritten even if a majority stores it (Raft, 5.4.2)."""
    node = start_master("b", "c")
    deliver_heartbeats(node, "b", "c", term=3, head=1000)
    assert get_replicated_flags(node.submit(make_place_command())) == [False], "no follower is in the current term yet"
    assert node.replica.progress.match_indexes(node.seconds) == {"a": node.replica.state.index}


def test_voters_are_added_one_at_a_time():
    node = start_master("b", "c", "d")
    voter_history = [node.replica.state.voters]
    while node.seconds < 3 * MIN_STABLE_SECONDS:
        deliver_heartbeats(
            node, "b", "c", "d", head=None if node.seconds < MIN_STABLE_SECONDS + 3 or len(voter_history) > 2 else 0
        )
        node.tick(0.2)
        if node.replica.state.voters != voter_history[-1]:
            voter_history.append(node.replica.state.voters)
    assert voter_history == [("a",), ("a", "b"), ("a", "b", "c")]


@pytest.mark.long
def test_lost_voter_is_replaced_and_two_node_cluster_has_single_voter():
    node = start_master("b", "c", "d")
    for survivors in (("b", "c", "d"), ("c", "d"), ("d",)):
        until = node.seconds + 16
        while node.seconds < until:
            deliver_heartbeats(node, *survivors)
            node.tick(0.2)
        assert node.replica.state.voters == (("a", *survivors)[:3] if len(survivors) > 1 else ("a",))


def mark_non_voting(node: ReplicaHarness, *names: str) -> None:
    for name in names:
        member = node.replica.state.nodes[name]
        for state in (node.replica.state, node.replica.context.tentative):
            state.nodes[name] = member.model_copy(update={"facts": make_node_facts(name, votes=False)})


def run_with_heartbeats(node: ReplicaHarness, *names: str, seconds: float = 16) -> None:
    until = node.seconds + seconds
    while node.seconds < until and node.replica.is_master:
        deliver_heartbeats(node, *names)
        node.tick(0.2)


def test_non_voting_nodes_are_excluded_from_voters():
    node = start_master("b", "c", "d")
    mark_non_voting(node, "b")
    run_with_heartbeats(node, "b", "c", "d")
    assert node.replica.state.voters == ("a", "c", "d")
    mark_non_voting(node, "c")
    run_with_heartbeats(node, "b", "c", "d")
    assert node.replica.state.voters == ("a",)


def test_non_voting_master_transfers_leadership_to_eligible_node():
    node = start_master("b", "c")
    mark_non_voting(node, "a", "b")
    node.replica.context.facts = make_node_facts("a", votes=False)
    run_with_heartbeats(node, "b", seconds=2 * MIN_STABLE_SECONDS)
    assert node.replica.state.successor == ""
    run_with_heartbeats(node, "b", "c", seconds=2 * MIN_STABLE_SECONDS)
    assert node.replica.state.successor == "c"


@pytest.mark.parametrize(
    ("unreachable", "stays_member"),
    [((), True), (("c",), False), (("a",), False)],
    ids=["b-reaches-c", "b-cannot-reach-c", "b-cannot-reach-master"],
)
def test_silent_node_is_removed_unless_reachable_through_follower(unreachable, stays_member):
    master = start_master("b", "c")
    deliver_heartbeats(master, "b", "c")
    for _ in range(30):
        deliver_heartbeats(master, "b", unreachable=unreachable)
        master.tick()
    assert ("c" in master.replica.state.nodes) is stays_member
    assert "b" in master.replica.state.nodes


def test_unreachable_peers_include_other_terms_and_peers_cut_off_from_master():
    replica = ReplicaHarness("b", (), make_state(nodes=("a", "b", "c", "d", "e"))).replica
    replica.state.master, replica.state.term = "a", 3
    for name, term, unreachable in (("a", 3, ()), ("c", 3, ()), ("d", 4, ()), ("e", 3, ("a",))):
        peer = replica.membership.record_contact(name, 1, f"{name}:7101", 0.0)
        peer.term, peer.unreachable_peers = term, frozenset(unreachable)
    assert replica.membership.unreachable_peers(replica.state, "b", 1.0) == ["d", "e"]
    assert replica.membership.unreachable_peers(replica.state, "b", 5.0) == ["a", "c", "d", "e"]
