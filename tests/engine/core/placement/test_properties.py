"""The laws of placement, over any cluster: who reaches whom, what is free, what is placed, and cards of all sizes."""

from itertools import combinations, permutations
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.memory import estimate_memory, node_memory
from exo_cli.engine.core.topology import Edge
from tests.support.builders import MIB, a_card, a_download, a_node, a_state, a_wish

CARDS = st.builds(
    a_card,
    n_layers=st.integers(1, 200),
    layer_bytes=st.integers(1, 400).map(lambda each: each * MIB),
    embedding_bytes=st.integers(0, 1).map(lambda each: each * MIB),
    context_length=st.integers(1, 100_000),
    n_kv_heads=st.sampled_from([1, 2, 8]),
    bits=st.sampled_from([None, 4, 8]),
)
BACKENDS = st.sampled_from([("mlx_cpu",), ("mlx_metal", "mlx_cpu"), ("mlx_cuda", "mlx_cpu"), ()])
FACTS = st.builds(
    a_node,
    memory_bytes=st.integers(0, 64_000).map(lambda each: each * MIB),
    backends=BACKENDS,
    bytes_per_second=st.sampled_from([None, 1e10, 4e11]),
    link_megabits=st.sampled_from([None, 1000, 10_000]),
)


@st.composite
def clusters(draw, most=100):
    """A cluster as networks make it: machines of the same network reach each other, but for a few; some are in two."""
    machines = draw(st.lists(st.tuples(FACTS, st.sets(st.integers(0, 2), min_size=1)), min_size=1, max_size=most))
    state = a_state(nodes={f"n{place}": facts for place, (facts, _) in enumerate(machines)})
    networks = {f"n{place}": networks for place, (_, networks) in enumerate(machines)}
    if draw(st.booleans()):
        lost = draw(st.sets(st.tuples(st.sampled_from([*networks]), st.sampled_from([*networks])), max_size=8))
        joined = ((a, b) for a, b in permutations(networks, 2) if networks[a] & networks[b])
        state.edges = edges(*(pair for pair in joined if pair not in lost))
    for node_id in draw(st.sets(st.sampled_from([*networks]), max_size=3)):
        state.downloads[node_id] = {"tiny": a_download(node_id)}
    return state


def edges(*pairs):
    return {f"{a} {b}": Edge(source=a, sink=b, address="x:1") for a, b in pairs}


WISHES = st.builds(
    a_wish,
    CARDS,
    min_nodes=st.integers(1, 3),
    context_tokens=st.none() | st.integers(1, 50_000),
    force=st.booleans(),
)


def of_any(check, *drawn, examples):
    """The law as a test, which hypothesis tries on so many examples."""
    return settings(max_examples=examples, deadline=None)(given(*drawn)(check))


def layers_are_covered_once_and_nobody_is_above_its_memory(state, wish):
    plan = choose_plan(state, wish)
    if isinstance(plan, Rejection):
        assert plan.hint
        return
    card, memory = wish.model_card, node_memory(state)
    assert [layer for part in plan.shards for layer in part.layers] == list(range(card.n_layers))
    assert all(part.layers for part in plan.shards)
    names = [part.node_id for part in plan.shards]
    assert len({*names}) == len(names) >= wish.min_nodes
    assert all(state.nodes[each].facts.backends for each in names)
    if state.edges and len(names) > 1:
        assert all(f"{a} {b}" in state.edges for a, b in zip(names, [*names[1:], names[0]], strict=True))
    for part in plan.shards:
        assert part.missing_bytes == max(0, part.memory_bytes - memory[part.node_id].usable_bytes)
    instance = plan.to_instance("c")
    assert sum(shard.memory_bytes for shard in instance.shards) == sum(part.memory_bytes for part in plan.shards)
    again = choose_plan(state, wish)
    assert (again.shards, again.context_tokens) == (plan.shards, plan.context_tokens), "same input, same plan"


def more_memory_never_makes_it_worse(state, wish, data):
    before = choose_plan(state, wish)
    name = data.draw(st.sampled_from([*state.nodes]))
    more = data.draw(st.integers(1, 8000)) * MIB
    facts = state.nodes[name].facts
    richer = facts.model_copy(
        update={
            "memory_bytes": facts.memory_bytes + more,
            "memory_available_bytes": facts.memory_available_bytes + more,
            "model_memory_bytes": facts.model_memory_bytes + more,
        }
    )
    state.nodes[name] = state.nodes[name].model_copy(update={"facts": richer})
    after = choose_plan(state, wish)
    assert isinstance(after, Rejection) == isinstance(before, Rejection)
    if not isinstance(before, Rejection) and before.missing_bytes == 0:
        assert after.missing_bytes == 0
        assert after.context_tokens >= before.context_tokens


@pytest.mark.long
def test_more_memory_never_makes_it_worse_where_not_every_group_is_tried():
    """Ten pairs that do not reach each other make a thousand groups. They were tried in the order of memory."""
    chance, names = Random(2), [f"n{place}" for place in range(20)]
    apart = {*zip(names[::2], names[1::2], strict=True), *zip(names[1::2], names[::2], strict=True)}
    card = a_card(n_layers=40, context_length=1)
    cost, rooms = estimate_memory(card, "mlx", 1), {name: chance.randint(1, 6) for name in names}

    def fits():
        sizes = {name: cost.total_bytes(each, is_first=True) for name, each in rooms.items()}
        facts = {name: a_node(name, memory_bytes=0, memory_available_bytes=size) for name, size in sizes.items()}
        state = a_state(nodes=facts)
        state.edges = edges(*(pair for pair in permutations(names, 2) if pair not in apart))
        return choose_plan(state, a_wish(card)).missing_bytes == 0

    did_fit = fits()
    for _ in range(5):
        rooms[chance.choice(names)] += 1
        does_fit = fits()
        assert does_fit >= did_fit
        did_fit = does_fit


def fits_somehow(state, wish, context_tokens):
    """Every set of nodes in every order, with as many layers as each can have; the least number of nodes that do."""
    card, memory = wish.model_card, node_memory(state)
    for size in range(wish.min_nodes, min(len(state.nodes), card.n_layers) + 1):
        for ranks in permutations(state.nodes, size):
            pairs = zip(ranks, [*ranks[1:], ranks[0]], strict=True)
            if size > 1 and state.edges and not all(f"{a} {b}" in state.edges for a, b in pairs):
                continue
            costs = [estimate_memory(card, "mlx", context_tokens)] * size
            most = [
                cost.max_layers(memory[node_id].usable_bytes, is_first=rank == 0)
                for rank, (node_id, cost) in enumerate(zip(ranks, costs, strict=True))
            ]
            if min(most) > 0 and sum(most) >= card.n_layers:
                return size
    return None


def a_plan_exists_whenever_an_exhaustive_search_finds_one(rooms, pairs, min_nodes, embedding):
    vocabulary = max(100, embedding * MIB // 128)  # as many words as the embedding has rows of 64 numbers in 16 bits
    sizes = {"embedding_bytes": embedding * MIB, "vocab_size": vocabulary}
    card = a_card(n_layers=10, layer_bytes=10 * MIB, context_length=512, **sizes)
    wish = a_wish(card, min_nodes=min_nodes, context_tokens=512)
    least = estimate_memory(card, "mlx", 512).total_bytes(0, is_first=False)
    facts = {
        name: a_node(name, memory_bytes=0, memory_available_bytes=least + each * 9 * MIB)
        for name, each in zip("abcde", rooms, strict=False)
    }
    state = a_state(nodes=facts)
    state.edges = edges(*((a, b) for a, b in pairs if a in facts and b in facts))
    plan = choose_plan(state, wish)
    expected = fits_somehow(state, wish, 512)
    if expected is None:
        assert isinstance(plan, Rejection) or plan.missing_bytes > 0
    else:
        assert not isinstance(plan, Rejection)
        assert (plan.missing_bytes, len(plan.shards)) == (0, expected)


def files_are_where_they_can_be(pairs, size):
    """Among the sets with the fewest nodes, one with the files is taken if there is one."""
    card = a_card(n_layers=10, layer_bytes=10 * MIB, context_length=512)
    each = estimate_memory(card, "mlx", 512).total_bytes(-(-10 // size), is_first=True)
    state = a_state(
        nodes={name: a_node(name, memory_bytes=0, memory_available_bytes=each) for name in "abcdefg"},
        downloads=[a_download("d")],
    )
    state.edges = edges(*pairs, *((b, a) for a, b in pairs))
    plan = choose_plan(state, a_wish(card))
    if isinstance(plan, Rejection) or plan.missing_bytes:
        return
    joined = {(a, b) for a, b in pairs} | {(b, a) for a, b in pairs}
    with_files = [
        ranks
        for ranks in permutations("abcdefg", len(plan.shards))
        if "d" in ranks and all(pair in joined for pair in zip(ranks, [*ranks[1:], ranks[0]], strict=True))
    ]
    assert ("d" in {part.node_id for part in plan.shards}) == bool(with_files)


SMALL = (
    st.lists(st.integers(0, 12), min_size=1, max_size=5),
    st.sets(st.sampled_from([*permutations("abcde", 2)])),
    st.integers(1, 3),
    st.integers(0, 25),
)
LINKS = st.sets(st.sampled_from([*combinations("abcdefg", 2)]), min_size=1)
LAWS = {
    layers_are_covered_once_and_nobody_is_above_its_memory: (clusters(), WISHES),
    more_memory_never_makes_it_worse: (clusters(), WISHES, st.data()),
    a_plan_exists_whenever_an_exhaustive_search_finds_one: SMALL,
    files_are_where_they_can_be: (LINKS, st.integers(2, 5)),
}


@pytest.mark.parametrize("law", LAWS)
def test_law(law):
    of_any(law, *LAWS[law], examples=25)()


@pytest.mark.long
@pytest.mark.parametrize("law", LAWS)
def test_law_often(law):
    of_any(law, *LAWS[law], examples=400)()
