"""Compare the logits of `engine_worker` with those of unmodified mlx-lm."""

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.models.sharding import tensor_parallel_sizes
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference.engine_worker import SEQUENCES
from tests.engine.inference.rank_groups import compute_sharded_logits
from tests.support.tiny_architectures import ALL_CONFIGS, VARIANTS, write_tiny_model

INT8_TOLERANCE = 3e-2
"""The largest error of a logit on the int8 kernels, relative to the largest logit."""
TOLERANCE = 3e-5
"""The largest absolute error of a float32 logit."""
TOLERANCE_EXCEPTIONS = {
    # Gemma 4 does not scale its attention scores down, which amplifies rounding.
    **dict.fromkeys(("gemma4", "gemma4_shared_kv", "gemma4_text"), 2e-4),
    # exo corrects the epsilon of its latent norms, and the reference does not.
    "glm4_moe_lite": 1e-4,
}
WEIGHT_FORMATS = {
    "float32": {},
    "bfloat16": {"dtype": "bfloat16"},
    "4bit": {"quantized": True},
    "4bit-bfloat16": {"dtype": "bfloat16", "quantized": True},
    "mxfp4": {"dtype": "bfloat16", "quantized": True, "mode": "mxfp4"},
}


class ReferenceModels:
    """A tiny model of each architecture in one weight format, with mlx-lm's logits for `SEQUENCES`."""

    def __init__(self, root, weight_format, names=tuple(ALL_CONFIGS)):
        self._environment = blas_environment(root / "cache", 1)
        options = WEIGHT_FORMATS[weight_format]
        self._folders = {name: write_tiny_model(root / name, name, **options) for name in names}
        self._expected = compute_reference_logits(self._folders)

    def measure_errors(self, strategy, size):
        """Run each model that placement would allow on `size` ranks, and return its largest logit error."""
        # tests/numerics/test_pipelines.py cuts the variants, whose layers share state.
        can_split = tensor_parallel_sizes if strategy == "tensor" else lambda config: config not in VARIANTS.values()
        names = [name for name in self._folders if size == 1 or can_split(ALL_CONFIGS[name])]
        folders = [self._folders[name] for name in names]
        actual = compute_sharded_logits(
            size, folders, strategy, "tests.engine.inference.engine_worker", seconds=600, env=self._environment
        )
        return compare_logits(self._expected, {name: actual[name] for name in names})


def compute_reference_logits(folders):
    """Return mlx-lm's logits for `SEQUENCES`, by the keys of `folders`."""
    mx.disable_compile()  # On a CPU, each compiled function runs the C++ compiler.
    try:
        return {name: _compute_logits(folder) for name, folder in folders.items()}
    finally:
        mx.enable_compile()


def compare_logits(expected, actual):
    """Return each model's largest error in the steps that `engine_worker` printed."""
    return {
        name: np.abs([expected[name][row][position] - logits for row, position, logits in steps]).max()
        for name, steps in actual.items()
    }


def find_mismatches(errors):
    """Return the errors that are NaN or exceed their model's tolerance."""
    return {name: error for name, error in errors.items() if not error < TOLERANCE_EXCEPTIONS.get(name, TOLERANCE)}


def _compute_logits(folder):
    """Run each sequence in one pass, without a cache. Activations are float32, as they are in a CPU runner."""
    model, _ = import_mlx_lm_full("utils").load_model(folder)
    model.set_dtype(mx.float32)
    for module in model.modules():
        if getattr(module, "mode", "affine") != "affine" and hasattr(module, "as_linear"):
            _widen_output(module)
    logits = {sequence: np.array(model(mx.array([tokens]))[0]) for sequence, tokens in SEQUENCES.items()}
    assert all(values.std(axis=0).mean() > 0.1 for values in logits.values()), "the logits depend on the input"
    return logits


def _widen_output(embedding):
    """Make an embedding with 8-bit scales return float32; it always dequantizes to bfloat16."""
    base = type(embedding)
    embedding.__class__ = type(
        base.__name__, (base,), {"__call__": lambda *args: base.__call__(*args).astype(mx.float32)}
    )
