"""Detection of imports by earlier releases that may not hold the weights that the user imported.

Up to 0.7.0, an import was a hard link, which changes with its original.

0.1.0 converted a GGUF file on import. It decoded Q4_K tensors incorrectly, stored them as float16, and read only the
first part of a split file. It did not record the source, so a good float16 matrix cannot be told from a bad one.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any

from exo_cli.engine.store.checksums import read_record
from exo_cli.engine.store.files import CONFIG, MANIFEST, is_weight_file, read_safetensors_header
from exo_cli.engine.system.filesystem.files import read_json

LINK_WARNING = "is a hard link, and is lost if its original is overwritten; import it again to get a copy"
WARNING = "may be corrupt (converted from GGUF by exo 0.1.0); import the GGUF file again"
# Exactly what 0.1.0 wrote. Later conversions also have `head_dim`.
_CONFIG_KEYS = {
    "model_type", "hidden_size", "num_hidden_layers", "intermediate_size", "num_attention_heads", "num_key_value_heads",
    "rms_norm_eps", "vocab_size", "rope_theta", "rope_traditional", "tie_word_embeddings", "attention_bias",
    "max_position_embeddings", "eos_token_id", "bos_token_id",
}  # fmt: skip
_WEIGHTS_PER_LAYER = 9


def list_linked_weights(path: Path) -> list[Path]:
    """Return the weights of a directory or GGUF file that have no record, and share their data with another path."""
    with suppress(OSError):
        files = [path] if path.is_file() else [file for file in path.iterdir() if is_weight_file(file.name)]
        return [file for file in files if file.lstat().st_nlink > 1 and not read_record(file)]
    return []


def is_overwritten(folder: Path) -> bool:
    """Return whether hard-linked weights were written after they were linked into `folder`. Raises OSError."""
    return any(file.stat().st_mtime_ns > folder.stat().st_mtime_ns for file in list_linked_weights(folder))


def may_be_corrupt(folder: Path) -> bool:
    """Return whether a directory holds a suspect 0.1.0 GGUF import, or a model quantized from one.

    An import is suspect if it lacks weights, or if it has a float16 matrix, which may be a wrongly decoded Q4_K tensor.
    """
    try:
        config: dict[str, Any] = read_json(folder / CONFIG)
        base_keys = config.keys() - {"quantization", "quantization_config"}
        is_legacy_import = base_keys == _CONFIG_KEYS and not (folder / MANIFEST).exists()
        if not is_legacy_import:
            return False
        if "quantization_config" in config:
            # `exo models convert` has quantized this import, so the import had float matrices and was suspect.
            return True
        _, header = read_safetensors_header(folder / "model.safetensors")
        weights: list[Any] = [tensor for name, tensor in header.items() if name.endswith(".weight")]
        n_outside_layers = 2 if config["tie_word_embeddings"] else 3  # Embedding, final norm and any output head.
        n_expected = _WEIGHTS_PER_LAYER * config["num_hidden_layers"] + n_outside_layers
        if len(weights) < n_expected:  # Only the first part of a split file was read.
            return True
        return any(weight["dtype"] == "F16" and len(weight["shape"]) > 1 for weight in weights)  # A float16 matrix.
    except OSError, ValueError, LookupError, TypeError:
        return False
