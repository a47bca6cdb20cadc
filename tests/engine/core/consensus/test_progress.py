"""Replication progress, command acknowledgement and voter changes."""

import pytest

from exo_cli.engine.core.consensus.effects import Effects, MessageReceived
from exo_cli.engine.core.consensus.progress import MIN_STABLE_SECONDS
from exo_cli.engine.core.consensus.reconciler import ReportTracker
from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import ReportNodeLost
from exo_cli.engine.core.protocol.messages import PeerHeartbeat
from tests.support.builders import a_node, a_state, a_wish
from tests.support.replica_harness import Node


def a_master(*peers: str) -> Node:
    """Return node a as the newly elected master and only voter of a cluster with `peers`."""
    state = a_state(nodes=("a", *peers))
    state.voters, state.master, state.term = ("a",), "a", 3
    node = Node("a", (), state).start()
    for _ in range(4):
        node.tick()
    assert node.replica.is_master
    return node


def hear(
    node: Node, *names: str, head: int | None = None, term: int | None = None, misses: tuple[str, ...] | None = None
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
            misses=tuple(state.nodes.keys() - {"a", *names}) if misses is None else misses,
        )
        step_effects = node.step(MessageReceived(Node(name, (), state).replica.build_envelope(body)))
        effects.responses += step_effects.responses
    return effects


def replicated(effects: Effects) -> list[bool]:
    return [response.result.replicated for response in effects.responses]


def test_command_is_acknowledged_after_replication_to_second_node():
    node = a_master("b", "c")
    hear(node, "b", "c")
    assert replicated(node.wish(a_wish())) == []
    assert replicated(hear(node, "b", head=node.replica.state.index - 1)) == []
    assert replicated(hear(node, "c")) == [True]


def test_command_is_acknowledged_as_unreplicated_after_timeout():
    node = a_master("b")
    hear(node, "b")
    assert replicated(node.wish(a_wish())) == []
    assert replicated(node.tick(0.1)) == []
    assert replicated(node.tick(0.2)) == [False]


def test_retried_command_from_previous_term_waits_for_replication():
    """The client retries against the new master, which may hold the only copy of the record."""
    old_master = a_master("b")
    old_master.wish(a_wish())
    node = Node("a", (), old_master.replica.state, life=2).start()
    while not node.replica.is_master:
        node.tick()
    hear(node, "b", head=1)
    assert replicated(node.wish(a_wish())) == []
    assert replicated(hear(node, "b")) == [True]
    assert len(node.replica.state.instances) == 1


def test_heartbeats_from_earlier_term_do_not_advance_match_index():
    """A record from an earlier term can be overwritten even if a majority stores it (Raft, 5.4.2)."""
    node = a_master("b", "c")
    hear(node, "b", "c", term=3, head=1000)
    assert replicated(node.wish(a_wish())) == [False], "no follower is in the current term yet"
    assert node.replica.progress.match_indexes(node.seconds) == {"a": node.replica.state.index}


def test_voters_are_added_one_at_a_time():
    node = a_master("b", "c", "d")
    voter_history = [node.replica.state.voters]
    while node.seconds < 3 * MIN_STABLE_SECONDS:
        hear(node, "b", "c", "d", head=None if node.seconds < MIN_STABLE_SECONDS + 3 or len(voter_history) > 2 else 0)
        node.tick(0.2)
        if node.replica.state.voters != voter_history[-1]:
            voter_history.append(node.replica.state.voters)
    assert voter_history == [("a",), ("a", "b"), ("a", "b", "c")]


def test_lost_voter_is_replaced_and_two_node_cluster_has_single_voter():
    node = a_master("b", "c", "d")
    for survivors in (("b", "c", "d"), ("c", "d"), ("d",)):
        until = node.seconds + 16
        while node.seconds < until:
            hear(node, *survivors)
            node.tick(0.2)
        assert node.replica.state.voters == (("a", *survivors)[:3] if len(survivors) > 1 else ("a",))


def test_report_is_retained_until_replicated_to_all_nodes():
    reports = ReportTracker("r")
    first, second, third = (reports.add(ReportNodeLost(node_id=name), By(node="a")) for name in "xyz")
    reports.acknowledge(first.command_id, 5)
    reports.acknowledge(second.command_id, 9)
    assert [report.node_id for report in reports.take_settled(7)] == ["x"]
    assert reports.reopen_after(after_index=7) == [second, third], "the second report may have been lost"
    assert reports.reopen_after(after_index=3) == [first, second, third]
    for report in (first, second, third):
        reports.acknowledge(report.command_id, 12)
    assert [report.node_id for report in reports.take_settled(12)] == ["y", "z"], "a report settles only once"
    reports.discard_replicated(12)
    assert reports.reopen_after(after_index=-1) == []


def without_a_vote(node: Node, *names: str) -> None:
    for name in names:
        member = node.replica.state.nodes[name]
        for state in (node.replica.state, node.replica.context.tentative):
            state.nodes[name] = member.model_copy(update={"facts": a_node(name, votes=False)})


def live(node: Node, *names: str, seconds: float = 16) -> None:
    until = node.seconds + seconds
    while node.seconds < until and node.replica.is_master:
        hear(node, *names)
        node.tick(0.2)


def test_non_voting_nodes_are_excluded_from_voters():
    node = a_master("b", "c", "d")
    without_a_vote(node, "b")
    live(node, "b", "c", "d")
    assert node.replica.state.voters == ("a", "c", "d")
    without_a_vote(node, "c")
    live(node, "b", "c", "d")
    assert node.replica.state.voters == ("a",)


def test_non_voting_master_transfers_leadership_to_eligible_node():
    node = a_master("b", "c")
    without_a_vote(node, "a", "b")
    node.replica.context.facts = node.replica.master_role.reported_facts = a_node("a", votes=False)
    live(node, "b", seconds=2 * MIN_STABLE_SECONDS)
    assert node.replica.state.successor == ""
    live(node, "b", "c", seconds=2 * MIN_STABLE_SECONDS)
    assert node.replica.state.successor == "c"


@pytest.mark.parametrize(
    ("unreachable", "stays_member"),
    [((), True), (("c",), False), (("a",), False)],
    ids=["b-reaches-c", "b-cannot-reach-c", "b-cannot-reach-master"],
)
def test_silent_node_is_removed_unless_reachable_through_follower(unreachable, stays_member):
    master = a_master("b", "c")
    hear(master, "b", "c")
    for _ in range(30):
        hear(master, "b", misses=unreachable)
        master.tick()
    assert ("c" in master.replica.state.nodes) is stays_member
    assert "b" in master.replica.state.nodes


def test_unreachable_peers_include_other_terms_and_peers_cut_off_from_master():
    replica = Node("b", (), a_state(nodes=("a", "b", "c", "d", "e"))).replica
    replica.state.master, replica.state.term = "a", 3
    for name, term, unreachable in (("a", 3, ()), ("c", 3, ()), ("d", 4, ()), ("e", 3, ("a",))):
        peer = replica.membership.record_contact(name, 1, f"{name}:7101", 0.0)
        peer.term, peer.unreachable_peers = term, frozenset(unreachable)
    assert replica.membership.unreachable_peers(replica.state, "b", 1.0) == ["d", "e"]
    assert replica.membership.unreachable_peers(replica.state, "b", 5.0) == ["a", "c", "d", "e"]
