"""Placement of a model whose layers can be separated only at some points."""

import pytest

from tests.engine.core.placement.test_placement import CARD, make_nodes, plan_layers
from tests.support.builders import make_place_command, make_state

BLOCKED = CARD.model_copy(update={"splittable": True, "cuts": (1, 3)})
"""The last seven of its ten layers share a cache."""


@pytest.mark.parametrize("strategy", ["pipeline", "auto"])
@pytest.mark.parametrize(
    ("capacities", "expected"),
    [
        ((8, 8), [("a", 3), ("b", 7)]),
        ((8, 4), [("b", 3), ("a", 7)]),
        ((2, 9), [("a", 1), ("b", 9)]),
        ((6, 5, 7), [("a", 3), ("c", 7)]),
        ((7, 2, 2), [("b", 1), ("c", 2), ("a", 7)]),
    ],
)
def test_uncut_block_goes_to_a_node_that_holds_it(capacities, expected, strategy):
    command = make_place_command(BLOCKED, strategy=strategy)
    assert list(plan_layers(make_state(nodes=make_nodes(*capacities)), command).items()) == expected


def test_block_that_fits_no_node_is_a_shortfall():
    state = make_state(nodes=make_nodes(6, 6))
    assert plan_layers(state) == {"a": 5, "b": 5}
    assert plan_layers(state, make_place_command(BLOCKED)) > 0


def test_explicit_layers_must_end_at_a_cut():
    state = make_state(nodes=make_nodes(10, 10))
    valid, invalid = (make_place_command(BLOCKED, nodes=("a", "b"), layers=layers) for layers in ((3, 7), (5, 5)))
    assert plan_layers(state, valid) == {"a": 3, "b": 7}
    assert "after 5 layers, where layers share state; the nearest cut is after 3" in plan_layers(state, invalid).reason
