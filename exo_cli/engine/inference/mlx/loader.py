"""Load a shard's weights from safetensors, one layer at a time. GGUF files are converted first."""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, cast

import mlx.core as mx
import mlx.nn
from mlx.utils import tree_flatten, tree_map, tree_unflatten
from pydantic import ValidationError

from exo_cli.engine.core.models.architectures import FAMILIES
from exo_cli.engine.core.models.weight_files import has_plain_weights, is_known, layer_of
from exo_cli.engine.core.tasks import Sampling
from exo_cli.engine.inference import CalledOffError, Cancelled, EngineError, Progress, model_files
from exo_cli.engine.inference.mlx.device import has_kernels, on_gpu
from exo_cli.engine.inference.mlx.gguf import converted_in
from exo_cli.engine.inference.mlx.model_runner import Share, narrow
from exo_cli.engine.inference.mlx_lm_imports import model_module, new_model, parts_of, whole_mlx_lm
from exo_cli.engine.inference.model_files import json_if_any, json_of
from exo_cli.engine.store.files import INDEX, weight_files
from exo_cli.engine.system.installation import install_command

nn: Any = mlx.nn  # mlx.nn is untyped.


@dataclass(frozen=True, slots=True)
class Precision:
    """The precision of weights and activations, with a human-readable reason in `note`.

    `float32` upcasts the weights, which takes two to eight times the memory and bandwidth. `float32_activations`
    computes in float32 regardless of the weight dtype.
    """

    float32: bool
    note: str
    wide: bool = True


def choose(wish: Literal["auto", "stored", "float32"]) -> Precision:
    """Resolve the requested weight precision for this device."""
    if wish != "auto":
        return Precision(wish == "float32", f"weights {'in float32' if wish == 'float32' else 'as stored'}: requested")
    if on_gpu():
        return Precision(False, "weights as stored: on a GPU")
    if has_kernels():
        return Precision(False, "weights as stored, computed in float32")
    return Precision(False, "weights as stored, computed by mlx: install exo-cli[cpu] to run several times faster")


def to_float32(module: Any) -> None:
    """Lazily dequantize and upcast a module's weights in place."""
    replacements = [(path, dense) for path, leaf in module.named_modules() if path and (dense := _unpacked(leaf))]
    if replacements:
        module.update_modules(tree_unflatten(replacements))
    module.update(tree_map(_widened, module.parameters()))


def unpacked(module: Any) -> Any:
    """Return a lazy float32 replacement for a quantized module, or convert any other module in place."""
    dense = _unpacked(module)
    if dense is not None:
        return dense
    to_float32(module)
    return module


def compute_in_float32(module: Any) -> None:
    """Upcast norms and biases so that type promotion makes the activations float32.

    On CPU, a quantized matmul is 8 times slower in bfloat16 and 35 times slower in float16.
    """
    for submodule in module.modules():
        for name, value in submodule.items():
            if isinstance(value, mx.array) and value.ndim < 2:
                submodule[name] = _widened(value)


def is_packed(module: Any) -> bool:
    """Whether any submodule has quantized weights."""
    return any("scales" in submodule for submodule in module.modules())


def has_half_experts(module: Any) -> bool:
    """Whether the module has 16-bit MoE experts, which MLX cannot multiply on CPU."""
    switch_linear = model_module("switch_layers").SwitchLinear
    return any(
        type(submodule) is switch_linear and submodule.weight.dtype != mx.float32 for submodule in module.modules()
    )


def _widened(value: mx.array) -> mx.array:
    return value.astype(mx.float32) if mx.issubdtype(value.dtype, mx.floating) else value


def _unpacked(module: Any) -> Any:
    """Return a float32 copy of a quantized module, else None. Scales are upcast first to avoid 16-bit rounding."""
    if "scales" not in module:
        return None
    dense_types: dict[type, Any] = {
        nn.QuantizedLinear: nn.Linear,
        nn.QuantizedEmbedding: nn.Embedding,
        nn.QuantizedAllToShardedLinear: nn.AllToShardedLinear,
        nn.QuantizedShardedToAllLinear: nn.ShardedToAllLinear,
    }
    if type(module) not in dense_types:
        switches = model_module("switch_layers")
        dense_types[switches.QuantizedSwitchLinear] = switches.SwitchLinear
    if type(module) not in dense_types:
        raise EngineError(f"{type(module).__name__} weights cannot be converted to float32", "unsupported_model")
    if module.mode != "affine":
        weight = mx.dequantize(module.weight, module.scales, None, module.group_size, module.bits, module.mode)
    else:
        scales, biases = module.scales.astype(mx.float32), module.biases.astype(mx.float32)
        weight = mx.dequantize(module.weight, scales, biases, module.group_size, module.bits)
    dense = dense_types[type(module)].__new__(dense_types[type(module)])
    nn.Module.__init__(dense)
    dense.weight = _widened(weight)
    if hasattr(module, "group"):
        dense.group = module.group
    if "bias" in module:
        dense.bias = module.bias.astype(mx.float32)
    return dense


@dataclass(frozen=True, slots=True)
class Folder:
    """A model directory, its validated config, and the sampling defaults from generation_config.json."""

    path: Path
    config: dict[str, Any]
    sampling: Sampling

    @property
    def known(self) -> bool:
        """Whether the architecture is natively supported, and so can be sharded."""
        return is_known(self.config)

    @property
    def has_rows(self) -> bool:
        """Whether batched decoding is known to match unbatched decoding for this architecture."""
        return self.known and FAMILIES[self.config["model_type"]].has_rows


def open_folder(path: Path, cache_folder: Path, *, trusts_code: bool = False) -> Folder:
    """Read a model directory's config. If `path` is a GGUF file, use its cached conversion.

    Raises:
        EngineError: The model is missing, unreadable or needs untrusted remote code.
    """
    if path.is_file():
        path = converted_in(cache_folder, path)
    config = json_of(path, "config.json")
    if "model_file" in config:
        model_files.check(path, config["model_file"], trusts_code=trusts_code)
    generation_config = json_if_any(path, "generation_config.json")
    eos_token_ids = generation_config.get("eos_token_id")
    return Folder(
        path,
        config if eos_token_ids is None else {**config, "eos_token_id": eos_token_ids},
        _advised(generation_config),
    )


def _advised(generation: dict[str, Any]) -> Sampling:
    """Extract sampling defaults from generation_config.json, ignoring invalid values."""
    sampling = Sampling()
    for name in ("temperature", "top_p", "top_k", "min_p"):
        with suppress(ValidationError):
            sampling = sampling.or_else(Sampling.model_validate({name: generation.get(name)}))
    return sampling


def load_model(
    folder: Folder,
    share: Share,
    precision: Precision,
    on_progress: Progress,
    cancelled: Cancelled,
    cut: Callable[[Any], None] = lambda _: None,
) -> Any:
    """Load the layers in `stage_spec` at `precision`. `shard_weights` applies tensor parallelism before evaluation.

    Raises:
        EngineError: A file or weight is missing or does not match the config.
        OperationCancelledError: Loading was cancelled.
    """
    layers = share.layers
    if folder.known:
        model = _quick(folder, share) if _is_plain(folder) else _through_mlx_lm(folder)
        if not _is_plain(folder):
            narrow(model, share)
        cut(model)
        slots = list(_holders(parts_of(model), layers))
    else:
        model = _through_mlx_lm(folder)
        slots = [(model, None)]
    layers_loaded = 0
    for parent, key in slots:
        if cancelled():
            raise CalledOffError("load")
        if precision.float32:
            _widen(parent, key)
        elif precision.wide:
            _prepare_stored(_value(parent, key))
        mx.eval(_value(parent, key).parameters())
        if isinstance(parent, list):
            layers_loaded += 1
            on_progress(layers_loaded, len(layers))
    mx.clear_cache()
    on_progress(len(layers), len(layers))
    return model


def model_bytes(model: Any) -> int:
    """Return the total size of the model's parameters."""
    return sum(value.nbytes for value in _parameters(model).values())


def _parameters(model: Any) -> dict[str, mx.array]:
    return dict(cast("list[tuple[str, mx.array]]", tree_flatten(model.parameters())))


def _holders(parts: Any, layers: range) -> Iterator[tuple[Any, Any]]:
    """Yield (parent, key) in load order for each module `parent[key]` with weights on this rank."""
    for name in ("embed_tokens", "norm"):
        if name in parts.inner:
            yield parts.inner, name
    if "lm_head" in parts.text:
        yield parts.text, "lm_head"
    for index in layers:
        yield parts.inner.layers, index


def _value(holder: Any, key: Any) -> Any:
    return holder if key is None else holder[key]


def _prepare_stored(module: Any) -> None:
    """Set up float32 activations for a module whose weights keep their stored dtype."""
    if has_kernels() or is_packed(module):
        compute_in_float32(module)
    elif has_half_experts(module):
        message = f"16-bit experts need the cpu extra to run on a CPU: {install_command('cpu')}"
        raise EngineError(message, "unsupported_model")


def _widen(holder: Any, key: Any) -> None:
    if key is None:
        to_float32(holder)
    else:
        holder[key] = unpacked(holder[key])


def _is_plain(folder: Folder) -> bool:
    return has_plain_weights(folder.config, lambda name: (folder.path / name).exists())


def _through_mlx_lm(folder: Folder) -> Any:
    has_remote_code = "model_file" in folder.config  # Already checked by open_model_directory.
    # Do not write __pycache__ into the model directory.
    sys.dont_write_bytecode = sys.dont_write_bytecode or has_remote_code
    try:
        model, _ = whole_mlx_lm("utils").load_model(folder.path, lazy=True, trust_remote_code=has_remote_code)
    except (FileNotFoundError, ValueError, KeyError, TypeError) as error:
        # The message may list hundreds of weights; the log has the full text.
        raise EngineError(f"{folder.path.name} cannot be loaded: {str(error)[:300]}", "bad_model") from error
    return model


def _quick(folder: Folder, share: Share) -> Any:
    model, layers = new_model(folder.config), share.layers
    weights = {name: value for name, value in _weights(folder, layers).items() if layer_of(name) in layers}
    weights = dict(model.sanitize(weights)) if hasattr(model, "sanitize") else weights
    if quantization := folder.config.get("quantization"):
        _pack(model, quantization, weights)
    narrow(model, share)
    if not share.leads:
        expected = _parameters(model)
        weights = {name: value for name, value in weights.items() if name in expected}
    try:
        model.eval()
        model.load_weights(list(weights.items()), strict=True)
    except ValueError as error:
        raise EngineError(
            f"the weights of {folder.path.name} do not match its config.json: {error}", "bad_model"
        ) from error
    return model


def _weights(folder: Folder, layers: range) -> dict[str, mx.array]:
    """Lazily load the weight files. Only files that contain `layers` need to exist."""
    try:
        files = weight_files(folder.path)
    except (OSError, ValueError) as error:
        raise EngineError(f"{folder.path}: {error}", "bad_model") from error
    # The index may be stale, so it selects files only in a partial download.
    if not all(file.is_file() for file in files) and (weight_map := json_if_any(folder.path, INDEX).get("weight_map")):
        files = sorted({folder.path / file for name, file in weight_map.items() if layer_of(name) in layers})
    if missing := [file.name for file in files if not file.is_file()]:
        raise EngineError(f"{folder.path} is missing {', '.join(missing)}", "bad_model")
    if not files:
        raise EngineError(f"{folder.path} has no model*.safetensors", "bad_model")
    weights: dict[str, mx.array] = {}
    for file in files:
        try:
            weights.update(cast("dict[str, mx.array]", mx.load(str(file))))
        except (RuntimeError, ValueError) as error:
            raise EngineError(f"{file} cannot be read: {error}", "bad_model") from error
    return weights


def _pack(model: Any, packing: dict[str, Any], weights: dict[str, mx.array]) -> None:
    """Replace modules with quantized ones wherever the checkpoint has quantized weights."""

    def how(path: str, module: Any) -> bool | dict[str, Any]:
        if path in packing:
            override: bool | dict[str, Any] = packing[path]
            return override
        if not hasattr(module, "to_quantized") or f"{path}.scales" not in weights:
            return False
        # Infer the parameters from the shapes, because the config's defaults may not apply to every tensor.
        columns = module.weight.shape[-1]
        bits = weights[f"{path}.weight"].shape[-1] * 32 // columns
        return {"group_size": columns // weights[f"{path}.scales"].shape[-1], "bits": bits}

    nn.quantize(model, group_size=packing["group_size"], bits=packing["bits"], class_predicate=how)
