"""Quantize a 16-bit model into an MLX checkpoint."""

import json
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten

from exo_cli.engine.core.models.gguf_formats import Format
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.affine import CHUNK_WEIGHTS, Array, fit_scales_and_biases, quantize_groups
from exo_cli.engine.inference.mlx.loading.loader import load_with_mlx_lm, open_model_directory
from exo_cli.engine.inference.mlx.loading.mixed_precision import BASE_FORMAT, choose_formats
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from exo_cli.engine.store.checksums import record_file
from exo_cli.engine.store.files import CONFIG, INDEX, NESTED_TOKENIZER_FILES, is_auxiliary_file, list_file_names
from exo_cli.engine.system.filesystem.files import create_once
from exo_cli.engine.system.machine.resources import usable_cpu_count

# These describe the source's weights, not the quantized ones.
_NOT_COPIED = (CONFIG, INDEX)

_Quantizers = dict[str, Callable[[], dict[str, mx.array]]]
"""Functions that compute a module's parameters, by its path."""


def quantize_model(
    source: Path, target: Path, bits: int | None = None, on_progress: Callable[[int, int], None] = lambda *_: None
) -> Path:
    """Atomically quantize a model directory or GGUF file into `target`, unless `target` exists.

    With `bits`, the result is that of mlx-lm's converter. Without, `mixed_precision` chooses each matrix's width.
    `on_progress` receives the bytes of quantized weights computed so far, and their total.

    Raises:
        EngineError: mlx-lm cannot load the model, or it is already quantized.
    """
    return create_once(target, lambda temp_dir: _write_quantized(source, temp_dir, bits, on_progress))


def _write_quantized(source: Path, temp_dir: Path, bits: int | None, on_progress: Callable[[int, int], None]) -> None:
    """Write a quantized copy of the model `source` to `temp_dir`. If `bits` is None, choose a width for each matrix."""
    # A GGUF file is first decoded into a sibling of `temp_dir`. The caller deletes their parent directory afterwards.
    folder = open_model_directory(source, cache_folder=temp_dir.with_name(".decoded"))
    if "quantization" in folder.config:
        raise EngineError(f"{source} is already quantized", "bad_model")
    mlx_lm = import_mlx_lm_full("utils")
    try:
        model, config = load_with_mlx_lm(folder)
        if bits is None:
            config, quantizers = _prepare_mixed_precision(model, config)
        else:
            _, config = mlx_lm.quantize_model(model, config, group_size=None, bits=bits)  # mlx-lm's default groups.
            quantizers = {}
    except (RuntimeError, ValueError, KeyError, TypeError) as error:
        raise EngineError(f"mlx-lm cannot quantize {source}: {error}", "unsupported_model") from error
    _save_weights(model, quantizers, temp_dir, on_progress)
    mlx_lm.save_config(config, config_path=temp_dir / "config.json")
    # Copy tokenizer files verbatim. Remote code is not copied.
    for name in list_file_names(folder.path):
        is_top_level_file = "/" not in name and is_auxiliary_file(name) and name not in _NOT_COPIED
        if (is_top_level_file or name in NESTED_TOKENIZER_FILES) and (folder.path / name).is_file():
            (temp_dir / name).parent.mkdir(exist_ok=True)
            shutil.copyfile(folder.path / name, temp_dir / name)
    for name in list_file_names(temp_dir):
        record_file(temp_dir / name)


def _prepare_mixed_precision(model: Any, config: dict[str, Any]) -> tuple[dict[str, Any], _Quantizers]:
    """Replace the model's modules with quantized ones. Return the new config, and a quantizer for each module.

    The new modules' lazy weights are only placeholders: `_save_weights` saves what the quantizers compute instead.
    """
    # A model's `quant_predicate` excludes a module by returning False. The predicate may also return a preferred bit
    # width. That width is ignored, because `choose_formats` must keep the whole model within a target size.
    can_quantize = getattr(model, "quant_predicate", None) or (lambda *_: True)
    modules = {
        path: module
        for path, module in model.named_modules()
        if hasattr(module, "to_quantized")
        and "scales" not in module  # A module with scales is already quantized.
        and module.weight.shape[-1] % BASE_FORMAT.group_size == 0
        and can_quantize(path, module)
    }
    formats = choose_formats(modules)
    quantizers: _Quantizers = {path: partial(_quantize_matrix, modules[path].weight, formats[path]) for path in modules}
    settings = {path: {"group_size": target.group_size, "bits": target.bits} for path, target in formats.items()}
    _, config = import_mlx_lm_full("utils").quantize_model(
        model, config, BASE_FORMAT.group_size, BASE_FORMAT.bits, quant_predicate=lambda path, _: settings.get(path)
    )
    return config, quantizers


def _quantize_matrix(weight: mx.array, target: Format) -> dict[str, mx.array]:
    """Return the parameters of a quantized module, computed on all cores. Scales and biases keep the weight's type."""
    # NumPy has no bfloat16, which is the upper half of a float32.
    is_bfloat16 = weight.dtype == mx.bfloat16
    groups = np.asarray(weight.view(mx.uint16) if is_bfloat16 else weight).reshape(-1, target.group_size)
    n_chunks = -(-groups.size // CHUNK_WEIGHTS)  # Rounded up.
    chunks = np.array_split(groups, n_chunks)

    def widen(chunk: Array) -> Array:
        return (chunk.astype(np.uint32) << 16).view(np.float32) if is_bfloat16 else chunk.astype(np.float32)

    def fit(chunk: Array) -> Array:
        """Return the scales and the biases, stacked as [2, n_groups, 1]."""
        return np.array(fit_scales_and_biases(widen(chunk), target.bits))

    def encode(chunk: Array, fitted: Array) -> Array:
        scales, biases = fitted
        return quantize_groups(widen(chunk), scales, biases, target.bits).ravel()

    with ThreadPoolExecutor(usable_cpu_count()) as executor:
        fitted = mx.array(np.concatenate(list(executor.map(fit, chunks)), axis=1))
        # Round the scales and biases to their stored type first, so that the codes match what is saved.
        fitted = fitted.astype(weight.dtype)
        rounded = np.array(fitted.astype(mx.float32))
        rounded_chunks = np.array_split(rounded, n_chunks, axis=1)
        codes = np.concatenate(list(executor.map(encode, chunks, rounded_chunks)))
    arrays = {"weight": mx.array(codes.view(np.uint32)), "scales": fitted[0], "biases": fitted[1]}
    return {name: array.reshape(*weight.shape[:-1], -1) for name, array in arrays.items()}


def _pop_and_run_quantizer(quantizers: _Quantizers, path: str) -> dict[str, mx.array]:
    """Return a module's parameters by their full names. Remove its quantizer, which holds the source weight."""
    quantizer = quantizers.pop(path)
    return {f"{path}.{key}": array for key, array in quantizer().items()}


def _save_weights(model: Any, quantizers: _Quantizers, folder: Path, on_progress: Callable[[int, int], None]) -> None:
    """Evaluate and save the model's lazy weights, keeping one file in memory at a time. This empties the model.

    If a module has an entry in `quantizers`, that function's results are saved instead of the module's own arrays.
    mlx-lm's `save_model` is not used, because it cannot report progress.
    """
    mlx_lm = import_mlx_lm_full("utils")
    n_parameters = mlx_lm.get_total_parameters(model)
    shards = mlx_lm.make_shards(dict(tree_flatten(model.parameters())))
    model.apply(lambda _: mx.zeros(0))  # the shards now hold the only references
    done_bytes = 0
    total_bytes = sum(weight.nbytes for shard in shards for weight in shard.values())
    files: dict[str, str] = {}
    pending_arrays: dict[str, mx.array] = {}
    folder.mkdir(exist_ok=True)
    for number, shard in enumerate(shards, 1):
        file = "model.safetensors" if len(shards) == 1 else f"model-{number:05}-of-{len(shards):05}.safetensors"
        for name in shard:
            path = name.rpartition(".")[0]
            # A quantizer runs only once, and returns the module's weight, scales and biases together. Each of the three
            # arrays waits in `pending_arrays` until the loop reaches its name.
            if path in quantizers:
                pending_arrays |= _pop_and_run_quantizer(quantizers, path)
            if name in pending_arrays:
                shard[name] = pending_arrays.pop(name)
            mx.eval(shard[name])
            files[name] = file
            done_bytes += shard[name].nbytes
            on_progress(done_bytes, total_bytes)
        mx.save_safetensors(str(folder / file), shard, metadata={"format": "mlx"})
        shard.clear()
    index = {"metadata": {"total_size": total_bytes, "total_parameters": n_parameters}, "weight_map": files}
    (folder / INDEX).write_text(json.dumps(index, indent=4, sort_keys=True))
