"""Property tests of placement over random topologies, memory sizes and model cards."""

from itertools import combinations, permutations
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.devices import Host
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.ledger import find_overcommitments
from exo_cli.engine.core.placement.memory import estimate_memory
from exo_cli.engine.core.topology import Edge
from tests.support.builders import (
    MIB,
    make_card,
    make_download,
    make_node_facts,
    make_place_command,
    make_state,
    node_memory,
)
from tests.support.households import make_client, make_gpu, make_mac, make_pc
from tests.support.tiers import sample, sample_first


def make_llama_card(n_layers, layer_mib, context_length, n_kv_heads, bits):
    config = {
        "model_type": "llama", "num_hidden_layers": n_layers, "hidden_size": 1024, "intermediate_size": 4096,
        "num_attention_heads": 8, "num_key_value_heads": n_kv_heads, "vocab_size": 1000,
        "max_position_embeddings": context_length, "quantization": bits and {"bits": bits},
    }  # fmt: skip
    return card_from_config("tiny", config, (4 + n_layers * layer_mib) * MIB)


CARDS = st.builds(
    make_llama_card,
    st.integers(1, 200),
    st.integers(1, 400),
    st.integers(1, 100_000),
    st.sampled_from([1, 2, 8]),
    st.sampled_from([None, 4, 8]),
)
MACHINES = st.sampled_from(
    [
        make_pc,
        make_mac,
        make_client,
        lambda name, gib: make_pc(name, gib, fast_kernels=None),
        lambda name, gib: make_pc(name, gib, make_gpu(12, runs_mlx=True)),
    ]
)


@st.composite
def clusters(draw, max_nodes=100):
    """Draw a cluster in which some hosts have several nodes, and a few links are broken."""
    hosts = draw(st.lists(st.tuples(MACHINES, st.integers(3, 64), st.booleans()), min_size=1, max_size=max_nodes))
    nodes, facts = {}, None
    for index, (make_machine, gib, is_neighbor) in enumerate(hosts):
        nodes[f"n{index}"] = facts = facts if facts and is_neighbor else make_machine(f"n{index}", gib)
    state, names = make_state(nodes=nodes), st.sampled_from([*nodes])
    state.edges = break_links(pair for pair in draw(st.sets(st.tuples(names, names), max_size=8)) if len({*pair}) > 1)
    for node_id in draw(st.sets(names, max_size=3)):
        state.downloads[node_id] = {"tiny": make_download(node_id)}
    return state


def break_links(pairs):
    return {f"{a} {b}": Edge(source=a, sink=b, address="x:1", is_broken=True) for a, b in pairs}


def is_connected(state, node_ids):
    return not any(f"{a} {b}" in state.edges for a, b in permutations(node_ids, 2))


def make_bare_node(name, size_bytes):
    """Build a node with exactly this budget."""
    return make_node_facts(name, memory_bytes=0, memory_available_bytes=size_bytes)


REQUESTS = st.builds(
    make_place_command,
    CARDS,
    min_nodes=st.integers(1, 3),
    context_tokens=st.none() | st.integers(1, 50_000),
    force=st.booleans(),
)


def make_property_test(check, *strategies, examples):
    """Wrap `check` in a Hypothesis test with the given number of examples."""
    return settings(max_examples=examples, deadline=None)(given(*strategies)(check))


def check_plan_is_valid_and_deterministic(state, request):
    plan = choose_plan(state, request)
    if isinstance(plan, Rejection):
        assert plan.hint
        return
    card = request.model_card
    assert [layer for shard in plan.shards for layer in shard.layers] == list(range(card.n_layers))
    assert all(shard.layers for shard in plan.shards)
    names = [shard.node_id for shard in plan.shards]
    assert len({*names}) == len(names) >= request.min_nodes
    assert all(state.nodes[name].facts.backends for name in names)
    assert is_connected(state, names)
    instance = plan.to_instance("c")
    assert bool(find_overcommitments(state, instance)) == bool(plan.missing_bytes)
    assert sum(shard.memory_bytes for shard in instance.shards) == sum(shard.memory_bytes for shard in plan.shards)
    repeated = choose_plan(state, request)
    assert (repeated.shards, repeated.context_tokens) == (plan.shards, plan.context_tokens), "same input, same plan"


def check_feasibility_is_monotonic_in_memory(state, request, data):
    before = choose_plan(state, request)
    name = data.draw(st.sampled_from([*state.nodes]))
    extra_bytes = data.draw(st.integers(1, 8000)) * MIB
    host_id = state.nodes[name].facts.host.host_id
    for key, node in state.nodes.items():
        if (facts := node.facts).host.host_id == host_id:
            host = Host(host_id=host_id, free_bytes=facts.host.free_bytes + extra_bytes)
            # The headroom grows with the RAM, by less than what is added.
            larger = facts.model_copy(update={"memory_bytes": facts.memory_bytes + extra_bytes, "host": host})
            state.nodes[key] = node.model_copy(update={"facts": larger})
    after = choose_plan(state, request)
    assert isinstance(after, Rejection) == isinstance(before, Rejection)
    if not isinstance(before, Rejection) and before.missing_bytes == 0:
        assert after.missing_bytes == 0
        assert after.context_tokens >= before.context_tokens


@pytest.mark.long
def test_feasibility_is_monotonic_in_memory_with_truncated_search():
    """Ten disconnected pairs yield 1024 groups. The subset that is searched must not depend on memory."""
    rng, names = Random(2), [f"n{index}" for index in range(20)]
    disconnected = {*zip(names[::2], names[1::2], strict=True), *zip(names[1::2], names[::2], strict=True)}
    card = make_card(n_layers=40, context_length=1)
    cost, capacities = estimate_memory(card, "mlx", 1), {name: rng.randint(1, 6) for name in names}

    def fits():
        sizes = {name: cost.total_bytes(n_layers, is_first=True) for name, n_layers in capacities.items()}
        facts = {name: make_bare_node(name, size) for name, size in sizes.items()}
        state = make_state(nodes=facts)
        state.edges = break_links(disconnected)
        return choose_plan(state, make_place_command(card)).missing_bytes == 0

    did_fit = fits()
    for _ in range(5):
        capacities[rng.choice(names)] += 1
        does_fit = fits()
        assert does_fit >= did_fit
        did_fit = does_fit


def brute_force_min_nodes(state, request, context_tokens):
    """Try every ordered node subset and return the smallest size that fits the model, or None."""
    card, memory = request.model_card, node_memory(state)
    for size in range(request.min_nodes, min(len(state.nodes), card.n_layers) + 1):
        for ranks in permutations(state.nodes, size):
            if not is_connected(state, ranks):
                continue
            costs = [estimate_memory(card, "mlx", context_tokens)] * size
            max_layers = [
                cost.max_layers(memory[node_id].usable_bytes, is_first=rank == 0)
                for rank, (node_id, cost) in enumerate(zip(ranks, costs, strict=True))
            ]
            if min(max_layers) > 0 and sum(max_layers) >= card.n_layers:
                return size
    return None


def check_plan_matches_exhaustive_search(capacities, pairs, min_nodes, embedding):
    vocab_size = max(100, embedding * MIB // 128)  # one embedding row is 64 16-bit elements
    sizes = {"embedding_bytes": embedding * MIB, "vocab_size": vocab_size}
    card = make_card(n_layers=10, layer_bytes=10 * MIB, context_length=512, **sizes)
    request = make_place_command(card, min_nodes=min_nodes, context_tokens=512)
    overhead_bytes = estimate_memory(card, "mlx", 512).total_bytes(0, is_first=False)
    facts = {
        name: make_bare_node(name, overhead_bytes + capacity * 9 * MIB)
        for name, capacity in zip("abcdefg", capacities, strict=False)
    }
    state = make_state(nodes=facts)
    state.edges = break_links((a, b) for a, b in pairs if a in facts and b in facts)
    plan = choose_plan(state, request)
    expected = brute_force_min_nodes(state, request, 512)
    if expected is None:
        assert isinstance(plan, Rejection) or plan.missing_bytes > 0
    else:
        assert not isinstance(plan, Rejection)
        assert (plan.missing_bytes, len(plan.shards)) == (0, expected)


def check_plan_prefers_node_with_files(pairs, size):
    """Among the smallest feasible node sets, placement prefers one that already has the model files."""
    card = make_card(n_layers=10, layer_bytes=10 * MIB, context_length=512)
    node_bytes = estimate_memory(card, "mlx", 512).total_bytes(-(-10 // size), is_first=True)
    state = make_state(
        nodes={name: make_bare_node(name, node_bytes) for name in "abcdefg"},
        downloads=[make_download("d")],
    )
    state.edges = break_links(pairs)
    plan = choose_plan(state, make_place_command(card))
    if isinstance(plan, Rejection) or plan.missing_bytes:
        return
    with_files = [
        each for each in combinations("abcdefg", len(plan.shards)) if "d" in each and is_connected(state, each)
    ]
    assert ("d" in {shard.node_id for shard in plan.shards}) == bool(with_files)


SMALL_CLUSTER_ARGS = (
    st.lists(st.integers(0, 12), min_size=1, max_size=6),
    st.sets(st.sampled_from([*permutations("abcdef", 2)]), max_size=6),
    st.integers(1, 3),
    st.integers(0, 25),
)
LINKS = st.sets(st.sampled_from([*combinations("abcdefg", 2)]))
PROPERTIES = {
    check_plan_is_valid_and_deterministic: (clusters(), REQUESTS),
    check_feasibility_is_monotonic_in_memory: (clusters(), REQUESTS, st.data()),
    check_plan_matches_exhaustive_search: SMALL_CLUSTER_ARGS,
    check_plan_prefers_node_with_files: (LINKS, st.integers(2, 5)),
}


@pytest.mark.parametrize("check", sample_first(PROPERTIES))
def test_placement_property_holds(check):
    make_property_test(check, *PROPERTIES[check], examples=25)()


@pytest.mark.long
@pytest.mark.parametrize("check", PROPERTIES)
@pytest.mark.parametrize("examples", sample([100, 400], 100, rest=pytest.mark.explore))
def test_placement_property_holds_for_many_examples(check, examples):
    make_property_test(check, *PROPERTIES[check], examples=examples)()
