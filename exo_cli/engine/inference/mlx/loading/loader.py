"""Load a shard's weights from safetensors, one layer at a time. GGUF files are converted first, in whole or in part."""

import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from inspect import signature
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Literal, cast

import mlx.core as mx
import mlx.nn
from mlx.utils import tree_flatten, tree_map, tree_unflatten

from exo_cli.engine.core.hints import format_hint_inline
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.families import find_family
from exo_cli.engine.core.models.quantization import read_foreign_quantization
from exo_cli.engine.core.models.weight_files import has_native_weights, is_known_architecture
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.inference import Cancelled, EngineError, OperationCancelledError, Progress, model_files
from exo_cli.engine.inference.mlx.device import find_kernel_fault, has_cpu_kernels, on_gpu
from exo_cli.engine.inference.mlx.gated_delta import install_chunked_gated_delta
from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf_cached
from exo_cli.engine.inference.mlx.loading.checkpoint import open_checkpoint
from exo_cli.engine.inference.mlx.loading.foreign_weights import (
    check_decoded,
    explain_foreign_failure,
    prepare_foreign_weights,
)
from exo_cli.engine.inference.mlx.loading.partial_reads import read_slices
from exo_cli.engine.inference.mlx.model_runner import StageSpec, prune_to_stage
from exo_cli.engine.inference.mlx_lm_fixes.experts import use_mlx_lm_experts
from exo_cli.engine.inference.mlx_lm_imports import (
    build_model,
    get_model_parts,
    import_mlx_lm_full,
    import_model_module,
)
from exo_cli.engine.inference.model_files import load_model_config, load_optional_model_json
from exo_cli.engine.store.sampling_defaults import parse_generation_config, parse_gguf_sampling
from exo_cli.engine.system.node_options import emulates_gpu
from exo_cli.engine.system.software.installation import cpu_kernels_install_command

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.gguf_import.native import NativeWeights

nn: Any = mlx.nn  # mlx.nn is untyped.
_FLOAT_QUANTIZATION_MODES = {(4, 16): "nvfp4", (4, 32): "mxfp4", (8, 32): "mxfp8"}
"""Modes with 8-bit scales, by (bits, group size)."""
_SENSITIVE_PARAMETERS = ("A_log", "e_score_correction_bias", "expert_bias")


@dataclass(frozen=True, slots=True)
class Precision:
    """The precision of weights and activations, with a human-readable reason in `note`.

    `float32` upcasts the weights, which takes two to eight times the memory and bandwidth. `float32_activations`
    computes in float32 regardless of the weight dtype. `fast_kernels` allows int8 activations and a float16 KV cache
    on a CPU.
    """

    float32: bool
    note: str
    float32_activations: bool = True
    fast_kernels: bool = False


def select_precision(requested: Literal["auto", "stored", "float32"]) -> Precision:
    """Resolve the requested weight precision for this device."""
    if requested != "auto":
        is_float32 = requested == "float32"
        note = "weights in float32: requested" if is_float32 else "weights as stored: requested"
        return Precision(float32=is_float32, note=note)
    if on_gpu():
        gpu = "an emulated GPU" if emulates_gpu() else "a GPU"
        return Precision(float32=False, note=f"weights as stored: on {gpu}")
    if has_cpu_kernels():
        return Precision(float32=False, note="weights as stored, computed by the CPU kernels", fast_kernels=True)
    return Precision(float32=False, note="weights as stored, computed by mlx without the CPU kernels")


def has_gguf_kernels(precision: Precision) -> bool:
    """Return whether the CPU kernels can multiply GGUF blocks as stored, so that they need no conversion."""
    if not precision.fast_kernels:
        return False
    from exo_cli.engine.inference.mlx.kernels import host_instruction_set

    return host_instruction_set() is not None


def to_float32(module: Any) -> None:
    """Lazily dequantize and upcast a module's weights in place."""
    replacements = []
    for path, submodule in module.named_modules():
        if not path:  # The module itself.
            continue
        if dense := _dequantize_module(submodule):
            replacements.append((path, dense))
    if replacements:
        module.update_modules(tree_unflatten(replacements))
    module.update(tree_map(_upcast, module.parameters()))


def compute_in_float32(module: Any) -> None:
    """Upcast norms and biases so that type promotion makes the activations float32.

    On CPU, a quantized matmul is 8 times slower in bfloat16 and 35 times slower in float16.
    """
    for submodule in module.modules():
        for name, value in submodule.items():
            if isinstance(value, mx.array) and value.ndim < 2:
                submodule[name] = _upcast(value)


def compute_in_weight_dtype(model: Any) -> None:
    """Cast a model with 16-bit matrices or scales to one 16-bit float type.

    GGUF stores norms, biases and routers as float32, which would promote the activations and double the KV cache.
    So would a mix of bfloat16 matrices and float16 scales.
    """
    parameters = _flatten_parameters(model)
    matrix_dtypes = {value.dtype for value in parameters.values() if value.ndim > 1}
    if matrix_dtypes.isdisjoint({mx.float16, mx.bfloat16}):
        return
    overflows_float16 = find_family(getattr(model, "model_type", "")).overflows_float16
    target_dtype = mx.bfloat16 if overflows_float16 or mx.bfloat16 in matrix_dtypes else mx.float16
    # With `cast_predicate`, an mlx-lm model keeps some parameters in float32.
    may_downcast = getattr(model, "cast_predicate", lambda name: not name.endswith(_SENSITIVE_PARAMETERS))
    while parameters:  # One at a time, so that the model is never in memory twice.
        name, value = parameters.popitem()
        is_castable = value.dtype == mx.float16 or (value.dtype == mx.float32 and may_downcast(name))
        if is_castable and value.dtype != target_dtype:
            value = value.astype(target_dtype)
            mx.eval(value)
            model.load_weights([(name, value)], strict=False)
    mx.clear_cache()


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


def _find_dense_type(quantized_type: type) -> Any:
    """Return the unquantized counterpart of a module class. Raises EngineError if there is none."""
    dense_types: dict[type, Any] = {
        nn.QuantizedLinear: nn.Linear,
        nn.QuantizedEmbedding: nn.Embedding,
        nn.QuantizedShardedToAllLinear: nn.ShardedToAllLinear,
    }
    if quantized_type not in dense_types:  # Import mlx-lm's layers only if they are needed.
        switches = import_model_module("switch_layers")
        mla = import_model_module("mla")
        dense_types[mla.QuantizedMultiLinear] = mla.MultiLinear
        dense_types[switches.QuantizedSwitchLinear] = switches.SwitchLinear
    if quantized_type not in dense_types:
        raise EngineError(f"{quantized_type.__name__} weights cannot be converted to float32", "unsupported_model")
    return dense_types[quantized_type]


def _dequantize_module(module: Any) -> Any:
    """Return a float32 copy of a quantized module, or None if it is not quantized."""
    if "scales" not in module:
        return None
    dense_type = _find_dense_type(type(module))
    if module.mode == "affine":
        scales = module.scales.astype(mx.float32)  # Upcast first, to avoid rounding the weights to 16 bits.
        biases = module.biases.astype(mx.float32)
        weight = mx.dequantize(module.weight, scales, biases, module.group_size, module.bits)
    else:  # The other modes have no biases.
        weight = mx.dequantize(module.weight, module.scales, None, module.group_size, module.bits, module.mode)
    dense = dense_type.__new__(dense_type)  # Its constructor would create random weights.
    nn.Module.__init__(dense)
    dense.weight = _upcast(weight)
    if hasattr(module, "group"):  # the ranks of a tensor-parallel layer
        dense.group = module.group
    if "bias" in module:
        dense.bias = module.bias.astype(mx.float32)
    return dense


@dataclass(frozen=True, slots=True)
class ModelDirectory:
    """A model directory, its normalized config, and the sampling defaults from generation_config.json.

    The directory of a GGUF file lacks any `gguf_weights`. Its header may list `suppressed_tokens`, which must never be
    sampled.
    """

    path: Path
    config: dict[str, Any]
    sampling: Sampling
    gguf_weights: NativeWeights | None = None
    suppressed_tokens: tuple[int, ...] = ()

    @property
    def is_native(self) -> bool:
        """Whether the architecture is natively supported, and so can be sharded."""
        return is_known_architecture(self.config)

    @property
    def supports_batching(self) -> bool | None:
        """Whether batched decoding matches unbatched decoding for this architecture, or None if that is unknown."""
        return ARCHITECTURES[self.config["model_type"]].supports_batching if self.is_native else None


def open_model_directory(
    path: Path,
    cache_folder: Path,
    *,
    trusts_code: bool = False,
    on_conversion: Progress = lambda *_: None,
    layers: range | None = None,
    native_gguf: bool = False,
) -> ModelDirectory:
    """Read a model's config and sampling defaults. A GGUF file is first converted into `cache_folder`, unless cached.

    `layers` limits the conversion to the given layers. With `native_gguf` (see `has_gguf_kernels`), the matrices stay
    in the GGUF file, and the model needs the CPU kernels.

    Raises:
        EngineError: The model is missing, unreadable or needs untrusted remote code.
    """
    if not path.is_file():  # The path is a model directory, and not a GGUF file.
        return _read_directory(path, load_model_config(path), trusts_code=trusts_code)

    gguf_headers = model_files.read_gguf_headers(path)
    gguf_sampling = parse_gguf_sampling(gguf_headers[path].metadata)
    if native_gguf:
        from exo_cli.engine.inference.mlx.gguf_import.native import NativeWeights, precompile_in_background

        precompile_in_background(gguf_headers)
    directory = convert_gguf_cached(cache_folder, path, on_conversion, layers, native=native_gguf)
    config = load_model_config(directory)
    gguf_weights = None
    if native_gguf:
        native_layers = range(config["num_hidden_layers"]) if layers is None else layers
        gguf_weights = NativeWeights(gguf_headers, native_layers)
    folder = _read_directory(directory, config, trusts_code=trusts_code, sampling=gguf_sampling)
    suppressed_tokens = tuple(config.get("suppress_tokens", ()))  # The conversion copies these from the GGUF header.
    return replace(folder, gguf_weights=gguf_weights, suppressed_tokens=suppressed_tokens)


def _read_directory(
    directory: Path, config: dict[str, Any], *, trusts_code: bool, sampling: Sampling | None = None
) -> ModelDirectory:
    """Check that any remote code may run, and read generation_config.json. A given `sampling` overrides that file's."""
    if "model_file" in config:  # The model has remote code.
        model_files.check_remote_code(directory, config["model_file"], trusts_code=trusts_code)
    generation_config = load_optional_model_json(directory, "generation_config.json")
    eos_token_ids = generation_config.get("eos_token_id")
    if eos_token_ids is not None:
        config = {**config, "eos_token_id": eos_token_ids}
    return ModelDirectory(directory, config, sampling or parse_generation_config(generation_config))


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
    model, unread_tensors = open_model(folder, stage_spec)
    if not has_cpu_kernels():  # The CPU kernels have their own fast prefill for gated delta (linear attention) layers.
        install_chunked_gated_delta()
    shard_weights(model)  # The model's weights are lazy, so this does not read them yet.
    total = len(stage_spec.layers)
    for n_loaded, (index, layer) in enumerate(_local_layers(model).items(), start=1):
        if cancelled():
            raise OperationCancelledError("load")
        # Read the layer before `materialize` computes with it: Metal aborts GPU work that waits long for the disk.
        mx.eval(read_slices(layer, unread_tensors.pop(index, [])))
        if folder.gguf_weights:
            folder.gguf_weights.read_into(layer)
        materialize(layer, precision)
        on_progress(min(n_loaded, total), total)  # An unknown architecture may have more layers than its config says.

    # Load what lies outside the layers: the embedding, final norm and LM head.
    if folder.gguf_weights:
        folder.gguf_weights.read_into(model)
    mx.eval(model.parameters())
    materialize(model, precision)
    on_progress(total, total)
    return model


def open_model(folder: ModelDirectory, stage_spec: StageSpec) -> tuple[Any, dict[int, list[mx.array]]]:
    """Return a stage's model with lazy weights, and a map from each layer's index to its arrays that are still on disk.

    Raises EngineError if a file or weight is missing or does not match the config.
    """
    is_known = folder.is_native  # "Native" means that exo knows the architecture.
    if folder.gguf_weights or (is_known and _can_load_directly(folder)):
        model, on_disk = _load_directly(folder, stage_spec)
    else:
        model, _ = load_with_mlx_lm(folder)
        if not on_gpu():  # The CPU kernels know only mlx-lm's expert classes.
            use_mlx_lm_experts(model)
        # Pruning removes other ranks' layers. An unknown architecture on a single rank is run exactly as it was built.
        if is_known or stage_spec.is_split:
            prune_to_stage(model, stage_spec)
        on_disk = {index: list(_flatten_parameters(layer).values()) for index, layer in _local_layers(model).items()}
    has_remote_code = "model_file" in folder.config
    if not has_remote_code:
        check_decoded(model)  # Rejects FP8 weights that are still raw bytes, which only remote code could interpret.
    return model, on_disk


def model_bytes(model: Any) -> int:
    """Return the total size of the model's parameters."""
    return sum(value.nbytes for value in _flatten_parameters(model).values())


def _flatten_parameters(model: Any) -> dict[str, mx.array]:
    return dict(cast("list[tuple[str, mx.array]]", tree_flatten(model.parameters())))


def _local_layers(model: Any) -> dict[int, Any]:
    """Return the decoder layers that are not placeholders, by index."""
    return {index: layer for index, layer in enumerate(getattr(model, "layers", ())) if isinstance(layer, nn.Module)}


def materialize(module: Any, precision: Precision) -> None:
    """Evaluate a module's weights at `precision` and free the buffers that they were computed from."""
    if precision.float32:
        to_float32(module)
    elif precision.float32_activations:
        _prepare_for_cpu(module)
    mx.eval(module.parameters())
    mx.clear_cache()


def _prepare_for_cpu(module: Any) -> None:
    """Make the activations float32 if the module is quantized or has CPU kernels. Otherwise reject 16-bit experts."""
    if has_cpu_kernels() or is_quantized(module):
        compute_in_float32(module)
    elif has_16bit_experts(module):
        message = f"16-bit experts need the CPU kernels, but {find_kernel_fault() or 'they are not in use'}"
        raise EngineError(f"{message}; {format_hint_inline(cpu_kernels_install_command())}", "unsupported_model")


def _can_load_directly(folder: ModelDirectory) -> bool:
    return has_native_weights(folder.config, lambda name: (folder.path / name).exists())


def _build_model(folder: ModelDirectory) -> Any:
    try:
        return build_model(folder.config, folder=folder.path)
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError) as error:
        reason = f"missing {error}" if isinstance(error, KeyError) else error
        raise EngineError(f"{folder.path.name} has an invalid config.json: {reason}", "bad_model") from error


def load_with_mlx_lm(folder: ModelDirectory) -> tuple[Any, dict[str, Any]]:
    """Return the whole model with lazy weights, and its stored config. mlx-lm reads third-party quantizations."""
    foreign = read_foreign_quantization(folder.config)
    options: dict[str, Any]
    if "model_file" in folder.config:  # The model has remote code, which builds it.
        sys.dont_write_bytecode = True  # Do not write __pycache__ into the model directory.
        options = {"trust_remote_code": True}  # `open_model_directory` has checked that the user trusts the code.
    else:  # Build the model here, and let mlx-lm only load the weights into it.
        empty_model = _build_model(folder)
        if foreign:
            prepare_foreign_weights(empty_model, foreign)
        options = {"get_model_classes": lambda config: _fake_model_classes(empty_model)}
    try:
        model, config = import_mlx_lm_full("utils").load_model(folder.path, lazy=True, **options)
    except (FileNotFoundError, ValueError, KeyError, TypeError, RuntimeError) as error:
        is_weight_mismatch = isinstance(error, ValueError | KeyError)  # Weights are missing, extra or misshapen.
        # Blame a mismatch on the third-party quantization. FP8 is not to blame, because exo decodes that itself.
        if is_weight_mismatch and foreign and foreign.method != "fp8":
            raise explain_foreign_failure(foreign, folder.config.get("model_type"), error) from error
        # The message may list hundreds of weights; the log has the full text.
        raise EngineError(f"mlx-lm rejected the files: {str(error)[:300]}", "bad_model") from error
    return model, config


def _fake_model_classes(model: Any) -> tuple[Any, Any]:
    """Return a fake (model class, args class) pair that makes mlx-lm use `model` instead of building a new one.

    mlx-lm builds a model with `model_class(args_class.from_dict(config))`. With these fakes, that returns `model`.
    """
    args_class = SimpleNamespace(from_dict=dict)
    return (lambda _args: model), args_class


def _load_directly(folder: ModelDirectory, stage_spec: StageSpec) -> tuple[Any, dict[int, list[mx.array]]]:
    """Return the pruned model with lazy weights, and the stored tensors that each layer is computed from."""
    model = _build_model(folder)
    n_layers = len(get_model_parts(model).backbone.layers if folder.is_native else model.layers)
    checkpoint = open_checkpoint(folder.path, stage_spec.layers, n_layers)
    if folder.gguf_weights:  # These stay placeholders until `load_model` reads them from the GGUF file.
        checkpoint.tensors.update(folder.gguf_weights.placeholders)
    try:
        weights = checkpoint.sanitize(model)
        if folder.gguf_weights:
            folder.gguf_weights.check_unchanged(weights)  # `sanitize` must not compute anything from a placeholder.
        if folder.is_native:
            prune_to_stage(model, stage_spec)
        if quantization := folder.config.get("quantization"):
            quantize_modules(model, quantization, weights)
        if not stage_spec.is_first_rank:  # Drop the weights of the pruned embedding, final norm and LM head.
            expected = _flatten_parameters(model)
            weights = {name: value for name, value in weights.items() if name in expected}
        model.eval()
        model.load_weights(list(weights.items()), strict=True)
    except (ValueError, KeyError) as error:
        message = f"the weights of {folder.path.name} do not match its config.json: {str(error)[:300]}"
        raise EngineError(message, "bad_model") from error
    return model, checkpoint.tensors_by_layer()


def quantize_modules(model: Any, quantization: dict[str, Any], weights: dict[str, mx.array]) -> None:
    """Replace modules with quantized ones wherever the checkpoint has quantized weights."""

    def class_predicate(path: str, module: Any) -> bool | dict[str, Any]:
        """Return a module's quantization settings, or False to leave it unquantized."""
        if path in quantization:
            override: bool | dict[str, Any] = quantization[path]
            return override
        if not hasattr(module, "to_quantized") or f"{path}.scales" not in weights:
            return False
        # Infer the parameters from the shapes, because the config's defaults may not apply to every tensor.
        columns = module.weight.shape[-1]
        packed_columns = weights[f"{path}.weight"].shape[-1]  # The weights are packed into 32-bit words.
        bits = packed_columns * 32 // columns
        scales = weights[f"{path}.scales"]
        group_size = columns // scales.shape[-1]
        mode = _FLOAT_QUANTIZATION_MODES[bits, group_size] if scales.dtype == mx.uint8 else "affine"
        options = {"group_size": group_size, "bits": bits, "mode": mode}
        # Only some module classes support a scale for the whole tensor.
        if f"{path}.global_scale" in weights and "global_scale" in signature(module.to_quantized).parameters:
            options["global_scale"] = True
        return options

    default_mode = quantization.get("mode", "affine")
    nn.quantize(
        model, quantization["group_size"], quantization["bits"], mode=default_mode, class_predicate=class_predicate
    )
