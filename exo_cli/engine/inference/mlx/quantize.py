"""Quantize a 16-bit model with mlx-lm."""

import shutil
from pathlib import Path

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loader import open_model_directory
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from exo_cli.engine.store.files import CONFIG, INDEX, MANIFEST, is_auxiliary_file
from exo_cli.engine.system.files import create_once

# These describe the source's weights, not the quantized ones.
_NOT_COPIED = (CONFIG, INDEX, MANIFEST)


def quantize_model(source: Path, target: Path, bits: int) -> Path:
    """Atomically quantize a model directory or GGUF file into `target`, unless `target` exists.

    Raises:
        EngineError: mlx-lm cannot load the model, or it is already quantized.
    """
    return create_once(target, lambda temp_dir: _write_quantized(source, temp_dir, bits))


def _write_quantized(source: Path, temp_dir: Path, bits: int) -> None:
    # A GGUF file is decoded next to temp_dir, so the intermediate copy is deleted with it.
    folder = open_model_directory(source, temp_dir.with_name(".decoded"))
    if "quantization" in folder.config:
        raise EngineError(f"{source} is already quantized", "bad_model")
    mlx_lm = import_mlx_lm_full("utils")
    try:
        model, config = mlx_lm.load_model(folder.path, lazy=True)
        model, config = mlx_lm.quantize_model(model, config, None, bits)
    except (RuntimeError, ValueError, KeyError, TypeError) as error:
        raise EngineError(f"mlx-lm cannot quantize {source}: {error}", "unsupported_model") from error
    mlx_lm.save_model(temp_dir, model, donate_model=True)
    mlx_lm.save_config(config, config_path=temp_dir / "config.json")
    # Copy tokenizer files verbatim. Remote code is not copied.
    for file in folder.path.iterdir():
        if file.is_file() and is_auxiliary_file(file.name) and file.name not in _NOT_COPIED:
            shutil.copyfile(file, temp_dir / file.name)
