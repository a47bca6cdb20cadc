"""Who has how much of the log, who votes, and what is answered when."""

import pytest

from exo_cli.engine.core.consensus.effects import Effects, MessageReceived
from exo_cli.engine.core.consensus.progress import MIN_STABLE_SECONDS
from exo_cli.engine.core.consensus.reconciler import ReportTracker
from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import ReportNodeLost
from exo_cli.engine.core.protocol.messages import PeerHeartbeat
from tests.support.builders import a_node, a_state, a_wish
from tests.support.replica_harness import Node


def a_master(*others: str) -> Node:
    """Of the nodes a and `others`, and the only voter; it has just taken over."""
    state = a_state(nodes=("a", *others))
    state.voters, state.master, state.term = ("a",), "a", 3
    node = Node("a", (), state).start()
    for _ in range(4):
        node.tick()
    assert node.replica.is_master
    return node


def hear(
    node: Node, *names: str, head: int | None = None, term: int | None = None, misses: tuple[str, ...] | None = None
) -> Effects:
    """Pulses of nodes that follow it, up to its head if nothing else is said, and hear it and each other alone."""
    effects = Effects()
    for name in names:
        state = node.replica.state
        body = PeerHeartbeat(
            address=f"{name}:7101",
            term=state.term if term is None else term,
            head=state.index if head is None else head,
            misses=tuple(state.nodes.keys() - {"a", *names}) if misses is None else misses,
        )
        heard = node.step(MessageReceived(Node(name, (), state).replica.build_envelope(body)))
        effects.responses += heard.responses
    return effects


def replicated(effects: Effects) -> list[bool]:
    return [each.result.replicated for each in effects.responses]


def test_a_wish_is_answered_once_a_second_node_has_it():
    node = a_master("b", "c")
    hear(node, "b", "c")
    assert replicated(node.wish(a_wish())) == []
    assert replicated(hear(node, "b", head=node.replica.state.index - 1)) == []
    assert replicated(hear(node, "c")) == [True]


def test_when_nobody_says_so_it_is_answered_all_the_same():
    node = a_master("b")
    hear(node, "b")
    assert replicated(node.wish(a_wish())) == []
    assert replicated(node.tick(0.1)) == []
    assert replicated(node.tick(0.2)) == [False]


def test_what_an_earlier_master_wrote_is_answered_once_a_second_node_has_it():
    """Its asker asks the next one again, who may be the only one that has it."""
    before = a_master("b")
    before.wish(a_wish())
    node = Node("a", (), before.replica.state, life=2).start()
    while not node.replica.is_master:
        node.tick()
    hear(node, "b", head=1)
    assert replicated(node.wish(a_wish())) == []
    assert replicated(hear(node, "b")) == [True]
    assert len(node.replica.state.instances) == 1


def test_a_log_of_an_earlier_term_proves_nothing():
    """A majority that has a record of an earlier term may still be overruled (Raft, 5.4.2)."""
    node = a_master("b", "c")
    hear(node, "b", "c", term=3, head=1000)
    assert replicated(node.wish(a_wish())) == [False], "nobody follows yet"
    assert node.replica.progress.match_indexes(node.seconds) == {"a": node.replica.state.index}


def test_voters_come_one_by_one_each_when_the_one_before_is_safe():
    node = a_master("b", "c", "d")
    seen = [node.replica.state.voters]
    while node.seconds < 3 * MIN_STABLE_SECONDS:
        hear(node, "b", "c", "d", head=None if node.seconds < MIN_STABLE_SECONDS + 3 or len(seen) > 2 else 0)
        node.tick(0.2)
        if node.replica.state.voters != seen[-1]:
            seen.append(node.replica.state.voters)
    assert seen == [("a",), ("a", "b"), ("a", "b", "c")]


def test_a_lost_voter_is_replaced_and_two_nodes_need_no_vote():
    node = a_master("b", "c", "d")
    for left in (("b", "c", "d"), ("c", "d"), ("d",)):
        until = node.seconds + 16
        while node.seconds < until:
            hear(node, *left)
            node.tick(0.2)
        assert node.replica.state.voters == (("a", *left)[:3] if len(left) > 1 else ("a",))


def test_a_report_is_kept_until_every_node_has_what_came_of_it():
    reports = ReportTracker("r")
    first, second, third = (reports.add(ReportNodeLost(node_id=name), By(node="a")) for name in "xyz")
    reports.acknowledge(first.command_id, 5)
    reports.acknowledge(second.command_id, 9)
    assert [each.node_id for each in reports.take_settled(7)] == ["x"]
    assert reports.reopen_after(after_index=7) == [second, third], "of the second nothing is sure any more"
    assert reports.reopen_after(after_index=3) == [first, second, third]
    for each in (first, second, third):
        reports.acknowledge(each.command_id, 12)
    assert [each.node_id for each in reports.take_settled(12)] == ["y", "z"], "none counts twice"
    reports.discard_replicated(12)
    assert reports.reopen_after(after_index=-1) == []


def without_a_vote(node: Node, *names: str) -> None:
    for name in names:
        known = node.replica.state.nodes[name]
        for state in (node.replica.state, node.replica.context.tentative):
            state.nodes[name] = known.model_copy(update={"facts": a_node(name, votes=False)})


def live(node: Node, *names: str, seconds: float = 16) -> None:
    until = node.seconds + seconds
    while node.seconds < until and node.replica.is_master:
        hear(node, *names)
        node.tick(0.2)


def test_who_comes_and_goes_never_votes():
    node = a_master("b", "c", "d")
    without_a_vote(node, "b")
    live(node, "b", "c", "d")
    assert node.replica.state.voters == ("a", "c", "d")
    without_a_vote(node, "c")
    live(node, "b", "c", "d")
    assert node.replica.state.voters == ("a",)


def test_a_master_that_comes_and_goes_names_one_that_stays():
    node = a_master("b", "c")
    without_a_vote(node, "a", "b")
    node.replica.context.facts = node.replica.master_role.reported_facts = a_node("a", votes=False)
    live(node, "b", seconds=2 * MIN_STABLE_SECONDS)
    assert node.replica.state.successor == ""
    live(node, "b", "c", seconds=2 * MIN_STABLE_SECONDS)
    assert node.replica.state.successor == "c"


@pytest.mark.parametrize(
    ("misses", "stays"),
    [((), True), (("c",), False), (("a",), False)],
    ids=["b hears c", "b misses c too", "b does not hear the master"],
)
def test_who_is_silent_is_lost_unless_another_node_hears_it(misses, stays):
    master = a_master("b", "c")
    hear(master, "b", "c")
    for _ in range(30):
        hear(master, "b", misses=misses)
        master.tick()
    assert ("c" in master.replica.state.nodes) is stays
    assert "b" in master.replica.state.nodes


def test_a_node_says_whom_it_misses():
    """Who follows another master is missed, and who does not hear the one that all follow."""
    node = Node("b", (), a_state(nodes=("a", "b", "c", "d", "e"))).replica
    node.state.master, node.state.term = "a", 3
    for name, term, misses in (("a", 3, ()), ("c", 3, ()), ("d", 4, ()), ("e", 3, ("a",))):
        sign = node.membership.record_contact(name, 1, f"{name}:7101", 0.0)
        sign.term, sign.unreachable_peers = term, frozenset(misses)
    assert node.membership.unreachable_peers(node.state, "b", 1.0) == ["d", "e"]
    assert node.membership.unreachable_peers(node.state, "b", 5.0) == ["a", "c", "d", "e"]
