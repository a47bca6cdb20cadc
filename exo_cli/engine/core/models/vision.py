"""Vision-language model families that accept images, keyed by `model_type` in config.json.

Each entry needs a tiny model in tests/support/tiny_vlms.py, which must produce mlx-vlm's logprobs.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

from exo_cli.engine.core.models.weight_files import get_text_config, has_native_weights, is_known_architecture

MAX_PATCHES = 8192
"""Bounds the memory of an encoder with variable resolution. With 16-pixel patches, 1920x1080 fits."""
LIBRARY_BYTES = 256 << 20
"""mlx-vlm, transformers and the processor's own tokenizer."""


@dataclass(frozen=True, slots=True)
class VisionFamily:
    """How a family's language model receives images.

    Attributes:
        placeholder: The token that the chat template writes for an image, and that the processor expands.
        workspace_bytes: The estimated peak of decoding and encoding one image in float32.
        delimiters: What the chat template writes around the placeholder.
        is_tiled: Whether the image is cut into tiles that can be encoded separately.
        has_variable_resolution: Whether the number of patches grows with the image.
        mrope: How multimodal RoPE assigns frequencies to the time, height and width axes.
    """

    placeholder: str
    workspace_bytes: int
    delimiters: tuple[str, str] = ("", "")
    is_tiled: bool = False
    has_variable_resolution: bool = False
    mrope: Literal["chunked", "interleaved"] | None = None


_IDEFICS3 = VisionFamily("<image>", 512 << 20, is_tiled=True)
_QWEN3 = VisionFamily(
    "<|image_pad|>", 1 << 30, ("<|vision_start|>", "<|vision_end|>"), has_variable_resolution=True, mrope="interleaved"
)
VISION_FAMILIES: Mapping[str, VisionFamily] = {
    "gemma3": VisionFamily("<start_of_image>", 1 << 30),
    "gemma4": VisionFamily("<|image|>", 512 << 20),
    "idefics3": _IDEFICS3,
    "mistral3": VisionFamily("[IMG]", 2 << 30, has_variable_resolution=True),
    "qwen2_5_vl": replace(_QWEN3, mrope="chunked"),
    "qwen3_5": _QWEN3,
    "qwen3_5_moe": _QWEN3,
    "qwen3_vl": _QWEN3,
    "smolvlm": _IDEFICS3,
}


def supports_image_input(config: Mapping[str, object]) -> bool:
    """Return whether a model has a vision encoder that the MLX engine can run."""
    return (
        str(config.get("model_type")) in VISION_FAMILIES
        and bool(config.get("vision_config"))
        and is_known_architecture(config)
        and has_native_weights(config, lambda _: False)
    )


def has_bidirectional_images(config: Mapping[str, object]) -> bool:
    """Return whether the tokens of an image attend to each other in both directions."""
    return config["model_type"] == "gemma3" or get_text_config(config).get("use_bidirectional_attention") == "vision"
