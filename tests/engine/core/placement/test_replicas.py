"""Anti-affinity between replicas, in placement and rescheduling."""

import pytest

from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.scheduler.rescheduler import plan_rescheduling
from tests.support.builders import MIB, make_card, make_download, make_instance, make_place_command, make_state
from tests.support.machines import make_machine
from tests.support.tiers import sample_first

CARD = make_card(context_length=65536)


def make_cluster(**overrides):
    """Build a cluster in which `a` has the most memory and the files, and `a2` is on the same machine."""
    nodes = {"a": make_machine("a", 64), "a2": make_machine("a2", 64, host_id="a"), "b": make_machine("b", 16)}
    return make_state(nodes=nodes | overrides, downloads=[make_download("a")])


def place_replicas(state, count, **options):
    for _ in range(count):
        command = select_context(state, make_place_command(CARD, **{"new": True} | options))
        instance = choose_plan(state, command).to_instance(f"x-{len(state.instances)}")
        state.instances[instance.instance_id] = instance
    return ["+".join(instance.node_ids) for instance in state.instances.values()]


@pytest.mark.parametrize("options", sample_first([{}, {"strategy": "auto"}, {"nodes": ("a", "a2", "b")}]))
def test_replicas_fill_hosts_evenly_and_then_nodes(options):
    assert place_replicas(make_cluster(), 4, **options) == ["a", "b", "a2", "b"]


def test_replica_shares_a_host_if_no_other_has_room():
    state = make_cluster(b=make_machine("b", 16, max_memory_bytes=MIB))
    assert place_replicas(state, 3) == ["a", "a2", "a"]


def test_replica_keeps_to_the_requested_nodes():
    assert place_replicas(make_cluster(), 2, nodes=("a",)) == ["a", "a"]


def test_split_replicas_share_as_few_hosts_as_possible():
    state = make_state(nodes={name: make_machine(name, gib) for name, gib in (("a", 64), ("b", 32), ("c", 16))})
    first, second = place_replicas(state, 2, min_nodes=2)
    assert (first, sorted(second.split("+"))) == ("a+b", ["a", "c"])


def test_instance_with_other_options_does_not_displace_a_first_replica():
    state = make_cluster()
    place_replicas(state, 1, context_tokens=512)
    assert place_replicas(state, 1, context_tokens=1024, new=False) == ["a", "a"]


def test_replicas_that_match_count_before_those_about_to_be_replaced():
    state = make_cluster()
    place_replicas(state, 2, context_tokens=512, nodes=("b",))
    assert place_replicas(state, 2, context_tokens=1024)[2:] == ["a", "b"]


@pytest.mark.parametrize(("layer_mib", "node_id"), [(10, "b"), (200, "a")])
def test_rescheduling_avoids_a_replica_unless_that_needs_a_large_download(layer_mib, node_id):
    state, card = make_cluster(), make_card(layer_bytes=layer_mib * MIB)
    state.instances["kept"] = make_instance("kept", ["a"], card)
    plan = plan_rescheduling(state, make_instance("lost", ["gone"], card), allow_download=False)
    assert plan.node_ids == (node_id,)
