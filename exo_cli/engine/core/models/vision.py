"""Which models accept images, and what that costs."""

from collections.abc import Mapping

from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.weight_files import get_text_config, has_native_weights, is_known_architecture

MAX_PATCHES = 8192
"""Bounds the memory of an encoder with variable resolution. With 16-pixel patches, 1920x1080 fits."""
LIBRARY_BYTES = 256 << 20
"""mlx-vlm, transformers and the processor's own tokenizer."""
VISION_FAMILIES = {name: entry.vision for name, entry in sorted(ARCHITECTURES.items()) if entry.vision}
"""By `model_type`."""


def supports_image_input(config: Mapping[str, object]) -> bool:
    """Return whether a model has a vision encoder that the MLX engine can run."""
    return (
        str(config.get("model_type")) in VISION_FAMILIES
        and bool(config.get("vision_config"))
        and is_known_architecture(config)
        and has_native_weights(config, has_file=lambda _name: False)  # Only the config is known here, not the files.
    )


def has_bidirectional_images(config: Mapping[str, object]) -> bool:
    """Return whether the tokens of an image attend to each other in both directions."""
    if VISION_FAMILIES[str(config["model_type"])].is_bidirectional:
        return True
    return get_text_config(config).get("use_bidirectional_attention") == "vision"
