"""The reasons that the score gives for a plan's loss."""

from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.score import Candidate, explain_loss
from tests.support.builders import make_card, make_node_facts, make_place_command, make_state


def test_split_and_single_node_are_comparable_in_either_order():
    """Criteria depend on all candidates, so the winner among many can lose when it is compared with just one."""
    state = make_state(nodes={name: make_node_facts(name) for name in "ab"})
    single, split = (Candidate(choose_plan(state, make_place_command(make_card(), min_nodes=n))) for n in (1, 2))
    assert explain_loss(split, single) == "uses more nodes for little gain"
    assert explain_loss(single, split) == "is no better"
