"""The default expert cache of a mixture that exceeds its card."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.gguf_memory import GgufMemory
from exo_cli.engine.core.placement.ledger import find_overcommitments
from exo_cli.engine.core.placement.offload import MachineBudget, Settings, count_margin_bytes, plan_stage
from exo_cli.engine.core.placement.proposers.expert_cache import estimate_step_seconds, has_expert_cache
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.tuning import list_trial_values
from exo_cli.engine.inference.llamacpp.settings import plan_settings, server_arguments
from tests.support.builders import make_state
from tests.support.machines import make_card_device, make_machine
from tests.support.real_width_ggufs import read_real_width_model

QWEN4 = "qwen4-35b-a3b"


def plan(name=QWEN4, *, cards=(12,), ram_gib=64, backend="cuda", is_recent=True, context_tokens=32768, **options):
    devices = [make_card_device(gib, index).model_copy(update={"backend": backend}) for index, gib in enumerate(cards)]
    build = {"caches_experts_in_graph": is_recent}
    state = make_state(nodes={"a": make_machine("a", ram_gib, *devices).model_copy(update=build)})
    card = with_gguf_layout(*read_real_width_model(name))
    return choose_plan(
        state, PlaceInstance(model_card=card, engine="llamacpp", context_tokens=context_tokens, **options)
    )


@pytest.mark.parametrize("context_tokens", [32768, 131072])
def test_12_gb_card_gets_the_cache_pinned_ram_a_large_batch_and_the_head(context_tokens, tmp_path):
    instance = plan(context_tokens=context_tokens).to_instance("x")
    [shard] = instance.shards
    assert shard.offload.cpu_expert_layers == tuple(range(40))  # The head is layer 40.
    assert shard.offload.batch_tokens >= 1024
    assert shard.offload.defaults_to_mtp
    assert shard.offload.prompt_cache_bytes
    arguments = " ".join(server_arguments(plan_settings(instance, shard, tmp_path)))
    assert f"--moe-cache-mib {shard.offload.expert_cache_bytes >> 20} " in arguments
    assert "--load-mode none" in arguments
    assert "--spec-draft-n-ubatch 512 " in arguments


def test_head_that_does_not_draft_leaves_its_room_to_the_cache():
    assert plan(draft="none").shards[0].offload.cpu_expert_layers == tuple(range(41))


@pytest.mark.parametrize(
    "case",
    [
        {"ram_gib": 24},
        {"ram_gib": 30},
        {"is_recent": False},
        {"backend": "vulkan"},
        {"cards": (12, 12)},
        {"expert_cache": False},
    ],
    ids=str,
)
def test_layers_stay_fixed(case):
    offload = plan(**case).shards[0].offload
    assert not offload.expert_cache_bytes
    assert 0 < len(offload.cpu_expert_layers) < 40


def test_looped_mixture_has_no_cache_because_the_cpu_prefills_its_experts():
    assert not has_expert_cache(plan("inkling2-mini"))


def test_mixture_that_fits_has_no_cache():
    assert plan(cards=(48,)).gpu_fraction == 1


@pytest.mark.parametrize(("expert_cache", "trial"), [(None, False), (True, False), (False, True)])
def test_tuning_tries_the_opposite(expert_cache, trial):
    placed = plan(expert_cache=expert_cache)
    assert list_trial_values(placed.problem.state, placed.to_instance("x"), "expert_cache") == [trial]


def test_predicted_decode_is_near_the_arithmetic_for_an_rtx_4070():
    """At 428 GB/s on the card, 50 in RAM and 27 over PCIe, the cache decodes 1.3 to 1.6 times as fast."""
    cached, fixed = (plan(draft="none", expert_cache=value) for value in (None, False))
    gain = cached.problem.speed.tokens_per_second(cached.shards) / fixed.problem.speed.tokens_per_second(fixed.shards)
    assert 1.3 < gain < 2.2  # The assumed RAM is slower.


@pytest.mark.long
@settings(max_examples=60)
@given(
    name=st.sampled_from([QWEN4, "qwen3-30b-a3b", "gpt-oss-120b", "gemma4-26b-a4b", "nemochonk-nano"]),
    card_gib=st.integers(4, 32),
    ram_gib=st.integers(8, 72),
    context_tokens=st.sampled_from([2048, 32768, 131072]),
    kv_bits=st.sampled_from([None, 8]),
)
def test_default_never_loses_a_model_its_speed_or_its_prompt_cache(name, card_gib, ram_gib, context_tokens, kv_bits):
    options = {"cards": (card_gib,), "ram_gib": ram_gib, "context_tokens": context_tokens, "kv_bits": kv_bits}
    default, fixed = (plan(name, **options, expert_cache=value) for value in (None, False))
    assert isinstance(default, Rejection) == isinstance(fixed, Rejection)
    if isinstance(default, Rejection) or not has_expert_cache(default):
        return
    assert not find_overcommitments(default.problem.state, default.to_instance("x"))
    assert estimate_step_seconds(default) <= 1.15 * estimate_step_seconds(fixed)  # A head may take that much.
    assert default.shards[0].offload.prompt_cache_bytes
    assert default.shards[0].offload.defaults_to_mtp >= fixed.shards[0].offload.defaults_to_mtp


@pytest.mark.parametrize(
    ("device", "measured_mib"),
    [({}, 1149), ({"compute_capability": (6, 1)}, 2178), ({"backend": "rocm"}, 2178)],
    ids=["row lists", "Pascal", "ROCm"],
)
def test_long_context_has_room_for_the_scores_and_mask_of_its_blocks(device, measured_mib):
    """The compute buffers are those of llama.cpp b13520 with row lists and without, for experts in RAM."""
    card = with_gguf_layout(*read_real_width_model(QWEN4))
    command = PlaceInstance(model_card=card, engine="llamacpp", draft="none")
    gpu = make_card_device(24, **device)
    budget = MachineBudget(64 << 30, [(gpu, gpu.free_bytes)], limits_logits=True)
    settings = Settings(n_contexts=1, n_slots=4, gpu_batch_tokens=2048, caches_experts=True)
    offload = plan_stage(command, 262144, settings, budget)
    memory = GgufMemory(card, 262144, n_slots=4, batch_tokens=2048)
    layer_bytes = sum(layer.dense_bytes + memory.cache_bytes(layer) for layer in memory.layout.layers)
    other_bytes = layer_bytes + memory.layout.output_bytes + offload.plan.expert_cache_bytes + count_margin_bytes(gpu)
    assert 1 <= (offload.devices[0].memory_bytes - other_bytes) / (measured_mib << 20) < 1.75
