"""Apply an adapter to one rank's part of a model.

A tied model has no module for its LM head, and computes its logits with `embedding.as_linear`. An adapter unties the
two if it stores a fully trained copy of either. The head then gets a module of its own, `backbone[_UNTIED_HEAD]`.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, cast

import mlx.core as mx
import mlx.nn

from exo_cli.engine.core.models.adapter_config import (
    ADAPTER_CONFIG,
    RANK_MULTIPLE,
    parse_adapter_config,
    select_adapter_weights,
)
from exo_cli.engine.core.models.weight_files import LAYER_PATTERN, is_unused_weight
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.loader import ModelDirectory
from exo_cli.engine.inference.mlx.loading.partial_reads import take_ranges
from exo_cli.engine.inference.mlx.lora.layers import LowRankUpdate, attach_head_updates, attach_update, is_adaptable
from exo_cli.engine.inference.mlx.lora.weights import StoredUpdate, convert_layer, pad_rank, pair_factors, weight_shape
from exo_cli.engine.inference.mlx.parallel.tensor_slicing import Cut
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import find_model_fixes
from exo_cli.engine.inference.mlx_lm_imports import get_model_parts
from exo_cli.engine.inference.model_files import load_model_json, load_optional_model_json
from exo_cli.engine.inference.text.tokenizer import read_chat_templates

nn: Any = mlx.nn  # mlx.nn is untyped.
_HEAD = "lm_head"
_UNTIED_HEAD = "untied_head"
"""The backbone's module for an LM head that the adapter has separated from the embedding."""


def _read_chat_template(folder: Path) -> str:
    return read_chat_templates(folder, load_optional_model_json(folder, "tokenizer_config.json"))[0].strip()


class Adapter:
    """A LoRA adapter. Call `bind` before the model's weights are evaluated, and `attach` once its modules are final."""

    def __init__(self, folder: Path, base: ModelDirectory) -> None:
        """Select the tokenizer: the adapter's if it is complete, and otherwise the base model's.

        Raises EngineError for an unsupported architecture, or a changed chat template without a tokenizer.
        """
        if not base.is_native:
            raise EngineError(
                f"adapters cannot be applied to the architecture of {base.path.name}", "unsupported_model"
            )
        self._folder = folder
        self.size_bytes = 0
        # Fine-tuning may have changed the chat template or the special tokens.
        has_tokenizer = all((folder / name).is_file() for name in ("tokenizer.json", "tokenizer_config.json"))
        self.tokenizer_path = folder if has_tokenizer else base.path
        # Without a tokenizer, the adapter must have either no template ("") or that of the base model.
        if not has_tokenizer and _read_chat_template(folder) not in ("", _read_chat_template(base.path)):
            raise EngineError(
                f"{folder.name} has its own chat template but no complete tokenizer: "
                f"copy tokenizer.json and tokenizer_config.json from {base.path}",
                "bad_model",
            )
        self._updates: dict[str, LowRankUpdate] = {}
        self._tied_head_updates: list[LowRankUpdate] = []

    def bind(self, model: Any) -> None:
        """Match the adapter's tensors with the local modules, which must not be sliced yet.

        Raises:
            EngineError: A file is unreadable, or a setting or tensor cannot be honored.
        """
        try:
            self._match_tensors(model)
        except (OSError, RuntimeError, ValueError) as error:
            raise EngineError(f"cannot apply the adapter {self._folder.name}: {error!s:.400}", "bad_model") from error

    def slice_updates(self, model: Any) -> None:
        """Slice each update as tensor parallelism has sliced the weight that it belongs to."""
        for path, module in model.named_modules():
            if path in self._updates and hasattr(module, "cut"):
                self._updates[path] = _slice_update(self._updates[path], module.cut)

    def attach(self, model: Any) -> None:
        """Add the updates to the loaded model, and count them in `size_bytes`."""
        modules = dict(model.named_modules())
        while self._updates:  # Popping releases each update's original arrays once it is materialized.
            path, update = self._updates.popitem()
            update = _materialize(update)
            attach_update(modules[path], update)
            self.size_bytes += update.a.nbytes + update.b.nbytes
        self._adapt_tied_head(model)
        mx.clear_cache()

    def _adapt_tied_head(self, model: Any) -> None:
        """Make a tied model's logits include the adapter's changes to the LM head. Other models are not affected."""
        parts = get_model_parts(model)
        embedding = getattr(parts.backbone, parts.architecture.embedding_name)
        is_untied_by_adapter = _UNTIED_HEAD in parts.backbone  # `_replace_embeddings` adds that module.
        head = parts.backbone[_UNTIED_HEAD] if is_untied_by_adapter else embedding
        head_updates = [_materialize(update) for update in self._tied_head_updates]
        if head_updates:
            self._tied_head_updates.clear()
            attach_head_updates(head, head_updates)
            self.size_bytes += sum(update.a.nbytes + update.b.nbytes for update in head_updates)
        if head is not embedding:  # The model still calls `embedding.as_linear`, so redirect that call to the head.
            embedding.as_linear = head.as_linear

    def _match_tensors(self, model: Any) -> None:
        """Read this rank's tensors from the adapter, and assign each update to the module that it adapts."""
        config = parse_adapter_config(load_model_json(self._folder, ADAPTER_CONFIG))
        file = self._folder / select_adapter_weights([path.name for path in self._folder.iterdir()])
        tensors = cast("dict[str, mx.array]", mx.load(str(file)))
        parts = get_model_parts(model)
        if not tensors:
            raise ValueError(f"{file.name} has no tensors")
        if config.is_peft and _has_permuted_heads(parts.language_model.args):
            raise ValueError("the model's queries and keys are permuted (rope_traditional), as in a GGUF file")
        layers = parts.backbone.layers
        embedding_name = parts.architecture.embedding_name
        # The modules of other ranks are placeholders, which are not instances of nn.Module.
        is_first_rank = isinstance(getattr(parts.backbone, embedding_name), nn.Module)

        def is_local(name: str) -> bool:
            index = _find_layer_index(name, len(layers))
            if index is None:  # The first rank takes all tensors outside the layers, and rejects unknown ones.
                return is_first_rank
            return isinstance(layers[index], nn.Module)

        local = {name.removeprefix("base_model.model."): tensor for name, tensor in tensors.items() if is_local(name)}
        mx.eval(local)  # Metal aborts a command buffer that waits for the disk.
        updates, full_weights = pair_factors(local, config, embedding_name)
        _replace_embeddings(model, full_weights)
        self._assign_updates(model, layers, updates)

    def _assign_updates(self, model: Any, layers: Any, updates: Iterable[StoredUpdate]) -> None:
        """Record each update for its module, one decoder layer at a time. Index None groups those outside `layers`."""
        by_layer = defaultdict[int | None, dict[str, StoredUpdate]](dict)
        for stored in updates:
            index = _find_layer_index(stored.name, len(layers))
            path_in_layer = stored.name if index is None else LAYER_PATTERN.split(stored.name, maxsplit=1)[-1]
            by_layer[index][path_in_layer] = stored
        paths = {id(module): path for path, module in model.named_modules()}
        interleaved = find_model_fixes(model).interleaves_gate_up
        for index, by_path in by_layer.items():
            if index is None:
                for stored in by_path.values():
                    self._add_non_layer_update(model, stored, paths)
            else:
                self._add_layer_updates(layers[index], by_path, paths, interleaved=interleaved)

    def _add_layer_updates(
        self, layer: Any, by_path: Mapping[str, StoredUpdate], paths: Mapping[int, str], *, interleaved: bool
    ) -> None:
        """Record one decoder layer's updates for `attach`. `paths` maps `id(module)` to its path in the model."""
        for name, module, update in convert_layer(layer, by_path, interleaved=interleaved):
            _check_update(name, module, update)
            if is_adaptable(module):
                self._add_update(name, paths[id(module)], update)
            else:  # A router reads its weight directly, so merge the update into it, as PEFT does.
                module.weight = (module.weight + update.b @ update.a).astype(module.weight.dtype)

    def _add_update(self, name: str, path: str, update: LowRankUpdate) -> None:
        if self._updates.setdefault(path, update) is not update:
            raise ValueError(f"{name} is the second update to {path}")

    def _add_non_layer_update(self, model: Any, stored: StoredUpdate, paths: Mapping[int, str]) -> None:
        """Record an update to a module outside the decoder layers. `paths` maps `id(module)` to the module's path."""
        parts = get_model_parts(model)
        module_name = _leaf_name(stored.name)
        update = stored.scaled()
        embedding_name = parts.architecture.embedding_name
        is_tied = parts.language_model.get(_HEAD) is None
        module = parts.backbone.get(module_name)
        if module_name == _HEAD:
            module = parts.backbone[embedding_name] if is_tied else parts.language_model[_HEAD]
        elif module_name != embedding_name and not isinstance(module, nn.Linear | nn.QuantizedLinear):
            module = None  # `_check_update` raises ValueError for None.
        _check_update(stored.name, module, update)
        if is_tied and module_name == _HEAD:  # A tied head has no module of its own.
            self._tied_head_updates.append(update)
            return
        self._add_update(stored.name, paths[id(module)], update)
        # In mlx-lm, an update to a tied embedding also applies to the head. In PEFT, it applies only to the embedding.
        if is_tied and module_name == embedding_name and not stored.config.is_peft:
            self._tied_head_updates.append(update)


def _find_layer_index(name: str, n_layers: int) -> int | None:
    """Return the index of the decoder layer that a tensor belongs to, or None if it is in none."""
    match = None if is_unused_weight(name) else LAYER_PATTERN.search(name)
    if match and int(match[1]) < n_layers:
        return int(match[1])
    return None


def _leaf_name(path: str) -> str:
    """Return the last component of a module's path, or "" if the module is not part of the language model."""
    return "" if is_unused_weight(path) else path.rpartition(".")[2]


def _check_update(name: str, module: Any, update: LowRankUpdate) -> None:
    """Raise ValueError unless the module can take an update, and the update has the shape of its weight."""
    # An MoE router is not adaptable, but the caller can merge an update into an unquantized router's weight.
    is_router = type(module).__name__ == "MoEGate"
    can_merge = is_router and "weight" in module and "scales" not in module  # An MLX module is a dict of its arrays.
    if not is_adaptable(module) and not can_merge:
        raise ValueError(f"{name} is not a linear layer of the language model")
    # A is [rank, inputs] and B is [outputs, rank]. Either factor, or both, may have a leading axis of experts or heads.
    leading_shapes = sorted({factor.shape[:-2] for factor in (update.a, update.b) if factor.ndim > 2})
    factors_disagree = len(leading_shapes) > 1
    leading_shape = leading_shapes[-1] if leading_shapes else ()
    shape = (*leading_shape, update.b.shape[-2], update.a.shape[-1])
    if shape != weight_shape(module) or factors_disagree:
        raise ValueError(f"{name} has shape {shape}, but the model's has {weight_shape(module)}")


def _replace_embeddings(model: Any, tensors: Mapping[str, mx.array]) -> None:
    """Install the embedding and LM head weights that an adapter stores in full. Raises ValueError for other tensors.

    PEFT stores two kinds of full weights. A `base_layer` is the frozen weight to which a LoRA update is added. Any
    other weight is a fully trained copy (`modules_to_save`). Only a trained copy unties the head from the embedding.
    """
    parts = get_model_parts(model)
    backbone = parts.backbone
    embedding_name = parts.architecture.embedding_name
    is_tied = _HEAD not in parts.language_model
    base_layers = [name for name in tensors if ".base_layer." in name]
    trained_copies = [name for name in tensors if ".base_layer." not in name]
    for name in base_layers + trained_copies:  # A base layer replaces the shared weight, so it must precede untying.
        module_name = _leaf_name(name.removesuffix(".weight").removesuffix(".base_layer"))
        if module_name not in {embedding_name, _HEAD} or not name.endswith(".weight"):
            raise ValueError(f"unsupported tensor {name}")
        unties_head = is_tied and name in trained_copies
        if unties_head and _UNTIED_HEAD not in backbone:
            # The head starts as an alias of the embedding. `_replace_module` builds a new module, which ends the alias.
            backbone[_UNTIED_HEAD] = backbone[embedding_name]
        if module_name == embedding_name:
            _replace_module(backbone, embedding_name, name, tensors[name])
        elif not is_tied:
            _replace_module(parts.language_model, _HEAD, name, tensors[name], is_linear=True)
        elif unties_head:  # This head must be an embedding module, because the model calls `as_linear` for its logits.
            _replace_module(backbone, _UNTIED_HEAD, name, tensors[name])
        else:  # The base layer of a tied head is the embedding.
            _replace_module(backbone, embedding_name, name, tensors[name])


def _replace_module(parent: Any, key: str, name: str, weight: mx.array, *, is_linear: bool = False) -> None:
    """Replace `parent[key]` with an unquantized embedding or linear layer that holds `weight`, the tensor `name`."""
    old = parent[key]
    if weight.shape != weight_shape(old):
        raise ValueError(f"{name} has shape {weight.shape}, but the model's has {weight_shape(old)}")
    dtype = old.get("scales", old.weight).dtype  # A quantized module computes in the dtype of its scales.
    new = nn.Linear(1, 1, bias=False) if is_linear else nn.Embedding(1, 1)  # Its 1x1 weight is replaced below.
    parent[key] = new
    new.weight = weight.astype(dtype if mx.issubdtype(dtype, mx.floating) else mx.bfloat16)
    if "bias" in old:
        new.bias = old.bias


def _slice_update(update: LowRankUpdate, cut: Cut) -> LowRankUpdate:
    """Slice an update as `cut` sliced its weight: A for the input axis, B for the output axis, and both for heads."""

    def slice_factor(factor: mx.array, feature_axis: int) -> mx.array:
        cuts_heads = cut.axis == 0 and factor.ndim == 3
        if cut.axis == feature_axis or cuts_heads:
            return take_ranges(factor, cut.axis, cut.ranges)
        return factor

    # A is [(heads,) rank, input] and B is [(heads,) output, rank].
    return LowRankUpdate(slice_factor(update.a, feature_axis=-1), slice_factor(update.b, feature_axis=-2))


def _materialize(update: LowRankUpdate) -> LowRankUpdate:
    """Evaluate the factors as contiguous arrays, and pad the LoRA rank to a multiple that suits the CPU kernels."""
    # In an update to MLA, one factor is 3-D (per head) and the other is 2-D. `pad_rank` does not support that mix.
    can_pad = update.a.ndim == update.b.ndim
    if can_pad:
        lora_rank = update.a.shape[-2]
        update = pad_rank(update, math.ceil(lora_rank / RANK_MULTIPLE) * RANK_MULTIPLE)
    update = LowRankUpdate(mx.contiguous(update.a), mx.contiguous(update.b))
    mx.eval(update.a, update.b)
    return update


def _has_permuted_heads(args: Any) -> bool:
    """Return whether a model's config switches its architecture to interleaved RoPE."""
    return bool(getattr(args, "rope_traditional", False) and not getattr(type(args), "rope_traditional", True))
