"""Predictions and plans after finished requests."""

from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import pytest

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.events import By, NodeUncordoned, Record, TaskCreated, TaskDeleted, TaskStatusUpdated
from exo_cli.engine.core.observed_speeds import MAX_AGE, SlowdownEstimate
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.placement.instance_speed import create_speed_model, sample_speed
from exo_cli.engine.core.placement.workloads import RequestSize
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.replay.redaction import Redactor
from exo_cli.engine.core.state import load
from exo_cli.engine.core.tasks import RequestTiming, TaskStatus, TextGeneration
from exo_cli.engine.core.topology import NodeSpeed
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.builders import make_place_command
from tests.support.households import make_gpu, make_household, make_pc, with_llamacpp_speeds

START = datetime(2026, 1, 1, tzinfo=UTC)
CARD = load_catalog()["qwen3-8b"].card


def make_pair():
    return make_household(make_pc("a", 32, threads=8), make_pc("b", 32, threads=8))


def plan(state, card=CARD, **options):
    return plan_placement(state, make_place_command(card, context_tokens=4096, **options))


def place(state, *nodes):
    return plan(state, nodes=nodes, min_nodes=len(nodes)).to_instance("-".join(nodes))


class Rates(NamedTuple):
    prefill: float
    decode: float
    source: str


def predict_rates(state, instance, prompt_tokens=512):
    model = create_speed_model(state, instance)
    time = model.estimate(instance.shards, RequestSize(prompt_tokens, 32))
    return Rates(prompt_tokens / time.prefill_seconds, 32 / time.decode_seconds, model.find_source(instance.shards))


def log(state, event, at=START):
    record = Record(index=state.index + 1, term=state.term, at=at, by=By(node="a"), event=event)
    apply(state, Record.model_validate_json(record.model_dump_json()))


def finish(state, instance, decode_rate, prefill_rate=100, *, prompt_tokens=512, tokens=33, times=1, **usage):
    """Log requests that ran at these rates."""
    for _ in range(times):
        timing = RequestTiming(
            prefill_seconds=prompt_tokens / prefill_rate,
            decode_seconds=(tokens - 1) / decode_rate,
            prompt_tokens=prompt_tokens,
        )
        speed = sample_speed(state, instance, timing, Usage(tokens=tokens, **usage))
        timing = timing.model_copy(update={"speed": speed})
        log(state, TaskCreated(task_id="t", task=TextGeneration(task_id="t", instance_id=instance.instance_id)))
        log(state, TaskStatusUpdated(task_id="t", task_status=TaskStatus.COMPLETE, timing=timing))
        log(state, TaskDeleted(task_id="t"))


@pytest.mark.parametrize("nodes", [("a",), ("a", "b")])
@pytest.mark.parametrize("rate", [0.5, 400])
def test_three_requests_set_both_rates(nodes, rate):
    state = make_pair()
    instance = place(state, *nodes)
    finish(state, instance, rate, 7 * rate, times=2)
    assert predict_rates(state, instance).source == "estimated"
    finish(state, instance, rate, 7 * rate)
    expected = pytest.approx(7 * rate, rel=0.03), pytest.approx(rate, rel=0.03), "observed"
    assert predict_rates(state, instance) == expected
    assert predict_rates(state, place(state, "b")).source == "estimated"


@pytest.mark.parametrize(
    ("samples", "value"),
    [
        ([9, 1, 1], 1),
        ([*[1] * 9, 9, 9, 9, 9], 1),
        ([*[1] * 9, 2, 2, 9, 2, 2], 2),
        ([1, 1, 1.2, 1.2, 1, 1.2, 1, 9], 1),
        ([*[1] * 9, 0.1, 0.1, 1, 0.1], 1),
        ([1, 1, 1, 0.5, 0.1, 0.6], 0.6),
        ([1, 1, 1, *[1.09] * 9], 1),
    ],
)
def test_only_a_lasting_change_moves_an_estimate(samples, value):
    estimate = SlowdownEstimate()
    for sample in samples:
        estimate = estimate.add(sample)
    assert estimate.value == value


def test_plans_follow_observed_speeds_but_not_one_slow_request():
    state = make_pair()
    slow, fast = place(state, "a"), place(state, "b")
    finish(state, slow, 1, times=3)
    finish(state, fast, 3, times=3)
    split = plan(state, min_nodes=2)
    assert {shard.node_id: len(shard.layers) for shard in split.shards} == {"a": 9, "b": 27}
    assert (plan(state).node_ids, split.speed_source) == (("b",), "measured")
    finish(state, fast, 0.01)
    assert (plan(state).node_ids, plan(state, min_nodes=2).shards) == (("b",), split.shards)


@pytest.mark.parametrize("slowdown", [0.3, 1.8, 9])
def test_untried_twin_shares_the_slowdown_of_the_tried_node(slowdown):
    state = make_pair()
    rates = predict_rates(state, place(state, "a"))
    finish(state, place(state, "a"), rates.decode / slowdown, rates.prefill / slowdown, times=3)
    tried, untried = (predict_rates(state, place(state, node_id)) for node_id in "ab")
    assert untried[:2] == pytest.approx(tried[:2])
    assert plan(state).node_ids == ("a",)


@pytest.mark.parametrize(
    ("context_tokens", "is_default", "node_id"), [(4096, False, "a"), (32_768, True, "a"), (32_768, False, "b")]
)
def test_chat_gets_the_faster_decode_and_an_agent_the_faster_prefill(context_tokens, is_default, node_id):
    state = make_pair()
    finish(state, place(state, "a"), 30, 120, times=3)
    finish(state, place(state, "b"), 12, 3000, times=3)
    command = make_place_command(CARD, context_tokens=context_tokens, is_default_context=is_default)
    assert plan_placement(state, command).node_ids == (node_id,)


def test_observation_applies_to_similar_models_with_the_same_threads():
    state, catalog = make_pair(), load_catalog()
    finish(state, place(state, "a"), 10, times=3)
    larger = plan(state, catalog["qwen3-14b"].card, nodes=("a",))
    assert (larger.speed_source, larger.tokens_per_second) == ("observed", pytest.approx(5.5, rel=0.1))
    for name in ("qwen3-30b-a3b", "smollm2"):
        assert plan(state, catalog[name].card, nodes=("a",)).speed_source == "estimated"
    state.nodes["a"] = state.nodes["a"].model_copy(update={"facts": make_pc("a", 32, threads=2)})
    assert plan(state, nodes=("a",)).speed_source == "estimated"


def test_observation_outranks_a_later_measurement_until_it_expires():
    state = make_pair()
    instance = place(state, "a")
    finish(state, instance, 10, times=3)
    before = predict_rates(state, instance)
    facts = make_pc("a", 32, threads=8, speed=NodeSpeed(float16=10**9, int8=10**9, int4=10**9))
    state.nodes["a"] = state.nodes["a"].model_copy(update={"facts": facts})
    log(state, NodeUncordoned(node_id="a"), START + MAX_AGE)
    assert predict_rates(state, instance) == before
    log(state, NodeUncordoned(node_id="a"), START + MAX_AGE + timedelta(seconds=1))
    assert (predict_rates(state, instance).source, state.speeds) == ("measured", ())


def test_long_context_is_not_blamed_on_the_processor():
    state = make_pair()
    instance = place(state, "a")
    finish(state, instance, 5, prompt_tokens=30_000, times=3)  # The cache is as large as the weights.
    assert predict_rates(state, instance).decode == pytest.approx(10, rel=0.1)


@pytest.mark.parametrize("prompt_tokens", [512, 8000, 20_000, 40_000])
def test_slow_attention_is_learned_from_two_depths(prompt_tokens):
    def find_rates(n_tokens):
        return 1 / (0.1 + n_tokens * 1e-5), 1 / (0.01 + n_tokens * 2e-6)

    state = make_pair()
    instance = place(state, "a")
    for n_tokens, times in ((20_000, 3), (128, 9)):
        finish(state, instance, *find_rates(n_tokens), prompt_tokens=n_tokens, times=times)
    rates = predict_rates(load(state.dump()), instance, prompt_tokens)
    assert (rates.decode, rates.prefill) == pytest.approx(find_rates(prompt_tokens), rel=0.04)


def test_agent_is_predicted_from_its_nearest_steps_including_their_drafts():
    state = make_pair()
    instance = place(state, "a")
    for n_tokens, rate in ((30_000, 2), (5000, 20), (6000, 20)):
        finish(state, instance, rate, prompt_tokens=n_tokens, times=3, draft_tokens=24, accepted_draft_tokens=16)
    rates = [predict_rates(state, instance, n_tokens).decode for n_tokens in (5000, 30_000)]
    assert rates == pytest.approx([20, 2], rel=0.01)


def test_many_rejected_drafts_count_towards_an_agents_speed_only_in_long_answers():
    state = make_pair()
    instance = place(state, "a")
    finish(state, instance, 140, prompt_tokens=26_000, times=3)
    before = predict_rates(state, instance, 30_000).decode
    finish(state, instance, 70, prompt_tokens=30_000, times=2, draft_tokens=24, accepted_draft_tokens=1)
    assert predict_rates(state, instance, 30_000).decode == before
    finish(state, instance, 200, prompt_tokens=30_000, tokens=520, times=2, draft_tokens=987, accepted_draft_tokens=241)
    assert predict_rates(state, instance, 30_000).decode == pytest.approx(200, rel=0.01)


def test_short_prompts_and_many_drafts_teach_nothing():
    state = make_pair()
    finish(state, place(state, "a"), 50, prompt_tokens=20, draft_tokens=24, accepted_draft_tokens=16)
    assert state.speeds == ()


def test_replica_with_a_head_is_timed_by_its_output():
    state = make_pair()
    plain = place(state, "a")
    drafting = plain.model_copy(update={"draft": "mtp"})
    finish(state, drafting, 50, times=3, draft_tokens=32, accepted_draft_tokens=16)
    assert predict_rates(state, drafting)[1:] == (pytest.approx(50, rel=0.01), "observed")
    assert predict_rates(state, plain).source == "estimated"


def test_speeds_survive_snapshots_and_redaction():
    state = make_pair()
    finish(state, place(state, "a", "b"), 10, times=3)
    assert load(state.dump()).speeds == state.copy().speeds == state.speeds
    redacted = Redactor().redact_state(state)
    assert {processor.node_id for processor in redacted.speeds[0].basis.processors} == redacted.nodes.keys()


def make_laptop(gpu_name):
    gpu = make_gpu(16, "igpu", llamacpp="vulkan", shares_ram=True).model_copy(update={"name": gpu_name})
    return make_household(make_pc("a", 32, gpu))


def plan_gguf(state, **options):
    return plan(state, load_catalog()["qwen3-8b"].gguf_card, engine="llamacpp", **options)


@pytest.mark.parametrize(
    ("name", "is_used"),
    [
        ("Intel(R) UHD Graphics 620 (KBL GT2)", False),
        ("Intel(R) Iris(R) Xe Graphics (ADL GT2)", False),
        ("AMD Ryzen 9 7950X 16-Core Processor (RADV RAPHAEL_MENDOCINO)", False),
        ("Radeon 8060S Graphics (RADV GFX1151)", True),
        ("Intel(R) Arc(TM) 140V GPU", True),
    ],
)
def test_untried_integrated_gpu_is_judged_by_its_name(name, is_used):
    state = make_laptop(name)
    assert [plan_gguf(state, processor=kind).uses_gpu for kind in (None, "cpu", "gpu")] == [is_used, False, True]


@pytest.mark.parametrize("name", ["Intel(R) UHD Graphics 770", "Radeon 780M Graphics"])
@pytest.mark.parametrize(("decode", "prefill", "is_used"), [(8, 50, False), (9, 200, True), (12, 20, False)])
def test_tried_integrated_gpu_must_beat_the_cpu(name, decode, prefill, is_used):
    state = make_laptop(name)
    finish(state, plan_gguf(state, processor="cpu").to_instance("x"), 10, 50, times=3)
    finish(state, plan_gguf(state, processor="gpu").to_instance("y"), decode, prefill, times=3)
    assert plan_gguf(state).uses_gpu == is_used


@pytest.mark.parametrize("is_probed", [False, True])
@pytest.mark.parametrize(("slowdown", "is_used"), [(1, True), (4, True), (50, False)])
def test_integrated_gpu_that_is_far_slower_than_predicted_loses_to_the_untried_cpu(slowdown, is_used, is_probed):
    state = make_laptop("Radeon 780M Graphics")
    if is_probed:
        state = make_household(with_llamacpp_speeds(state.nodes["a"].facts, cpu=(40, 0.4), igpu0=(50, 2)))
    first = plan_gguf(state)
    predicted = first.problem.speed.estimate(first.shards, RequestSize(512, 32))
    rates = 32 / predicted.decode_seconds / slowdown, 512 / predicted.prefill_seconds / slowdown
    finish(state, first.to_instance("x"), *rates, prompt_tokens=512, times=3)
    assert (first.uses_gpu, plan_gguf(state).uses_gpu) == (True, is_used)


@pytest.mark.parametrize(
    ("name", "rates", "is_used"), [("UHD Graphics", (50, 2), True), ("Radeon 780M", (5, 0.1), False)]
)
def test_measurement_outranks_the_name_of_an_integrated_gpu(name, rates, is_used):
    facts = with_llamacpp_speeds(make_laptop(name).nodes["a"].facts, cpu=(40, 0.4), igpu0=rates)
    assert plan_gguf(make_household(facts)).uses_gpu == is_used


def test_prefill_slowdown_of_an_older_release_is_learned_again():
    state = make_pair()
    instance = place(state, "a")
    finish(state, instance, 10, 0.01, times=3)
    stored = state.dump()
    del stored["speeds"][0]["basis"]["prefill_weights_per_second"]
    state = load(stored)
    assert predict_rates(state, instance)[1:] == (pytest.approx(10, rel=0.03), "observed")
    assert predict_rates(state, instance).prefill > 10
    finish(state, instance, 10, 70, times=3)
    assert predict_rates(state, instance)[:2] == pytest.approx((70, 10), rel=0.03)
