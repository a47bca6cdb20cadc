"""The invented households are valid states, on which the real handlers run."""

import random

import pytest

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.state import load
from tests.support.households import HOUSEHOLDS, make_random_household
from tests.support.stand_in_node import StandInNode
from tests.support.tiers import sample


@pytest.mark.parametrize("name", sample(HOUSEHOLDS, "nvidia-pc"))
@pytest.mark.sweep(8)
def test_place_creates_the_instance_of_its_dry_run(name):
    node = StandInNode(HOUSEHOLDS[name]())
    planned = node.place("qwen3-1.7b", dry_run=True)["item"]
    assert not node.records
    placed = node.place("qwen3-1.7b")["item"]
    assert all(placed[key] == planned[key] for key in ("model", "engine", "nodes", "context_tokens"))
    assert placed["instance_id"] in node.state.instances
    assert node.place("qwen3-1.7b")["item"]["changed"] == "unchanged"


def test_refusal_and_fit_need_no_hub():
    node = StandInNode(HOUSEHOLDS["mac-8"]())
    with pytest.raises(InfeasibleError):
        node.place("qwen3-32b")
    assert {item["name"] for item in node.fit_models("qwen3-0.6b")["items"]} == {"qwen3-0.6b", "qwen3-0.6b-8bit"}


@pytest.mark.long
def test_random_households_are_valid_and_follow_their_seed():
    for seed in range(50):
        first, second = (make_random_household(random.Random(seed)) for _ in range(2))
        assert load(first.dump()).hash() == second.hash()
