"""The order of claims to be master, and the tags that keep the terms of takeovers apart."""

from itertools import permutations

import pytest

from exo_cli.engine.core.consensus.authority import Claim, choose_master
from exo_cli.engine.core.consensus.terms import next_epoch_term, term_epoch
from exo_cli.engine.core.events import NodeTimedOut
from exo_cli.engine.core.protocol.commands import ReportNode
from exo_cli.engine.core.protocol.upgrade import complete_state
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.state import State
from tests.support.builders import make_node_facts, make_record, make_state
from tests.support.replica_harness import ReplicaHarness

LATER = next_epoch_term(3, 1)


@pytest.mark.parametrize(
    ("claims", "winner", "strict_winner"),
    [
        ([Claim("a", 3, 3), Claim("b", 4)], "b", "b"),
        ([Claim("a", 3, 1), Claim("b", 3)], "a", "a"),
        ([Claim("a", 3, 1), Claim("b", LATER)], "a", "b"),
        ([Claim("a", 3, 2), Claim("b", LATER, 1)], "a", "b"),
        ([Claim("a", 3, 1, since=3), Claim("b", LATER, 1, since=LATER)], "a", "b"),
        (
            [Claim("a", LATER, 2), Claim("b", 3, 3), Claim("c", 4, 1)],
            "a",
            "a",
        ),  # In pairs, these form a cycle.
        ([Claim("a", 3, head=9), Claim("b", 3, head=8), Claim("c", 4, can_lead=False)], "a", "a"),
        ([Claim("a", 3), Claim("b", 3), Claim("c", 3, can_vote=False)], "b", "b"),
    ],
)
def test_every_node_chooses_the_same_master(claims, winner, strict_winner):
    for order in permutations(claims):
        assert choose_master(order, is_strict=False) == winner
        assert choose_master(order, is_strict=True) == strict_winner


def take_over(name, state):
    state.voters, state.master = ("a",), "a"
    node = ReplicaHarness(name, (), state).start()
    for _ in range(24):
        node.tick()
    assert node.replica.is_master
    return node.log[0]


def test_nodes_whose_hashes_collide_start_different_terms_even_if_they_never_met():
    assert State().epoch_tag("n9") == State().epoch_tag("n128")
    state, terms = make_state(nodes=("a",)), set()
    for name in ("n9", "n128"):
        [joined] = decide(state, ReportNode(node_id=name, facts=make_node_facts(name), incarnation=1), "x")
        apply(state, make_record(joined, state.index + 1))
        terms.add(take_over(name, state.copy()).term)
        apply(state, make_record(NodeTimedOut(node_id=name), state.index + 1))
    assert len(terms) == 2


def test_members_of_a_log_without_a_roster_start_different_terms():
    state = make_state(nodes=("a", "n9", "n128"))
    complete_state(state, 6)
    assert len({take_over(name, state.copy()).term for name in ("n9", "n128")}) == 2


def test_first_record_of_a_takeover_ends_the_old_voters_say():
    """Otherwise a node whose write was torn after that record could elect itself in the other's epoch."""
    state = make_state(nodes=("a", "b"))
    apply(state, take_over("b", state.copy()))
    assert state.voters == ("b",)


def test_members_whose_tags_are_from_format_8_start_different_epochs():
    state = make_state(nodes=("a", "n9", "n128"))
    state.roster = {"a": 1, "n9": 4096, "n128": 8192}
    complete_state(state, 8)
    assert len({term_epoch(take_over(name, state.copy()).term) for name in ("n9", "n128")}) == 2
