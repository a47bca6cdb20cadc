"""Which splits placement accepts, given only config.json."""

import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.sharding import tensor_parallel_sizes
from exo_cli.engine.core.models.split_report import SplitReport
from exo_cli.engine.core.placement.proposers.single_pool import validate_sharding
from exo_cli.engine.core.protocol.commands import PlaceInstance
from tests.support.tiny_architectures import ALL_CONFIGS, CONFIGS


def validate(card, strategy, n_nodes):
    return validate_sharding(PlaceInstance.model_construct(model_card=card, engine="mlx"), strategy, n_nodes)


def make_card(name):
    return card_from_config("a/b", ALL_CONFIGS[name], 1 << 20)


@pytest.mark.parametrize("name", CONFIGS)
def test_supported_splits_are_accepted(name):
    assert validate(make_card(name), "pipeline", 3) is None
    assert (validate(make_card(name), "tensor", 2) is None) == (name not in {"gemma4", "nemotron_h", "qwen3_next"})


def test_split_report_limits_only_pipelines():
    refused, limited = (
        report.apply(make_card("glm_moe_dsa")) for report in (SplitReport(refusal="no"), SplitReport(cuts=(2,)))
    )
    assert validate(refused, "pipeline", 2).endswith("cannot be split by layer: no")
    assert "at most 2 nodes" in validate(limited, "pipeline", 3)
    assert (
        validate(refused, "pipeline", 1) is validate(refused, "tensor", 2) is validate(limited, "pipeline", 2) is None
    )


@pytest.mark.parametrize(
    ("family", "reason"), [("gemma4", "its layers share KV caches"), ("gpt2", "does not support pipeline sharding")]
)
def test_logged_refusals_keep_their_reason(family, reason):
    card = make_card("gemma4").model_copy(update={"family": family})
    assert validate(card, "pipeline", 2) is None
    assert reason in validate(card.model_copy(update={"splittable": False}), "pipeline", 2)


@pytest.mark.parametrize(
    ("name", "strategy", "n_nodes", "reason"),
    [
        ("nemotron_h", "tensor", 2, "does not support tensor sharding"),
        ("step3p5", "tensor", 5, "too few heads or quantization groups for 5 nodes (at most 4)"),
    ],
)
def test_unsupported_split_is_refused_but_one_node_is_not(name, strategy, n_nodes, reason):
    assert reason in validate(make_card(name), strategy, n_nodes)
    assert validate(make_card(name), "pipeline", 1) is None


def test_model_code_prevents_splitting_but_tokenizer_code_does_not():
    for extra, expected in (({}, None), ({"model_file": "m.py"}, "a/b cannot be split, because it runs remote code")):
        assert (
            validate(card_from_config("a/b", CONFIGS["kimi_k2"] | extra, 1, own_code=True), "pipeline", 2) == expected
        )


@pytest.mark.parametrize(("name", "is_accepted"), [("llama", True), ("deepseek_v3", False)])
def test_released_cards_keep_their_decision(name, is_accepted):
    card = make_card(name).model_copy(update={"splittable": None, "tensor_sizes": None})
    assert (validate(card, "pipeline", 2) is None) == is_accepted


@pytest.mark.parametrize(
    ("name", "overrides", "sizes"),
    [
        ("deepseek_v3", {}, (2, 3, 4)),
        ("deepseek_v3", {"quantization": {"group_size": 32}}, (2,)),
        ("deepseek_v3", {"quantization": {"group_size": 32}, "v_head_dim": 24}, ()),
        ("llama", {"quantization": {"group_size": 32, "model.layers.1.self_attn.o_proj": {"group_size": 128}}}, ()),
        ("qwen3_5", {}, (2, 3, 4)),
        ("qwen3_5", {"linear_num_value_heads": 2}, (2,)),
        ("step3p5", {"attention_other_setting": {"num_attention_heads": 3, "num_attention_groups": 1}}, (2, 3)),
    ],
)
def test_tensor_sizes_are_limited_by_heads_and_quantization_groups(name, overrides, sizes):
    fields = CONFIGS[name].get("text_config", CONFIGS[name])
    assert tensor_parallel_sizes({**fields, **overrides, "model_type": name}) == sizes
