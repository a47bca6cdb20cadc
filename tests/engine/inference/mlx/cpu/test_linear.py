"""CPU matmul kernels, tested in a subprocess with the runner's BLAS environment."""

import itertools
import json
import os
import subprocess
import sys

import numpy as np
import pytest

from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference.tiny_models import CONFIGS

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="MLX uses Accelerate on macOS")]

MATMUL_SCRIPT = """
import copy, json
from mlx.utils import tree_map
import mlx.core as mx
import mlx.nn as nn
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.inference.mlx.loading.loader import to_float32
from exo_cli.engine.inference.mlx.cpu.layers import linear
from exo_kernels.gemm import matmul

matmul._MIN_TASK_MULTIPLIES = 1 << 12  # Split even small matrices across threads.
switch_layers = import_model_module("switch_layers")

class Model(nn.Module):
    def __init__(self, dtype, quantization):
        super().__init__()
        self.large, self.unaligned = nn.Linear(192, 130), nn.Linear(90, 9)
        self.embed, self.experts = nn.Embedding(170, 192), switch_layers.SwitchLinear(192, 96, 5)
        self.set_dtype(dtype)
        if quantization:
            can_quantize = lambda _, module: hasattr(module, "to_quantized") and module is not self.unaligned
            nn.quantize(self, **quantization, class_predicate=can_quantize)
        self.tied = self.large
    def __call__(self, x, ids):
        expanded = mx.expand_dims(x, (-2, -3))
        unaligned = self.unaligned(x[..., :90])
        experts = self.experts(expanded, ids % 5)
        shared = self.experts(expanded.reshape(-1, 1, 1, 192), mx.array([[3, 1]]))  # Indices for all positions
        return [self.large(x), unaligned, self.embed.as_linear(x), self.embed(ids), experts, shared, self.tied(x)]

def evaluate(model, inputs):
    return [[[out.shape, out.reshape(-1).tolist()] for out in model(*args)] for args in inputs]

cases = {dtype: (getattr(mx, dtype), None) for dtype in ("float32", "float16", "bfloat16")}
cases |= {f"{bits} bits": (mx.float16, {"group_size": 64, "bits": bits}) for bits in (2, 3, 4, 5, 6, 8)}
modes = {"mxfp4": (32, 4), "nvfp4": (16, 4), "mxfp8": (32, 8)}
cases |= {mode: (mx.bfloat16, {"group_size": size, "bits": bits, "mode": mode}) for mode, (size, bits) in modes.items()}
shapes = (1, 1), (3, 1), (2, 2), (3, 3), (1, 40)
mx.random.seed(0)
# Spread tokens across experts so that each expert's batch is small enough for bit-identical results.
token_ids = [mx.arange(2 * rows * length).reshape(rows, length, 2) * 7 % 170 for rows, length in shapes]
inputs = [(mx.random.normal((*shape, 192)), ids) for shape, ids in zip(shapes, token_ids, strict=True)]
inputs += [(x[:1, :1], ids[:1, :1]) for x, ids in inputs]
for name, (dtype, quantization) in cases.items():
    model = Model(dtype, quantization)
    reference = copy.deepcopy(model)
    to_float32(reference)
    outputs = [evaluate(reference, inputs)]
    for threads in (1, 2):
        optimized = copy.deepcopy(model)
        optimized.update(tree_map(lambda array: array * 1, model.parameters()))  # The kernels reorder them in place.
        assert linear.install_matmul_kernels(optimized, threads)
        outputs.append(evaluate(optimized, inputs))
    print(json.dumps([name, outputs]))
"""


UNALIGNED_INDEX = 1
"""Index of the output that falls back to MLX because its input width is unaligned."""


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    environment = {**os.environ, **blas_environment(tmp_path_factory.mktemp("cache"), 1)}
    command = [sys.executable, "-P", "-c", MATMUL_SCRIPT]
    result = subprocess.run(command, capture_output=True, text=True, timeout=300, check=True, env=environment)
    return dict(map(json.loads, result.stdout.splitlines()))


WEIGHT_FORMATS = [
    "float32",
    "float16",
    "bfloat16",
    *(f"{bits} bits" for bits in (2, 3, 4, 5, 6, 8)),
    "mxfp4",
    "nvfp4",
    "mxfp8",
]


@pytest.mark.parametrize("weight_format", WEIGHT_FORMATS)
def test_matmul_kernels_match_float32(outputs, weight_format):
    reference, optimized, _ = outputs[weight_format]
    for actual, expected in zip(itertools.chain(*optimized), itertools.chain(*reference), strict=True):
        assert actual[0] == expected[0]
        assert np.allclose(actual[1], expected[1], rtol=0, atol=1.5e-5)


@pytest.mark.parametrize("weight_format", WEIGHT_FORMATS)
@pytest.mark.sweep(4)
def test_matmul_is_bit_identical_across_thread_counts_and_small_batches(outputs, weight_format):
    _, one_thread, two_threads = outputs[weight_format]
    assert one_thread == two_threads
    batched, unbatched = one_thread[:3], one_thread[5:8]
    for batch, single in zip(batched, unbatched, strict=True):
        for index, ((_, values), (_, first)) in enumerate(zip(batch, single, strict=True)):
            assert index == UNALIGNED_INDEX or values[: len(first)] == first


ARCHITECTURES_SCRIPT = """
import json, sys
from pathlib import Path
import mlx.core as mx
from exo_cli.engine.inference.mlx.loading.loader import Precision, load_model, open_model_directory
from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from tests.engine.inference.tiny_models import CONFIGS, LAYERS
from tests.support.tiny_architectures import write_tiny_model

WIDTHS = {"intermediate_size": 64, "moe_intermediate_size": 32}  # Multiples of the quantization group size.

def logits(model):
    return [model(mx.array(tokens)) for tokens in ([[1, 2, 3, 4, 5]], [[6]], [[7], [8], [9]])]

def max_error(name, quantized):
    path = Path(sys.argv[1]) / f"{name}-{quantized}"
    write_tiny_model(path, name, narrow=True, quantized=quantized, dtype="bfloat16", **WIDTHS)
    spec = StageSpec(range(LAYERS))
    reference, stored = (
        load_model(open_model_directory(path, path), spec, Precision(float32, ""), print, lambda: False)
        for float32 in (True, False)
    )
    assert install_matmul_kernels(stored, 2)
    return max(mx.abs(a - b).max().item() for a, b in zip(logits(reference), logits(stored), strict=True))

# mlx-lm's seed_oss head uses quantized embeddings without dequantizing them.
cases = [(name, quantized) for name in CONFIGS for quantized in (False, True) if name != "seed_oss" or not quantized]
print(json.dumps([[name, quantized, max_error(name, quantized)] for name, quantized in cases]))
"""


@pytest.mark.numerics
def test_stored_weights_match_float32_for_every_architecture(tmp_path):
    environment = {**os.environ, **blas_environment(tmp_path / "cache", 1)}
    command = [sys.executable, "-c", ARCHITECTURES_SCRIPT, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=300, env=environment)
    assert result.returncode == 0, result.stderr
    errors = json.loads(result.stdout.splitlines()[-1])
    assert {architecture for architecture, *_ in errors} == set(CONFIGS)
    assert [row for row in errors if row[2] > 1e-4] == []
