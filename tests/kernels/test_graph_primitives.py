"""Captured array functions against NumPy. Rows of 37 elements cover both the vector loop and its remainder."""

import math

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu.capture.tracing import CaptureError, trace
from exo_cli.engine.inference.mlx.cpu.layers import recurrence
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_kernels.graph.last_position import push_down_slice
from exo_kernels.graph.program import Arena, GraphProgram
from tests.kernels.test_recurrence import GATES, STATE, K, Q, V
from tests.support.tiers import sample

RANDOM = np.random.default_rng(0)
X, Y = (4 * RANDOM.standard_normal((2, 3, 37), np.float32) for _ in range(2))
EXTREMES = np.resize(np.float32([0, -0.0, 1e-6, -1e-3, 0.2, 30, -30, 80, -100, 1e4, np.inf, -np.inf, np.nan]), X.shape)
INDICES = RANDOM.integers(-37, 37, (2, 3, 5), np.int32)


def replay(function, *arrays):
    graph = push_down_slice(trace(lambda inputs, _: function(*inputs), [mx.array(array) for array in arrays], []))
    program = GraphProgram(graph, Arena())
    return np.array(program.run([*arrays, 0], [], [], None)), program


def test_nan_of_all_ones_survives_rounding_to_bfloat16():
    ones = np.full(X.shape, -1, np.int32).view(np.float32)  # As erased flash memory reads.
    assert np.isnan(replay(lambda x: x.astype(mx.bfloat16).astype(mx.float32), ones)[0]).all()


def softmax(x):
    weights = np.exp(x - x.max(-1, keepdims=True))
    return weights / weights.sum(-1, keepdims=True)


def assign(x, y):
    x = x + 0
    x[:, 1:, 2:20:3] = y[:, :2, :6]
    return x


def scatter(x, indices):
    np.put_along_axis(x := x.copy(), indices % 37, 7, -1)
    return x


FUNCTIONS = {
    "exp": np.exp, "tanh": np.tanh, "log1p": np.log1p, "log": np.log, "log2": np.log2, "sqrt": np.sqrt, "sin": np.sin,
    "expm1": np.expm1, "abs": np.abs, "floor": np.floor, "round": np.round, "erf": np.vectorize(math.erf),
    "sigmoid": lambda x: 1 / (1 + np.exp(-x)), "rsqrt": lambda x: 1 / np.sqrt(x),
}  # fmt: skip
FUNCTION_RTOL = 5e-7
APPROXIMATION_RTOLS = {"exp": 1e-5, "expm1": 1e-5, "erf": 1e-5, "tanh": 2e-6}
"""The functions whose polynomial approximations are less exact than float32."""


@pytest.mark.parametrize("name", sample(FUNCTIONS, "exp", "tanh"))
def test_functions_match_numpy_at_the_extremes(name):
    for x in (X, EXTREMES):
        with np.errstate(all="ignore"):
            expected = FUNCTIONS[name](x.astype(np.float64))
        rtol = APPROXIMATION_RTOLS.get(name, FUNCTION_RTOL)
        np.testing.assert_allclose(replay(getattr(mx, name), x)[0], expected, rtol=rtol, atol=4e-7)


SHARED = {
    "arithmetic": lambda m, x, y, _: (x - y[0, :, :1]) * 2 / (1 + y**2) + m.maximum(x, 0) ** 1.5,
    "softplus": lambda m, x, *_: m.logaddexp(x * 30, 0),
    "logic": lambda m, x, y, i: m.where(((x > y) & (x <= 3)) | ~(i[..., :1] != 4), x, -y),
    "integers": lambda m, _x, _y, i: (i // 7) * 100 + i % 7 + m.arange(5),
    "strides": lambda m, x, y, _: x.transpose(2, 0, 1).reshape(6, 37)[::-2, 1::3] + y[0, :, :12],
    "join": lambda m, x, y, _: m.concatenate([*m.split(x * 2, [5], -1)[::-1], m.pad(y, [(0, 0), (0, 0), (1, 2)])], -1),
    "assign": lambda m, x, y, _: assign(x, y),
    "reduce": lambda m, x, y, _: (x * y).sum(-1, keepdims=True) + x.max(1, keepdims=True) - y.min((0, 2))[:, None],
    "matmul": lambda m, x, y, _: (x @ y.swapaxes(1, 2)) @ y,
    "sort": lambda m, x, *_: m.sort(x, -1) + m.sort(x, 1) + m.argmax(m.round(x), -1, keepdims=True),
    "gather": lambda m, x, y, i: x.transpose(2, 0, 1)[i].sum((-1, -2)) + m.take_along_axis(y, i, -1) + x[1, 2][i],
    "many inputs": lambda m, x, y, _: sum(x[..., k : k + 20] * y[..., k : k + 20] for k in range(17)),
    "last position": lambda m, x, y, _: (x * x.sum(1, keepdims=True) + m.sort(y, -1) - y[:, ::-1])[:, -1:],
    "last of sorted positions": lambda m, x, *_: m.argsort(x, 1)[:, -1:],
}
CASES = {name: (lambda *a, f=f: f(mx, *a), lambda *a, f=f: f(np, *a)) for name, f in SHARED.items()} | {
    "softmax": (lambda x, *_: mx.softmax(x, -1), lambda x, *_: softmax(x)),
    "top k": (lambda x, *_: mx.topk(x, 4).sum(-1), lambda x, *_: np.sort(x)[..., -4:].sum(-1)),
    "scatter": (
        lambda x, _, i: mx.put_along_axis(x, (i % 37).astype(mx.uint32), mx.array(7.0), -1),
        lambda x, _, i: scatter(x, i),
    ),
    "norm": (
        lambda x, y, _: mx.fast.rms_norm(x, y[0, 0], 0),
        lambda x, y, _: x / np.sqrt((x * x).mean(-1))[..., None] * y[0, 0],
    ),
    "casts": (
        lambda x, y, _: x.astype(mx.bfloat16).astype(mx.float32) + y.astype(mx.float16) + (x * 9).astype(mx.int8),
        lambda x, y, _: np.array(mx.array(x).astype(mx.bfloat16).astype(mx.float32)) + np.float16(y) + np.int8(x * 9),
    ),
}
ROUNDED_CASES = {
    "arithmetic": {"atol": 2e-5},
    "gather": {"atol": 2e-5},
    "many inputs": {"atol": 6e-5},
    "matmul": {"atol": 2e-4, "rtol": 1e-5},
    "norm": {"atol": 6e-6},
    "reduce": {"atol": 5e-5},
    "softmax": {"atol": 2e-6},
    "softplus": {"atol": 1e-7, "rtol": 4e-7},
    "sort": {"atol": 1e-5},
    "top k": {"atol": 2e-5},
    "last position": {"atol": 3e-5},
}
"""The cases that sum, or call a function that rounds. The others must be exact.

Some are exact on AVX2 too. Their limits allow a few units in the last place, for another order of summation.
"""


@pytest.mark.parametrize("name", sample(CASES, "gather"))
def test_primitives_match_numpy(name):
    function, reference = CASES[name]
    tolerances = {"rtol": 0} | ROUNDED_CASES.get(name, {})
    np.testing.assert_allclose(replay(function, X, Y, INDICES)[0], reference(X, Y, INDICES), **tolerances)


@pytest.mark.long
def test_the_elementwise_steps_of_a_layer_match_numpy():
    x, y = (array.astype(np.float64) / 4 for array in (X, Y))
    normalized = x / np.sqrt((x * x).mean(-1, keepdims=True) + 1e-5) * y[0, 0]
    rotated = (x[..., :16] + 1j * x[..., 16:32]) * np.exp(1j * np.arange(3)[:, None] / 1e4 ** (np.arange(16) / 16))
    rope = {"traditional": False, "base": 1e4, "scale": 1.0, "offset": 0}
    for function, expected in (
        (lambda x, y: x * mx.sigmoid(x) * y, x / (1 + np.exp(-x)) * y),
        (lambda x, y: mx.fast.rms_norm(x, y[0, 0], 1e-5) + x, normalized + x),
        (lambda x, _: mx.fast.rope(x[..., :32], 32, **rope), np.concatenate([rotated.real, rotated.imag], -1)),
    ):
        np.testing.assert_allclose(replay(function, X / 4, Y / 4)[0], expected, atol=1e-6)


def test_layers_with_different_rope_bases_do_not_share_rotations():
    def rotate_twice(x):
        options = {"traditional": False, "scale": 1.0, "offset": 0}
        return mx.fast.rope(mx.fast.rope(x, 32, base=1e4, **options), 32, base=10.0, **options)

    x = X[..., :32] / 4
    np.testing.assert_allclose(replay(rotate_twice, x)[0], rotate_twice(mx.array(x)), rtol=0, atol=2e-6)


def test_division_of_large_integers_matches_numpy():
    sizes = np.int64([1, 7, 3_600_000_000, 7_000_000_000, 7_200_000_000, 1 << 62, (1 << 63) - 1])
    x, y = np.meshgrid([0, *sizes, *-sizes], [*sizes, *-sizes])
    np.testing.assert_array_equal(replay(lambda x, y: mx.stack([x // y, x % y]), x, y)[0], np.divmod(x, y))


def test_integers_beyond_int64_are_not_captured():
    with pytest.raises(CaptureError, match="unsupported type"):
        replay(lambda x: x % 7, np.uint64([5, (1 << 64) - 1]))


def test_invalid_indices_read_the_nearest_element():
    indices = np.int32([37, 1000, -38, -1000])
    np.testing.assert_array_equal(replay(lambda x, i: x[0, 0][i], X, indices)[0], X[0, 0, [36, 36, 0, 0]])


@pytest.mark.long
def test_a_state_that_is_read_after_its_scan_is_not_updated_in_place():
    def forward(inputs, caches):
        old = caches[0][0]
        _, caches[0][0] = recurrence.gated_delta(*inputs, old)
        return caches[0][0] - old

    arrays, cache = [Q, K, V, np.exp(-np.abs(GATES)), np.tanh(GATES)], import_model_module("cache").ArraysCache(1)
    cache[0] = mx.array(STATE)
    program = GraphProgram(trace(forward, [mx.array(array) for array in arrays], [cache]), Arena())
    change = np.array(program.run([*arrays, 0], [cache], [cache], None))
    assert change.any()
    np.testing.assert_array_equal(change, np.array(cache[0]) - STATE)


def test_a_router_selects_valid_experts_whatever_its_scores():
    order, _ = replay(lambda x: mx.argpartition(x, 4, -1), EXTREMES)
    assert (np.sort(order) == np.arange(37)).all()


def test_only_the_last_position_is_computed_if_the_rest_is_discarded():
    out, program = replay(lambda x: mx.softmax(x, -1)[:, -1:], X)
    np.testing.assert_allclose(out, softmax(X)[:, -1:], atol=1e-6)
    assert {call.outputs[0].shape[1] for call in program.calls} == {1}
