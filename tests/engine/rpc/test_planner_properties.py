"""What the planner promises for any household, catalog model and options, checked through the real handlers.

EXO_TEST_HOUSEHOLDS sets the size of the sweep.
"""

import os
from collections import Counter
from itertools import combinations, permutations
from random import Random

import pytest

from exo_cli.engine.core.errors import InfeasibleError, UsageError
from exo_cli.engine.core.placement import Plan, choose_plan
from exo_cli.engine.core.placement.impairments import list_impairments
from exo_cli.engine.core.placement.workloads import RequestSize
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.placement_request import list_variants, plan_request
from exo_cli.engine.rpc.catalog_names import build_entry_request
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.households import (
    GIB,
    RPC_BUILD,
    make_gpu,
    make_household,
    make_neighbor,
    make_pc,
    make_random_household,
    set_link,
    without_engine,
)
from tests.support.stand_in_node import StandInNode

ENTRIES = [entry for entry in load_catalog().values() if entry.gguf]
OPTIONS = (
    {},
    {},
    {"min_nodes": 2},
    {"context_tokens": 8192},
    {"context_tokens": 8192, "kv_bits": 8},
    {"strategy": "auto"},
    {"strategy": "pipeline"},
    {"strategy": "tensor"},
    {"transport": "tls"},
    {"transport": "tcp"},
    {"engine": "mlx"},
    {"engine": "llamacpp"},
    {"new": True},
    {"draft": "none"},
)
N_HOUSEHOLDS = int(os.environ.get("EXO_TEST_HOUSEHOLDS", "250"))
SEEDS = [
    pytest.param(range(4), id="quick"),
    pytest.param(range(4, 20), id="long", marks=pytest.mark.long),
    pytest.param(
        range(20, N_HOUSEHOLDS),
        id="sweep",
        marks=[pytest.mark.explore, pytest.mark.timeout(1800)],
    ),
]


def draw_case(seed):
    """Return a household, a model that is large for it but not hopeless, and options."""
    rng = Random(seed)
    state = make_random_household(rng)
    total_bytes = sum(node.facts.memory_bytes for node in state.nodes.values())
    entries = [entry for entry in ENTRIES if total_bytes / 12 < entry.storage_bytes < total_bytes]
    options = dict(rng.choice(OPTIONS))
    if rng.random() < 0.2:
        options["nodes"] = rng.sample(list(state.nodes), rng.randint(1, len(state.nodes)))
    return rng, state, rng.choice(entries), options


def build_request(entry, options):
    return build_entry_request(entry, PlaceInstance(model_card=entry.card, **{"engine": "auto"} | options), ())


def try_place(node, entry, **options):
    try:
        return node.place(entry.name, **options)["item"]
    except InfeasibleError, UsageError:
        return None


def list_pinned_plans(state, entry, options):
    """Yield the plans that fit when a user pins the engine and up to three nodes, or the layers of two."""
    for variant in list_variants(state, build_request(entry, options)):
        command, n_layers = variant.command, entry.card.n_layers
        allowed = command.nodes or list(state.nodes)
        pins = [{"nodes": nodes} for size in (1, 2, 3) for nodes in combinations(allowed, size)]
        if command.strategy != "tensor":
            cuts = range(1, n_layers, max(1, n_layers // 5))
            pins += [{"nodes": pair, "layers": (n, n_layers - n)} for pair in permutations(allowed, 2) for n in cuts]
        for pin in [] if variant.error else pins:
            plan = choose_plan(state, command.model_copy(update=pin))
            if isinstance(plan, Plan) and not plan.missing_bytes:
                yield plan


def assert_within_hardware(state):
    """Add up the reservations without the ledger."""
    used, sizes = Counter(), {}
    for shard in (shard for instance in state.instances.values() for shard in instance.shards):
        facts = state.nodes[shard.node_id].facts
        host, devices = facts.host.host_id, {device.device_id: device for device in facts.devices}
        sizes |= {(host, "RAM"): facts.host.free_bytes, (shard.node_id,): facts.max_memory_bytes or 1 << 60}
        used.update({(host, "RAM"): shard.memory_bytes, (shard.node_id,): shard.memory_bytes})
        for part in shard.devices:
            device, own = devices[part.device_id], (shard.node_id, "limit", part.device_id)
            sizes |= {(host, part.device_id): device.free_bytes, own: device.max_memory_bytes or 1 << 60}
            used.update({(host, part.device_id): part.memory_bytes, own: part.memory_bytes})
            used[host, "RAM"] -= 0 if device.shares_ram else part.memory_bytes
    assert not {pool: size for pool, size in used.items() if size > sizes[pool]}


@pytest.mark.long
@pytest.mark.parametrize("seeds", SEEDS)
def test_no_pool_is_overcommitted(seeds):
    n_placed = 0
    for seed in seeds:
        rng, state, entry, options = draw_case(seed)
        for _ in range(3):
            n_placed += bool(try_place(StandInNode(state), entry, **options | {"new": True}))
            assert_within_hardware(state)
            entry = rng.choice([each for each in ENTRIES if each.storage_bytes <= entry.storage_bytes])
    assert n_placed > len(seeds)


@pytest.mark.long
@pytest.mark.parametrize("seeds", SEEDS)
def test_place_refuses_only_what_no_engine_or_format_can_hold(seeds):
    for seed in seeds:
        _, state, entry, options = draw_case(seed)
        if not try_place(StandInNode(state), entry, dry_run=True, **options):
            assert next(list_pinned_plans(state, entry, options), None) is None, seed


def add_memory(rng, state):
    host_id, extra_bytes = rng.choice(list(state.nodes.values())).facts.host.host_id, rng.choice((1, 4, 32)) * GIB
    grows_cards = rng.random() < 0.5

    def grow(item, *fields):
        return item.model_copy(update={field: getattr(item, field) + extra_bytes for field in fields})

    for node_id, node in state.nodes.items():
        if (facts := node.facts).host.host_id == host_id:
            devices = tuple(grow(each, "memory_bytes", "free_bytes") if grows_cards else each for each in facts.devices)
            facts = grow(facts, "memory_bytes").model_copy(update={"host": grow(facts.host, "free_bytes")})
            state.nodes[node_id] = node.model_copy(update={"facts": facts.model_copy(update={"devices": devices})})


def add_node(rng, state):
    """Add a node, on a new host or beside another. Its links are not measured yet."""
    facts = rng.choice(list(make_random_household(rng).nodes.values())).facts
    facts = facts.model_copy(update={"host": facts.host.model_copy(update={"host_id": "added"})})
    if rng.random() < 0.3:
        facts = rng.choice(list(state.nodes.values())).facts
    state.nodes["added"] = make_household(make_neighbor(facts, "added")).nodes["added"]


def heal_link(rng, state):
    if broken := [edge for edge in state.edges.values() if not edge.carries_ring]:
        edge = rng.choice(broken)
        set_link(state, edge.source, edge.sink, is_broken=False, blocked_port=None)


@pytest.mark.long
@pytest.mark.parametrize("seeds", SEEDS)
def test_a_better_cluster_never_turns_a_fit_into_a_refusal(seeds):
    for seed in seeds:
        rng, state, entry, options = draw_case(seed)
        request = build_request(entry, options)
        did_fit = bool(plan_request(state, request))
        for improve in rng.choices((add_memory, add_node, heal_link), k=4):
            if improve is not add_node or "added" not in state.nodes:
                improve(rng, state)
            does_fit = bool(plan_request(state, request))
            assert does_fit >= did_fit, (seed, improve)
            did_fit = does_fit


@pytest.mark.parametrize("seeds", SEEDS)
def test_no_option_moves_a_model_off_gpus_that_could_run_it(seeds):
    for seed in seeds:
        _, state, entry, options = draw_case(seed)
        chosen = plan_request(state, build_request(entry, options))
        if chosen is None or chosen.gpu_fraction == 1:
            continue
        for other in list_pinned_plans(state, entry, options):
            is_sound = not list_impairments(state, other.node_ids) and not other.shards_without_disk
            if is_sound and other.gpu_fraction == 1 and other.context_tokens >= chosen.context_tokens:
                assert chosen.relies_on_gpus, seed
                assert 2 * chosen.expected_seconds < 1.25 * other.expected_seconds, seed


@pytest.mark.parametrize("seeds", SEEDS)
def test_no_estimate_has_a_negative_term(seeds):
    for seed in seeds:
        rng, state, entry, options = draw_case(seed)
        if seed % 2:  # Also cover models that fit one GPU.
            entry, options = rng.choice(ENTRIES), {"engine": "llamacpp", "expert_cache": rng.random() < 0.5}
        if (plan := plan_request(state, build_request(entry, options))) is None:
            continue
        speed = plan.problem.speed
        for shard in plan.shards:
            for has_head in (False, True):
                assert min(speed._count_reads(shard, has_head=has_head)) >= 0, seed
            assert 0 < speed.stage_seconds(shard) <= speed.stage_seconds(shard, has_head=True), seed
        shallow, deep = (speed.estimate(plan.shards, RequestSize(512, 8, depth)) for depth in (0, 4096))
        assert 0 < shallow.prefill_seconds <= deep.prefill_seconds, seed
        assert 0 < shallow.decode_seconds <= deep.decode_seconds, seed


def test_integrated_gpu_is_filled_before_ram_of_the_same_speed():
    gpus = {"card": make_gpu(24, "amd", llamacpp="vulkan"), "apu": make_gpu(64, llamacpp="vulkan", shares_ram=True)}
    nodes = (without_engine(make_pc(name, 128, gpu, llama_rpc=RPC_BUILD), "mlx") for name, gpu in gpus.items())
    plan = plan_request(make_household(*nodes), build_request(load_catalog()["llama3.3-70b-8bit"], {"min_nodes": 2}))
    assert (len(plan.shards), plan.gpu_fraction) == (2, 1)


@pytest.mark.long
@pytest.mark.parametrize("seeds", SEEDS)
def test_fit_dry_run_and_place_agree(seeds):
    for seed in seeds:
        _, state, entry, options = draw_case(seed)
        node = StandInNode(state)
        if not options:
            check_fit_agrees(node, entry)
        if planned := try_place(node, entry, dry_run=True, **options):
            [chosen] = [
                each for each in node.place(entry.name, dry_run=True, all=True, **options)["items"] if each["is_chosen"]
            ]
        placed = try_place(node, entry, **options)
        assert bool(planned) == bool(placed), seed
        if planned:
            keys = "model", "engine", "strategy", "nodes", "context_tokens", "tokens_per_second"
            assert [placed[key] for key in keys] == [planned[key] for key in keys] == [chosen[key] for key in keys], (
                seed
            )
            assert placed.get("reservations") == planned.get("reservations"), seed


def check_fit_agrees(node, entry):
    planned = try_place(node, entry, dry_run=True)
    try:
        [fit] = [item for item in node.fit_models(entry.name)["items"] if item["name"] == entry.name]
    except InfeasibleError:
        fit = {"why_not": "no node can run a model"}
    assert bool(planned) == (fit["why_not"] is None)
    if planned:
        keys = "model", "needed_bytes", "context_tokens", "tokens_per_second"
        assert [fit["n_nodes"], *map(fit.get, keys)] == [len(planned["nodes"]), *map(planned.get, keys)]
