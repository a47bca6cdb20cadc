"""Carry a request's images through the chat template as text markers, which llama.cpp expands."""

import base64
import io
import re
import secrets

from exo_cli.engine.core.image_input import describe_omission, replace_images
from exo_cli.engine.core.images import InputImage
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError

_PREFIX = f"exomedia{secrets.token_hex(8)}"
IMAGE_MARKER = re.compile(rf"{_PREFIX}(\d+)x")
"""Unlike those of `text.image_markers`, these never become the template's placeholders: llama.cpp adds its own."""
ZERO_WIDTH_SPACE = "\u200b"
_MAX_PIXELS, _MAX_SIDE = 1 << 24, 8192
_MIN_SIDE, _MAX_ASPECT_RATIO = 16, 64
"""Some builds abort on an image that is one pixel thin, before or after they scale it."""


def format_marker(index: int) -> str:
    """Return the text that stands for a request's image."""
    return f"{_PREFIX}{index}x"


def extract_images(params: ChatParams, *, has_projector: bool) -> tuple[ChatParams, list[str]]:
    """Return the request with markers in place of its images, and the images as upright PNG files in base64.

    llama.cpp's own decoders ignore orientation and transparency, lack WebP, and also accept audio and video.

    Raises:
        EngineError: A required image is invalid, or the model reads only text.
    """
    images = list[str]()

    def convert(image: InputImage) -> str:
        """Add an image to `images` and return its marker. An optional one that fails becomes a note instead."""
        try:
            if not has_projector:
                raise EngineError("this model reads only text: it has no image projector (mmproj file)", "unsupported")
            images.append(_to_png(image.data))
        except EngineError as error:
            if not image.optional:
                raise
            is_invalid_image = error.code == "bad_request"  # The default note is for a model that reads only text.
            return describe_omission(str(error)) if is_invalid_image else describe_omission()
        return format_marker(len(images) - 1)

    if params.images:
        params = replace_images(params, convert)
    return params, images


def defuse_text(text: str, marker: str) -> str:
    """Keep text that quotes llama.cpp's own `marker` from standing for an image."""
    return text.replace(marker, marker[0] + ZERO_WIDTH_SPACE + marker[1:])


def _to_png(data: str) -> str:
    """Convert a base64 image to a base64 PNG, scaled to a size and aspect ratio that llama.cpp accepts."""
    from exo_cli.engine.inference.image_decoding import decode_image

    image = decode_image(data, _MAX_PIXELS)
    image.thumbnail((_MAX_SIDE, _MAX_SIDE))
    min_side = max(_MIN_SIDE, max(image.size) // _MAX_ASPECT_RATIO)
    size = (max(min_side, image.width), max(min_side, image.height))
    file = io.BytesIO()
    image.resize(size).save(file, "PNG", compress_level=1)
    return base64.b64encode(file.getvalue()).decode()
