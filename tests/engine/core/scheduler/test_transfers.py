"""When the router moves a prefix or prefills remotely, and where a drained replica's prefixes go."""

import pytest

from exo_cli.engine.core.events import RunnerStatusUpdated
from exo_cli.engine.core.fair_share import BACKGROUND_ACCOUNT, MLX_SLOTS
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.observed_speeds import SpeedSample, add_sample
from exo_cli.engine.core.placement.instance_speed import create_speed_model
from exo_cli.engine.core.placement.workloads import RequestSize
from exo_cli.engine.core.runners import RunnerReady, RunnerShutdown
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.scheduler.routing import TRANSFER_RETRY_DELAY
from exo_cli.engine.core.scheduler.transfers import find_successor, find_successor_ids
from exo_cli.engine.core.state import Runner
from exo_cli.engine.core.topology import Edge
from tests.engine.core.scheduler.test_routing import LONG_TEXT, NOW, Cluster
from tests.engine.rpc.handlers.test_router import make_chat, start_tasks
from tests.support.builders import make_card, make_instance

GIGABIT, MEGABIT = 125_000_000, 125_000
FIRST, FOLLOW_UP = make_chat(LONG_TEXT), make_chat(LONG_TEXT, "hello", "and?")
SIZE = RequestSize(new_tokens=25_000, output_tokens=256)
"""Its cache has 154 MB, which take 1.85 s over a gigabit link, with the set-up and the copies."""


def connect(i=(20, 5), j=(20, 5), **link):
    """Return a cluster whose replicas prefill and decode `SIZE` in the given seconds."""
    cluster = Cluster()
    state = cluster.state
    for instance, (prefill, decode) in zip(state.instances.values(), (i, j), strict=True):
        model = create_speed_model(state, instance)
        basis = model.find_basis(instance.shards)
        predicted = model.with_basis(basis).estimate(instance.shards, SIZE)
        sample = SpeedSample(
            basis=basis,
            prefill=prefill / predicted.prefill_seconds,
            decode=decode / predicted.decode_seconds,
        )
        for _ in range(3):
            state.speeds = add_sample(state.speeds, sample, NOW)
        [runner_id] = instance.runner_ids
        state.runners[runner_id] = Runner(status=RunnerReady())
    for source, sink in ("ab", "ba"):
        state.edges[source] = Edge(source=source, sink=sink, address="h:1", **{"bytes_per_second": GIGABIT} | link)
    return cluster


def route(cluster, request, among="ij", now=NOW):
    """Return the chosen replica, and the one that it copies from."""
    instances = cluster.state.instances
    replicas, holders = [instances[key] for key in among], [*instances.values()]
    instance, cluster.routing = cluster.table.choose(cluster.state, replicas, request, now, holders=holders)
    transfer = cluster.routing.predictions[0].transfer if cluster.routing.predictions else None
    return instance.instance_id, transfer and transfer.source_id


def amend(cluster, **changes):
    cluster.state.instances["j"] = copy_with(cluster.state.instances["j"], changes)


def test_cache_follows_a_conversation_only_from_a_busy_or_excluded_replica():
    cluster = connect()
    cluster.log_request("i", FIRST)
    assert route(cluster, FOLLOW_UP) == ("i", None)
    assert route(cluster, FOLLOW_UP, among="j") == ("j", "i")
    start_tasks(cluster.state, "i", 8)
    assert route(cluster, FOLLOW_UP) == ("j", "i")
    assert route(cluster, copy_with(FOLLOW_UP, {"client_id": (BACKGROUND_ACCOUNT, "job")}))[1] is None


def test_short_request_does_not_expect_those_ahead_to_be_short():
    cluster = connect()
    cluster.log_request("i", FIRST)
    start_tasks(cluster.state, "i", MLX_SLOTS + 4)
    assert route(cluster, copy_with(FOLLOW_UP, {"sampling": Sampling(max_tokens=2)})) == ("j", "i")


@pytest.mark.parametrize(
    ("link", "changes"),
    [
        ({"bytes_per_second": MEGABIT}, {}),
        ({"bytes_per_second": None}, {}),
        ({"blocked_port": 7110}, {}),
        ({}, {"kv_bits": 8}),
        ({}, {"engine": "llamacpp"}),
        ({}, {"adapter": make_card("lora")}),
        ({}, {"model_card": make_card(commit="other")}),
        ({}, {"shards": make_instance("j", ("b", "a")).shards}),
    ],
)
def test_nothing_moves_over_a_slow_link_or_between_different_caches(link, changes):
    cluster = connect(**link)
    amend(cluster, replaces="i", **changes)
    cluster.log_request("i", FIRST)
    assert route(cluster, FOLLOW_UP, among="j") == ("j", None)
    assert find_successor(cluster.state, cluster.state.instances["i"]) is None


@pytest.mark.parametrize(
    ("i", "j", "rate", "expected"),
    [
        ((10, 30), (60, 5), GIGABIT, ("j", "i")),
        ((10, 30), (12, 5), GIGABIT, ("j", "i")),
        ((10, 30), (11.7, 5), GIGABIT, ("j", None)),
        ((10, 7), (60, 5), GIGABIT, ("j", "i")),
        ((10, 6.7), (60, 5), GIGABIT, ("i", None)),
        ((10, 30), (60, 5), MEGABIT, ("i", None)),
    ],
)
def test_remote_prefill_is_chosen_exactly_when_it_wins(i, j, rate, expected):
    cluster = connect(i, j, bytes_per_second=rate)
    assert route(cluster, FIRST) == expected


def test_no_remote_prefill_between_different_cache_formats():
    cluster = connect((10, 30), (60, 5))
    for runner_id in cluster.state.runners:
        cluster.state.runners[runner_id] = Runner(status=RunnerReady(cache_format="b1"))
    assert route(cluster, FIRST) == ("j", "i")
    cluster.state.runners["j-0"] = Runner(status=RunnerReady(cache_format="b2"))
    assert route(cluster, FIRST) == ("i", None)


def test_prefix_that_is_still_being_prefilled_is_not_copied():
    cluster = connect()
    assert route(cluster, FIRST) == ("i", None)
    with cluster.table.track_request("t", "i", cluster.routing, NOW):
        assert route(cluster, FIRST, among="j") == ("j", None)
    assert route(cluster, FIRST, among="j") == ("j", "i")


def test_failed_pair_is_tried_again_only_later():
    cluster = connect((10, 30), (60, 5))
    cluster.table.suspend_transfers("i", "j", NOW)
    assert route(cluster, FIRST) == ("i", None)
    assert route(cluster, FIRST, now=NOW + TRANSFER_RETRY_DELAY) == ("j", "i")


def test_successor_inherits_the_conversations_of_a_drained_replica():
    cluster = connect(j=(2000, 5))
    drained = cluster.state.instances["i"]
    cluster.log_request("i", FIRST)
    assert find_successor(cluster.state, drained) is None
    amend(cluster, replaces="i")
    cluster.table.add_successors(find_successor_ids(cluster.state))
    cluster.table.observe(RunnerStatusUpdated(runner_id=drained.runner_ids[0], runner_status=RunnerShutdown()), NOW)
    assert route(cluster, FOLLOW_UP) == ("j", None)
