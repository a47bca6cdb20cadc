"""Placement of GGUF models with real dimensions on invented machines."""

import pytest

from exo_cli.engine.core.errors import InfeasibleError, Rejection
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.placement import choose_plan, explain_plan, plan_placement
from exo_cli.engine.core.placement.checkpoint_memory import MAX_CHECKPOINTS
from exo_cli.engine.core.placement.gguf_memory import GgufMemory
from exo_cli.engine.core.placement.ledger import Ledger, find_overcommitments
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.instances import plan_with_evictions
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.builders import make_state
from tests.support.machines import (
    DEVICE_MARGIN_BYTES,
    GIB,
    MIB,
    make_card_device,
    make_machine,
    make_unified_machine,
    plan_real_model,
    resolve_real_model,
)
from tests.support.real_width_ggufs import read_real_width_model
from tests.support.tiers import sample_first

MACHINES = {
    "12+64": make_machine("a", 64, make_card_device(12)),
    "8+32": make_machine("a", 32, make_card_device(8)),
    "24+32": make_machine("a", 32, make_card_device(24)),
    "two cards": make_machine("a", 64, make_card_device(12), make_card_device(16, 1)),
    "mac": make_unified_machine("a", 32, 24),
    "unified": make_unified_machine("a", 128, 96, "vulkan"),
    "cpu": make_machine("a", 64),
}


def state_of(machine, instances=()):
    return make_state(nodes={"a": MACHINES[machine] if isinstance(machine, str) else machine}, instances=instances)


def place(machine, name, **options):
    plan = plan_real_model(state_of(machine), name, **options)
    assert not isinstance(plan, Rejection), plan.reason
    return plan.to_instance(name)


def count_gpu_layers(instance):
    return {each.device_id: each.n_layers for each in instance.shards[0].devices}


@pytest.mark.parametrize("machine", sample_first(MACHINES))
@pytest.mark.parametrize("name", sample_first(["qwen3-30b-a3b", "gemma4-31b", "gemma4-26b-a4b", "qwen3.6-27b"]))
@pytest.mark.sweep(9)
def test_model_gets_the_context_of_an_agent_within_every_pool(machine, name):
    instance = place(machine, name)
    assert instance.engine == "llamacpp"
    assert instance.context_tokens >= 32768
    assert bool(instance.shards[0].devices) == (machine != "cpu")
    assert not find_overcommitments(state_of(machine), instance)


@pytest.mark.parametrize(
    ("machine", "name", "batch_tokens"),
    [("unified", "gemma4-31b", 1120), ("unified", "gemma4-e4b", 512), ("12+64", "gemma4-31b", 512)],
)
def test_batch_holds_a_whole_image_if_there_is_room(machine, name, batch_tokens):
    command = PlaceInstance(model_card=load_catalog()[name].gguf_card, engine="llamacpp", context_tokens=8192)
    assert choose_plan(state_of(machine), command).shards[0].offload.batch_tokens == batch_tokens


def test_card_holds_all_dense_weights_and_as_many_experts_as_fit():
    instance = place("12+64", "qwen3-30b-a3b")
    shard, expert_bytes = instance.shards[0], max(each.expert_bytes for each in instance.model_card.gguf_layout.specs)
    assert count_gpu_layers(instance) == {"gpu0": 48 + 1}
    in_ram = shard.offload.cpu_expert_layers
    assert in_ram == tuple(range(len(in_ram)))
    assert 0 < len(in_ram) < 48
    left = Ledger(state_of("12+64", [instance])).device("a", MACHINES["12+64"].devices[0]).usable_bytes
    assert left < expert_bytes


@pytest.mark.parametrize(
    ("machine", "name", "batch_tokens"),
    [
        ("12+64", "qwen3.6-35b-a3b", 2048),
        (make_machine("a", 64, make_card_device(17)), "qwen3-30b-a3b", 2048),
        (make_machine("a", 64, make_card_device(21.5)), "qwen3-30b-a3b", 512),  # Few experts are in RAM.
        (make_machine("a", 18, make_card_device(12)), "qwen3-30b-a3b", 1024),  # The prompt cache needs the RAM.
        (make_unified_machine("a", 64, 12, "vulkan"), "qwen3-30b-a3b", 512),
    ],
)
def test_batch_grows_if_many_experts_are_in_ram_beside_a_card(machine, name, batch_tokens):
    instance = place(machine, name, context_tokens=32768)
    plan = instance.shards[0].offload
    assert plan.cpu_expert_layers
    assert plan.prompt_cache_bytes
    assert plan.batch_tokens == batch_tokens
    assert count_gpu_layers(instance) == {"gpu0": instance.model_card.n_layers + 1}


@pytest.mark.parametrize(
    ("machine", "name"), [("cpu", "qwen3-8b"), ("12+64", "qwen3-30b-a3b"), ("24+32", "qwen3.6-27b")]
)
def test_lookup_is_the_default(machine, name):
    assert place(machine, name, context_tokens=8192).effective_draft == "lookup"
    assert place(machine, name, context_tokens=8192, draft="none").effective_draft == "none"


def test_only_sampled_positions_are_charged_for_logits():
    """llama.cpp reports a compute buffer of 368 MiB for this model, batch and context."""
    card = with_gguf_layout(*read_real_width_model("qwen3.6-35b-a3b"))
    whole_batch, limited = (GgufMemory(card, 16384, 1, 2048, max_logit_rows=rows) for rows in (None, 13))
    assert 368 * MIB < limited.compute_bytes(has_head=True) < 600 * MIB
    assert whole_batch.compute_bytes(has_head=True) > 4 * 2048 * card.vocab_size


@pytest.mark.long
def test_sliding_window_layers_are_charged_only_their_window():
    on_card = place(make_machine("a", 64, make_card_device(26)), "gemma4-31b", context_tokens=65536)
    layers = on_card.model_card.gguf_layout.layers
    assert [(layer.kv_size, layer.window) for layer in layers[4:6]] == [(2 * 16 * 256, 1024), (2 * 4 * 512, None)]
    assert count_gpu_layers(on_card) == {"gpu0": 60 + 1}
    assert on_card.shards[0].devices[0].memory_bytes - on_card.model_card.storage_bytes < 8e9


def test_spare_ram_is_reserved_for_more_checkpoints():
    def plan(ram_gib):
        machine = make_machine("a", ram_gib, make_card_device(12))
        instance = place(machine, "qwen4-35b-a3b", context_tokens=65536)
        [shard] = instance.shards
        memory = GgufMemory.for_plan(instance, instance.model_card, shard.offload)
        checkpoints_bytes = shard.offload.n_slots * shard.offload.n_checkpoints * memory.checkpoint_bytes(65536)
        ram_bytes = shard.memory_bytes - shard.devices[0].memory_bytes
        assert checkpoints_bytes + shard.offload.prompt_cache_bytes < ram_bytes < ram_gib * GIB
        return shard.offload.n_checkpoints

    assert 3 <= plan(32) < 16 <= plan(64) < plan(256) == MAX_CHECKPOINTS


def test_default_context_does_not_push_layers_off_the_gpu():
    instance = place("8+32", "qwen3-8b")
    assert count_gpu_layers(instance) == {"gpu0": 36 + 1}
    assert 8192 <= instance.context_tokens < 32768
    assert count_gpu_layers(place("8+32", "qwen3-8b", context_tokens=32768))["gpu0"] < 36
    assert place("8+32", "qwen3-8b", kv_bits=4).context_tokens == 32768


@pytest.mark.long
def test_concurrency_never_displaces_weights():
    tight, roomy = (place(machine, "gpt-oss-20b").shards[0].offload for machine in ("12+64", "24+32"))
    assert (tight.n_slots, tight.cache_tokens) == (1, 32768)
    assert (roomy.n_slots, roomy.cache_tokens, roomy.cpu_expert_layers) == (8, 2 * 32768, ())


@pytest.mark.long
def test_second_card_is_used_only_when_the_first_is_full():
    assert count_gpu_layers(place("two cards", "qwen3-8b")) == {"gpu1": 36 + 1}
    layers = count_gpu_layers(place("two cards", "qwen3.6-27b"))
    assert list(layers) == ["gpu0", "gpu1"]
    assert sum(layers.values()) == 64 + 1


@pytest.mark.long
def test_integrated_gpu_is_not_added_to_a_card():
    integrated = make_card_device(30, 1, backend="vulkan", shares_ram=True)
    assert list(count_gpu_layers(place(make_machine("a", 64, make_card_device(12), integrated), "qwen3-32b"))) == [
        "gpu0"
    ]


@pytest.mark.long
def test_gpu_that_shares_the_ram_adds_no_memory():
    rejection = plan_real_model(state_of("unified"), "qwen3-235b-a22b")
    assert rejection.details["usable_bytes"]["a"] < 128 * GIB
    assert rejection.details["missing_bytes"] > 0


@pytest.mark.long
def test_limits_cap_a_device_and_the_node():
    capped = make_machine("a", 64, make_card_device(24, max_memory_bytes=6 * GIB))
    assert 5 * GIB < place(capped, "qwen3-30b-a3b").shards[0].devices[0].memory_bytes <= 6 * GIB
    limited = make_machine("a", 64, make_card_device(12), max_memory_bytes=16 * GIB)
    assert "--max-memory" in plan_real_model(state_of(limited), "qwen3-30b-a3b").reason


def test_cpu_gets_the_full_batch_only_with_memory_to_spare():
    def plan(max_memory_bytes=None):
        machine = make_machine("a", 64, max_memory_bytes=max_memory_bytes)
        return place(machine, "qwen3-8b", context_tokens=2048).shards[0]

    roomy = plan()
    small = place(make_machine("a", 64), "qwen3-8b", context_tokens=2048, batch_tokens=96).shards[0]
    tight = plan(small.memory_bytes * 4 // 3 + MIB)
    assert (roomy.offload.batch_tokens, tight.offload.batch_tokens) == (512, 96)
    assert tight.offload.n_slots == roomy.offload.n_slots


def test_card_too_small_for_the_output_head_stays_unused():
    instance = place(
        make_machine("a", 64, make_card_device(12, max_memory_bytes=DEVICE_MARGIN_BYTES + MIB)), "qwen3-8b"
    )
    assert (instance.shards[0].devices, instance.shards[0].offload.batch_tokens) == ((), 512)


@pytest.mark.parametrize("machine", sample_first(["12+64", "mac"]))
def test_experts_stay_on_disk_only_on_request(machine):
    rejection = plan_real_model(state_of(machine), "qwen3-235b-a22b")
    assert rejection.hint.endswith("--mmap-experts")
    assert "much slower" in rejection.reason
    instance = place(machine, "qwen3-235b-a22b", mmap_experts=True)
    shard = instance.shards[0]
    assert shard.memory_bytes + shard.offload.mapped_bytes > instance.model_card.storage_bytes
    assert not find_overcommitments(state_of(machine), instance)
    assert place(machine, "gpt-oss-20b", mmap_experts=True).shards[0].offload.mapped_bytes == 0


@pytest.mark.parametrize(
    ("name", "engine", "reason"), [("qwen3-8b", "auto", "not a mixture"), ("qwen3-30b-a3b", "mlx", "llamacpp engine")]
)
@pytest.mark.parametrize("option", ["mmap_experts", "expert_cache"])
def test_expert_options_are_refused_where_they_would_do_nothing(name, engine, reason, option):
    with pytest.raises(InfeasibleError, match=reason) as raised:
        resolve_real_model(state_of("12+64"), name, engine=engine, **{option: True})
    assert "expert" not in raised.value.hints[0]


def test_expert_cache_takes_the_room_of_the_experts_on_the_card():
    options = {"context_tokens": 16384, "batch_tokens": 2048}
    [plain], [cached] = (place("12+64", "qwen3-30b-a3b", **options, expert_cache=on).shards for on in (None, True))
    assert len(cached.offload.cpu_expert_layers) == 48
    assert cached.devices[0].memory_bytes >= plain.devices[0].memory_bytes
    assert cached.memory_bytes - plain.memory_bytes == cached.offload.expert_cache_bytes > 0


@pytest.mark.long
def test_engine_that_fits_is_taken():
    only_mlx_has_card = make_machine("a", 64, make_card_device(12, runs_mlx=True, llamacpp_name=None))
    small, large = (place(only_mlx_has_card, name) for name in ("qwen3-8b", "qwen3-30b-a3b"))
    assert (small.engine, list(count_gpu_layers(small))) == ("mlx", ["gpu0"])
    assert (large.engine, large.shards[0].devices) == ("llamacpp", ())
    two_macs = make_state(nodes={name: make_unified_machine(name, 20, 15) for name in "ab"})
    plan = plan_real_model(two_macs, "qwen3-32b")
    assert (plan.problem.command.engine, len(plan.shards)) == ("mlx", 2)


@pytest.mark.long
def test_faster_node_wins_unless_the_user_lists_the_other_first():
    state = make_state(
        nodes={"pc": make_machine("pc", 128, make_card_device(12)), "mac": make_unified_machine("mac", 48, 36)}
    )
    assert plan_real_model(state, "qwen3-30b-a3b").node_ids == ("mac",)
    assert plan_real_model(state, "qwen3-30b-a3b", strategy="auto").node_ids == ("mac",)
    assert plan_real_model(state, "qwen3-30b-a3b", nodes=("pc", "mac")).node_ids == ("pc",)


def list_evictions(state, command):
    [idle] = state.instances.values()
    state.runners = make_state(runners=dict.fromkeys(idle.runner_ids, "Ready")).runners
    return plan_with_evictions(state, command.model_copy(update={"evict": True}))[0]


@pytest.mark.long
def test_idle_model_is_evicted_from_the_card_although_the_ram_has_room():
    idle = place("12+64", "qwen3-8b")
    state = state_of("12+64", [idle])
    command = resolve_real_model(state, "gemma3-12b", context_tokens=8192)
    assert not plan_placement(state, command).missing_bytes
    assert list_evictions(state, command) == (idle,)
    roomy = state_of(make_machine("a", 64, make_card_device(48)), [idle])
    assert list_evictions(roomy, command) == ()


@pytest.mark.long
def test_dry_run_divides_the_layers_and_bytes_among_the_pools():
    plan = plan_real_model(state_of("two cards"), "gpt-oss-120b")
    [node] = explain_plan(plan).memory
    assert [pool.device_id for pool in node.pools] == ["gpu0", "gpu1", None]
    assert sum(pool.needed_bytes for pool in node.pools) == node.needed_bytes
    assert sum(pool.usable_bytes for pool in node.pools) == node.usable_bytes
    assert sum(pool.n_layers for pool in node.pools) == sum(pool.n_expert_layers for pool in node.pools) == 36
    assert node.pools[-1].n_expert_layers == len(plan.shards[0].offload.cpu_expert_layers) > 0


@pytest.mark.parametrize("name", ["qwen3-32b", "qwen3-30b-a3b"])
def test_split_over_gpus_beats_one_node_with_layers_in_ram(name):
    plan = plan_real_model(make_state(nodes={key: make_unified_machine(key, 24, 16) for key in "ab"}), name)
    assert (plan.problem.command.engine, plan.gpu_fraction) == ("mlx", 1)


def test_engine_with_room_for_only_a_few_tokens_is_not_taken():
    instance = place(make_machine("a", 64, make_card_device(24, runs_mlx=True, llamacpp_name=None)), "qwen3-32b")
    assert (instance.engine, instance.context_tokens) == ("llamacpp", 32768)


def test_default_context_neither_leaves_the_gpu_nor_pages_experts():
    assert place(make_unified_machine("a", 24, 16), "qwen3-32b", engine="llamacpp").shards[0].devices
    assert place(make_machine("a", 24), "qwen3-30b-a3b", mmap_experts=True).shards[0].offload.mapped_bytes == 0


def test_mapped_model_uses_a_card_but_not_metal():
    on_pc, on_mac = (place(machine, "qwen3-235b-a22b", mmap_experts=True) for machine in ("12+64", "mac"))
    assert (bool(on_pc.shards[0].devices), bool(on_mac.shards[0].devices)) == (True, False)


def test_limit_that_only_the_cpu_can_meet_is_met_there():
    machine = make_machine("a", 64, make_card_device(24), max_memory_bytes=13 * GIB // 2)
    assert place(machine, "qwen3-8b", engine="llamacpp", context_tokens=8192).shards[0].devices == ()


def test_card_of_an_older_release_is_planned_in_ram():
    card, _ = read_real_width_model("qwen3-30b-a3b")
    plan = plan_placement(state_of("12+64"), PlaceInstance(model_card=card, engine="llamacpp"))
    assert (plan.shards[0].devices, plan.shards[0].offload) == ((), None)
