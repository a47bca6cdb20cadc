"""Uneven tensor splits: shares by speed and memory, mixed devices, and the default transport."""

from itertools import product

import pytest

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.core.models.tensor_split import SplitDimension, TensorUnits
from exo_cli.engine.core.placement import choose_plan, plan_placement
from exo_cli.engine.core.placement.speed import _SAME_HOST_LINK, RequestSize
from exo_cli.engine.core.scheduler.instances import find_existing_instance
from exo_cli.engine.core.scheduler.rescheduler import plan_rescheduling
from exo_cli.engine.core.topology import NodeSpeed
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.builders import make_node_facts, make_place_command, make_state
from tests.support.households import make_mac

GIB = 1 << 30
DENSE, MOE = (load_catalog()[name].card for name in ("llama3.1-8b", "qwen3-235b-a22b-2507"))
MAC = {"backends": ("mlx_metal",)}


def make_node(gib=64, speed=None, **facts):
    rates = speed and NodeSpeed(**dict.fromkeys(("float16", "int8", "int4"), speed * 10**9))
    return {"memory_bytes": gib * GIB, "speed": rates, **facts}


def make_cluster(*nodes):
    return make_state(nodes={name: make_node_facts(name, **facts) for name, facts in zip("abcd", nodes, strict=False)})


def plan(state, card=DENSE, **options):
    return plan_placement(state, make_place_command(card, **{"strategy": "tensor", "context_tokens": 8192} | options))


@pytest.mark.parametrize(
    ("dimension", "shares", "heads", "groups"),
    [
        (SplitDimension(8, 4, 128, 64), (3, 1), [(0, 24), (24, 32)], [(0, 6), (6, 8)]),
        (SplitDimension(8, 4, 128, 64), (99, 1), [(0, 28), (28, 32)], [(0, 7), (7, 8)]),
        (SplitDimension(2, 8, 128, 64), (1, 3, 1), [(0, 8), (8, 14), (14, 16)], [(0, 1), (1, 2), (1, 2)]),
        (SplitDimension(6, 1, 32, 64), (2, 1), [(0, 4), (4, 6)], [(0, 4), (4, 6)]),
        (SplitDimension(768, alignment=64), (5, 2), [(0, 576), (576, 768)], [(0, 576), (576, 768)]),
    ],
)
def test_ranks_get_whole_head_groups_and_quantization_groups(dimension, shares, heads, groups):
    assert dimension.split(shares) == [(range(*a), range(*b)) for a, b in zip(heads, groups, strict=True)]


def test_no_rank_holds_more_than_its_capacity_was_computed_for():
    units = TensorUnits(attention=4, recurrent=2, mlp=6)
    for first, second in product(range(1, 11), repeat=2):
        if (third := units.total_share - first - second) > 0:
            for share, actual in zip(shares := (first, second, third), units.split(shares), strict=True):
                assert all(a <= b for a, b in zip(actual, units.largest_slice(share), strict=True))


def test_every_catalog_model_with_tensor_parallelism_runs_on_three_nodes():
    sizes = [entry.card.tensor_sizes for entry in load_catalog().values() if entry.card.tensor_sizes is not None]
    assert len(sizes) > 70
    assert all(3 in each for each in sizes)


@pytest.mark.parametrize(
    ("speeds", "shares"), [((30, 10), (3, 1)), ((11, 10), (1, 1)), ((30, None), (1, 1)), ((10, 10, 20), (1, 1, 2))]
)
def test_shares_follow_measured_speed(speeds, shares):
    devices = make_mac("a", 64).devices
    state = make_cluster(*(make_node(speed=speed, devices=devices, **MAC) for speed in speeds))
    assert plan(state, min_nodes=len(speeds)).shares == shares


def test_a_slow_cpu_gets_less_because_its_fixed_costs_are_slow_too():
    """A layer has 67 million weights, and costs each rank as much as 5 million more."""
    card = load_catalog()["smollm2-1.7b"].card
    fast, slow = plan(make_cluster(make_node(speed=10), make_node(speed=4)), card).shares
    assert (67 * fast / (fast + slow) + 5) / 10 == pytest.approx((67 * slow / (fast + slow) + 5) / 4, rel=0.02)


def test_a_fast_node_gets_no_more_than_it_can_hold():
    result = plan(make_cluster(make_node(3, 90), make_node(64, 10)), nodes=("a", "b"))
    assert 0 < result.shares[0] < result.shares[1]
    assert 2.5 * GIB < result.shards[0].memory_bytes < 3 * GIB


def test_unequal_machines_pool_their_memory():
    state = make_cluster(make_node(128, **MAC), make_node(48, **MAC))
    large, small = plan(state, MOE).shards
    assert MOE.storage_bytes > 120 * GIB
    assert large.memory_bytes < 127 * GIB
    assert 40 * GIB < small.memory_bytes < 47 * GIB
    stored_card = MOE.model_copy(update={"tensor_units": None})
    assert choose_plan(state, make_place_command(stored_card, strategy="tensor")).missing_bytes > 10 * GIB


def test_prediction_and_auto_use_the_shares(monkeypatch):
    monkeypatch.setattr("exo_cli.engine.core.placement.speed._UNMEASURED_LINK", _SAME_HOST_LINK)
    state = make_cluster(make_node(speed=3, **MAC), make_node(speed=1, **MAC))
    auto = plan(state, strategy="auto", transport="tcp")
    even = plan(state, nodes=("a", "b"), layers=(1, 1), transport="tcp")
    assert (auto.node_ids, auto.shares) == (("a", "b"), (3, 1))
    fixed_seconds, billions = 0.525 / 3 + 0.045, 6.98  # The LM head and the messages; the weights of the layers.
    for result, seconds in ((auto, billions / 4), (even, billions / 2)):
        assert 1 / result.tokens_per_second == pytest.approx(fixed_seconds + seconds, rel=0.02)


def test_explicit_shares_are_reused_and_rescheduled():
    state, options = make_cluster(make_node(), make_node()), {"strategy": "tensor", "nodes": ("a", "b")}
    instance = plan(state, **options, layers=(6, 2)).to_instance("x")
    assert plan_rescheduling(state, instance, allow_download=True).shares == (6, 2)
    state.instances[instance.instance_id] = instance
    assert find_existing_instance(state, make_place_command(DENSE, **options, layers=(6, 2))) is instance
    assert find_existing_instance(state, make_place_command(DENSE, **options, layers=(1, 1))) is None


def test_stored_card_splits_only_evenly():
    state, card = make_cluster(make_node(speed=3), make_node(speed=1)), DENSE.model_copy(update={"tensor_units": None})
    instance = plan(state, card).to_instance("x")
    assert instance.shares == (1, 1)
    assert {shard.share for shard in instance.shards} == {1}
    assert plan(state, card, nodes=("a", "b"), layers=(3, 1)).exit_code == ExitCode.USAGE


def test_gpu_and_cpu_nodes_never_share_a_layer():
    state = make_cluster(make_node(speed=10, **MAC), make_node(speed=10), make_node(speed=1))
    assert plan(state).node_ids == ("b", "c")
    assert "cannot mix GPU and CPU nodes" in plan(state, nodes=("a", "b")).reason
    assert plan(state, strategy="auto", nodes=("a", "b"), min_nodes=2).problem.strategy == "pipeline"


@pytest.mark.parametrize(
    ("facts", "requested", "transport"),
    [({}, None, "tls"), ({}, "tcp", "tcp"), (MAC, None, "tls"), (MAC, "tcp", "tcp")],
)
def test_tensor_split_is_encrypted_by_default(facts, requested, transport):
    state = make_cluster(make_node(**facts), make_node(**facts))
    assert plan(state, transport=requested).to_instance("x").effective_transport == transport


def test_encryption_on_gpus_costs_an_estimated_time():
    state = make_cluster(*[make_node(speed=1, addresses=(f"h:{port}",), **MAC) for port in (1, 2)])
    default, clear = plan(state), plan(state, transport="tcp")
    times = [
        each.problem.speed.estimate(each.shards, RequestSize(new_tokens=512, output_tokens=1))
        for each in (default, clear)
    ]
    assert times[0].prefill_seconds > times[1].prefill_seconds
    assert times[0].decode_seconds > times[1].decode_seconds
    assert [each.problem.speed.find_source(each.shards) for each in (default, clear)] == ["estimated", "measured"]
