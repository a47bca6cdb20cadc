"""Save a model's logits [L, V]: `python -m ... transformers|exo MODEL TARGET`, with the tokens as JSON on stdin.

The first runs in an environment that has torch and not exo. The second needs the runner's BLAS environment.
"""

import json
import sys
import tempfile
from pathlib import Path

import numpy as np


def run_transformers(folder, tokens):
    import torch
    from transformers import AutoModelForCausalLM

    torch.set_num_threads(1)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    with torch.inference_mode():
        return model(torch.tensor([tokens]), use_cache=False).logits[0].numpy()


def run_exo(source, tokens):
    from mlx_lm.utils import load_model

    from tests.models.perplexity import compute_logits, load_for_cpu

    with tempfile.TemporaryDirectory() as cache_folder:
        model = load_for_cpu(source, Path(cache_folder), 1)
    if source.is_file():
        return compute_logits(model, tokens)
    load_model(source, lazy=True)  # mlx-lm checks every name and shape.
    for path, module in model.named_modules():
        # Only panels have int8 kernels. Routers are too small for them, and Granite's vocabulary is odd.
        if "scales" in module and module.weight.shape[-2] >= 512 and module.weight.shape[-2] % 32 == 0:
            assert module.cpu_matmul.matrix.is_interleaved, path
    return compute_logits(model, tokens)


if __name__ == "__main__":
    engine, folder, target = sys.argv[1:]
    np.save(target, {"transformers": run_transformers, "exo": run_exo}[engine](Path(folder), json.load(sys.stdin)))
