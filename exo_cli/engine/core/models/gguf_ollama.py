"""Recognize GGUF files that only Ollama can run.

Ollama's converter stores vision and audio encoders in the model's file, and has had its own names for some
architectures, tensors and settings. Its patched llama.cpp translates them while loading. Any other build fails, or
ignores a setting and computes something else.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from exo_cli.engine.core.models.families import FAMILIES
from exo_cli.engine.core.models.families.record import Family
from exo_cli.engine.core.models.gguf_header import Header

_ENCODER_PREFIXES = ("v.", "a.", "mm.", "model.vision_tower.")
_VARIANTS = {
    name: (family, family.ollama) for family in FAMILIES if family.ollama for name in family.ollama.architectures
}
_TELLING_KEYS = re.compile(
    "|".join([r"\.(?:vision|audio)\.", *(rf"{re.escape(name)}\.block_count" for name in _VARIANTS)]).encode()
)


class OllamaFile(NamedTuple):
    """What sets a file apart from llama.cpp's format, and its family if that has a record of such files."""

    difference: str
    family: Family | None


def may_be_ollama_file(head: bytes) -> bool:
    """Return whether the first bytes of a file justify parsing its header, whose vocabulary makes that slow."""
    return _TELLING_KEYS.search(head) is not None


def detect_ollama_file(headers: Sequence[Header]) -> OllamaFile | None:
    """Return the first thing that marks a model as one that only Ollama can run, or None if nothing does."""
    metadata = headers[0].metadata  # Of a model in several files, the first has the metadata.
    architecture = str(metadata.get("general.architecture"))
    family, ollama_format = _VARIANTS.get(architecture, (None, None))
    # Strip the layer's prefix, `blk.N.`, because the records name tensors without it.
    tensor_names = {re.sub(r"^blk\.\d+\.", "", tensor.name) for header in headers for tensor in header.tensors}
    if any(name.startswith(_ENCODER_PREFIXES) for name in tensor_names):
        return OllamaFile("an embedded vision or audio encoder", family)
    if ollama_format is None:  # No family records an Ollama variant of this architecture.
        return None
    if ollama_format.is_private:  # Only Ollama uses this architecture name.
        return OllamaFile(f"architecture {architecture!a}", family)
    settings = {key.removeprefix(f"{architecture}."): value for key, value in metadata.items()}
    differences = [
        *(f"tensor {name!a}" for name in ollama_format.tensors if name in tensor_names),
        *(f"setting {key!a}" for key in ollama_format.keys if key in settings),
        *(f"no setting {key!a}" for key in ollama_format.missing_keys if key not in settings),
        *(f"setting {key!a} = {value!a}" for key, value in ollama_format.values.items() if settings.get(key) == value),
    ]
    return OllamaFile(differences[0], family) if differences else None
