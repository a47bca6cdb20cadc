"""Load an mlx-vlm encoder with the pooling, projections and normalization in its sentence-transformers config.

mlx-vlm's own loader imports transformers, which takes seconds, and its models always normalize.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_cli.engine.core.models.capabilities import EMBEDDING_MODELS, EMBEDDING_MODULES, MODULES_FILE
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.embedding.inputs import TokenizedInput
from exo_cli.engine.inference.embedding.scheduler import Array
from exo_cli.engine.inference.mlx.loading.loader import quantize_modules
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm
from exo_cli.engine.inference.model_files import load_model_config, load_model_json
from exo_cli.engine.store.files import CONFIG, weight_files

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.cpu.capture.encoder_replay import EncoderReplayer

nn: Any = mlx.nn  # mlx.nn has no type annotations.
_SUPPORTED_MODULES = ("Transformer", "Pooling", "Dense", "Normalize")
_LENGTHS_PER_DOUBLING = 16
_CHEAP_POSITIONS = 4
"""Padding a whole batch by this much costs less than the captures that it saves."""
_MAX_SPINS = 300
"""No decode step follows a pass, and a worker that went on spinning would slow the node and the server."""
_DENSE_ACTIVATIONS = {"Identity": nn.Identity, "Tanh": nn.Tanh, "ReLU": nn.ReLU, "GELU": nn.GELU}


class EmbeddingModel:
    """Maps inputs to vectors, which the caller normalizes if `normalize` is set. A reranker's vector is its logit."""

    def __init__(self, folder: Path, *, is_reranker: bool, max_padded_length: int = 0) -> None:
        """Load the weights lazily. Raises EngineError if the model is damaged or has an unsupported module.

        Up to `max_padded_length`, batches of similar length are padded to the same, so that they share CPU programs.
        """
        self._max_padded_length = max_padded_length
        config = load_model_config(folder)
        self._family = str(config.get("model_type"))
        self._is_reranker = is_reranker
        self._replayer: EncoderReplayer | None = None
        self.normalize = False
        try:
            self.network = self._load_network(folder, config)
            self._pooling: dict[str, Any] = {"pooling_mode": EMBEDDING_MODELS[self._family].pooling_mode}
            if not is_reranker and (folder / MODULES_FILE).is_file():
                self._load_modules(folder)
        except (OSError, RuntimeError, ValueError, LookupError, TypeError) as error:
            raise EngineError(f"cannot load {folder}: {error!s:.300}", "bad_model") from error

    def forward(self, inputs: Sequence[TokenizedInput]) -> Array:
        """Return float32 [B, D] for a batch of inputs: the pooled and projected vectors, or a reranker's logits."""
        max_length = max(len(item.token_ids) for item in inputs)
        length_step = 1 << (max_length // _LENGTHS_PER_DOUBLING // 2).bit_length()
        length_step = max(length_step, _CHEAP_POSITIONS // len(inputs))
        n_extra = min(-max_length % length_step, max(0, self._max_padded_length - max_length))
        # Token IDs, type IDs and mask, right-padded.
        batch = np.zeros((3, len(inputs), max_length + n_extra), np.int32)
        for row, item in enumerate(inputs):
            length = len(item.token_ids)
            batch[:, row, :length] = item.token_ids, item.type_ids, [1] * length
        token_ids, type_ids, mask = map(mx.array, batch)
        if self._replayer is None:
            output = self._encode(token_ids, type_ids, mask)
        else:
            n_elements = mask.size * self.network.config.hidden_size
            output = self._replayer.call(self, self._encode, ((token_ids, type_ids, mask), {}), n_elements)
        if not self._is_reranker:
            output = import_mlx_vlm("models.pooling").pool_by_config(output, mask, self._pooling)
            for layer in self.network.dense:
                output = layer(output)
        return np.array(output.astype(mx.float32))

    def use_cpu_kernels(self, threads: int) -> None:
        """Switch the network, which must be evaluated, to exo's kernels, and replay each pass as one program."""
        from exo_cli.engine.inference.mlx.cpu.capture.encoder_replay import EncoderReplayer
        from exo_cli.engine.inference.mlx.kernels import pool

        pool.max_spins = _MAX_SPINS
        self._replayer = EncoderReplayer()
        self._replayer.install(self.network, threads)

    def _encode(self, token_ids: mx.array, type_ids: mx.array, mask: mx.array) -> Any:
        """Return a reranker's logits, or else the hidden states [B, L, D]."""
        has_types = getattr(self.network.config, "type_vocab_size", 1) > 1
        output = self.network(token_ids, attention_mask=mask, token_type_ids=type_ids if has_types else None)
        return output.logits if self._is_reranker else output.last_hidden_state

    def _load_network(self, folder: Path, config: dict[str, Any]) -> Any:
        """Build mlx-vlm's encoder or reranker, and assign the checkpoint's weights without evaluating them."""
        module = import_mlx_vlm(f"models.{EMBEDDING_MODULES[self._family]}")
        model_class = module.SequenceClassificationModel if self._is_reranker else module.Model
        network = model_class(module.ModelConfig.from_dict(config))
        stored = {name: value for file in weight_files(folder) for name, value in _load_tensors(file).items()}
        # Early BERT checkpoints use TensorFlow's names.
        weights = network.sanitize(
            {
                name.replace("Norm.gamma", "Norm.weight").replace("Norm.beta", "Norm.bias"): value
                for name, value in stored.items()
            }
        )
        # `network.dense` lists the projections that follow pooling. Only checkpoints converted for MLX include their
        # weights. Other checkpoints keep any projections in subfolders, from which `_load_modules` adds them later.
        if "dense.0.weight" not in weights:
            network.dense = []
        if quantization := config.get("quantization"):
            quantize_modules(network, quantization, weights)
        network.load_weights(list(weights.items()))
        if EMBEDDING_MODELS[self._family].has_sliding_windows:
            _apply_sliding_windows(network.model, config)
        if hasattr(network, "local_attention"):  # ModernBERT
            for layer in network.layers:
                layer.attn = _FiniteMaskAttention(layer.attn)
        network.eval()
        return network

    def _load_modules(self, folder: Path) -> None:
        """Set the pooling, projections and normalization from the list of sentence-transformers modules."""
        has_projections = bool(self.network.dense)  # An MLX conversion has loaded them with its other weights.
        for module in json.loads((folder / MODULES_FILE).read_bytes()):
            class_name = str(module["type"]).rpartition(".")[2]
            path = folder / module["path"]
            is_folder_or_child = path == folder or path.parent == folder
            if not is_folder_or_child or path.name == "..":  # pathlib treats `folder / ".."` as a child of `folder`.
                raise ValueError(f"{MODULES_FILE} has the invalid path {module['path']!a}")
            is_dense_after_normalize = class_name == "Dense" and self.normalize  # exo can only normalize at the end.
            if class_name not in _SUPPORTED_MODULES or is_dense_after_normalize:
                raise ValueError(f"unsupported sentence-transformers module {class_name!a}")
            if class_name == "Pooling":
                # An encoder needs this file. A decoder, whose MLX conversion may lack it, has a default pooling mode.
                if EMBEDDING_MODELS[self._family].is_encoder or (path / CONFIG).is_file():
                    self._pooling = load_model_json(path, CONFIG)
            elif class_name == "Dense" and not has_projections:
                self.network.dense += _load_dense(path)
            elif class_name == "Normalize":
                self.normalize = True


class _WindowedAttention(nn.Module):  # type: ignore[misc]
    """Limits an attention module to the keys within `radius` positions of each query."""

    def __init__(self, attention: Any, radius: int) -> None:
        super().__init__()
        self.attention = attention
        self._radius = radius

    def __call__(self, x: mx.array, mask: mx.array, cache: object = None) -> Any:
        positions = mx.arange(x.shape[1])
        is_near = mx.abs(positions[:, None] - positions) <= self._radius
        return self.attention(x, mx.where(is_near, mask, mx.finfo(mask.dtype).min), cache)


class _FiniteMaskAttention(nn.Module):  # type: ignore[misc]
    """Keeps ModernBERT's sliding mask finite in float16, where its -1e9 overflows.

    A query whose window holds only padding would otherwise give NaN, which the next layer spreads to every position.
    """

    def __init__(self, attention: Any) -> None:
        super().__init__()
        self.attention = attention

    def __call__(self, x: mx.array, global_mask: mx.array, sliding_mask: mx.array, positions: object = None) -> Any:
        if sliding_mask.dtype == mx.float16:
            sliding_mask = mx.maximum(sliding_mask, mx.finfo(mx.float16).min / 2)  # Leave room for negative scores.
        return self.attention(x, global_mask, sliding_mask, positions)


def _apply_sliding_windows(backbone: Any, config: dict[str, Any]) -> None:
    """Restore EmbeddingGemma's local attention. mlx-vlm attends globally, which changes the vectors of long inputs.

    Raises ValueError if the model's attention is not bidirectional.
    """
    if not config.get("use_bidirectional_attention"):
        raise ValueError(f"a {config['model_type']} embedding model must set use_bidirectional_attention")
    for layer in backbone.layers:
        if layer.self_attn.is_sliding:
            # The window is centered on the query, so half of the window lies on each side.
            layer.self_attn = _WindowedAttention(layer.self_attn, radius=backbone.window_size // 2)


def _load_dense(folder: Path) -> list[Any]:
    """Load a sentence-transformers Dense module, and return its linear layer and activation."""
    config = load_model_json(folder, CONFIG)
    activation = str(config["activation_function"]).rpartition(".")[2]
    if activation not in _DENSE_ACTIVATIONS:
        raise ValueError(f"unsupported activation {activation!a} in {folder.name}")
    linear = nn.Linear(config["in_features"], config["out_features"], bias=config["bias"])
    weights = _load_tensors(folder / "model.safetensors")
    linear.load_weights([(name.removeprefix("linear."), value) for name, value in weights.items()])
    return [linear, _DENSE_ACTIVATIONS[activation]()]


def _load_tensors(file: Path) -> Any:
    return mx.load(str(file))
