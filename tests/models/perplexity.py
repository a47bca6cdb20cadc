"""Print a model folder's perplexity in mlx-lm, then on exo's default CPU path. Needs the runner's BLAS environment."""

import sys
from pathlib import Path

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu import ops
from exo_cli.engine.inference.mlx.cpu.capture.replay import ModelReplayer
from exo_cli.engine.inference.mlx.cpu.layers import linear
from exo_cli.engine.inference.mlx.loading.loader import load_model, open_model_directory, select_precision
from exo_cli.engine.inference.mlx.model_runner import GenericModel, StageSpec
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.system.machine.cpu_threads import default_thread_count
from tests.models.reference import mlx_lm_perplexity

TEXT = Path(__file__).parents[1] / "data" / "perplexity.txt"


def load_for_cpu(path, cache_folder, n_threads):
    """Patch MLX, and load a model folder or GGUF file as a runner does by default."""
    ops.install_cpu_ops()
    folder = open_model_directory(path, cache_folder, native_gguf=True)
    layers = StageSpec(range(folder.config["num_hidden_layers"]))
    model = load_model(folder, layers, select_precision("auto"), lambda *_: None, lambda: False)
    assert linear.install_matmul_kernels(model, n_threads, int8=True)
    return model


def compute_logits(model, tokens):
    """Return the logits [L, V] of captured programs, which prefill most tokens and decode the last ones."""
    adapter = GenericModel(model, import_model_module("cache").make_prompt_cache)
    (replayer := ModelReplayer(adapter, model)).install()
    cache, rows = adapter.new_cache(), []
    while (start := len(rows)) < len(tokens):
        end = start + (64 if start + 128 < len(tokens) else 1)
        rows.extend(np.array(adapter.forward_tokens(mx.array([tokens[start:end]]), cache)[0]))
    assert not replayer.failures
    return np.array(rows)


def main(path):
    tokens, expected = mlx_lm_perplexity(path, TEXT.read_text())  # Before MLX is patched.
    logits = compute_logits(load_for_cpu(path, path, default_thread_count()), tokens[:-1])
    losses = [
        np.log(np.exp(row, dtype=np.float64).sum()) - row[token] for row, token in zip(logits, tokens[1:], strict=True)
    ]
    print(expected, np.exp(np.mean(losses)))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
