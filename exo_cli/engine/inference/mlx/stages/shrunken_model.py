"""Build small random models that have the layers of a real one."""

import math
import zlib
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten, tree_unflatten

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.core.models.shrinking import iter_shrunken_configs
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.stages.dataflow import get_dataflow
from exo_cli.engine.inference.mlx_lm_imports import build_model

_MAX_WEIGHTS = 500_000_000
_NOISE_OFFSETS = 4096
"""Weights of one shape are views of the same noise at different offsets, so that they take almost no memory."""
_VECTOR_NOISE_SCALE = 0.2


class ShrunkenModel:
    """Builds equal copies of the smallest version of a model that has the same dataflow."""

    def __init__(self, config: Config) -> None:
        """Find the smallest config with the real model's dataflow. Raises EngineError if tracing or shrinking fails."""
        expected = _describe_dataflow(build_model(config))
        self._get_noise = cache(_create_noise)
        hidden_size = card_from_config("model", config, 0).hidden_size
        for candidate in iter_shrunken_configs(config, hidden_size):
            self._config = candidate
            try:
                model = self._build_lazily()
                n_weights = sum(weight.size for weight in _list_weights(model).values())
                if n_weights > _MAX_WEIGHTS:
                    break  # The remaining candidates are even larger.
                if _describe_dataflow(model) == expected:
                    return
            except Exception:  # A model fails in any way on sizes that do not match.
                continue
        raise EngineError("no small version of it could be built to verify a split", "unsupported_model")

    def build(self) -> Any:
        """Return a new copy with the same weights, all random: a gate left at its initial zero would hide its input."""
        model = self._build_lazily()
        weights = []
        for name, weight in _list_weights(model).items():
            if mx.issubdtype(weight.dtype, mx.floating):
                offset = zlib.crc32(name.encode()) % _NOISE_OFFSETS  # Weights of one shape share noise, so shift it.
                noise = self._get_noise(weight.shape)[offset : offset + weight.size].reshape(weight.shape)
                is_norm_gain = weight.ndim < 2 and "bias" not in name
                weights.append((name, noise + 1 if is_norm_gain else noise))
        model.update(tree_unflatten(weights))
        model.eval()
        return model

    def _build_lazily(self) -> Any:
        # A window that the model ignores is accepted only while it covers the context, which a shrunken one does not.
        return build_model(self._config, checks_settings=False)


def _list_weights(model: Any) -> dict[str, mx.array]:
    weights: Any = tree_flatten(model.parameters())
    return dict(weights)


def _describe_dataflow(model: Any) -> list[object]:
    dataflow = get_dataflow(model)
    paths = [(list(layer.inputs), list(layer.outputs)) for layer in dataflow.layers]
    return [paths, dataflow.cache_owners]


def _create_noise(shape: tuple[int, ...]) -> mx.array:
    """Return a flat array of Gaussian noise, from which all weights of `shape` are sliced.

    Each weight's slice starts at an offset below `_NOISE_OFFSETS`, so the array has that many extra elements. The noise
    for a matrix is scaled by 1 / sqrt(fan-in).
    """
    scale = _VECTOR_NOISE_SCALE
    if len(shape) >= 2:
        fan_in = shape[1] if shape[-1] == 1 else shape[-1]  # A depthwise convolution is [channels, kernel size, 1].
        scale = max(fan_in, 1) ** -0.5
    noise = np.random.default_rng(0).standard_normal(math.prod(shape) + _NOISE_OFFSETS, np.float32)
    return mx.array(noise * scale)
