"""Print a model folder's perplexity in mlx-lm, then on exo's default CPU path. Needs the runner's BLAS environment."""

import sys
from pathlib import Path

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu import linear, ops
from exo_cli.engine.inference.mlx.cpu.graph.replay import ModelReplayer
from exo_cli.engine.inference.mlx.loading.loader import load_model, open_model_directory, select_precision
from exo_cli.engine.inference.mlx.model_runner import GenericModel, StageSpec
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from tests.models.reference import mlx_lm_perplexity

TEXT = Path(__file__).parents[1] / "data" / "perplexity.txt"


def main(path):
    tokens, expected = mlx_lm_perplexity(path, TEXT.read_text())  # Before MLX is patched.
    ops.install_cpu_ops()
    folder = open_model_directory(path, path)
    layers = StageSpec(range(folder.config["num_hidden_layers"]))
    model = load_model(folder, layers, select_precision("auto"), lambda *_: None, lambda: False)
    assert linear.install_matmul_kernels(model, 2, int8=True)
    adapter = GenericModel(model, import_model_module("cache").make_prompt_cache)
    (replayer := ModelReplayer(adapter, model)).install()
    cache, losses, inputs = adapter.new_cache(), [], tokens[:-1]
    while (start := len(losses)) < len(inputs):
        end = start + (64 if start + 128 < len(inputs) else 1)  # Prefill, then decode the last tokens.
        logits = np.array(adapter.forward_tokens(mx.array([inputs[start:end]]), cache)[0], np.float64)
        losses.extend(np.log(np.exp(logits).sum(-1)) - logits[np.arange(end - start), tokens[start + 1 : end + 1]])
    assert not replayer.failures
    print(expected, np.exp(np.mean(losses)))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
