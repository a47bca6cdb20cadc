"""Cards, memory and the choice of rank 0 for vision-language models."""

import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.vision import LIBRARY_BYTES, VISION_FAMILIES
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.memory import estimate_memory
from exo_cli.engine.core.scheduler.rescheduler import plan_rescheduling
from exo_cli.engine.core.topology import NodeSpeed
from exo_cli.engine.store.catalogue import load_catalog
from exo_cli.engine.system.hardware import supports_architecture
from tests.support.builders import MIB, make_node_facts, make_place_command, make_state

CONFIG = {
    "model_type": "gemma3",
    "text_config": {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 6, "vocab_size": 256},
    "vision_config": {"patch_size": 14},
}
CARD = card_from_config("m", CONFIG, 100 * MIB)


@pytest.mark.parametrize(
    "change", [{"model_type": "llava"}, {"vision_config": None}, {"quantization_config": {"quant_method": "awq"}}]
)
def test_unproven_models_have_no_vision(change):
    assert CARD.supports("vision")
    assert not card_from_config("m", CONFIG | change, MIB).supports("vision")


def test_every_family_can_be_placed():
    assert all(map(supports_architecture, VISION_FAMILIES))


def test_catalog_knows_vision_before_a_download():
    assert all(load_catalog()[name].card.supports("vision") for name in ("qwen3.5-27b", "gemma4-31b"))


def test_only_rank0_reserves_memory_for_the_encoder():
    vision, text = (estimate_memory(card, "mlx", 64) for card in (CARD, CARD.model_copy(update={"capabilities": None})))
    assert vision.total_bytes(3, is_first=False) == text.total_bytes(3, is_first=False)
    assert vision.total_bytes(3, is_first=True) > text.total_bytes(3, is_first=True) + LIBRARY_BYTES


@pytest.mark.parametrize("strategy", ["pipeline", "auto"])
@pytest.mark.parametrize(("mib", "min_nodes", "expected"), [(6000, 1, "b"), (6000, 2, "ba"), (1000, 1, "a")])
def test_rank0_has_the_extra_if_it_fits(strategy, mib, min_nodes, expected):
    nodes = {
        "a": make_node_facts("a"),
        "b": make_node_facts("b", memory_bytes=mib * MIB, engines=("mlx", "mlx-embedding")),
    }
    plan = choose_plan(make_state(nodes=nodes), make_place_command(CARD, min_nodes=min_nodes, strategy=strategy))
    assert "".join(plan.node_ids) == expected


def test_auto_picks_the_fastest_node_with_the_extra():
    def facts(name, rate, *extra):
        return make_node_facts(name, engines=("mlx", *extra), speed=NodeSpeed(float16=rate, int8=rate, int4=rate))

    nodes = {"a": facts("a", 10**11), "b": facts("b", 10**8, "mlx-embedding"), "c": facts("c", 10**10, "mlx-embedding")}
    assert choose_plan(make_state(nodes=nodes), make_place_command(CARD, strategy="auto")).node_ids[0] == "c"


def test_cluster_without_the_extra_reserves_no_image_workspace():
    state = make_state(nodes={"a": make_node_facts("a")})
    cards = CARD, CARD.model_copy(update={"capabilities": None})
    vision, text = (choose_plan(state, make_place_command(card)) for card in cards)
    assert vision.shards == text.shards


def test_rescheduling_keeps_image_input():
    nodes = {name: make_node_facts(name, engines=("mlx", "mlx-embedding")) for name in "ab"}
    lost = choose_plan(make_state(nodes=nodes), make_place_command(CARD, min_nodes=2)).to_instance("x-1")
    del nodes[lost.node_ids[0]]
    plan = plan_rescheduling(make_state(nodes={**nodes, "c": make_node_facts("c")}), lost, allow_download=True)
    assert plan.node_ids[0] == lost.node_ids[1]
