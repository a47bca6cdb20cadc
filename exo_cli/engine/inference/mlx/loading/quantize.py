"""Quantize a 16-bit model with mlx-lm."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx.utils import tree_flatten

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.loader import load_with_mlx_lm, open_model_directory
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from exo_cli.engine.store.files import CONFIG, INDEX, MANIFEST, is_auxiliary_file
from exo_cli.engine.system.files import create_once

# These describe the source's weights, not the quantized ones.
_NOT_COPIED = (CONFIG, INDEX, MANIFEST)


def quantize_model(
    source: Path, target: Path, bits: int, on_progress: Callable[[int, int], None] = lambda *_: None
) -> Path:
    """Atomically quantize a model directory or GGUF file into `target`, unless `target` exists.

    `on_progress` receives the bytes of quantized weights computed so far, and their total.

    Raises:
        EngineError: mlx-lm cannot load the model, or it is already quantized.
    """
    return create_once(target, lambda temp_dir: _write_quantized(source, temp_dir, bits, on_progress))


def _write_quantized(source: Path, temp_dir: Path, bits: int, on_progress: Callable[[int, int], None]) -> None:
    # A GGUF file is decoded next to temp_dir, so the intermediate copy is deleted with it.
    folder = open_model_directory(source, temp_dir.with_name(".decoded"))
    if "quantization" in folder.config:
        raise EngineError(f"{source} is already quantized", "bad_model")
    mlx_lm = import_mlx_lm_full("utils")
    try:
        model, config = load_with_mlx_lm(folder)
        model, config = mlx_lm.quantize_model(model, config, None, bits)
    except (RuntimeError, ValueError, KeyError, TypeError) as error:
        raise EngineError(f"mlx-lm cannot quantize {source}: {error}", "unsupported_model") from error
    _save_weights(model, temp_dir, on_progress)
    mlx_lm.save_config(config, config_path=temp_dir / "config.json")
    # Copy tokenizer files verbatim. Remote code is not copied.
    for file in folder.path.iterdir():
        if file.is_file() and is_auxiliary_file(file.name) and file.name not in _NOT_COPIED:
            shutil.copyfile(file, temp_dir / file.name)


def _save_weights(model: Any, folder: Path, on_progress: Callable[[int, int], None]) -> None:
    """Evaluate and save lazy weights, keeping one file in memory. mlx-lm's `save_model` cannot report progress."""
    mlx_lm = import_mlx_lm_full("utils")
    n_parameters = mlx_lm.get_total_parameters(model)
    shards = mlx_lm.make_shards(dict(tree_flatten(model.parameters())))
    model.apply(lambda _: mx.zeros(0))  # the shards now hold the only references
    done_bytes, total_bytes = 0, sum(weight.nbytes for shard in shards for weight in shard.values())
    files: dict[str, str] = {}
    folder.mkdir(exist_ok=True)
    for number, shard in enumerate(shards, 1):
        file = "model.safetensors" if len(shards) == 1 else f"model-{number:05}-of-{len(shards):05}.safetensors"
        for name, weight in shard.items():
            mx.eval(weight)
            files[name], done_bytes = file, done_bytes + weight.nbytes
            on_progress(done_bytes, total_bytes)
        mx.save_safetensors(str(folder / file), shard, metadata={"format": "mlx"})
        shard.clear()
    index = {"metadata": {"total_size": total_bytes, "total_parameters": n_parameters}, "weight_map": files}
    (folder / INDEX).write_text(json.dumps(index, indent=4, sort_keys=True))
