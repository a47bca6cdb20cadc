"""Placement avoids impaired nodes and links, unless the model needs them."""

import pytest

from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.instance import Placement
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.scheduler.rescheduler import plan_rescheduling
from tests.support.builders import MIB, make_instance, make_node_facts, make_place_command, make_state


def impair(state, kind, node_id, peer_id=None):
    state.conditions += (Condition(kind=kind, node_id=node_id, observer_id=node_id, peer_id=peer_id),)
    return state


def chosen_nodes(state, **options):
    return set(choose_plan(state, make_place_command(**options)).node_ids)


@pytest.mark.parametrize("options", [{}, {"nodes": ("a", "b")}])
def test_a_healthy_node_is_preferred(options):
    state = make_state(nodes="ab")
    assert chosen_nodes(state, **options) == {"a"}
    assert chosen_nodes(impair(state, ConditionKind.MEMORY_PRESSURE, "a"), **options) == {"b"}


@pytest.mark.parametrize("options", [{"min_nodes": 2}, {"nodes": ("a",)}, {"nodes": ("a",), "layers": (12,)}])
def test_an_impaired_node_is_used_if_the_options_need_it(options):
    assert "a" in chosen_nodes(impair(make_state(nodes="ab"), ConditionKind.CPU_THROTTLED, "a"), **options)


def test_an_impaired_node_is_used_if_the_model_fits_nowhere_else():
    state = make_state(nodes={"a": make_node_facts("a"), "b": make_node_facts("b", memory_bytes=64 * MIB)})
    assert chosen_nodes(impair(state, ConditionKind.CPU_THROTTLED, "a")) == {"a"}


def test_an_impaired_link_affects_only_splits_over_it():
    state = impair(make_state(nodes="abc"), ConditionKind.LINK_LOSSY, "a", "b")
    assert chosen_nodes(state) == {"a"}
    assert chosen_nodes(state, min_nodes=2) == {"a", "c"}


def test_a_stray_process_does_not_affect_placement():
    assert chosen_nodes(impair(make_state(nodes="ab"), ConditionKind.RUNNER_UNTRACKED, "a")) == {"a"}


def test_rescheduling_prefers_a_healthy_node_to_the_former_one():
    lost = make_instance(placement=Placement(placement_id="i"))
    state = make_state(nodes="ab")
    assert plan_rescheduling(state, lost, allow_download=False).node_ids == ("a",)
    impair(state, ConditionKind.MEMORY_PRESSURE, "a")
    assert plan_rescheduling(state, lost, allow_download=False).node_ids == ("b",)
