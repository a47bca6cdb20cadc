"""The verdict on default drafts, from invented timings."""

import pytest

from exo_cli.engine.core.devices import OffloadPlan
from exo_cli.engine.inference import fallbacks
from exo_cli.engine.inference.llamacpp.draft_meter import DraftMeter

PLAIN = (30, 0, 0)
COPIED, MISSED = (150, 12, 12), (200, 12, 0)


@pytest.fixture(autouse=True)
def no_fallbacks(monkeypatch):
    monkeypatch.setattr(fallbacks, "_fallbacks", {})


def measure(requests, replays=False, **plan):
    """Return the causes that a meter reports. A request is a list of steps: their milliseconds, drafts and hits.

    With `replays`, a rejection costs a second pass, as in a recurrent model. That pass also samples a token.
    """
    meter = DraftMeter(OffloadPlan(cache_tokens=1, n_slots=1, batch_tokens=1, **plan))
    for steps in requests:
        timings = [{"predicted_ms": 0.001}]
        for milliseconds, n_drafted, n_accepted in steps:
            growth = {"predicted_ms": milliseconds, "draft_n": n_drafted, "draft_n_accepted": n_accepted}
            totals = {key: timings[-1].get(key, 0) + value for key, value in growth.items()}
            for _ in range(1 + n_accepted + (replays and n_accepted < n_drafted)):
                timings.append(totals | {"predicted_n": len(timings)})
        meter.record(timings)
    return [fallback.cause for fallback in fallbacks.list_fallbacks()]


@pytest.mark.parametrize(
    ("steps", "n_requests", "speedup"),
    [
        pytest.param([PLAIN, (45, 3, 2)] * 32, 16, None, id="a gain"),
        pytest.param([PLAIN, (120, 3, 2)] * 32, 16, "0.80", id="good drafts that are slow to verify"),
        pytest.param([PLAIN, (120, 3, 2)] * 32, 15, None, id="too few steps"),
        pytest.param([(45, 3, 0)] * 64, 16, "1.00", id="only wrong drafts"),
        pytest.param([(45, 3, 2)] * 64, 16, None, id="no step to compare with"),
        pytest.param([(45, 3, 0), COPIED] * 64, 16, "1.00", id="only lookup's drafts are right"),
        pytest.param([PLAIN] * 64, 16, "1.00", id="a head that never drafts"),
        pytest.param([PLAIN, (45, 3, 2), (45, 3, 2), (900, 3, 2)] * 16, 16, None, id="other prefills"),
        pytest.param([PLAIN], 1024, None, id="requests without room for a draft"),
    ],
)
def test_only_a_lasting_loss_of_a_head_is_reported(steps, n_requests, speedup):
    expected = [f"drafts gave at most {speedup} times the speed over 1024 steps"] if speedup else []
    assert measure([steps] * n_requests, defaults_to_mtp=True) == expected


@pytest.mark.parametrize(("cpu_expert_layers", "n_reports"), [((), 0), ((0,), 1)])
def test_head_must_also_pay_for_the_experts_that_it_displaced(cpu_expert_layers, n_reports):
    requests = [[PLAIN, (79, 3, 2)] * 32] * 16  # 1.10 times the speed
    assert len(measure(requests, defaults_to_mtp=True, cpu_expert_layers=cpu_expert_layers)) == n_reports


PROSE, EDIT, CHANCE_MATCHES = [PLAIN] * 64, [PLAIN, COPIED] * 32, ([PLAIN] * 31 + [MISSED]) * 2


@pytest.mark.parametrize(
    ("requests", "speedup"),
    [
        pytest.param([PROSE] * 64, None, id="nothing to draft"),
        pytest.param([CHANCE_MATCHES] * 32, "0.85", id="wrong drafts"),
        pytest.param([CHANCE_MATCHES] * 31, None, id="too few steps"),
        pytest.param([EDIT] * 4 + [CHANCE_MATCHES] * 40, None, id="an earlier edit pays"),
        pytest.param([[PLAIN, (600, 12, 12)] * 32] * 32, "0.67", id="good drafts that are slow to verify"),
    ],
)
def test_only_an_overall_loss_of_lookup_is_reported(requests, speedup):
    expected = [f"drafts gave at most {speedup} times the speed over 2048 steps"] if speedup else []
    assert measure(requests, defaults_to_lookup=True) == expected


def test_token_of_a_replay_counts_for_lookup():
    steps = ([PLAIN] * 15 + [(70, 12, 0)]) * 4
    assert measure([steps] * 32, replays=True, defaults_to_lookup=True) == []
    assert measure([steps] * 32, defaults_to_lookup=True)
