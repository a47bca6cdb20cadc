"""The chunked gated delta rule, against a float64 recurrence and transformers' logits."""

import io
import re
from collections import Counter

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.placement.runtime_memory import RuntimeMemory
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx import gated_delta
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm
from tests.oracle import cases, runner
from tests.oracle.test_logits import write_case
from tests.support.published_configs import FAMILY_CONFIGS
from tests.support.tiers import sample_first
from tests.test_patches import needs_mlx_vlm

pytestmark = pytest.mark.gpu_path
each_gate = pytest.mark.parametrize("per_channel", [False, True], ids=["scalar", "per-channel"])
# The primitives that MLX's `backend/cuda/primitives.cpp` leaves unimplemented.
NOT_ON_CUDA = {"LUF", "QRF", "SVD", "Inverse", "Cholesky", "Eig", "Eigh"}


@pytest.fixture(autouse=True)
def restore_library():
    with patches.using_originals():
        module = import_model_module("gated_delta")
        with patches.replace_temporarily(module, "gated_delta_ops", module.gated_delta_ops):
            yield


def make_inputs(length, per_channel, rows=2, key_dim=16, value_dim=24):
    """Return q, k, v, g, beta and a state, for two key heads with two value heads each."""
    random = np.random.default_rng(0)
    q, k = random.normal(size=(2, rows, length, 2, key_dim))
    return {
        "q": q,
        "k": k / np.linalg.norm(k, axis=-1, keepdims=True),
        "v": random.normal(size=(rows, length, 4, value_dim)),
        "g": random.uniform(0.9, 1, (rows, length, 4, key_dim) if per_channel else (rows, length, 4)),
        "beta": random.uniform(0, 1, (rows, length, 4)),
        "state": random.normal(size=(rows, 4, value_dim, key_dim)),
    }


def to_mlx(inputs):
    return {name: mx.array(value) for name, value in inputs.items()}


def recur(q, k, v, g, beta, state, mask):
    """Apply the definition, S <- S diag(g) (I - beta k k^T) + beta v k^T, to the unmasked tokens."""
    out, state = np.zeros(v.shape), state.copy()
    for row, step, head in np.argwhere(np.broadcast_to(mask[..., None], beta.shape)):
        key, rate = k[row, step, head // 2], beta[row, step, head]
        kept = state[row, head] * g[row, step, head] @ (np.eye(len(key)) - rate * np.outer(key, key))
        state[row, head] = kept + rate * np.outer(v[row, step, head], key)
        out[row, step, head] = state[row, head] @ q[row, step, head // 2]
    return out, state


def check(inputs, tolerance=1e-5):
    defaults = {"mask": np.ones(inputs["q"].shape[:2], bool), "state": np.zeros((2, 4, 24, 16))}
    reference = defaults | inputs
    out, state = map(np.array, gated_delta.chunked_gated_delta(**to_mlx(inputs)))
    for actual, expected in zip((out * reference["mask"][..., None, None], state), recur(**reference), strict=True):
        assert np.abs(actual - expected).max() < tolerance * np.abs(expected).max()


@each_gate
@pytest.mark.parametrize("length", sample_first([17, 64, 150]))
def test_matches_the_recurrence(length, per_channel):
    check(make_inputs(length, per_channel))


@each_gate
def test_padding_leaves_no_trace(per_channel):
    """One row starts after a whole chunk. The other has a gap and ends early."""
    inputs, mask = make_inputs(100, per_channel), np.ones((2, 100), bool)
    mask[0, :70] = mask[1, 20:23] = mask[1, 90:] = False
    del inputs["state"]
    for value in inputs.values():
        value[~mask] = np.nan
    check(inputs | {"mask": mask})


@each_gate
def test_strong_decay(per_channel):
    """Some gates are almost 1, and some are exactly 0."""
    inputs = make_inputs(100, per_channel)
    inputs["g"] = np.exp(-np.exp(np.random.default_rng(1).normal(1, 4, inputs["g"].shape)))
    assert inputs["g"].min() == 0
    check(inputs)


@each_gate
@pytest.mark.parametrize(("beta", "tolerance"), sample_first([(1, 1e-5), (2, 1e-4)]))
def test_repeated_key_without_decay(beta, tolerance, per_channel):
    """With beta = 2, each token reflects the state, so no rounding error ever fades."""
    inputs = make_inputs(130, per_channel)
    inputs["k"][:], inputs["g"][:], inputs["beta"][:] = inputs["k"][:, :1], 1, beta
    check(inputs, tolerance)


def test_16_bit_inputs_keep_a_float32_state():
    inputs = to_mlx(make_inputs(70, per_channel=False))
    inputs |= {name: inputs[name].astype(mx.bfloat16) for name in ("q", "k", "v", "beta")}
    out, state = gated_delta.chunked_gated_delta(**inputs)
    wide = {name: np.array(value.astype(mx.float32), np.float64) for name, value in inputs.items()}
    assert (out.dtype, state.dtype) == (mx.bfloat16, mx.float32)
    assert np.abs(np.array(state) - recur(**wide, mask=np.ones((2, 70), bool))[1]).max() < 1e-5


def count_primitives(*outputs):
    graph = io.StringIO()
    mx.export_to_dot(graph, *outputs)
    return Counter(re.findall(r'label ="(\w+)"', graph.getvalue()))


@each_gate
@pytest.mark.parametrize("library", ["mlx_lm", pytest.param("mlx_vlm", marks=[needs_mlx_vlm, pytest.mark.long])])
def test_prefill_builds_fewer_nodes_than_tokens(monkeypatch, library, per_channel):
    module = import_model_module("gated_delta") if library == "mlx_lm" else import_mlx_vlm("models.gated_delta")
    monkeypatch.setattr(mx, "async_eval", lambda *_: None)  # Evaluation would discard the graph.
    inputs = to_mlx(make_inputs(2048, per_channel, rows=1))
    assert count_primitives(*module.gated_delta_ops(**to_mlx(make_inputs(128, per_channel)))).total() > 2048
    gated_delta.install_chunked_gated_delta()
    primitives = count_primitives(*module.gated_delta_ops(**inputs))
    assert primitives["Matmul"] > 0
    assert primitives.total() < 2048
    assert NOT_ON_CUDA.isdisjoint(primitives)


@pytest.mark.long
@pytest.mark.parametrize("chunk_tokens", [8, pytest.param(64, marks=pytest.mark.numerics)])
@pytest.mark.parametrize(
    "model_type", ["bailing_hybrid", "kimi_linear", "olmo_hybrid", "qwen3_5", "qwen3_5_moe", "qwen3_next"]
)
def test_loaded_model_prefills_in_chunks_and_matches_transformers(tmp_path, monkeypatch, model_type, chunk_tokens):
    """The oracle's first two passes are merged into one that is long enough. Decode continues from its state."""
    lengths, chunked = [], gated_delta.chunked_gated_delta
    monkeypatch.setattr(
        gated_delta, "chunked_gated_delta", lambda q, *rest: lengths.append(q.shape[1]) or chunked(q, *rest)
    )
    monkeypatch.setattr(gated_delta, "_CHUNK_TOKENS", chunk_tokens)
    monkeypatch.setattr(cases, "CHUNK_ENDS", cases.CHUNK_ENDS[1:])
    path, expected = write_case(tmp_path, model_type)
    assert cases.relative_error(runner.compute_logits(runner.load(path)), expected[1:]) < cases.TOLERANCE
    assert set(lengths) == {cases.CHUNK_ENDS[0]}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "n_heads", "per_channel"), [("Qwen/Qwen3.5-27B", 48, False), ("moonshotai/Kimi-K3", 96, True)]
)
def test_workspace_covers_the_peak_memory(name, n_heads, per_channel):
    """Four of the model's heads are measured. The margin for its other activations does not count."""
    inputs = to_mlx(make_inputs(512, per_channel, rows=1, key_dim=128, value_dim=128))
    inputs |= {key: inputs[key].astype(mx.bfloat16) for key in ("q", "k", "v", "beta")}
    mx.eval(inputs)
    mx.synchronize()
    before = mx.get_active_memory()
    mx.reset_peak_memory()
    mx.eval(gated_delta.chunked_gated_delta(**inputs))
    peak_bytes = (mx.get_peak_memory() - before) * n_heads // 4

    card = card_from_config("m", FAMILY_CONFIGS[name], 1 << 34)
    spec = card.layout.layers[0]

    def estimate(layer):
        layout = card.layout.from_layers([layer] * card.n_layers)
        return RuntimeMemory(card.model_copy(update={"layout": layout}), 512, on_cpu=False).workspace_bytes

    assert peak_bytes < estimate(spec) - estimate(spec.model_copy(update={"scan_size": 0})) < 2 * peak_bytes
