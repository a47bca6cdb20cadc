"""Placement: node selection, request options, memory reservations and rejection messages."""

from itertools import permutations

import pytest

from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.placement import Plan, check_restart_memory, choose_plan, explain_plan
from exo_cli.engine.core.placement.memory import estimate_memory
from exo_cli.engine.core.state import Failures
from exo_cli.engine.core.topology import Edge
from tests.support.builders import (
    MIB,
    make_card,
    make_download,
    make_instance,
    make_node_facts,
    make_place_command,
    make_state,
    node_memory,
)
from tests.support.machines import plan_with_advice

# 10 layers of 10 MiB, with a negligible embedding and KV cache.
CARD = make_card(n_layers=10, layer_bytes=10 * MIB, context_length=1)
COST = estimate_memory(CARD, "mlx", 1)


def place(state, request, command_id):
    """Return the instance that the request would create, or the rejection."""
    plan = plan_with_advice(state, request)
    return plan.to_instance(command_id) if isinstance(plan, Plan) else plan


def required_bytes(n_layers):
    """Return enough memory to hold `n_layers` at any rank."""
    return COST.total_bytes(n_layers, is_first=True)


def make_nodes(*layers, **overrides):
    """Build nodes a, b, c... that fit the given layer counts. Total memory is 0, so no headroom is subtracted."""
    return {
        name: make_node_facts(name, memory_bytes=0, memory_available_bytes=required_bytes(n_layers), **overrides)
        for name, n_layers in zip("abcdefgh", layers, strict=False)
    }


def connect_nodes(state, *pairs):
    """Break every link but those between pairs of one-letter node names, such as "ab"."""
    state.edges = {
        f"{a} {b}": Edge(source=a, sink=b, address="x:1", is_broken=a + b not in pairs and b + a not in pairs)
        for a, b in permutations(state.nodes, 2)
    }
    return state


def plan_layers(state, request=None):
    """Return the layer count per node in rank order, the missing bytes if the model does not fit, or the rejection."""
    plan = choose_plan(state, request or make_place_command(CARD))
    if isinstance(plan, Rejection) or plan.missing_bytes:
        return plan if isinstance(plan, Rejection) else plan.missing_bytes
    return {shard.node_id: len(shard.layers) for shard in plan.shards}


@pytest.mark.parametrize(("is_client", "flag"), [(True, "--no-client"), (False, "--trust-remote-code")])
def test_restart_hint_names_its_node(is_client, flag):
    state = make_state(nodes=make_nodes(20))
    facts = state.nodes["a"].facts.model_copy(update={"name": "my lap", "is_client": is_client})
    state.nodes["a"] = state.nodes["a"].model_copy(update={"facts": facts})
    request = make_place_command(CARD.model_copy(update={"own_code": True}))
    assert plan_layers(state, request).hint == f"exo node restart node/'my lap' {flag}  # on my lap"


def test_remote_code_model_requires_trusting_node():
    state = make_state(nodes=make_nodes(20, 10))
    request = make_place_command(CARD.model_copy(update={"own_code": True}))
    assert "--trust-remote-code" in plan_layers(state, request).reason
    state.nodes["b"] = state.nodes["b"].model_copy(
        update={"facts": state.nodes["b"].facts.model_copy(update={"trusts_code": True})}
    )
    assert plan_layers(state, request) == {"b": 10}
    assert plan_layers(state) == {"a": 10}


# Node selection

SELECTION_CASES = {
    "exact fit": (make_nodes(10), {"a": 10}),
    "spare capacity": (make_nodes(50), {"a": 10}),
    "fewer nodes first": (make_nodes(6, 6, 10), {"c": 10}),
    "two of three": (make_nodes(6, 6, 2), {"a": 5, "b": 5}),
    "all nodes required": (make_nodes(4, 4, 4), {"a": 3, "b": 4, "c": 3}),
    "node too small for one layer is skipped": (make_nodes(0, 6, 6), {"b": 5, "c": 5}),
    "small node is filled to capacity": (make_nodes(1, 9), {"b": 9, "a": 1}),
    "ties break by join order": (make_nodes(20, 20), {"a": 10}),
    "only one pair is large enough": (make_nodes(1, 8, 7), {"b": 5, "c": 5}),
}


@pytest.mark.parametrize("name", SELECTION_CASES)
def test_placement_selects_smallest_node_set_that_fits(name):
    facts, expected = SELECTION_CASES[name]
    assert plan_layers(make_state(nodes=facts)) == expected


def test_one_byte_shortfall_is_reported():
    state = make_state(nodes={"a": make_node_facts(memory_bytes=0, memory_available_bytes=required_bytes(10) - 1)})
    assert plan_layers(state) == 1


def test_placement_prefers_nodes_with_downloaded_files():
    state = make_state(nodes=make_nodes(20, 20), downloads=[make_download("b")])
    assert plan_layers(state) == {"b": 10}
    partial_downloads = [
        make_download("a", kind="Ongoing", downloaded_bytes=30, total_bytes=100),
        make_download("b", kind="Ongoing", downloaded_bytes=80, total_bytes=100),
    ]
    assert plan_layers(make_state(nodes=make_nodes(20, 20), downloads=partial_downloads)) == {"b": 10}
    failed = make_download("b", kind="Failed", downloaded_bytes=90, total_bytes=100)
    assert plan_layers(make_state(nodes=make_nodes(40, 20), downloads=[failed])) == {"a": 10}


def test_downloaded_files_do_not_override_capacity():
    """Forcing a full node into every candidate set because it has the files would make all sets infeasible."""
    state = make_state(nodes=make_nodes(0, 6, 6), downloads=[make_download("a")])
    assert plan_layers(state) == {"b": 5, "c": 5}
    state = make_state(nodes=make_nodes(1, 6, 6), downloads=[make_download("a")])
    assert plan_layers(state) == {"b": 5, "c": 5}, "fewer nodes come before files"
    assert plan_layers(state, make_place_command(CARD, min_nodes=3)) == {"a": 1, "b": 5, "c": 4}


def test_link_speed_breaks_near_ties_in_memory():
    facts = make_nodes(40, 42, 80)
    for name, megabits in (("a", 10_000), ("b", 1000)):
        facts[name] = facts[name].model_copy(update={"link_megabits": megabits})
    assert plan_layers(make_state(nodes=facts)) == {"c": 10}
    del facts["c"]
    assert plan_layers(make_state(nodes=facts)) == {"a": 10}


def test_nodes_without_backend_are_excluded():
    facts = make_nodes(5, 5, 5)
    facts["b"] = facts["b"].model_copy(update={"backends": ("other",)})
    state = make_state(nodes=facts)
    assert plan_layers(state) == {"a": 5, "c": 5}
    assert plan_layers(state, make_place_command(make_card(n_layers=15, layer_bytes=10 * MIB, context_length=1))) > 0
    assert "backend" in plan_layers(state, make_place_command(CARD, nodes=("b",))).reason
    assert "backend" in plan_layers(state, make_place_command(CARD, nodes=("b", "a"), layers=(5, 5))).reason
    assert "unknown engine" in plan_layers(state, make_place_command(CARD, engine="vllm")).reason


def test_backend_filter_precedes_node_set_selection():
    """A large node without the backend must not hide a feasible pair."""
    facts = make_nodes(20, 6, 6)
    facts["a"] = facts["a"].model_copy(update={"backends": ("other",)})
    assert plan_layers(make_state(nodes=facts)) == {"b": 5, "c": 5}
    assert plan_layers(make_state(nodes=facts), make_place_command(CARD, engine="scripted:x")) == {"a": 10}


def test_isolated_node_is_excluded_from_sharding():
    state = connect_nodes(make_state(nodes=make_nodes(6, 9, 5)), "ac")
    assert plan_layers(state) == {"a": 5, "c": 5}
    assert "reach each other" in plan_layers(state, make_place_command(CARD, min_nodes=3)).reason


def test_requested_strategy_is_never_substituted():
    """Tensor parallelism on one large node must not silently fall back to pipeline."""
    assert (
        "at least two nodes"
        in plan_layers(make_state(nodes=make_nodes(99)), make_place_command(CARD, strategy="tensor")).reason
    )
    unsupported = make_place_command(make_card(family="gemma3"), strategy="tensor")
    assert (
        "architecture gemma3, which does not support tensor sharding"
        in plan_layers(make_state(nodes="ab"), unsupported).reason
    )
    indivisible = make_place_command(make_card(n_kv_heads=3), strategy="tensor", min_nodes=2, engine="scripted:x")
    assert "cannot be split evenly" in plan_layers(make_state(nodes="ab"), indivisible).reason


def test_tensor_gives_each_node_a_part_of_every_layer():
    request = make_place_command(CARD, strategy="tensor", min_nodes=2, engine="scripted:x")
    instance = place(make_state(nodes="ab"), request, "command")
    assert [(shard.start_layer, shard.end_layer) for shard in instance.shards] == [(0, 10), (0, 10)]
    assert 90 * MIB < instance.shards[0].memory_bytes < 91 * MIB, "half of the weights and a runner"


def test_layer_split_follows_large_bandwidth_differences():
    facts = make_nodes(30, 30)
    for ratio, expected in ((2, {"a": 5, "b": 5}), (9, {"a": 9, "b": 1})):
        for name, speed in (("a", 9e9 * ratio), ("b", 9e9)):
            facts[name] = facts[name].model_copy(update={"bytes_per_second": speed})
        assert plan_layers(make_state(nodes=facts), make_place_command(CARD, min_nodes=2)) == expected


# Request options


def test_named_nodes_restrict_and_order_candidates():
    state = make_state(nodes=make_nodes(20, 20, 40))
    assert plan_layers(state, make_place_command(CARD, nodes=("b", "c"))) == {"b": 10}, "in their order of preference"
    assert plan_layers(state, make_place_command(CARD, nodes=("c", "b"), min_nodes=2)) == {"c": 7, "b": 3}
    assert isinstance(plan_layers(state, make_place_command(CARD, nodes=("b", "b"), min_nodes=2)), Rejection), (
        "one shard per node"
    )
    assert plan_layers(state, make_place_command(CARD, nodes=("x",))).code == "not_found"


def test_min_nodes_is_enforced():
    state = make_state(nodes=make_nodes(20, 20))
    assert plan_layers(state, make_place_command(CARD, min_nodes=2)) == {"a": 5, "b": 5}
    assert "3 nodes requested, but 2" in plan_layers(state, make_place_command(CARD, min_nodes=3)).reason
    assert (
        "too few for 3 nodes"
        in plan_layers(make_state(), make_place_command(make_card(n_layers=2), min_nodes=3)).reason
    )


@pytest.mark.parametrize(
    ("layers", "expected"),
    [
        ({"a": 2, "b": 8}, {"a": 2, "b": 8}),
        ({"b": 8, "a": 2}, {"b": 8, "a": 2}),
        ({"a": 2, "b": 7}, "--layers: 9 layers (2 + 7), but tiny has 10"),
        ({"a": 5, "c": 5}, "cannot reach each other"),
        ({"b": 9, "a": 1}, COST.layer_bytes),
    ],
)
def test_explicit_layer_counts_are_validated_and_applied(layers, expected):
    state = connect_nodes(make_state(nodes=make_nodes(3, 8, 9)), "ab", "bc")
    result = plan_layers(state, make_place_command(CARD, nodes=tuple(layers), layers=tuple(layers.values())))
    assert expected in result.reason if isinstance(expected, str) else result == expected


def test_context_shrinks_to_fit_unless_explicit():
    card = make_card(context_length=100_000)
    short = estimate_memory(card, "mlx", 3 * 512).total_bytes(12, is_first=True)
    for size, expected in ((1 << 30, 8192), (short, 3 * 512), (short - 1, 2 * 512)):
        state = make_state(nodes={"a": make_node_facts(memory_bytes=0, memory_available_bytes=size)})
        assert choose_plan(state, make_place_command(card)).context_tokens == expected
    plan = choose_plan(state, make_place_command(card, context_tokens=8192))
    assert (plan.context_tokens, plan.missing_bytes > 0) == (8192, True)


def test_force_selects_smallest_shortfall():
    state = make_state(nodes=make_nodes(3, 0, 3))
    assert isinstance(place(state, make_place_command(CARD), "c"), Rejection)
    forced = place(state, make_place_command(CARD, force=True), "c")
    assert [(shard.node_id, len(shard.layers)) for shard in forced.shards] == [("a", 5), ("c", 5)]
    assert plan_layers(make_state(nodes=make_nodes(3, 10)), make_place_command(CARD, force=True)) == {"b": 10}, (
        "a feasible plan still wins"
    )
    [only_shard] = place(make_state(nodes=make_nodes(0)), make_place_command(CARD, force=True), "c").shards
    assert only_shard.node_id == "a"


def test_cpu_weights_are_upcast_to_float32_when_memory_allows():
    card = make_card(bits=4, context_length=512)
    float32_bytes = estimate_memory(card, "mlx", 512, precision="float32").total_bytes(12, is_first=True)
    assert float32_bytes > 7 * card.storage_bytes
    stored_bytes = estimate_memory(card, "mlx", 512).total_bytes(12, is_first=True)
    for size, upcasts, backend, expected in (
        (float32_bytes, True, "mlx_cpu", ("float32", float32_bytes)),
        (float32_bytes - 1, True, "mlx_cpu", ("stored", stored_bytes)),
        (float32_bytes, None, "mlx_cpu", (None, stored_bytes)),
        (
            float32_bytes,
            True,
            "mlx_metal",
            (None, estimate_memory(card, "mlx", 512, on_cpu=False).total_bytes(12, is_first=True)),
        ),
    ):
        facts = make_node_facts(memory_bytes=0, memory_available_bytes=size, backends=(backend,), widens=upcasts)
        [shard] = place(make_state(nodes={"a": facts}), make_place_command(card), "c").shards
        assert (shard.precision, shard.memory_bytes) == expected


def test_only_rank_0_holds_embedding():
    card = make_card(n_layers=10, layer_bytes=10 * MIB, embedding_bytes=40 * MIB, context_length=1)
    cost = estimate_memory(card, "mlx", 1)
    small, large = cost.total_bytes(5, is_first=False), cost.total_bytes(5, is_first=True)
    facts = {
        name: make_node_facts(name, memory_bytes=0, memory_available_bytes=size)
        for name, size in (("a", small), ("b", large))
    }
    assert plan_layers(make_state(nodes=facts), make_place_command(card)) == {"b": 5, "a": 5}


# Memory reservations


@pytest.mark.parametrize("status", [None, "Loading", "Ready", "Failed"])
def test_instance_reserves_memory_in_any_runner_status(status):
    """A ready runner's KV cache can still grow. Nodes report memory held by runners as free (see NodeFacts)."""
    facts = make_node_facts(model_memory_bytes=1000 * MIB, memory_available_bytes=700 * MIB)
    state = make_state(nodes={"a": facts})
    instance = place(state, make_place_command(CARD), "c")
    state = make_state(
        nodes={"a": facts}, instances=[instance], runners={instance.runner_ids[0]: status} if status else {}
    )
    assert node_memory(state)["a"].reserved_bytes == instance.shards[0].memory_bytes > 100 * MIB
    assert node_memory(state)["a"].free_bytes == 1000 * MIB


def test_terminal_failure_releases_memory_and_restart_rechecks_it():
    state = make_state(nodes=make_nodes(12))
    first = place(state, make_place_command(CARD), "first")
    state.instances = {first.instance_id: first}
    assert isinstance(place(state, make_place_command(CARD, new=True), "second"), Rejection)
    state.failures = {first.instance_id: Failures(count=5, last_index=1, runner_id=first.runner_ids[0], terminal=True)}
    assert check_restart_memory(state, first) is None
    second = place(state, make_place_command(CARD, new=True), "second")
    state.instances[second.instance_id] = second
    rejection = check_restart_memory(state, first)
    assert (rejection.exit_code, rejection.details["missing_bytes"]) == (
        ExitCode.INFEASIBLE,
        required_bytes(10) - 2 * COST.layer_bytes,
    )


def test_permanent_download_failure_releases_memory():
    download = make_download("a", kind="Failed", permanent=True)
    assert node_memory(make_state(instances=[make_instance()], downloads=[download]))["a"].reserved_bytes == 0


# Rejection messages


def expect_infeasible(state, request=None):
    rejection = place(state, request or make_place_command(CARD), "c")
    assert isinstance(rejection, Rejection)
    assert rejection.exit_code == ExitCode.INFEASIBLE
    return rejection


def test_rejection_includes_memory_breakdown():
    instance = place(
        make_state(nodes=make_nodes(8)), make_place_command(make_card("other", n_layers=1, layer_bytes=MIB)), "c"
    )
    state = make_state(nodes={"a": make_node_facts("lap\ntop", memory_bytes=300 * MIB)}, instances=[instance])
    rejection = expect_infeasible(state)
    details = rejection.details
    [memory] = details["memory"]
    reserved = instance.shards[0].memory_bytes
    assert details["usable_bytes"] == {"a": 300 * MIB - 300 * MIB // 32 - reserved}
    assert details["needed_bytes"] == required_bytes(10) == memory["needed_bytes"]
    assert details["missing_bytes"] == required_bytes(10) - details["usable_bytes"]["a"]
    assert (memory["free_bytes"], memory["margin_bytes"], memory["reserved_bytes"]) == (
        300 * MIB,
        300 * MIB // 32,
        reserved,
    )
    lines = rejection.reason.splitlines()
    assert lines[0].startswith("tiny needs 267.1 MiB on one node with 1 tokens of context, 1")
    assert lines[1].startswith("lap top: needs 267.1 MiB, usable 1")
    assert "9.4 MiB headroom" in lines[1]
    assert lines[2] == f"it fits once {instance.instance_id} (other) is deleted"
    assert rejection.hint == f"exo delete {instance.instance_id}"


def test_dry_run_has_same_fields_as_rejection():
    plan = choose_plan(make_state(nodes=make_nodes(6, 6)), make_place_command(CARD))
    assert isinstance(plan, Plan)
    details = explain_plan(plan).json_fields
    assert (details["missing_bytes"], details["nearest"]) == (0, None)
    assert [row["layers"] for row in details["memory"]] == [[0, 5], [5, 10]]
    assert details.keys() == expect_infeasible(make_state(nodes=make_nodes(3, 3))).details.keys()


LONG_CONTEXT_CARD = make_card("org/long", context_length=8192, n_kv_heads=64)


@pytest.mark.parametrize(
    ("facts", "placement", "description", "command"),
    [
        (
            make_nodes(20),
            make_place_command(LONG_CONTEXT_CARD, context_tokens=8192),
            "it fits with 512 tokens of context",
            "exo place org/long --context 512",
        ),
        (make_nodes(4, 20), make_place_command(CARD, nodes=("a",)), "it fits on b", "exo place tiny"),
        (make_nodes(0, 20), make_place_command(CARD, min_nodes=2), "it fits on b", "exo place tiny"),
        (
            make_nodes(5, 9),
            make_place_command(CARD, nodes=("a", "b"), layers=(8, 2)),
            "it fits with layers split by available memory",
            "exo place tiny --nodes a,b --min-nodes 2",
        ),
        (make_nodes(4), make_place_command(CARD), None, "exo node list"),
    ],
)
def test_rejection_suggests_feasible_alternative(facts, placement, description, command):
    rejection = expect_infeasible(make_state(nodes=facts), placement)
    assert rejection.hint == command
    nearest = rejection.details["nearest"]
    assert (nearest and (nearest["what"], nearest["command"])) == (description and (description, command))


def test_node_count_rejection_suggests_alternative():
    rejection = expect_infeasible(make_state(nodes=make_nodes(20)), make_place_command(CARD, min_nodes=2))
    assert rejection.reason == "2 nodes requested, but 1 can run tiny\nit fits on a"
    assert rejection.hint == "exo place tiny"
    assert expect_infeasible(make_state(nodes={"a": make_node_facts(backends=())})).details == {}


def test_hint_uses_resolvable_model_name():
    bundled = make_card("smollm2", source="gguf", path="/lib/SmolLM2.Q4.gguf")
    local = make_card("my-model", source="folder", path="/a b/my-model")
    busy = make_state(nodes={"a": make_node_facts(memory_available_bytes=0)})
    assert expect_infeasible(busy, make_place_command(bundled)).hint == "exo place smollm2 --force"
    assert (
        expect_infeasible(busy, make_place_command(local, new=True)).hint == "exo place '/a b/my-model' --new --force"
    )


def test_stale_plan_is_a_conflict():
    request = make_place_command(CARD, nodes=("a", "b"), layers=(5, 5), planned_at=7)
    assert not isinstance(place(make_state(nodes=make_nodes(6, 6)), request, "c"), Rejection)
    rejection = place(make_state(nodes=make_nodes(6, 4)), request, "c")
    assert (rejection.code, rejection.exit_code, rejection.hint) == (
        "conflict",
        ExitCode.CONFLICT,
        "exo place tiny --dry-run",
    )
    assert rejection.reason.startswith("the plan from revision 7 is no longer valid: tiny needs")
    assert place(make_state(nodes=make_nodes(6)), request, "c").exit_code == ExitCode.CONFLICT, (
        "a planned node has left"
    )


def test_instance_shards_have_runner_ids_ranks_and_layers():
    instance = place(make_state(nodes=make_nodes(6, 6)), make_place_command(CARD), "command")
    assert [shard.runner_id for shard in instance.shards] == [f"{instance.instance_id}-{rank}" for rank in (0, 1)]
    assert [(shard.start_layer, shard.end_layer, shard.rank, shard.world_size) for shard in instance.shards] == [
        (0, 5, 0, 2),
        (5, 10, 1, 2),
    ]
