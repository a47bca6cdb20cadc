"""Rollout planning: the verdict on a whole placement file, and the order of its deletions."""

from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
from exo_cli.engine.core.scheduler.rollout import plan_rollout
from exo_cli.engine.core.state import Runner
from tests.support.builders import MIB, make_card, make_place_command, make_state, make_status
from tests.support.machines import GIB, make_machine


def make_command(name, gib=4, **options):
    return make_place_command(make_card(name, n_layers=1, layer_bytes=gib * GIB), **{"new": True} | options)


def make_cluster(gib_by_node, **placed):
    """Build a cluster with a limit for each node, and serving instances whose IDs are the keywords."""
    nodes = {name: make_machine(name, 64, max_memory_bytes=gib * GIB + 900 * MIB) for name, gib in gib_by_node.items()}
    state = make_state(nodes=nodes)
    for key, command in placed.items():
        instance = choose_plan(state, command).to_instance(key).model_copy(update={"instance_id": key})
        state.instances[key] = instance
        state.runners |= dict.fromkeys(instance.runner_ids, Runner(make_status("Ready")))
    return state


def plan(state, *commands):
    steps = plan_rollout(state, [*map(PlacementRequest.for_command, commands)], list(state.instances.values()))
    return [(*(each.instance_id for each in step.evicted), *step.plan.node_ids) for step in steps]


def test_models_that_fit_one_by_one_but_not_together_are_refused():
    state = make_cluster({"a": 10}, x=make_command("x"), y=make_command("y"))
    request = PlacementRequest.for_command(make_command("new"))
    failure = plan_rollout(state, [request] * 5, list(state.instances.values()))
    error = failure.to_error(request)
    assert (failure.position, error.code) == (2, "infeasible")
    assert "delete" not in f"{error} {error.hints} {error.details}"  # Only planned instances are left to delete.
    assert list(state.instances) == ["x", "y"]


def test_nothing_is_deleted_early_if_everything_fits():
    assert plan(make_cluster({"a": 10}, x=make_command("x")), make_command("new")) == [("a",)]


def test_each_step_deletes_only_what_it_needs():
    state = make_cluster({"a": 14}, x=make_command("x"), y=make_command("y"))
    assert plan(state, *[make_command("new")] * 3) == [("a",), ("x", "a"), ("y", "a")]


def test_unlisted_model_is_deleted_before_the_one_being_replaced():
    state = make_cluster({"a": 10}, old=make_command("m", context_tokens=256), unlisted=make_command("x"))
    assert plan(state, make_command("m", context_tokens=512)) == [("unlisted", "a")]


def test_avoiding_a_deletion_must_not_take_the_node_of_a_later_model():
    state = make_cluster({"a": 5, "b": 5}, x=make_command("x", nodes=("a",)))
    assert plan(state, make_command("any"), make_command("pinned", nodes=("b",))) == [("x", "a"), ("b",)]


def test_obsolete_instance_makes_room_for_a_replica_on_its_own_host():
    state = make_cluster({"a": 14, "b": 5}, x=make_command("x", nodes=("b",)))
    assert plan(state, *[make_command("new")] * 2) == [("a",), ("x", "b")]
