"""Property tests of placement over random topologies, memory sizes and model cards."""

from itertools import combinations, permutations
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.memory import estimate_memory
from exo_cli.engine.core.placement.pools import node_memory
from exo_cli.engine.core.topology import Edge
from tests.support.builders import MIB, make_card, make_download, make_node_facts, make_place_command, make_state

CARDS = st.builds(
    make_card,
    n_layers=st.integers(1, 200),
    layer_bytes=st.integers(1, 400).map(lambda mib: mib * MIB),
    embedding_bytes=st.integers(0, 1).map(lambda mib: mib * MIB),
    context_length=st.integers(1, 100_000),
    n_kv_heads=st.sampled_from([1, 2, 8]),
    bits=st.sampled_from([None, 4, 8]),
)
BACKENDS = st.sampled_from([("mlx_cpu",), ("mlx_metal", "mlx_cpu"), ("mlx_cuda", "mlx_cpu"), ()])
FACTS = st.builds(
    make_node_facts,
    memory_bytes=st.integers(0, 64_000).map(lambda mib: mib * MIB),
    backends=BACKENDS,
    bytes_per_second=st.sampled_from([None, 1e10, 4e11]),
    link_megabits=st.sampled_from([None, 1000, 10_000]),
)


@st.composite
def clusters(draw, max_nodes=100):
    """Draw a cluster of overlapping subnets, each fully connected except for a few broken links."""
    machines = draw(st.lists(st.tuples(FACTS, st.sets(st.integers(0, 2), min_size=1)), min_size=1, max_size=max_nodes))
    state = make_state(nodes={f"n{index}": facts for index, (facts, _) in enumerate(machines)})
    networks = {f"n{index}": networks for index, (_, networks) in enumerate(machines)}
    if draw(st.booleans()):
        broken_links = draw(st.sets(st.tuples(st.sampled_from([*networks]), st.sampled_from([*networks])), max_size=8))
        connected = ((a, b) for a, b in permutations(networks, 2) if networks[a] & networks[b])
        state.edges = make_edges(*(pair for pair in connected if pair not in broken_links))
    for node_id in draw(st.sets(st.sampled_from([*networks]), max_size=3)):
        state.downloads[node_id] = {"tiny": make_download(node_id)}
    return state


def make_edges(*pairs):
    return {f"{a} {b}": Edge(source=a, sink=b, address="x:1") for a, b in pairs}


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
    card, memory = request.model_card, node_memory(state)
    assert [layer for shard in plan.shards for layer in shard.layers] == list(range(card.n_layers))
    assert all(shard.layers for shard in plan.shards)
    names = [shard.node_id for shard in plan.shards]
    assert len({*names}) == len(names) >= request.min_nodes
    assert all(state.nodes[name].facts.backends for name in names)
    if state.edges and len(names) > 1:
        assert all(f"{a} {b}" in state.edges for a, b in zip(names, [*names[1:], names[0]], strict=True))
    for shard in plan.shards:
        assert shard.missing_bytes == max(0, shard.memory_bytes - memory[shard.node_id].usable_bytes)
    instance = plan.to_instance("c")
    assert sum(shard.memory_bytes for shard in instance.shards) == sum(shard.memory_bytes for shard in plan.shards)
    repeated = choose_plan(state, request)
    assert (repeated.shards, repeated.context_tokens) == (plan.shards, plan.context_tokens), "same input, same plan"


def check_feasibility_is_monotonic_in_memory(state, request, data):
    before = choose_plan(state, request)
    name = data.draw(st.sampled_from([*state.nodes]))
    extra_bytes = data.draw(st.integers(1, 8000)) * MIB
    facts = state.nodes[name].facts
    larger_facts = facts.model_copy(
        update={
            "memory_bytes": facts.memory_bytes + extra_bytes,
            "memory_available_bytes": facts.memory_available_bytes + extra_bytes,
            "model_memory_bytes": facts.model_memory_bytes + extra_bytes,
        }
    )
    state.nodes[name] = state.nodes[name].model_copy(update={"facts": larger_facts})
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
        facts = {
            name: make_node_facts(name, memory_bytes=0, memory_available_bytes=size) for name, size in sizes.items()
        }
        state = make_state(nodes=facts)
        state.edges = make_edges(*(pair for pair in permutations(names, 2) if pair not in disconnected))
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
            pairs = zip(ranks, [*ranks[1:], ranks[0]], strict=True)
            if size > 1 and state.edges and not all(f"{a} {b}" in state.edges for a, b in pairs):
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
        name: make_node_facts(name, memory_bytes=0, memory_available_bytes=overhead_bytes + capacity * 9 * MIB)
        for name, capacity in zip("abcde", capacities, strict=False)
    }
    state = make_state(nodes=facts)
    state.edges = make_edges(*((a, b) for a, b in pairs if a in facts and b in facts))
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
        nodes={name: make_node_facts(name, memory_bytes=0, memory_available_bytes=node_bytes) for name in "abcdefg"},
        downloads=[make_download("d")],
    )
    state.edges = make_edges(*pairs, *((b, a) for a, b in pairs))
    plan = choose_plan(state, make_place_command(card))
    if isinstance(plan, Rejection) or plan.missing_bytes:
        return
    connected = {(a, b) for a, b in pairs} | {(b, a) for a, b in pairs}
    with_files = [
        ranks
        for ranks in permutations("abcdefg", len(plan.shards))
        if "d" in ranks and all(pair in connected for pair in zip(ranks, [*ranks[1:], ranks[0]], strict=True))
    ]
    assert ("d" in {shard.node_id for shard in plan.shards}) == bool(with_files)


SMALL_CLUSTER_ARGS = (
    st.lists(st.integers(0, 12), min_size=1, max_size=5),
    st.sets(st.sampled_from([*permutations("abcde", 2)])),
    st.integers(1, 3),
    st.integers(0, 25),
)
LINKS = st.sets(st.sampled_from([*combinations("abcdefg", 2)]), min_size=1)
PROPERTIES = {
    check_plan_is_valid_and_deterministic: (clusters(), REQUESTS),
    check_feasibility_is_monotonic_in_memory: (clusters(), REQUESTS, st.data()),
    check_plan_matches_exhaustive_search: SMALL_CLUSTER_ARGS,
    check_plan_prefers_node_with_files: (LINKS, st.integers(2, 5)),
}


@pytest.mark.parametrize("check", PROPERTIES)
def test_placement_property_holds(check):
    make_property_test(check, *PROPERTIES[check], examples=25)()


@pytest.mark.long
@pytest.mark.parametrize("check", PROPERTIES)
def test_placement_property_holds_for_many_examples(check):
    make_property_test(check, *PROPERTIES[check], examples=400)()
