"""Memory that several nodes or both engines share is counted once."""

import pytest

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.placement.ledger import DEVICE_HEADROOM_BYTES, Claim, Ledger
from exo_cli.engine.core.topology import is_significant_change
from tests.support.builders import make_card, make_instance, make_place_command, make_state, node_memory
from tests.support.machines import (
    DESKTOP_BYTES,
    GIB,
    SYSTEM_BYTES,
    make_card_device,
    make_machine,
    make_unified_machine,
    plan_real_model,
)

USABLE_RAM = 64 * GIB - SYSTEM_BYTES - GIB


def make_pair(**overrides):
    return {name: make_machine(name, 64, host_id="pc", **overrides) for name in "ab"}


def plan(facts, gib, instances=(), **options):
    card = make_card(f"m{gib}", storage_bytes=gib * GIB, n_layers=40)
    command = make_place_command(card, **{"engine": "mlx", "context_tokens": 512} | options)
    return plan_placement(make_state(nodes=facts, instances=instances), command)


def test_reservation_on_one_node_takes_the_ram_of_its_neighbor():
    instance = plan(make_pair(), 40, nodes=("a",)).to_instance("x")
    size = instance.shards[0].memory_bytes
    loaded = make_machine("a", 64, host_id="pc", runner_bytes=40 * GIB)
    has_seen_load = make_machine("b", 64, host_id="pc").model_copy(
        update={"host": loaded.host.model_copy(update={"runner_bytes": 0})}
    )
    for nodes in (make_pair(), make_pair() | {"a": loaded}, {"a": loaded, "b": has_seen_load}):
        memory = node_memory(make_state(nodes=nodes, instances=[instance]))
        assert memory["a"].usable_bytes == memory["b"].usable_bytes == USABLE_RAM - size


def test_split_over_one_host_gains_no_memory():
    assert len(plan({name: make_machine(name, 64) for name in "ab"}, 80).shards) == 2
    assert isinstance(plan(make_pair(), 80), Rejection)
    assert isinstance(plan(make_pair(), 80, nodes=("a", "b"), layers=(20, 20)), Rejection)
    assert len(plan(make_pair(), 50, min_nodes=2).shards) == 2
    assert len(plan(make_pair(), 50, nodes=("a", "b"), layers=(38, 2)).shards) == 2


def test_neighbor_gets_what_a_limited_node_leaves():
    nodes = make_pair() | {"a": make_machine("a", 64, host_id="pc", max_memory_bytes=8 * GIB)}
    assert {shard.node_id for shard in plan(nodes, 55, min_nodes=2).shards} == {"a", "b"}


def test_node_per_card_pools_the_cards():
    nodes = {
        name: make_machine(name, 16, make_card_device(24, index, runs_mlx=True), host_id="pc")
        for index, name in enumerate("ab")
    }
    shards = plan(nodes, 40).to_instance("x").shards
    assert [(each.devices[0].device_id, each.devices[0].memory_bytes) for each in shards] == [
        ("gpu0", shards[0].memory_bytes),
        ("gpu1", shards[1].memory_bytes),
    ]


@pytest.mark.long
def test_card_that_two_nodes_and_both_engines_see_counts_once():
    nodes = {name: make_machine(name, 64, make_card_device(24, runs_mlx=True), host_id="pc") for name in "ab"}
    assert isinstance(plan(nodes, 30), Rejection)
    first = plan(nodes, 16, nodes=("a",)).to_instance("x")
    state = make_state(nodes=nodes, instances=[first])
    left = 24 * GIB - DESKTOP_BYTES - DEVICE_HEADROOM_BYTES - first.shards[0].memory_bytes
    assert Ledger(state).device("b", nodes["b"].devices[0]).usable_bytes == left
    [reservation] = plan_real_model(state, "qwen3-30b-a3b", nodes=("b",)).shards[0].devices
    assert left - GIB < reservation.memory_bytes <= left


def test_unified_memory_limits_the_gpu_and_is_shared_with_the_cpu():
    nodes = {"a": make_unified_machine("a", 32, 24)}
    assert node_memory(make_state(nodes=nodes))["a"].usable_bytes == 23 * GIB
    on_cpu = make_instance(node_ids="a", engine="scripted")
    shard = on_cpu.shards[0].model_copy(update={"memory_bytes": 20 * GIB})
    state = make_state(nodes=nodes, instances=[on_cpu.model_copy(update={"shards": (shard,)})])
    assert node_memory(state)["a"].usable_bytes == 32 * GIB - SYSTEM_BYTES - GIB - 20 * GIB


def test_shard_of_an_older_release_is_charged_to_its_engines_card():
    nodes = {"a": make_machine("a", 64, make_card_device(24, runs_mlx=True))}
    state = make_state(nodes=nodes, instances=[make_instance(node_ids="a", engine="mlx")])
    assert Ledger(state).device("a", nodes["a"].devices[0]).reserved_bytes > 0
    assert node_memory(state, "scripted")["a"].reserved_bytes == 0


def test_only_a_large_change_on_a_card_is_logged():
    def with_free(gib):
        return make_machine("a", 64, make_card_device(16, free_bytes=int(gib * GIB)))

    assert not is_significant_change(with_free(15), with_free(14.5))
    assert is_significant_change(with_free(15), with_free(13.5))
    assert is_significant_change(with_free(15), make_machine("a", 64))


@pytest.mark.parametrize("limit", [{}, {"max_memory_bytes": 50 * GIB}])
def test_claims_on_one_node_add_up(limit):
    ledger = Ledger(make_state(nodes={"a": make_machine("a", 64, **limit)}))
    size = (26 if limit else 31) * GIB
    assert [bool(exceeded) for exceeded in ledger.check([Claim("a", size)] * 2)] == [False, True]
