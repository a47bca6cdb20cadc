"""Placement with per-layer costs, on the dimensions of published models."""

import random

import pytest
from pydantic import ValidationError

from exo_cli.engine.core.cards import ModelCard, card_from_config
from exo_cli.engine.core.models.layout import LayerSpec, ModelLayout
from exo_cli.engine.core.placement import Plan, choose_plan, plan_placement
from exo_cli.engine.core.placement.draft import validate_draft
from exo_cli.engine.core.placement.memory import estimate_memory
from exo_cli.engine.core.placement.runtime_memory import MAX_CHUNK_TOKENS, CacheBudget, FusedPrefill, RuntimeMemory
from exo_cli.engine.core.protocol.commands import PlaceInstance
from tests.support.builders import MIB, make_card, make_node_facts, make_place_command, make_state
from tests.support.households import make_gpu, make_household, make_mac, make_pc
from tests.support.machines import make_card_device, make_machine
from tests.support.published_configs import PUBLISHED_CONFIGS
from tests.support.tiers import sample_first

GIB, CONTEXT = 1 << 30, 131_072
DEEPSEEK, QWEN = "deepseek-ai/DeepSeek-V3", "Qwen/Qwen3.5-27B"


def make_4bit_card(name, storage_bytes=378 * GIB, **overrides):
    quantization = {"bits": 4, "group_size": 64, **overrides}
    return card_from_config(name, {**PUBLISHED_CONFIGS[name], "quantization": quantization}, storage_bytes)


@pytest.mark.parametrize("strategy", ["pipeline", "tensor"])
def test_deepseek_v3_fits_two_macs_at_128k(strategy):
    mac = {"memory_bytes": 256 * GIB, "model_memory_bytes": 230 * GIB, "backends": ("mlx_metal",)}
    state = make_state(nodes={name: make_node_facts(name, **mac) for name in "ab"})
    card, options = make_4bit_card(DEEPSEEK), {"context_tokens": CONTEXT, "strategy": strategy}
    plan = plan_placement(state, make_place_command(card, **options))
    assert isinstance(plan, Plan), plan
    assert (plan.context_tokens, len(plan.shards)) == (CONTEXT, 2)
    old_card = card.model_copy(update={"layout": None})
    assert choose_plan(state, make_place_command(old_card, **options)).missing_bytes > 100 * GIB


@pytest.mark.parametrize(
    ("name", "shares", "gigabytes"),
    [(DEEPSEEK, [1], [9.2]), (DEEPSEEK, [3, 1], [9.2, 9.2]), (QWEN, [3, 1], [6.56, 2.19])],
)
def test_tensor_parallelism_divides_all_but_latent_caches(name, shares, gigabytes):
    card = make_4bit_card(name)
    first, *others = (
        RuntimeMemory(card, CONTEXT, on_cpu=False, tensor_slice=each) for each in card.tensor_slices(shares)
    )
    budget = CacheBudget(first, [range(card.n_layers)] * len(shares), others)
    assert [size / 1e9 for size in budget.sequence_bytes(CONTEXT)] == pytest.approx(gigabytes, rel=0.01)


@pytest.mark.parametrize("name", sample_first(PUBLISHED_CONFIGS))
@pytest.mark.parametrize("on_cpu", sample_first([False, True]))
@pytest.mark.sweep(19)
def test_every_prefill_chunk_fits_the_workspace(name, on_cpu):
    memory, position = RuntimeMemory(make_4bit_card(name, 16 * GIB), 20_000, on_cpu=on_cpu), 0
    while position < 20_000:
        chunk = memory.fit_chunk(min(MAX_CHUNK_TOKENS, 20_000 - position), position)
        position += chunk
        assert memory.prefill_bytes(chunk, position) <= memory.workspace_bytes


@pytest.mark.parametrize(("name", "chunk_tokens"), [("Qwen/Qwen3-32B", 256), ("zai-org/GLM-4.7-Flash", 512)])
def test_fast_cpu_kernels_halve_the_cache_and_keep_large_chunks(name, chunk_tokens):
    card = make_4bit_card(name, 16 * GIB)
    exact, fast = (RuntimeMemory(card, 32_768, on_cpu=True, fast_kernels=flag) for flag in (False, True))
    spec = card.layout.specs[-1]
    assert exact.cache_bytes(spec, 1000) == 2 * fast.cache_bytes(spec, 1000)
    assert (exact.chunk_tokens, fast.fit_chunk(fast.chunk_tokens, 32_000)) == (64, chunk_tokens)
    assert fast.workspace_bytes < exact.workspace_bytes


def test_one_node_without_fast_kernels_keeps_the_float32_reservation():
    def reserve(*flags):
        sizes = {"memory_bytes": 64 * GIB, "model_memory_bytes": 60 * GIB}
        nodes = {
            name: make_node_facts(name, fast_kernels=flag, **sizes) for name, flag in zip("ab", flags, strict=True)
        }
        command = make_place_command(make_4bit_card("Qwen/Qwen3-32B", 18 * GIB), context_tokens=32_768, min_nodes=2)
        return sum(shard.memory_bytes for shard in plan_placement(make_state(nodes=nodes), command).shards)

    assert reserve(True, True) + 8 * GIB < reserve(True, None) == reserve(None, None)


def test_chunks_shrink_only_where_scores_are_materialized():
    latent, fused = (
        RuntimeMemory(make_4bit_card(name), CONTEXT, on_cpu=False) for name in (DEEPSEEK, "Qwen/Qwen3-32B")
    )
    assert [latent.fit_chunk(2048, position) for position in (0, 128_000)] == [2048, 128]
    assert fused.fit_chunk(2048, 128_000) == 2048


@pytest.mark.parametrize(
    ("capability", "bits", "is_fused"),
    [(None, 32, True), ((8, 0), 4, True), ((12, 0), 32, False), ((7, 5), 4, False)],
)
def test_cuda_stores_scores_before_ampere_and_in_float32(capability, bits, is_fused):
    card = make_4bit_card("Qwen/Qwen3-32B", 18 * GIB).model_copy(update={"bits": bits})
    memory = RuntimeMemory(card, 32_768, on_cpu=False, fused_prefill=FusedPrefill.for_gpu(capability))
    score_bytes = 2 * card.n_heads * MAX_CHUNK_TOKENS * 32_768
    assert (memory.prefill_bytes(MAX_CHUNK_TOKENS, 32_768) < score_bytes) == is_fused
    assert memory.prefill_bytes(memory.fit_chunk(MAX_CHUNK_TOKENS, 30_000), 30_000) <= memory.workspace_bytes


def test_one_card_without_fused_prefill_raises_the_reservation_of_every_rank():
    def reserve(*capabilities):
        cards = [make_card_device(24, runs_mlx=True, compute_capability=each) for each in capabilities]
        nodes = {name: make_machine(name, 64, card) for name, card in zip("ab", cards, strict=True)}
        command = make_place_command(make_4bit_card("Qwen/Qwen3-32B", 18 * GIB), context_tokens=32_768, min_nodes=2)
        return sum(shard.memory_bytes for shard in plan_placement(make_state(nodes=nodes), command).shards)

    assert reserve((8, 6), (8, 6)) + GIB < reserve((8, 6), (7, 5)) == reserve((7, 5), (7, 5))


def test_mlx_reserves_the_context_and_libraries_of_an_nvidia_card():
    def reserve(facts):
        command = make_place_command(make_4bit_card("Qwen/Qwen3-32B", 18 * GIB), context_tokens=4096)
        [shard] = plan_placement(make_household(facts), command).shards
        return shard.devices[0].memory_bytes

    gpu = make_gpu(32, runs_mlx=True).model_copy(update={"cuda_context_bytes": 544 * MIB})
    assert reserve(make_pc("pc", 64, gpu)) - reserve(make_mac("mac", 64)) == (544 + 192) * MIB


def test_budget_is_limited_by_the_fullest_rank():
    budget = CacheBudget(RuntimeMemory(make_4bit_card(QWEN), 8192, on_cpu=False), [range(3), range(3, 64)])
    assert budget.excess_bytes([8192], 3) == 0
    assert budget.excess_bytes([8192] * 3, 0) > 0, "only rank 1 has attention layers"
    assert budget.excess_bytes([10] * 6, 0) == budget.sequence_bytes(10)[0], "rank 0 has room for five states"


def test_mixed_quantization_moves_bytes_to_the_wider_layers():
    overrides = {f"model.layers.1.mlp.{name}_proj": {"bits": 8} for name in ("gate", "up", "down")}
    layers = make_4bit_card("Qwen/Qwen3-32B", **overrides).layout.layers
    mlp, attention = 3 * 25600, (2 * 64 + 2 * 8) * 128
    expected = (8.5 * mlp + 4.5 * attention) / (4.5 * (mlp + attention))
    assert layers[1].weight_bytes / layers[0].weight_bytes == pytest.approx(expected)


@pytest.mark.long
def test_shards_reserve_the_weights_of_their_own_layers():
    rng = random.Random(0)
    for _ in range(200):
        sizes = [rng.choice((1, 40, 300)) * MIB for _ in range(rng.randint(4, 12))]
        layout = ModelLayout.from_layers([LayerSpec(weight_bytes=size) for size in sizes])
        card = make_card(n_layers=len(sizes), storage_bytes=sum(sizes), layout=layout)
        nodes = {name: make_node_facts(name, memory_bytes=rng.randint(250, 1500) * MIB) for name in "abc"}
        plan, cost = choose_plan(make_state(nodes=nodes), make_place_command(card)), estimate_memory(card, "mlx", 512)
        for rank, shard in enumerate(plan.shards):
            overhead = cost.total_bytes(0, is_first=rank == 0)
            assert shard.memory_bytes == overhead + sum(sizes[index] for index in shard.layers)
        spare = [node.usable_bytes - cost.total_bytes(0, is_first=True) for node in plan.problem.memory.values()]
        if max(spare) >= sum(sizes) or sum(size // max(sizes) for size in spare) >= len(sizes):
            assert plan.missing_bytes == 0


@pytest.mark.parametrize("name", sample_first(PUBLISHED_CONFIGS))
def test_malformed_config_gives_a_card_or_a_value_error(name):
    config, rng = PUBLISHED_CONFIGS[name], random.Random(name)
    fields = {**config.get("text_config", config), "model_type": config["model_type"]}
    for key in fields:
        try:
            card = card_from_config(name, {**fields, key: rng.choice((None, -1, 0, "x", [[]], {}, 1 << 70))}, GIB)
        except ValueError:
            continue
        assert estimate_memory(card, "mlx", 512).total_bytes(card.n_layers, is_first=True) > GIB


@pytest.mark.parametrize("pattern", [(0,), (0, 1)])
def test_layout_must_describe_every_layer(pattern):
    fields = make_card(n_layers=2).model_dump()
    with pytest.raises(ValidationError):
        ModelCard.model_validate({**fields, "layout": {"specs": [{"weight_bytes": 1}], "pattern": pattern}})


def test_only_a_recurrent_model_that_speculates_reserves_a_snapshot():
    def count_states(card, draft):
        memory = RuntimeMemory(card, 8192, on_cpu=False, options=PlaceInstance(model_card=card, draft=draft))
        spec = card.layout.layers[0]
        return memory.reserved_cache_bytes(spec) / memory.checkpoint_bytes(spec)

    assert [count_states(make_4bit_card(QWEN), draft) for draft in (None, "lookup", "none")] == [5, 5, 4]
    assert count_states(make_4bit_card("openai/gpt-oss-120b"), "lookup") == 4


def test_an_mtp_head_is_reserved_unquantized_and_refused_without_a_drafter():
    card = make_4bit_card(QWEN)
    layer_bytes = max(spec.weight_bytes for spec in card.layout.specs)
    state = make_state(nodes={"a": make_node_facts("a", memory_bytes=64 * GIB)})
    commands = (make_place_command(card, context_tokens=1024, draft=draft) for draft in ("lookup", "mtp"))
    plain, drafted = (choose_plan(state, command).shards[0].memory_bytes for command in commands)
    assert 3 * layer_bytes < drafted - plain < 8 * layer_bytes
    assert validate_draft(card, "mtp", "mlx") is None
    assert "has architecture 'gpt_oss'" in validate_draft(make_4bit_card("openai/gpt-oss-120b"), "mtp", "mlx")


def test_a_gpu_node_does_not_change_the_reservations_of_a_tensor_split_on_cpus():
    cpus = {name: make_node_facts(name, memory_bytes=64 * GIB, fast_kernels=True) for name in "ab"}
    mac = make_node_facts("c", backends=("mlx_metal",))
    command = make_place_command(make_4bit_card(QWEN, 16 * GIB), strategy="tensor")
    alone, beside_gpu = (choose_plan(make_state(nodes=nodes), command) for nodes in (cpus, {**cpus, "c": mac}))
    assert alone.shards == beside_gpu.shards
