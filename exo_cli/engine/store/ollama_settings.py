"""Read the settings of one of Ollama's models as a preset, or refuse a model with a layer that exo cannot apply."""

import hashlib
import json
import os
import re
from pathlib import Path
from typing import NamedTuple

from pydantic import ValidationError

from exo_cli.engine.core.cards import MAX_PRESET_CHARS
from exo_cli.engine.core.errors import PERMANENT, InfeasibleError, format_validation_error
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.store.external_gguf import find_layer, read_ollama_layers, read_ollama_manifests, select_layers
from exo_cli.engine.store.gguf_reader import read_cached_header
from exo_cli.engine.store.go_template import adds_phrases, list_phrases
from exo_cli.engine.store.parameters import convert_parameters
from exo_cli.engine.store.presets import Preset
from exo_cli.engine.system.filesystem.files import read_json

_PLANNED_PARAMETER = re.compile(r"num_.*|use_m.*|main_gpu|low_vram|numa|f16_kv")
"""These say how Ollama uses the hardware, which exo plans itself."""
_PUBLISHER_HOMES = ("/Users/ollama/", "/Users/administrator/")


class OllamaSettings(NamedTuple):
    """The preset of a model that has settings, and a warning that names the parameters that exo lacks."""

    preset: Preset | None = None
    warning: str | None = None


def read_ollama_settings(blob: Path, name: str) -> OllamaSettings:
    """Return the settings of the model `name`, whose weights are `blob`. Only Ollama's models have any.

    Raises:
        InfeasibleError: the model would answer differently in exo. The message starts with `name`.
    """
    layers = read_ollama_layers(blob, name)
    try:
        if select_layers(layers, "adapter"):
            raise ValueError("exo cannot apply its GGUF adapter")
        if template := _require_layer(blob.parent.parent, layers, "template"):
            jinja = str(read_cached_header(blob).metadata.get("tokenizer.chat_template", ""))
            if is_custom_template(template.read_bytes().decode(), jinja, blob):
                raise ValueError("its TEMPLATE differs from the chat template in its weights")
        return _convert_layers(blob.parent.parent, layers, name)
    except (OSError, ValueError) as error:
        reason = format_validation_error(error) if isinstance(error, ValidationError) else error
        hints = ("exo adopt --help", Hint(f"exo place {quote(blob)}", "runs its weights alone"))
        message = f"{name} runs only in Ollama: {reason}"
        raise InfeasibleError(message, *hints, code="unsupported_model", details=PERMANENT) from None


def _convert_layers(root: Path, layers: list[JsonObject], name: str) -> OllamaSettings:
    settings: JsonObject = {}
    ignored = list[str]()
    if file := _require_layer(root, layers, "params"):
        settings, ignored = convert_parameters(read_json(file))
    if file := _require_layer(root, layers, "system"):
        settings["system"] = file.read_text("utf-8")
    if file := _require_layer(root, layers, "messages"):
        settings["messages"] = json.loads(file.read_bytes())
    preset = Preset.model_validate({**settings, "name": name, "model": name}) if settings else None
    if preset and len(preset.model_dump_json(exclude_none=True)) > MAX_PRESET_CHARS:
        raise ValueError(f"its settings exceed {MAX_PRESET_CHARS} characters")
    unknown = ", ".join(key for key in ignored if not _PLANNED_PARAMETER.fullmatch(key))
    return OllamaSettings(preset, f"sets {unknown:.100}, which exo does not use" if unknown else None)


def _require_layer(root: Path, layers: list[JsonObject], kind: str) -> Path | None:
    """Return a layer's blob, or None if there is no such layer. Raises ValueError if only the blob is missing."""
    blob = find_layer(root, layers, kind)
    if blob is None and select_layers(layers, kind):
        raise ValueError(f"its {kind} layer is missing")
    return blob


def is_custom_template(template: str, jinja: str, weights: Path | None) -> bool:
    """Return whether a Go template writes words into a plain chat that the model's Jinja template `jinja` lacks.

    exo renders only the latter. If `weights` are in Ollama's store, a template that came with a pulled model there is
    its publisher's port of that one. Raises ValueError if the template is malformed.
    """
    if not adds_phrases(list_phrases(template), jinja):
        return False
    if weights is None or weights.parent.name != "blobs":
        return True
    digest = f"sha256:{hashlib.sha256(template.encode()).hexdigest()}"
    for _, layers in read_ollama_manifests(weights.parent.parent):
        if any(layer.get("digest") == digest for layer in layers) and not any(map(_has_local_source, layers)):
            return False
    return True


def _has_local_source(layer: JsonObject) -> bool:
    """Return whether `ollama create` made a layer for this store, from the model or file that `from` names.

    Some models of Ollama's library keep that field. Any other missing path may be where this store used to be.
    """
    source = str(layer.get("from") or "")
    return os.path.lexists(source) if source.startswith(_PUBLISHER_HOMES) else source != ""
