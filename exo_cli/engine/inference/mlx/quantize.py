"""Packing a model of 16 bits into fewer, with mlx-lm's own quantisation."""

import shutil
from pathlib import Path

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loader import open_folder
from exo_cli.engine.inference.mlx_lm_imports import whole_mlx_lm
from exo_cli.engine.store.files import CONFIG, INDEX, MANIFEST, is_beside_weights
from exo_cli.engine.system.files import made_once

# These describe the source's weights, not the quantized ones.
_NOT_COPIED = (CONFIG, INDEX, MANIFEST)


def packed(source: Path, target: Path, bits: int) -> Path:
    """The folder `target`, made of the folder or GGUF file `source` if it is not there: whole or not at all.

    Raises:
        EngineError: mlx-lm cannot read the model, or it is packed already.
    """
    return made_once(target, lambda draft: _pack(source, draft, bits))


def _pack(source: Path, draft: Path, bits: int) -> None:
    # A GGUF file is decoded next to the draft, so the intermediate copy is deleted with it.
    folder = open_folder(source, draft.with_name(".decoded"))
    if "quantization" in folder.config:
        raise EngineError(f"{source} is packed already", "bad_model")
    mlx_lm = whole_mlx_lm("utils")
    try:
        model, config = mlx_lm.load_model(folder.path, lazy=True)
        model, config = mlx_lm.quantize_model(model, config, None, bits)
    except (RuntimeError, ValueError, KeyError, TypeError) as error:
        raise EngineError(f"mlx-lm cannot pack {source}: {error}", "unsupported_model") from error
    mlx_lm.save_model(draft, model, donate_model=True)
    mlx_lm.save_config(config, config_path=draft / "config.json")
    # The vocabulary stays as it is, to the byte. Code is left behind.
    for file in folder.path.iterdir():
        if file.is_file() and is_beside_weights(file.name) and file.name not in _NOT_COPIED:
            shutil.copyfile(file, draft / file.name)
