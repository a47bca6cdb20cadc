"""Fused rounds give the bits of unfused ones, however many threads they are planned for."""

import mlx.core as mx
import mlx.nn as nn
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.system.machine.cpu_threads import thread_limit
from exo_kernels.graph import program
from exo_kernels.runtime.thread_pool import pool
from tests.kernels.test_graph_primitives import replay

pytestmark = pytest.mark.long

ROPE = {"traditional": False, "base": 1e4, "scale": 1.0, "offset": 0}


def norm(x):
    return mx.fast.rms_norm(x, None, 1e-5)


def swiglu(x):
    return x * mx.sigmoid(x) * x


def make_input(*shape):
    return np.random.default_rng(0).standard_normal(shape, np.float32)


@pytest.fixture(autouse=True)
def one_running_thread(monkeypatch):
    """One thread runs a round's tasks from last to first, so a missing dependency always shows."""
    monkeypatch.setattr(thread_limit, "count", 1)
    monkeypatch.setattr(pool, "thread_count", 1)


@pytest.mark.parametrize(
    ("function", "shape", "n_rounds"),
    [
        pytest.param(lambda x: norm(norm(x + 1) * 2), (1, 37, 192), 1, id="chain"),
        pytest.param(swiglu, (1, 1, 9728), 1, id="one wide row"),
        pytest.param(lambda x: swiglu(norm(x).reshape(1, -1)), (3, 40, 128), 1, id="reshape"),
        pytest.param(lambda x: swiglu(x[:, ::2, 64:]), (3, 50, 192), 1, id="strided input"),
        pytest.param(lambda x: mx.fast.rope(norm(x), 64, **ROPE), (2, 8, 9, 64), None, id="rope"),
        pytest.param(lambda x: norm(norm(x).swapaxes(0, 1)), (12, 12, 64), 2, id="transposed result"),
        pytest.param(lambda x: (y := norm(x)) * y[:1], (160, 64), 2, id="broadcast result"),
        pytest.param(lambda x: norm(norm(x)[1:]), (160, 64), 2, id="sliced result"),
        pytest.param(lambda x: norm(x)[mx.arange(159, -1, -1)], (160, 64), None, id="gathered result"),
    ],
)
def test_fusion_changes_no_bit(monkeypatch, function, shape, n_rounds):
    x = make_input(*shape)
    with monkeypatch.context() as patch:
        patch.setattr(program, "fuse_calls", list)
        expected, _ = replay(function, x)
    for threads in (1, 3, 64):
        pool.set_thread_count(threads)
        actual, fused = replay(function, x)
        np.testing.assert_array_equal(actual, expected)
    rounds = [tasks for steps in fused.steps for tasks in steps]
    assert max(map(len, rounds)) > 3
    assert n_rounds in (None, len(rounds))


@pytest.mark.parametrize("positions", [1, 5, 101])
def test_projections_have_the_bits_of_one_thread_without_capture(positions):
    model = nn.Module()
    model.dense = nn.QuantizedLinear(1024, 512, bias=False)
    model.router = nn.QuantizedLinear(1024, 40, bias=False)
    model.experts = import_model_module("switch_layers").QuantizedSwitchLinear(1024, 128, 4, bias=False)
    install_matmul_kernels(model, 1, int8=True)
    x, indices = make_input(1, positions, 1024), np.arange(2 * positions, dtype=np.uint32).reshape(1, -1, 2) % 3

    def forward(x, indices):
        routed = model.experts((x * 3)[..., None, None, :], indices).reshape(1, positions, -1)
        return mx.concatenate([model.dense(x * 2), model.router(x), routed], axis=-1)

    expected = np.array(forward(mx.array(x), mx.array(indices)))
    for threads in (1, 3, 64):
        pool.set_thread_count(threads)
        np.testing.assert_array_equal(replay(forward, x, indices)[0], expected)
