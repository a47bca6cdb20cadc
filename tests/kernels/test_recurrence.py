"""The scan and convolution kernels, compared with NumPy."""

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu.layers import recurrence
from tests.kernels.test_attention import normal

ROWS, LENGTH, HEADS, KEY_HEADS, KEY_WIDTH, VALUE_WIDTH = 2, 7, 4, 2, 32, 48
MASK = np.arange(LENGTH) >= np.array([[0], [3]])
Q, K = normal(2, ROWS, LENGTH, KEY_HEADS, KEY_WIDTH) / 6
V, STATE = normal(ROWS, LENGTH, HEADS, VALUE_WIDTH, seed=1), normal(ROWS, HEADS, VALUE_WIDTH, KEY_WIDTH, seed=2)
GATES = normal(ROWS, LENGTH, HEADS, seed=3)


def check_scan(actual, step):
    """Compare with `step(row, position, head, key, state) -> state`, applied to each unmasked position."""
    out, states = np.zeros(V.shape), STATE.astype(np.float64)
    for row, position, head in np.ndindex(V.shape[:3]):
        if MASK[row, position]:
            states[row, head] = step((row, position, head), K[row, position, head // 2], states[row, head])
            out[row, position, head] = states[row, head] @ Q[row, position, head // 2]
    np.testing.assert_allclose(np.array(actual[0])[MASK], out[MASK], atol=4e-6)
    np.testing.assert_allclose(actual[1], states, atol=4e-6)


@pytest.mark.parametrize("decay_shape", [(), (KEY_WIDTH,)])
def test_gated_delta(decay_shape):
    decay, beta = np.exp(-np.abs(normal(*GATES.shape, *decay_shape))), 1 / (1 + np.exp(GATES))

    def step(index, key, state):
        state = state * decay[index]
        return state + beta[index] * np.outer(V[index] - state @ key, key)

    check_scan(recurrence.gated_delta(*map(mx.array, (Q, K, V, decay, beta, STATE, MASK))), step)


def test_mamba_scan():
    log_rate, skip, bias = normal(3, HEADS)
    dt = np.log1p(np.exp(GATES + bias)).clip(0.3, 2)

    def step(index, key, state):
        return state * np.exp(-np.exp(log_rate[index[2]]) * dt[index]) + dt[index] * np.outer(V[index], key)

    inputs = map(mx.array, (V, log_rate, K, Q, skip, GATES, bias, STATE))
    out, state = recurrence.mamba_scan(*inputs, (0.3, 2), mask=mx.array(MASK))
    check_scan((np.array(out) - V * skip[:, None], state), step)


@pytest.mark.parametrize(("channels", "size", "length"), [(4096, 4, 40), (6, 3, 1)])
def test_depthwise_convolution(channels, size, length):
    x, weight = normal(ROWS, length + size - 1, channels), normal(channels, size, 1, seed=1)
    expected = sum(x[:, tap : tap + length] * weight[:, tap, 0] for tap in range(size))
    np.testing.assert_allclose(recurrence.conv1d(mx.array(x), mx.array(weight), groups=channels), expected, atol=1e-5)


def test_other_convolutions_are_left_to_mlx():
    x, weight = mx.array(normal(1, 9, 8)), mx.array(normal(8, 3, 1))
    np.testing.assert_array_equal(recurrence.conv1d(x, weight, 2, 1, 1, 8), mx.conv1d(x, weight, 2, 1, 1, 8))
