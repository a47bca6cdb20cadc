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

from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.weight_files import has_native_weights, is_known_architecture, parse_layer_index
from exo_cli.engine.core.tasks import Sampling
from exo_cli.engine.inference import Cancelled, EngineError, OperationCancelledError, Progress, model_files
from exo_cli.engine.inference.mlx.device import has_cpu_kernels, on_gpu
from exo_cli.engine.inference.mlx.gguf import convert_gguf_cached
from exo_cli.engine.inference.mlx.model_runner import StageSpec, prune_to_stage
from exo_cli.engine.inference.mlx_lm_imports import (
    build_model,
    get_model_parts,
    import_mlx_lm_full,
    import_model_module,
)
from exo_cli.engine.inference.model_files import load_model_json, load_optional_model_json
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
    float32_activations: bool = True


def select_precision(requested: Literal["auto", "stored", "float32"]) -> Precision:
    """Resolve the requested weight precision for this device."""
    if requested != "auto":
        return Precision(
            requested == "float32", f"weights {'in float32' if requested == 'float32' else 'as stored'}: requested"
        )
    if on_gpu():
        return Precision(False, "weights as stored: on a GPU")
    if has_cpu_kernels():
        return Precision(False, "weights as stored, computed in float32")
    return Precision(False, "weights as stored, computed by mlx: install exo-cli[cpu] to run several times faster")


def to_float32(module: Any) -> None:
    """Lazily dequantize and upcast a module's weights in place."""
    replacements = [
        (path, dense) for path, leaf in module.named_modules() if path and (dense := _dequantize_module(leaf))
    ]
    if replacements:
        module.update_modules(tree_unflatten(replacements))
    module.update(tree_map(_upcast, module.parameters()))


def as_float32_module(module: Any) -> Any:
    """Return a lazy float32 replacement for a quantized module, or convert any other module in place."""
    dense = _dequantize_module(module)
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
                submodule[name] = _upcast(value)


def compute_in_weight_dtype(model: Any) -> None:
    """Cast norms and biases to the float type of the matrices, if these all have the same one.

    GGUF stores them as float32, which would promote the activations and double the size of the KV cache.
    """
    matrices = (value for value in _flatten_parameters(model).values() if value.ndim > 1)
    dtypes = {value.dtype for value in matrices if mx.issubdtype(value.dtype, mx.floating)}
    if len(dtypes) == 1:
        model.set_dtype(dtypes.pop())
        mx.eval(model.parameters())


def is_quantized(module: Any) -> bool:
    """Whether any submodule has quantized weights."""
    return any("scales" in submodule for submodule in module.modules())


def has_16bit_experts(module: Any) -> bool:
    """Whether the module has 16-bit MoE experts, which MLX cannot multiply on CPU."""
    switch_linear = import_model_module("switch_layers").SwitchLinear
    return any(
        type(submodule) is switch_linear and submodule.weight.dtype != mx.float32 for submodule in module.modules()
    )


def _upcast(value: mx.array) -> mx.array:
    return value.astype(mx.float32) if mx.issubdtype(value.dtype, mx.floating) else value


def _dequantize_module(module: Any) -> Any:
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
        switches = import_model_module("switch_layers")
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
    dense.weight = _upcast(weight)
    if hasattr(module, "group"):
        dense.group = module.group
    if "bias" in module:
        dense.bias = module.bias.astype(mx.float32)
    return dense


@dataclass(frozen=True, slots=True)
class ModelDirectory:
    """A model directory, its validated config, and the sampling defaults from generation_config.json."""

    path: Path
    config: dict[str, Any]
    sampling: Sampling

    @property
    def is_native(self) -> bool:
        """Whether the architecture is natively supported, and so can be sharded."""
        return is_known_architecture(self.config)

    @property
    def supports_batching(self) -> bool:
        """Whether batched decoding is known to match unbatched decoding for this architecture."""
        return self.is_native and ARCHITECTURES[self.config["model_type"]].supports_batching


def open_model_directory(path: Path, cache_folder: Path, *, trusts_code: bool = False) -> ModelDirectory:
    """Read a model directory's config. If `path` is a GGUF file, use its cached conversion.

    Raises:
        EngineError: The model is missing, unreadable or needs untrusted remote code.
    """
    if path.is_file():
        path = convert_gguf_cached(cache_folder, path)
    config = load_model_json(path, "config.json")
    if "model_file" in config:
        model_files.check_remote_code(path, config["model_file"], trusts_code=trusts_code)
    generation_config = load_optional_model_json(path, "generation_config.json")
    eos_token_ids = generation_config.get("eos_token_id")
    return ModelDirectory(
        path,
        config if eos_token_ids is None else {**config, "eos_token_id": eos_token_ids},
        _parse_default_sampling(generation_config),
    )


def _parse_default_sampling(generation_config: dict[str, Any]) -> Sampling:
    """Extract sampling defaults from generation_config.json, ignoring invalid values."""
    sampling = Sampling()
    for name in ("temperature", "top_p", "top_k", "min_p"):
        with suppress(ValidationError):
            sampling = sampling.with_defaults(Sampling.model_validate({name: generation_config.get(name)}))
    return sampling


def load_model(
    folder: ModelDirectory,
    stage_spec: StageSpec,
    precision: Precision,
    on_progress: Progress,
    cancelled: Cancelled,
    shard_weights: Callable[[Any], None] = lambda _: None,
) -> Any:
    """Load the layers in `stage_spec` at `precision`. `shard_weights` applies tensor parallelism before evaluation.

    Raises:
        EngineError: A file or weight is missing or does not match the config.
        OperationCancelledError: Loading was cancelled.
    """
    layers = stage_spec.layers
    if folder.is_native:
        model = _load_directly(folder, stage_spec) if _can_load_directly(folder) else _load_with_mlx_lm(folder)
        if not _can_load_directly(folder):
            prune_to_stage(model, stage_spec)
        shard_weights(model)
        slots = list(_iter_module_slots(get_model_parts(model), layers))
    else:
        model = _load_with_mlx_lm(folder)
        slots = [(model, None)]
    layers_loaded = 0
    for parent, key in slots:
        if cancelled():
            raise OperationCancelledError("load")
        if precision.float32:
            _upcast_module(parent, key)
        elif precision.float32_activations:
            _prepare_for_cpu(_get_module(parent, key))
        mx.eval(_get_module(parent, key).parameters())
        if isinstance(parent, list):
            layers_loaded += 1
            on_progress(layers_loaded, len(layers))
    mx.clear_cache()
    on_progress(len(layers), len(layers))
    return model


def model_bytes(model: Any) -> int:
    """Return the total size of the model's parameters."""
    return sum(value.nbytes for value in _flatten_parameters(model).values())


def _flatten_parameters(model: Any) -> dict[str, mx.array]:
    return dict(cast("list[tuple[str, mx.array]]", tree_flatten(model.parameters())))


def _iter_module_slots(parts: Any, layers: range) -> Iterator[tuple[Any, Any]]:
    """Yield (parent, key) in load order for each module `parent[key]` with weights on this rank."""
    for name in ("embed_tokens", "norm"):
        if name in parts.backbone:
            yield parts.backbone, name
    if "lm_head" in parts.language_model:
        yield parts.language_model, "lm_head"
    for index in layers:
        yield parts.backbone.layers, index


def _get_module(parent: Any, key: Any) -> Any:
    return parent if key is None else parent[key]


def _prepare_for_cpu(module: Any) -> None:
    """Set up float32 activations for a module whose weights keep their stored dtype."""
    if has_cpu_kernels() or is_quantized(module):
        compute_in_float32(module)
    elif has_16bit_experts(module):
        message = f"16-bit experts need the cpu extra to run on a CPU: {install_command('cpu')}"
        raise EngineError(message, "unsupported_model")


def _upcast_module(parent: Any, key: Any) -> None:
    if key is None:
        to_float32(parent)
    else:
        parent[key] = as_float32_module(parent[key])


def _can_load_directly(folder: ModelDirectory) -> bool:
    return has_native_weights(folder.config, lambda name: (folder.path / name).exists())


def _load_with_mlx_lm(folder: ModelDirectory) -> Any:
    has_remote_code = "model_file" in folder.config  # Already checked by open_model_directory.
    # Do not write __pycache__ into the model directory.
    sys.dont_write_bytecode = sys.dont_write_bytecode or has_remote_code
    try:
        model, _ = import_mlx_lm_full("utils").load_model(folder.path, lazy=True, trust_remote_code=has_remote_code)
    except (FileNotFoundError, ValueError, KeyError, TypeError) as error:
        # The message may list hundreds of weights; the log has the full text.
        raise EngineError(f"{folder.path.name} cannot be loaded: {str(error)[:300]}", "bad_model") from error
    return model


def _load_directly(folder: ModelDirectory, stage_spec: StageSpec) -> Any:
    model, layers = build_model(folder.config), stage_spec.layers
    weights = {
        name: value for name, value in _load_weights(folder, layers).items() if parse_layer_index(name) in layers
    }
    weights = dict(model.sanitize(weights)) if hasattr(model, "sanitize") else weights
    if quantization := folder.config.get("quantization"):
        _quantize_modules(model, quantization, weights)
    prune_to_stage(model, stage_spec)
    if not stage_spec.is_first_rank:
        expected = _flatten_parameters(model)
        weights = {name: value for name, value in weights.items() if name in expected}
    try:
        model.eval()
        model.load_weights(list(weights.items()), strict=True)
    except ValueError as error:
        raise EngineError(
            f"the weights of {folder.path.name} do not match its config.json: {error}", "bad_model"
        ) from error
    return model


def _load_weights(folder: ModelDirectory, layers: range) -> dict[str, mx.array]:
    """Lazily load the weight files. Only files that contain `layers` need to exist."""
    try:
        files = weight_files(folder.path)
    except (OSError, ValueError) as error:
        raise EngineError(f"{folder.path}: {error}", "bad_model") from error
    # The index may be stale, so it selects files only in a partial download.
    if not all(file.is_file() for file in files) and (
        weight_map := load_optional_model_json(folder.path, INDEX).get("weight_map")
    ):
        files = sorted({folder.path / file for name, file in weight_map.items() if parse_layer_index(name) in layers})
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


def _quantize_modules(model: Any, quantization: dict[str, Any], weights: dict[str, mx.array]) -> None:
    """Replace modules with quantized ones wherever the checkpoint has quantized weights."""

    def class_predicate(path: str, module: Any) -> bool | dict[str, Any]:
        if path in quantization:
            override: bool | dict[str, Any] = quantization[path]
            return override
        if not hasattr(module, "to_quantized") or f"{path}.scales" not in weights:
            return False
        # Infer the parameters from the shapes, because the config's defaults may not apply to every tensor.
        columns = module.weight.shape[-1]
        bits = weights[f"{path}.weight"].shape[-1] * 32 // columns
        return {"group_size": columns // weights[f"{path}.scales"].shape[-1], "bits": bits}

    nn.quantize(
        model, group_size=quantization["group_size"], bits=quantization["bits"], class_predicate=class_predicate
    )
