"""Refusals offer the longest context that fits."""

import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement import Plan
from exo_cli.engine.core.placement.memory import estimate_memory
from tests.support.builders import make_card, make_node_facts, make_place_command, make_state
from tests.support.machines import make_card_device, make_machine, plan_real_model, plan_with_advice

CONFIG = {
    "model_type": "llama", "num_hidden_layers": 32, "hidden_size": 4096, "intermediate_size": 14336,
    "num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 128_256, "max_position_embeddings": 131_072,
}  # fmt: skip
CARD = card_from_config("llama", CONFIG, 16 << 30)


def make_cluster(context_tokens, card=CARD):
    """Build a node on which exactly this context fits."""
    size = estimate_memory(card, "mlx", context_tokens).total_bytes(card.n_layers, is_first=True)
    facts = make_node_facts(memory_bytes=0, memory_available_bytes=size)
    return make_state(nodes={"a": facts})


def plan(state, context_tokens, card=CARD, **options):
    return plan_with_advice(state, make_place_command(card, context_tokens=context_tokens, **options))


def test_refusal_offers_longest_context_and_a_cache_that_holds_all():
    rejection = plan(make_cluster(44_032), 65_536)
    assert rejection.reason.endswith("it fits with 44032 tokens of context, or 65536 with --kv-bits 8")
    assert rejection.hint == "exo place llama --context 44032"


def test_each_offer_fits_and_one_step_more_does_not():
    state = make_cluster(20_480)
    offers = plan(state, 131_072).details["nearest"]["contexts"]
    assert [offer["kv_bits"] for offer in offers] == [None, 8, 4]
    for offer in offers:
        assert isinstance(plan(state, **offer), Plan)
        assert isinstance(plan(state, offer["context_tokens"] + 512, kv_bits=offer["kv_bits"]), Rejection)


@pytest.mark.long
def test_offers_fit_on_llamacpp():
    state = make_state(nodes={"a": make_machine("a", 24, make_card_device(4))})
    offers = plan_real_model(state, "qwen3-30b-a3b", context_tokens=131_072).details["nearest"]["contexts"]
    assert [offer["kv_bits"] for offer in offers][:2] == [None, 8]
    assert all(isinstance(plan_real_model(state, "qwen3-30b-a3b", **offer), Plan) for offer in offers)


def test_cache_that_cannot_be_quantized_is_not_offered():
    card = make_card(context_length=100_000)
    assert plan(make_cluster(44_032, card), 65_536, card).reason.endswith("it fits with 44032 tokens of context")


def test_offer_replaces_an_instance_that_is_in_the_way():
    state = make_cluster(44_032)
    instance = plan(state, 8192).to_instance("x")
    state.instances[instance.instance_id] = instance
    assert plan(state, 65_536).hint == f"exo delete {instance.instance_id} && exo place llama --context 44032"
