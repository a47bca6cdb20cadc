"""Decode predictions, layer splits by speed, `--strategy auto` and broken links."""

from itertools import combinations, pairwise, permutations
from random import Random

import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.placement import Plan, choose_plan, plan_placement
from exo_cli.engine.core.placement.context_length import extend_context
from exo_cli.engine.core.placement.score import MIN_SPLIT_GAIN
from exo_cli.engine.core.placement.speed import weights_per_second
from exo_cli.engine.core.placement.workloads import CHAT, RequestSize
from exo_cli.engine.core.scheduler.instances import find_existing_instance
from exo_cli.engine.core.topology import Edge, NodeSpeed
from tests.support.builders import MIB, make_card, make_download, make_node_facts, make_place_command, make_state
from tests.support.households import make_household, make_neighbor, make_pc
from tests.support.machines import list_options
from tests.support.published_configs import PUBLISHED_CONFIGS
from tests.support.tiers import sample, sample_first

CARD = make_card(layer_bytes=1000 * MIB, hidden_size=4096)
WEIGHTS = CARD.storage_bytes // 2
LARGE = 32_000


def connect(state, source, sink, address="lan:1", **fields):
    fields = {"rtt_seconds": 1e-4, "bytes_per_second": 10**9, **fields}
    state.edges[f"{source} {sink} {address}"] = Edge(source=source, sink=sink, address=address, **fields)


def make_cluster(*rates, memory_mib=(), prefill_rate=None, **link):
    """Build a mesh of nodes a, b, ... that read the weights of `CARD` `rates` times per second."""
    nodes, prefill = {}, prefill_rate and prefill_rate * WEIGHTS
    for name, rate, size in zip("abcdefghij", rates, memory_mib or [LARGE] * 10, strict=False):
        speed = rate and NodeSpeed(
            float16=rate * WEIGHTS, int8=rate * WEIGHTS, int4=3 * rate * WEIGHTS, prefill=prefill
        )
        nodes[name] = make_node_facts(name, memory_bytes=size * MIB, speed=speed, fast_kernels=True)
    state = make_state(nodes=nodes)
    for pair in permutations(nodes, 2):
        connect(state, *pair, **link)
    return state


def plan(state, card=CARD, **options):
    return plan_placement(state, make_place_command(card, **options))


def layout(result):
    return result.problem.strategy, {shard.node_id: len(shard.layers) for shard in result.shards}


def seconds(result):
    return result.problem.speed.estimate(result.shards, RequestSize(0, 1)).seconds


def speculative_seconds(result):
    return seconds(result) / result.problem.speed.estimate_draft_speedup(result.shards)


def request_seconds(result):
    prefill_seconds, decode_seconds = result.problem.speed.estimate(result.shards, CHAT.request)
    return prefill_seconds + decode_seconds / result.problem.speed.estimate_draft_speedup(result.shards)


@pytest.mark.parametrize(("bits", "rate"), [(3, 200), (4, 200), (5, 160), (8, 100), (16, 60)])
def test_speed_follows_the_bytes_read(bits, rate):
    facts = make_node_facts("a", speed=NodeSpeed(float16=60, int8=100, int4=200))
    assert weights_per_second(facts, CARD.model_copy(update={"bits": bits})) == rate


def test_pipeline_stages_add_up_and_tensor_waits_for_the_slowest_rank():
    state = make_cluster(1, 2)
    assert seconds(plan(state, nodes=("a", "b"), layers=(6, 6))) == pytest.approx(0.75, rel=0.05)
    assert seconds(plan(state, strategy="tensor")) == pytest.approx(0.5, rel=0.05)


@pytest.mark.parametrize(("strategy", "messages"), [("pipeline", 2), ("tensor", 25)])
@pytest.mark.parametrize("link", [{"rtt_seconds": 0.2}, {"bytes_per_second": 163_840}])
def test_each_message_pays_latency_and_bandwidth(strategy, messages, link):
    fast, slow = (seconds(plan(make_cluster(1, 1, **each), strategy=strategy, min_nodes=2)) for each in ({}, link))
    assert slow - fast == pytest.approx(0.1 * messages, rel=0.01)


def test_mixture_of_experts_reads_only_its_active_weights():
    card = card_from_config("moe", PUBLISHED_CONFIGS["Qwen/Qwen3-Next-80B-A3B-Thinking"], 160 * 10**9)
    assert seconds(plan(make_cluster(1, memory_mib=[256_000]), card)) * WEIGHTS == pytest.approx(3e9, rel=0.25)


@pytest.mark.parametrize(
    ("rates", "memory_mib", "counts"),
    [
        ((1, 3), (), [3, 9]),
        ((10, 11), (), [6, 6]),
        ((1, None), (), [6, 6]),
        ((1, 3, 50), (LARGE, LARGE, 4800), [2, 6, 4]),
    ],
)
def test_pipeline_splits_by_speed_within_memory(rates, memory_mib, counts):
    result = plan(make_cluster(*rates, memory_mib=memory_mib), min_nodes=len(rates))
    assert [len(shard.layers) for shard in result.shards] == counts


@pytest.mark.parametrize(
    ("speedup", "memory_mib", "has_files", "expected"),
    [(10, LARGE, "", "bc"), (1, LARGE, "", "ab"), (10, 1000, "", "ab"), (10, LARGE, "a", "ab"), (10, LARGE, "b", "bc")],
)
def test_default_split_prefers_the_pair_with_a_cable(speedup, memory_mib, has_files, expected):
    state = make_cluster(50, 50, 50, memory_mib=(LARGE, LARGE, memory_mib), bytes_per_second=10**7)
    for pair in permutations("bc"):
        connect(state, *pair, "cable:1", bytes_per_second=speedup * 10**7)
    state.downloads = {name: {CARD.model_id: make_download(name, CARD.model_id, "Completed")} for name in has_files}
    assert sorted(plan(state, min_nodes=2).node_ids) == list(expected)


def test_speed_does_not_inflate_a_shortfall():
    clusters = (make_cluster(1, rate, memory_mib=(6000, 6000)) for rate in (1, 9))
    equal, unequal = (plan(state, force=True).missing_bytes for state in clusters)
    assert equal == unequal > 0


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (make_cluster(5, 5), ("tensor", {"a": 12, "b": 12})),
        (make_cluster(1, 5), ("pipeline", {"b": 12})),
        (make_cluster(5, 5, bytes_per_second=1_250_000), ("pipeline", {"a": 12})),
        (make_cluster(50, 51, rtt_seconds=0.02), ("pipeline", {"a": 12})),
        (make_cluster(1, 3, memory_mib=(LARGE, 12_000)), ("pipeline", {"a": 1, "b": 11})),
        (make_cluster(None, 9), ("pipeline", {"a": 12})),
        (make_cluster(None, None), ("pipeline", {"a": 12})),
        (make_cluster(None, None, rtt_seconds=0.3), ("pipeline", {"a": 12})),
        (make_cluster(1, 1, 1, 1, 9, 1, 1, 9), ("tensor", {"e": 12, "h": 12})),
        (make_cluster(*[1] * 6, 8, 9, memory_mib=[6900] * 8, rtt_seconds=0.02), ("pipeline", {"g": 6, "h": 6})),
    ],
)
def test_auto_picks_the_fastest_plan(state, expected):
    assert layout(plan(state, strategy="auto")) == expected


def test_auto_respects_other_options():
    state = make_cluster(5, 5, 50)
    assert layout(plan(state, strategy="auto", nodes=("a", "b")))[0] == "tensor"
    assert layout(plan(state, strategy="auto", nodes=("a", "c"), layers=(9, 3))) == ("pipeline", {"a": 9, "c": 3})
    assert len(plan(state, strategy="auto", min_nodes=3).shards) == 3


def test_auto_reuses_an_instance_and_spreads_replicas():
    state = make_cluster(6, 5, rtt_seconds=0.1)
    instance = plan(state, strategy="auto").to_instance("x")
    state.instances[instance.instance_id] = instance
    assert find_existing_instance(state, make_place_command(CARD, strategy="auto")) == instance
    assert plan(state, strategy="auto", new=True).node_ids == ("b",)


def test_split_that_wins_on_speed_does_not_shorten_the_default_context():
    card = CARD.model_copy(update={"context_length": 131_072, "head_dim": 256})
    state = make_cluster(1, 9, memory_mib=(99_000, 14_500))
    auto, pipeline = (extend_context(plan(state, card, strategy=strategy)) for strategy in ("auto", "pipeline"))
    assert (len(auto.shards), pipeline.node_ids) == (2, ("a",))
    assert min(auto.context_tokens, pipeline.context_tokens) >= 32_768
    assert request_seconds(auto) < request_seconds(pipeline)


def test_auto_does_not_requantize_a_file_for_a_tensor_split():
    lossy = CARD.model_copy(update={"has_lossy_conversion": True})
    strategies = [layout(plan(make_cluster(5, 5), card, strategy="auto"))[0] for card in (CARD, lossy)]
    assert strategies == ["tensor", "pipeline"]


@pytest.mark.long
@pytest.mark.parametrize("seed", sample(range(12), 0, long=(1, 2, 3), rest=pytest.mark.explore))
def test_no_explicit_plan_beats_auto(seed):
    rng = Random(seed)
    state = make_cluster(*rng.choices(range(1, 9), k=3), memory_mib=rng.choices(range(5000, 15_000), k=3))
    for pair in permutations("abc", 2):
        connect(state, *pair, rtt_seconds=rng.choice([1e-4, 1e-4, 0.05]))
    plans = [plan(state, strategy="tensor", nodes=pair) for pair in permutations("abc", 2)]
    for order in (order for size in (1, 2, 3) for order in permutations("abc", size)):
        for cuts in combinations(range(1, 12), len(order) - 1):
            layers = [end - start for start, end in pairwise((0, *cuts, 12))]
            plans.append(choose_plan(state, make_place_command(CARD, nodes=order, layers=layers)))
    best = min(request_seconds(each) for each in plans if isinstance(each, Plan) and not each.missing_bytes)
    assert best <= request_seconds(plan(state, strategy="auto")) <= MIN_SPLIT_GAIN * best


@pytest.mark.parametrize("seed", sample_first(range(12)))
def test_no_plan_spans_a_broken_link(seed):
    rng = Random(seed)
    state = make_cluster(*rng.choices(range(4, 9), k=rng.randint(4, 9)), memory_mib=[7000] * 9)
    broken = rng.sample(list(permutations(state.nodes, 2)), len(state.nodes))
    for pair in broken:
        connect(state, *pair, is_broken=True)
    options = list(list_options(state, make_place_command(CARD)))
    assert sum(option.is_auto for option in options) == 1
    assert not [option for option in options for pair in broken if {*pair} <= {*option.nodes}]


def test_link_is_broken_only_if_every_address_is():
    state = make_cluster(1, 1, memory_mib=(7000, 7000))
    state.edges.clear()
    connect(state, "b", "a", is_broken=True)
    for options in ({}, {"strategy": "auto"}, {"min_nodes": 2, "force": True}, {"nodes": ("a", "b"), "layers": (6, 6)}):
        assert "node b cannot reach a" in plan(state, **options).reason
    connect(state, "b", "a", "cable:1")
    [option] = [each for each in list_options(state, make_place_command(CARD)) if each.is_auto]
    assert [link.address for link in option.links] == ["cable:1"]
    assert None not in option.model_dump()["links"][0].values(), "the JSON schema of a link has no null"


@pytest.mark.parametrize(
    ("prefill_rate", "draft", "is_split"), [(50, "none", False), (50, "lookup", True), (10, "none", True)]
)
def test_auto_counts_speculation_and_prefill(prefill_rate, draft, is_split):
    """A pipeline's stages overlap only on drafts and prompts, so only they pay for a node without a tensor split."""
    state, card = make_cluster(1, 1, 1, 1, prefill_rate=prefill_rate), CARD.model_copy(update={"family": "gemma2"})
    assert (len(plan(state, card, strategy="auto", draft=draft).shards) > 1) == is_split


def test_speculation_pays_the_latency_of_a_link_less_often():
    def link_seconds(draft):
        plans = [plan(make_cluster(1, 1, rtt_seconds=rtt), strategy="tensor", draft=draft) for rtt in (1e-4, 0.2)]
        fast, slow = map(speculative_seconds, plans)
        return slow - fast

    assert link_seconds("none") == pytest.approx(2.5, rel=0.01)
    assert link_seconds("lookup") == pytest.approx(2.5 * (2 / 3 + 1 / 3 / 7), rel=0.01)


def test_tensor_ranks_on_one_processor_take_turns():
    first = make_pc("a", 64)
    apart, together = (make_household(first, second) for second in (make_pc("b", 64), make_neighbor(first, "b")))
    alone = seconds(plan(apart))
    assert seconds(plan(apart, strategy="tensor", min_nodes=2)) < 0.7 * alone
    assert seconds(plan(together, strategy="tensor", min_nodes=2)) > alone
