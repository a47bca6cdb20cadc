"""Placement: the field's cases as far as they apply here, what can be wished for, and what is said when it fails."""

import pytest

from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.placement import Plan, check_restart_memory, choose_plan, explain_plan, plan_placement
from exo_cli.engine.core.placement.memory import estimate_memory, node_memory
from exo_cli.engine.core.state import Failures
from exo_cli.engine.core.topology import Edge
from tests.support.builders import MIB, a_card, a_download, a_node, a_state, a_wish, an_instance

# The card of these tests: 10 layers of 10 MiB, an embedding of next to nothing and no cache worth counting.
CARD = a_card(n_layers=10, layer_bytes=10 * MIB, context_length=1)
COST = estimate_memory(CARD, "mlx", 1)


def place(state, wish, command_id):
    """The instance that a wish would make, or the refusal."""
    plan = plan_placement(state, wish)
    return plan.to_instance(command_id) if isinstance(plan, Plan) else plan


def room(n_layers):
    """What a node needs for so many layers, whatever its rank."""
    return COST.total_bytes(n_layers, is_first=True)


def nodes(*layers, **other):
    """Nodes a, b, c... with room for so many layers. They keep nothing back, since all of it is free memory."""
    return {
        name: a_node(name, memory_bytes=0, memory_available_bytes=room(each), **other)
        for name, each in zip("abcdefgh", layers, strict=False)
    }


def links(*pairs, both=True):
    """Edges between nodes, one letter each."""
    ways = [*pairs, *(pair[::-1] for pair in pairs if both)]
    return {way: Edge(source=way[0], sink=way[1], address="x:1") for way in ways}


def linked(state, *pairs, both=True):
    state.edges = links(*pairs, both=both)
    return state


def a_plan(state, wish=None):
    """How many layers each node gets, in order of rank; by how many bytes it is too much; or the refusal."""
    plan = choose_plan(state, wish or a_wish(CARD))
    if isinstance(plan, Rejection) or plan.missing_bytes:
        return plan if isinstance(plan, Rejection) else plan.missing_bytes
    return {part.node_id: len(part.layers) for part in plan.shards}


def test_a_model_with_code_of_its_own_goes_where_that_is_trusted():
    state = a_state(nodes=nodes(20, 10))
    wish = a_wish(CARD.model_copy(update={"own_code": True}))
    assert "--trust-remote-code" in a_plan(state, wish).reason
    state.nodes["b"] = state.nodes["b"].model_copy(
        update={"facts": state.nodes["b"].facts.model_copy(update={"trusts_code": True})}
    )
    assert a_plan(state, wish) == {"b": 10}
    assert a_plan(state) == {"a": 10}


# Which nodes ----------------------------------------------------------------------------------------------------------

CHOICES = {
    "L4 it just fits": (nodes(10), {"a": 10}),
    "L5 more than enough": (nodes(50), {"a": 10}),
    "fewer nodes first": (nodes(6, 6, 10), {"c": 10}),
    "two of three": (nodes(6, 6, 2), {"a": 5, "b": 5}),
    "L21 all that there are": (nodes(4, 4, 4), {"a": 3, "b": 4, "c": 3}),
    "L24 who has no room for a layer is left out": (nodes(0, 6, 6), {"b": 5, "c": 5}),
    "the small one takes what it can": (nodes(1, 9), {"b": 9, "a": 1}),
    "among equals in the order of joining": (nodes(20, 20), {"a": 10}),
    "known to be wrong elsewhere: one pair is too small, another is not": (nodes(1, 8, 7), {"b": 5, "c": 5}),
}


@pytest.mark.parametrize("name", CHOICES)
def test_choice(name):
    facts, expected = CHOICES[name]
    assert a_plan(a_state(nodes=facts)) == expected


def test_l6_one_byte_too_few():
    state = a_state(nodes={"a": a_node(memory_bytes=0, memory_available_bytes=room(10) - 1)})
    assert a_plan(state) == 1


def test_l8_nobody_is_left_alone():
    """In a chain the middle has more memory, but without it both ends could work with nobody."""
    state = linked(a_state(nodes=nodes(5, 6, 6, 5)), "ab", "bc", "cd")
    assert a_plan(state) == {"a": 5, "b": 5}


def test_l15_l16_l17_files_that_are_there_count():
    state = a_state(nodes=nodes(20, 20), downloads=[a_download("b")])
    assert a_plan(state) == {"b": 10}
    partly = [
        a_download("a", kind="Ongoing", downloaded_bytes=30, total_bytes=100),
        a_download("b", kind="Ongoing", downloaded_bytes=80, total_bytes=100),
    ]
    assert a_plan(a_state(nodes=nodes(20, 20), downloads=partly)) == {"b": 10}
    failed = a_download("b", kind="Failed", downloaded_bytes=90, total_bytes=100)
    assert a_plan(a_state(nodes=nodes(40, 20), downloads=[failed])) == {"a": 10}


def test_files_do_not_count_where_the_model_cannot_be():
    """A full node that has the files was taken into every set, and then no set could carry the model."""
    state = a_state(nodes=nodes(0, 6, 6), downloads=[a_download("a")])
    assert a_plan(state) == {"b": 5, "c": 5}
    state = a_state(nodes=nodes(1, 6, 6), downloads=[a_download("a")])
    assert a_plan(state) == {"b": 5, "c": 5}, "fewer nodes come before files"
    assert a_plan(state, a_wish(CARD, min_nodes=3)) == {"a": 1, "b": 5, "c": 4}


def test_the_faster_link_decides_where_memory_hardly_differs():
    facts = nodes(40, 42, 80)
    for name, megabits in (("a", 10_000), ("b", 1000)):
        facts[name] = facts[name].model_copy(update={"link_megabits": megabits})
    assert a_plan(a_state(nodes=facts)) == {"c": 10}
    del facts["c"]
    assert a_plan(a_state(nodes=facts)) == {"a": 10}


def test_l18_l19_nodes_without_the_engine_are_not_offered():
    facts = nodes(5, 5, 5)
    facts["b"] = facts["b"].model_copy(update={"backends": ("other",)})
    state = a_state(nodes=facts)
    assert a_plan(state) == {"a": 5, "c": 5}
    assert a_plan(state, a_wish(a_card(n_layers=15, layer_bytes=10 * MIB, context_length=1))) > 0
    assert "backend" in a_plan(state, a_wish(CARD, nodes=("b",))).reason
    assert "backend" in a_plan(state, a_wish(CARD, nodes=("b", "a"), layers=(5, 5))).reason
    assert "there is no engine" in a_plan(state, a_wish(CARD, engine="vllm")).reason


def test_backends_are_looked_at_before_the_smallest_set():
    """Known to be wrong elsewhere: a big node without the backend hides a pair that would do."""
    facts = nodes(20, 6, 6)
    facts["a"] = facts["a"].model_copy(update={"backends": ("other",)})
    assert a_plan(a_state(nodes=facts)) == {"b": 5, "c": 5}
    assert a_plan(a_state(nodes=facts), a_wish(CARD, engine="scripted:x")) == {"a": 10}


def test_l22_one_way_links_make_a_ring():
    state = linked(a_state(nodes=nodes(4, 4, 7)), "ab", "ba", "ac", "cb", both=False)
    assert a_plan(state) == {"a": 3, "c": 4, "b": 3}, "nobody but c could carry more, and c reaches b alone"
    assert a_plan(state, a_wish(a_card(n_layers=8, layer_bytes=10 * MIB, context_length=1))) == {"a": 4, "b": 4}


def test_who_reaches_nobody_works_alone():
    state = linked(a_state(nodes=nodes(6, 9, 5)), "ac")
    assert a_plan(state) == {"a": 5, "c": 5}
    assert "reach each other" in a_plan(state, a_wish(CARD, min_nodes=3)).reason


def test_a_strategy_is_never_turned_into_another():
    """Known to be wrong elsewhere: tensor on one large node silently becomes pipeline."""
    assert "two nodes or more" in a_plan(a_state(nodes=nodes(99)), a_wish(CARD, strategy="tensor")).reason
    whole = a_wish(a_card(family="gemma3"), strategy="tensor")
    assert "family gemma3, which cannot be split by tensor" in a_plan(a_state(nodes="ab"), whole).reason
    odd = a_wish(a_card(n_kv_heads=3), strategy="tensor", min_nodes=2, engine="scripted:x")
    assert "cannot share equally" in a_plan(a_state(nodes="ab"), odd).reason


def test_tensor_gives_each_node_a_part_of_every_layer():
    wish = a_wish(CARD, strategy="tensor", min_nodes=2, engine="scripted:x")
    instance = place(a_state(nodes="ab"), wish, "command")
    assert [(shard.start_layer, shard.end_layer) for shard in instance.shards] == [(0, 10), (0, 10)]
    assert 90 * MIB < instance.shards[0].memory_bytes < 91 * MIB, "half of the weights and a runner"


def test_layers_follow_speed_where_it_differs_much():
    facts = nodes(30, 30)
    for slower, expected in ((2, {"a": 5, "b": 5}), (9, {"a": 9, "b": 1})):
        for name, speed in (("a", 9e9 * slower), ("b", 9e9)):
            facts[name] = facts[name].model_copy(update={"bytes_per_second": speed})
        assert a_plan(a_state(nodes=facts), a_wish(CARD, min_nodes=2)) == expected


# What can be wished for -----------------------------------------------------------------------------------------------


def test_named_nodes():
    state = a_state(nodes=nodes(20, 20, 40))
    assert a_plan(state, a_wish(CARD, nodes=("b", "c"))) == {"b": 10}, "in their order of preference"
    assert a_plan(state, a_wish(CARD, nodes=("c", "b"), min_nodes=2)) == {"c": 7, "b": 3}
    assert isinstance(a_plan(state, a_wish(CARD, nodes=("b", "b"), min_nodes=2)), Rejection), "one shard a node"
    assert a_plan(state, a_wish(CARD, nodes=("x",))).code == "not_found"


def test_min_nodes():
    state = a_state(nodes=nodes(20, 20))
    assert a_plan(state, a_wish(CARD, min_nodes=2)) == {"a": 5, "b": 5}
    assert "3 nodes are asked for, 2" in a_plan(state, a_wish(CARD, min_nodes=3)).reason
    assert "too few for 3 nodes" in a_plan(a_state(), a_wish(a_card(n_layers=2), min_nodes=3)).reason


@pytest.mark.parametrize(
    ("layers", "expected"),
    [
        ({"a": 2, "b": 8}, {"a": 2, "b": 8}),
        ({"b": 8, "a": 2}, {"b": 8, "a": 2}),
        ({"a": 2, "b": 7}, "--layers: 9 layers (2 + 7), tiny has 10"),
        ({"a": 5, "c": 5}, "do not reach each other"),
        ({"b": 9, "a": 1}, COST.layer_bytes),
    ],
)
def test_layers_as_they_are_told(layers, expected):
    state = linked(a_state(nodes=nodes(3, 8, 9)), "ab", "bc")
    found = a_plan(state, a_wish(CARD, nodes=tuple(layers), layers=tuple(layers.values())))
    assert expected in found.reason if isinstance(expected, str) else found == expected


def test_layers_are_no_way_to_cut_by_tensor():
    wish = a_wish(CARD, nodes=("a", "b"), layers=(5, 5), strategy="tensor", engine="scripted:x")
    assert a_plan(a_state(), wish).exit_code == ExitCode.USAGE


def test_the_context_is_as_long_as_fits_and_what_is_asked_for_is_kept():
    card = a_card(context_length=100_000)
    short = estimate_memory(card, "mlx", 3 * 512).total_bytes(12, is_first=True)
    for size, expected in ((1 << 30, 8192), (short, 3 * 512), (short - 1, 2 * 512)):
        state = a_state(nodes={"a": a_node(memory_bytes=0, memory_available_bytes=size)})
        assert choose_plan(state, a_wish(card)).context_tokens == expected
    plan = choose_plan(state, a_wish(card, context_tokens=8192))
    assert (plan.context_tokens, plan.missing_bytes > 0) == (8192, True)


def test_force_takes_what_lacks_least():
    state = a_state(nodes=nodes(3, 0, 3))
    assert isinstance(place(state, a_wish(CARD), "c"), Rejection)
    forced = place(state, a_wish(CARD, force=True), "c")
    assert [(shard.node_id, len(shard.layers)) for shard in forced.shards] == [("a", 5), ("c", 5)]
    assert a_plan(a_state(nodes=nodes(3, 10)), a_wish(CARD, force=True)) == {"b": 10}, "where it fits, as always"
    [only] = place(a_state(nodes=nodes(0)), a_wish(CARD, force=True), "c").shards
    assert only.node_id == "a"


def test_on_a_cpu_that_holds_float32_weights_are_widened_where_there_is_room():
    card = a_card(bits=4, context_length=512)
    wide = estimate_memory(card, "mlx", 512, precision="float32").total_bytes(12, is_first=True)
    assert wide > 7 * card.storage_bytes
    stored = estimate_memory(card, "mlx", 512).total_bytes(12, is_first=True)
    for size, widens, backend, expected in (
        (wide, True, "mlx_cpu", ("float32", wide)),
        (wide - 1, True, "mlx_cpu", ("stored", stored)),
        (wide, None, "mlx_cpu", (None, stored)),
        (
            wide,
            True,
            "mlx_metal",
            (None, estimate_memory(card, "mlx", 512, on_cpu=False).total_bytes(12, is_first=True)),
        ),
    ):
        facts = a_node(memory_bytes=0, memory_available_bytes=size, backends=(backend,), widens=widens)
        [shard] = place(a_state(nodes={"a": facts}), a_wish(card), "c").shards
        assert (shard.precision, shard.memory_bytes) == expected


def test_rank_0_alone_holds_the_embedding():
    card = a_card(n_layers=10, layer_bytes=10 * MIB, embedding_bytes=40 * MIB, context_length=1)
    cost = estimate_memory(card, "mlx", 1)
    small, large = cost.total_bytes(5, is_first=False), cost.total_bytes(5, is_first=True)
    facts = {
        name: a_node(name, memory_bytes=0, memory_available_bytes=size) for name, size in (("a", small), ("b", large))
    }
    assert a_plan(a_state(nodes=facts), a_wish(card)) == {"b": 5, "a": 5}


# What is promised -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("status", [None, "Loading", "Ready", "Failed"])
def test_what_is_placed_is_reserved_until_it_is_deleted(status):
    """Also when it serves: its context fills up later. Then the node counts what it holds as free, see NodeFacts."""
    facts = a_node(model_memory_bytes=1000 * MIB, memory_available_bytes=700 * MIB)
    state = a_state(nodes={"a": facts})
    placed = place(state, a_wish(CARD), "c")
    state = a_state(nodes={"a": facts}, instances=[placed], runners={placed.runner_ids[0]: status} if status else {})
    assert node_memory(state)["a"].reserved_bytes == placed.shards[0].memory_bytes > 100 * MIB
    assert node_memory(state)["a"].free_bytes == 1000 * MIB


def test_a_node_of_an_earlier_version_says_what_is_free_now():
    instance = an_instance("i", ("a",), CARD)
    for status, usable in (("Loading", 8192 * MIB - room(10)), ("Ready", 8192 * MIB)):
        facts = {"a": a_node(model_memory_bytes=None)}
        memory = node_memory(a_state(nodes=facts, instances=[instance], runners={"i-0": status}))["a"]
        assert memory.usable_bytes + memory.margin_bytes == pytest.approx(usable, abs=8 * MIB)


def test_what_failed_for_good_gives_its_memory_back_and_does_not_take_it_again_from_others():
    state = a_state(nodes=nodes(12))
    first = place(state, a_wish(CARD), "first")
    state.instances = {first.instance_id: first}
    assert isinstance(place(state, a_wish(CARD, new=True), "second"), Rejection)
    state.failures = {first.instance_id: Failures(count=5, last_index=1, runner_id=first.runner_ids[0], terminal=True)}
    assert check_restart_memory(state, first) is None
    second = place(state, a_wish(CARD, new=True), "second")
    state.instances[second.instance_id] = second
    refused = check_restart_memory(state, first)
    assert (refused.exit_code, refused.details["missing_bytes"]) == (
        ExitCode.INFEASIBLE,
        room(10) - 2 * COST.layer_bytes,
    )


def test_a_download_that_cannot_succeed_gives_memory_back():
    download = a_download("a", kind="Failed", permanent=True)
    assert node_memory(a_state(instances=[an_instance()], downloads=[download]))["a"].reserved_bytes == 0


# What is said ---------------------------------------------------------------------------------------------------------


def refusal(state, wish=None):
    refused = place(state, wish or a_wish(CARD), "c")
    assert isinstance(refused, Rejection)
    assert refused.exit_code == ExitCode.INFEASIBLE
    return refused


def test_a_refusal_has_its_figures():
    placed = place(a_state(nodes=nodes(8)), a_wish(a_card("other", n_layers=1, layer_bytes=MIB)), "c")
    state = a_state(nodes={"a": a_node("lap\ntop", memory_bytes=300 * MIB)}, instances=[placed])
    refused = refusal(state)
    figures = refused.details
    [memory] = figures["memory"]
    reserved = placed.shards[0].memory_bytes
    assert figures["usable_bytes"] == {"a": 300 * MIB - 300 * MIB // 32 - reserved}
    assert figures["needed_bytes"] == room(10) == memory["needed_bytes"]
    assert figures["missing_bytes"] == room(10) - figures["usable_bytes"]["a"]
    assert (memory["free_bytes"], memory["margin_bytes"], memory["reserved_bytes"]) == (
        300 * MIB,
        300 * MIB // 32,
        reserved,
    )
    lines = refused.reason.splitlines()
    assert lines[0].startswith("tiny needs 267.1 MiB on one node with 1 tokens of context, 1")
    assert lines[1].startswith("lap top: needs 267.1 MiB, usable 1")
    assert "9.4 MiB kept back" in lines[1]
    assert lines[2] == f"it fits once {placed.instance_id} (other) is deleted"
    assert refused.hint == f"exo delete {placed.instance_id}"


def test_a_dry_run_has_the_same_figures():
    plan = choose_plan(a_state(nodes=nodes(6, 6)), a_wish(CARD))
    assert isinstance(plan, Plan)
    figures = explain_plan(plan).json_fields
    assert (figures["missing_bytes"], figures["nearest"]) == (0, None)
    assert [each["layers"] for each in figures["memory"]] == [[0, 5], [5, 10]]
    assert figures.keys() == refusal(a_state(nodes=nodes(3, 3))).details.keys()


LONG = a_card("org/long", context_length=8192, n_kv_heads=64)


@pytest.mark.parametrize(
    ("facts", "wish", "what", "command"),
    [
        (
            nodes(20),
            a_wish(LONG, context_tokens=8192),
            "it fits with 512 tokens of context",
            "exo place org/long --context 512",
        ),
        (nodes(4, 20), a_wish(CARD, nodes=("a",)), "it fits on b", "exo place tiny"),
        (nodes(0, 20), a_wish(CARD, min_nodes=2), "it fits on b", "exo place tiny"),
        (
            nodes(5, 9),
            a_wish(CARD, nodes=("a", "b"), layers=(8, 2)),
            "it fits with the layers shared out by memory",
            "exo place tiny --nodes a,b --min-nodes 2",
        ),
        (nodes(4), a_wish(CARD), None, "exo node list"),
    ],
)
def test_the_nearest_thing_that_would_work(facts, wish, what, command):
    refused = refusal(a_state(nodes=facts), wish)
    assert refused.hint == command
    assert refused.details["nearest"] == (what and {"what": what, "command": command})


def test_what_no_memory_would_change_has_a_way_out_too():
    refused = refusal(a_state(nodes=nodes(20)), a_wish(CARD, min_nodes=2))
    assert refused.reason == "2 nodes are asked for, 1 can run tiny\nit fits on a"
    assert refused.hint == "exo place tiny"
    assert refusal(a_state(nodes={"a": a_node(backends=())})).details == {}


def test_a_model_is_named_as_it_can_be_asked_for():
    carried = a_card("smollm2", source="gguf", path="/lib/SmolLM2.Q4.gguf")
    named = a_card("my-model", source="folder", path="/a b/my-model")
    busy = a_state(nodes={"a": a_node(memory_available_bytes=0)})
    assert refusal(busy, a_wish(carried)).hint == "exo place smollm2 --force"
    assert refusal(busy, a_wish(named, new=True)).hint == "exo place '/a b/my-model' --new --force"


def test_a_plan_that_no_longer_holds():
    wish = a_wish(CARD, nodes=("a", "b"), layers=(5, 5), planned_at=7)
    assert not isinstance(place(a_state(nodes=nodes(6, 6)), wish, "c"), Rejection)
    refused = place(a_state(nodes=nodes(6, 4)), wish, "c")
    assert (refused.code, refused.exit_code, refused.hint) == (
        "conflict",
        ExitCode.CONFLICT,
        "exo place tiny --dry-run",
    )
    assert refused.reason.startswith("the plan of revision 7 no longer holds: tiny needs")
    assert place(a_state(nodes=nodes(6)), wish, "c").exit_code == ExitCode.CONFLICT, "a node of it is gone"


def test_shards_of_an_instance():
    instance = place(a_state(nodes=nodes(6, 6)), a_wish(CARD), "command")
    assert [each.runner_id for each in instance.shards] == [f"{instance.instance_id}-{rank}" for rank in (0, 1)]
    assert [(each.start_layer, each.end_layer, each.rank, each.world_size) for each in instance.shards] == [
        (0, 5, 0, 2),
        (5, 10, 1, 2),
    ]
