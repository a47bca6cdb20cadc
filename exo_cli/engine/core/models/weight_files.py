"""Map layers to weight files, and select the files that a shard needs.

Weights outside any layer (embedding, final norm, LM head) count as layer 0, because rank 0 holds them. So do the files
of a multi-token prediction head. The download and runner subprocesses import this module, so keep its imports light.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.text_halves import is_text_half

LayerRanges = tuple[tuple[int, int], ...]
"""Half-open layer ranges in ascending order."""

LAYER_PATTERN = re.compile(r"(?:^|\.)layers\.(\d{1,6})\.")
_UNUSED_PATTERN = re.compile(r"(?:^|\.)(?:vision_tower|vision_model|visual|connector|audio_tower|mtp)\.")
_MTP_LAYER_PATTERN = re.compile(r"model\.layers\.(\d{1,6})\.shared_head\.norm\.")
VISION_PATTERN = re.compile(
    r"(?:^|\.)(?:vision_tower|vision_model|visual|connector|multi_modal_projector|embed_vision)\."
)
_HF_QUANT_CONFIG = "hf_quant_config.json"


def is_known_architecture(config: Mapping[str, object]) -> bool:
    """Return whether a model's architecture is listed in `ARCHITECTURES`, and is not overridden by remote code."""
    model_type = str(config.get("model_type"))
    # A text-only checkpoint of a multimodal model has the type `TYPE_text`, and may have to be loaded as `TYPE`.
    multimodal_type = model_type.removesuffix("_text")
    loads_as_multimodal = multimodal_type in ARCHITECTURES and is_text_half(config)
    has_remote_code = "model_file" in config
    return not has_remote_code and (loads_as_multimodal or model_type in ARCHITECTURES)


def get_text_config(config: Mapping[str, object]) -> Mapping[str, object]:
    """Return the language model's config, merging in the nested `text_config` of a multimodal model."""
    text_config = config.get("text_config")
    architecture = ARCHITECTURES.get(str(config.get("model_type")))
    defaults = architecture.text_defaults if architecture else {}
    return {**defaults, **config, **text_config} if isinstance(text_config, dict) else config


def has_native_weights(config: Mapping[str, object], has_file: Callable[[str], bool]) -> bool:
    """Return whether the weights are unquantized or quantized by MLX, and the activations are not quantized.

    Other formats are left to mlx_lm. `has_file(name)` reports whether the model contains the named file.
    """
    is_third_party = bool(get_text_config(config).get("quantization_config") or config.get("quantization_config"))
    # A conversion may keep the settings of its source. As in mlx_lm, `quantization` takes precedence over them.
    is_mlx_quantized = isinstance(config.get("quantization"), dict)
    if not is_mlx_quantized and (is_third_party or has_file(_HF_QUANT_CONFIG)):
        return False
    return not config.get("quantize_activations")


def is_unused_weight(weight_name: str) -> bool:
    """Return whether a weight is part of an image or audio encoder or a multi-token prediction head."""
    return _UNUSED_PATTERN.search(weight_name) is not None


def parse_layer_index(weight_name: str) -> int:
    """Return the index of the decoder layer in a weight's name, or 0 if it has none."""
    match = LAYER_PATTERN.search(weight_name)
    return int(match[1]) if match and not is_unused_weight(weight_name) else 0


def is_needed_by(weight_name: str, layers: range) -> bool:
    """Return whether loading `layers` requires a weight."""
    return not is_unused_weight(weight_name) and any(layer in layers for layer in _dependent_layers(weight_name))


def _dependent_layers(weight_name: str) -> tuple[int, ...]:
    layer = parse_layer_index(weight_name)
    # Only the shape of a convolution shows whether Qwen3.5's norms are stored zero-centered. A full attention layer has
    # no convolution, so it needs that of the previous layer.
    return (layer, layer + 1) if weight_name.endswith(".linear_attn.conv1d.weight") else (layer,)


def layers_by_file(weight_map: Mapping[str, str]) -> dict[str, list[int]]:
    """Return the layers that need each file, given a map from weight name to file name."""
    file_layers = dict[str, set[int]]()
    mtp_layers = {int(match[1]) for match in map(_MTP_LAYER_PATTERN.match, weight_map) if match}
    for weight_name, file in weight_map.items():
        file_layers.setdefault(file, set()).update(_dependent_layers(weight_name))
    for layers in file_layers.values():
        if layers & mtp_layers:  # Rank 0, which has layer 0, also runs the multi-token prediction head.
            layers.add(0)
    return {file: sorted(layers) for file, layers in sorted(file_layers.items())}


def to_layer_ranges(layers: Iterable[int]) -> LayerRanges:
    """Merge layer indexes into contiguous half-open ranges."""
    ranges = list[tuple[int, int]]()
    for layer in sorted(layers):
        if ranges and ranges[-1][1] == layer:  # The last range ends just before this layer, so extend it.
            start, _ = ranges.pop()
            ranges.append((start, layer + 1))
        else:
            ranges.append((layer, layer + 1))
    return tuple(ranges)


def is_covered_by(layers: range, ranges: LayerRanges) -> bool:
    """Return whether `layers` lies entirely within one of `ranges`."""
    return any(start <= layers.start and layers.stop <= end for start, end in ranges)


TRUST_REMOTE_CODE_FLAG = "--trust-remote-code"
_SELECTION_PATTERN = re.compile(r"(?:all|(\d+):(\d+))(\+code)?(\+projector)?")


@dataclass(frozen=True, slots=True)
class FileSelection:
    """The model files that a node needs: the weights of `layers` (None for all), plus remote code if `code` is set.

    `projector` requires the manifest of a GGUF model to list its image projector. One that is listed is always needed.
    """

    layers: range | None = None
    code: bool = False
    projector: bool = False

    def includes(self, file: str, file_layers: Collection[int] | None = None) -> bool:
        """Return whether a file is selected. `file_layers` is None if it has no weights or its layers are unknown."""
        if is_code_file(file):
            return self.code
        return self.layers is None or file_layers is None or any(layer in self.layers for layer in file_layers)

    @property
    def argument(self) -> str:
        """The selection encoded as a subprocess argument, e.g. `all` or `0:16+code`."""
        layers = "all" if self.layers is None else f"{self.layers.start}:{self.layers.stop}"
        return layers + "+code" * self.code + "+projector" * self.projector


def parse_file_selection(argument: str) -> FileSelection:
    """Parse the encoding produced by `FileSelection.argument`.

    Raises:
        ValueError: The argument is malformed.
    """
    if (match := _SELECTION_PATTERN.fullmatch(argument)) is None:
        raise ValueError(f"invalid file selection {argument!a}")
    start, end, code, projector = match.groups()
    layers = None if start is None else range(int(start), int(end))
    return FileSelection(layers, code=bool(code), projector=bool(projector))


def is_code_file(file: str) -> bool:
    """Return whether a file is Python source."""
    return file.endswith(".py")


def requires_remote_code(config: Mapping[str, object], tokenizer_config: Mapping[str, object]) -> bool:
    """Return whether a model's config.json or tokenizer_config.json refers to custom code."""
    return "model_file" in config or "auto_map" in tokenizer_config


def format_remote_code_error(name: str) -> str:
    """Return the error message for a model that requires remote code on a node that does not trust it."""
    return f"{name} requires remote code, which runs only on a node started with {TRUST_REMOTE_CODE_FLAG}"
