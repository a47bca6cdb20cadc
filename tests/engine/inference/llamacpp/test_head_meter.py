"""The verdict on a default MTP head, from invented timings."""

import pytest

from exo_cli.engine.inference import fallbacks
from exo_cli.engine.inference.llamacpp.head_meter import HeadMeter

PLAIN = (30, 0, 0)


@pytest.mark.parametrize(
    ("steps", "n_requests", "speedup"),
    [
        pytest.param([PLAIN, (45, 3, 2)] * 32, 16, None, id="a gain"),
        pytest.param([PLAIN, (120, 3, 2)] * 32, 16, "0.80", id="good drafts that are slow to verify"),
        pytest.param([PLAIN, (120, 3, 2)] * 32, 15, None, id="too few steps"),
        pytest.param([(45, 3, 0)] * 64, 16, "1.00", id="only wrong drafts"),
        pytest.param([(45, 3, 2)] * 64, 16, None, id="no step to compare with"),
        pytest.param([PLAIN] * 64, 16, "1.00", id="a head that never drafts"),
        pytest.param([PLAIN, (45, 3, 2), (45, 3, 2), (900, 3, 2)] * 16, 16, None, id="other prefills"),
        pytest.param([PLAIN], 1024, None, id="requests without room for a draft"),
    ],
)
def test_only_a_lasting_loss_is_reported(monkeypatch, steps, n_requests, speedup):
    monkeypatch.setattr(fallbacks, "_fallbacks", {})
    timings = [{"predicted_ms": 0.001}]
    for milliseconds, n_drafted, n_accepted in steps:
        growth = {"predicted_ms": milliseconds, "draft_n": n_drafted, "draft_n_accepted": n_accepted}
        timings += [{key: timings[-1].get(key, 0) + value for key, value in growth.items()}] * (1 + n_accepted)
    meter = HeadMeter()
    for _ in range(n_requests):
        meter.record(timings)
    expected = [f"drafts gave at most {speedup} times the speed over 1024 steps"] if speedup else []
    assert [fallback.cause for fallback in fallbacks.list_fallbacks()] == expected
