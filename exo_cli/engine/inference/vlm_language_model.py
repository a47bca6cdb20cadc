"""Give the language model of an mlx-vlm architecture the interface of an mlx-lm model."""

import copy
from typing import Any

import mlx.core as mx
import mlx.nn

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm

_PREFIX = "language_model."
nn: Any = mlx.nn  # mlx.nn is untyped.


class VlmLanguageModel(nn.Module):  # type: ignore[misc]  # the base class is untyped
    """A text-only model. Its parameters keep mlx-vlm's names, so that library's conversions load."""

    def __init__(self, config: Config) -> None:
        """Build the model with lazy weights. Raises EngineError if mlx-vlm is not installed."""
        super().__init__()
        package, config = import_mlx_vlm(f"models.{config['model_type']}"), copy.deepcopy(config)
        self.args = args = package.ModelConfig.from_dict(config)
        for part in ("text", "vision"):
            if isinstance(fields := getattr(args, f"{part}_config", None), dict):
                setattr(args, f"{part}_config", getattr(package, f"{part.title()}Config").from_dict(fields))
        whole = package.Model(args)
        self.language_model, self._sanitize_whole = whole.language_model, whole.sanitize
        self.language_model._batch_invariant_decode = None  # This path of Qwen's does not call its layers.

    def __call__(self, inputs: mx.array, cache: Any = None) -> Any:
        if hasattr(self.language_model, "_rope_deltas"):  # Qwen keeps the positions of its last request.
            self.language_model._position_ids = None
            self.language_model._rope_deltas = mx.zeros((len(inputs), 1), mx.int32)
        return self.language_model(inputs, cache=cache).logits

    @property
    def layers(self) -> Any:
        return self.language_model.layers

    def make_cache(self) -> Any:
        return self.language_model.make_cache()

    def sanitize(self, weights: dict[str, mx.array]) -> dict[str, mx.array]:
        """Convert a checkpoint as mlx-vlm does, and drop the encoders."""
        return {name: value for name, value in self._sanitize_whole(weights).items() if name.startswith(_PREFIX)}
