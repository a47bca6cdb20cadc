"""Find the heavy work that a model leaves to MLX's reference CPU kernels.

`python -m tests.engine.inference.reference_kernels KV_BITS FOLDER...` prints, for each model, the operations that it
reached and the types of its KV caches.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import mlx.core as mx

HEAVY_FUNCTIONS = (
    "quantized_matmul", "gather_qmm", "gather_mm", "segmented_mm", "block_masked_mm", "einsum", "tensordot",
    "conv1d", "conv2d", "conv_general",
)  # fmt: skip
PROMPT_TOKENS = 23


def find_reference_kernels(root, names, kv_bits=0):
    """Run a tiny 4-bit model of each architecture as a runner does. Return {name: (operations, cache types)}."""
    from exo_cli.engine.runner.blas import blas_environment
    from tests.support.tiny_architectures import write_tiny_model

    sizes = {"head_dim": 32, "hidden_size": 128} if kv_bits else {}
    folders = [write_tiny_model(root / name, name, quantized=True, **sizes) for name in names]
    command = [sys.executable, "-m", __name__, str(kv_bits), *folders]
    environment = os.environ | blas_environment(root / "cache", 1)
    output = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True, timeout=3000).stdout
    return {name: tuple(result) for name, *result in map(json.loads, output.splitlines())}


def install_spies(reached):
    """Wrap MLX's functions before exo does, so that only the calls that exo passes on are recorded."""

    def spy(owner, name, label, is_heavy=lambda *_, **__: True):
        original = getattr(owner, name)

        def call(*args, **kwargs):
            if is_heavy(*args, **kwargs):
                reached.add(label)
            return original(*args, **kwargs)

        setattr(owner, name, call)

    for name in HEAVY_FUNCTIONS:
        spy(mx, name, name)
    spy(mx.fast, "scaled_dot_product_attention", "attention")
    # A product with one matrix is an MoE router, which OpenBLAS computes. Batched ones are attention or scans.
    for owner, name in ((mx, "matmul"), (mx.array, "__matmul__")):
        spy(owner, name, "batched matmul", lambda _, right, **__: right.ndim > 2)
    spy(mx, "stack", "loop over positions", lambda arrays, *_, **__: len(arrays) == PROMPT_TOKENS)


def run_model(folder, kv_bits, reached):
    from exo_cli.engine.core.cards import card_from_config
    from exo_cli.engine.inference import EngineConfig, RunnerOptions
    from exo_cli.engine.inference.mlx.caches.kv_cache import iter_leaf_caches
    from exo_cli.engine.inference.mlx.engine import MlxEngine
    from tests.engine.inference.tiny_models import LAYERS
    from tests.engine.runner.child_harness import make_instance

    card = card_from_config("tiny", json.loads((folder / "config.json").read_text()), 1 << 20)
    instance = make_instance("mlx", layers=LAYERS, model_card=card, kv_bits=kv_bits or None)
    engine = MlxEngine(EngineConfig(instance, instance.shards[0], 1, "auto", *RunnerOptions(folder)), "")
    engine.load(folder, lambda *_: None, lambda: False)
    reached.clear()  # Loading traces the layers with MLX's functions, but evaluates nothing.
    runner = engine._leader.model_runner
    runner.fork(1, 0, 0)
    mx.eval(runner.prefill(1, mx.arange(PROMPT_TOKENS)[None], True)())
    runner.add_to_batch(1, 1, 0)
    mx.eval(runner.decode(mx.array([[1]]), 0)())
    keys = (getattr(leaf, "keys", None) for leaf in iter_leaf_caches(runner.kv_caches.batch_cache(0)))
    return sorted({str(array.dtype).removeprefix("mlx.core.") for array in keys if isinstance(array, mx.array)})


def main(kv_bits, *folders):
    reached = set()
    install_spies(reached)
    for folder in map(Path, folders):
        dtypes = run_model(folder, int(kv_bits), reached)
        sys.stdout.write(json.dumps([folder.name, sorted(reached), dtypes]) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
