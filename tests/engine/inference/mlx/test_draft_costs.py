"""Drafts follow measured costs, on a simulated clock."""

import itertools
import math
import random
from types import SimpleNamespace

import pytest

from exo_cli.engine.inference.mlx.spec_decode import speculation
from exo_cli.engine.inference.mlx.spec_decode.draft_budget import DraftBudget
from exo_cli.engine.inference.mlx.spec_decode.draft_costs import DraftCosts, WindowCost
from exo_cli.engine.inference.mlx.spec_decode.speculation import Drafter, SpeculationConfig
from tests.support.tiers import sample_first

PROMPT = random.Random(0).sample(range(10_000), 3000)
DEVICES = {
    "bound by memory": lambda length: 1 + length / 7,
    "experts": lambda length: 1.1 + 0.6 * length,
    "bound by attention": lambda length: 1.0 + length,
    "a plan per pass": lambda length: 2.5 + length / 14,
    "latent cache expanded": lambda length: 6.5 + length / 7,
}


def copy_runs(run_length, n_tokens=600):
    """Return text that jumps to another part of the prompt after every `run_length` tokens."""
    starts = random.Random(1).choices(range(len(PROMPT) - run_length), k=n_tokens // run_length)
    return [token for start in starts for token in PROMPT[start : start + run_length]]


@pytest.fixture
def measure_speedup(monkeypatch):
    clock = SimpleNamespace(now=1.0)
    monkeypatch.setattr(speculation, "time", SimpleNamespace(perf_counter=lambda: clock.now))

    def measure(text, verify_cost, config=None):
        output, start = [], clock.now
        request = SimpleNamespace(prompt=PROMPT, output_tokens=output, remaining_tokens=len(text))
        drafter = Drafter(request, config or SpeculationConfig())
        while remaining := text[len(output) :]:
            request.remaining_tokens = len(remaining)
            draft = drafter.propose() if drafter.is_promising() else []
            n_accepted = next((index for index, token in enumerate(draft) if token != remaining[index]), len(draft))
            output += remaining[: n_accepted + 1]
            clock.now += verify_cost(len(draft)) if draft else 1
            drafter.record_verification(n_accepted, 0, math.inf) if draft else drafter.costs.record_step(1)
        return len(text) / (clock.now - start)

    return measure


@pytest.mark.parametrize("run_length", sample_first([2, 3, 4, 6, 9, 18, 600]))
@pytest.mark.parametrize("device", sample_first(DEVICES))
@pytest.mark.sweep(12)
def test_speculation_loses_at_most_3_percent(measure_speedup, device, run_length):
    assert measure_speedup(copy_runs(run_length), DEVICES[device]) >= 0.97


@pytest.mark.parametrize(("device", "speedup"), [("bound by memory", 3.7), ("experts", 1.45), ("a plan per pass", 2.4)])
def test_long_copy_approaches_the_best_speedup(measure_speedup, device, speedup):
    assert speedup < measure_speedup(copy_runs(600), DEVICES[device]) < 8 / DEVICES[device](7)


def test_speculation_resumes_after_a_period_of_slow_verification(measure_speedup):
    config = SpeculationConfig()
    assert measure_speedup(copy_runs(100, 100), lambda _: 20, config) < 1
    assert measure_speedup(copy_runs(2000, 2000), DEVICES["bound by memory"], config) > 1.5


def test_copy_is_drafted_soon_after_a_busy_moment(measure_speedup):
    costs = DraftCosts()
    costs.set_context(len(PROMPT))
    for _ in range(5):
        costs.record_step(1)
        for length in (1, 3, 7):
            costs.record_window(length, 2 * DEVICES["experts"](length), math.inf)
    assert measure_speedup(copy_runs(300, 300), DEVICES["experts"], SpeculationConfig(costs)) > 1.25


@pytest.mark.parametrize("device", ["bound by memory", "experts"])
def test_steps_timed_during_a_slow_period_do_not_make_rejected_drafts_pay(measure_speedup, device):
    costs = DraftCosts()
    costs.set_context(len(PROMPT))
    for _ in range(5):
        costs.record_step(20)
    for _ in range(3):
        costs.record_window(1, DEVICES[device](1), math.inf)
    assert measure_speedup(copy_runs(1), DEVICES[device], SpeculationConfig(costs)) >= 0.97


def test_every_request_tries_the_draft_model_once_despite_a_debt():
    costs, model = DraftCosts(), SimpleNamespace(context_tokens=4000, token_cost=1, propose=lambda _, n, *__: [-1] * n)
    costs.set_context(len(PROMPT))
    for _ in range(2):
        costs.record_step(1)
    for _ in range(2):
        request = SimpleNamespace(prompt=PROMPT, output_tokens=[], remaining_tokens=500)
        drafter, drafts = Drafter(request, SpeculationConfig(costs, model, DraftBudget(-1000))), []
        for token in copy_runs(1, 100) + copy_runs(100, 100):
            request.output_tokens.append(token)
            drafts.append(drafter.propose() if drafter.is_promising() else [])
        assert drafts[:100] == [[-1]] + [[]] * 99
        assert any(drafts[100:]), "an old debt does not hold up a long copy"


def test_first_pass_is_ignored_and_another_context_is_measured_again():
    costs = DraftCosts()
    costs.set_context(100)
    for seconds in (9, 0.5, 0.5):
        costs.record_step(seconds)
    for seconds in (30, 0.75):
        costs.record_window(1, seconds, 0.5)
    assert costs.estimate_windows(explore=False) == {1: (1.5, 1), 3: (2.5, pytest.approx(2.5 / 1.5)), 7: (4.5, 3)}
    for _ in range(2):
        costs.record_window(7, 0.9375, 0.5)
    assert costs.estimate_windows(explore=False)[1].latency == 1.125, "the longer draft suggests another try"
    costs.record_window(1, 0.75, 0.5)
    assert costs.estimate_windows(explore=False)[1].latency == 1.5
    costs.set_context(30_000)
    assert costs.estimate_windows(explore=True) == {}


def test_pipeline_overlaps_a_length_before_it_has_run_alone_and_times_it_by_its_stage(monkeypatch):
    monkeypatch.setattr(speculation, "time", SimpleNamespace(perf_counter=itertools.count(1, 9).__next__))
    costs = DraftCosts()
    costs.set_context(len(PROMPT))
    for _ in range(3):
        costs.record_step(1)
        costs.record_window(1, 1, 0.5)
    request = SimpleNamespace(prompt=PROMPT, output_tokens=[], remaining_tokens=100)
    drafter = Drafter(request, SpeculationConfig(costs))
    request.output_tokens += PROMPT[:50]
    unverified = drafter.propose()
    for _ in range(4):
        unverified += drafter.propose_window(unverified, 1)
        assert len(unverified) == 15
        request.output_tokens += unverified[:8]
        del unverified[:8]
        drafter.record_verification(8, 0, 0.75)
    assert costs.estimate_windows(explore=False)[7] == (1.5, 0.75)


@pytest.mark.parametrize(("latency", "stage", "depth"), [(2, 2, 1), (2, 1.05, 2), (3, 1.05, 3), (5, 0.5, 4)])
def test_windows_in_flight_cover_one_round_trip(latency, stage, depth):
    costs, request = DraftCosts(), SimpleNamespace(prompt=PROMPT, output_tokens=[], remaining_tokens=100)
    costs.estimate_windows = lambda **_: {7: WindowCost(latency, stage)}
    drafter = Drafter(request, SpeculationConfig(costs))
    request.output_tokens += PROMPT[:50]
    windows = [drafter.propose()]
    while window := drafter.propose_window([token for each in windows for token in each], len(windows)):
        windows.append(window)
    assert windows == [PROMPT[50:57], PROMPT[57:65], PROMPT[65:73], PROMPT[73:81]][:depth]
    assert drafter.propose_window([-1], 1) == [], "the lookup continues only its own draft"
