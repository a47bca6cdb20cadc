"""Real nodes and weights: predictions after ten requests."""

import pytest

from bench import observed


@pytest.mark.parametrize("engine", ["llamacpp", "mlx"])
def test_predictions_follow_requests(engine, assert_thresholds):
    if not (rows := list(observed.run((engine,)))):
        pytest.skip("needs a cgroup with a CPU quota")
    assert_thresholds(rows)
