"""Decode an untrusted inline image within the size limits."""

import base64
import io
import warnings

from PIL import Image, ImageOps, UnidentifiedImageError

from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.limits import MAX_INPUT_IMAGE_BYTES, MAX_INPUT_IMAGE_PIXELS
from exo_cli.engine.inference import EngineError

_FORMATS = ("PNG", "JPEG", "WEBP", "GIF")
"""Pillow would otherwise try dozens of decoders, and run Ghostscript for one of them."""
_TOO_MANY_PIXELS = f"the image has more than {MAX_INPUT_IMAGE_PIXELS // 10**6} megapixels"


def decode_image(data: str, max_pixels: int = MAX_INPUT_IMAGE_PIXELS) -> Image.Image:
    """Decode base64 to an upright RGB image, scaled down to `max_pixels`. Raises EngineError if it is invalid."""
    try:
        content = base64.b64decode("".join(data.split()), validate=True)
    except ValueError:
        raise EngineError("the image is not valid base64", "bad_request") from None
    if len(content) > MAX_INPUT_IMAGE_BYTES:
        raise EngineError(f"the image is larger than {format_bytes(MAX_INPUT_IMAGE_BYTES)}", "bad_request")
    try:
        with warnings.catch_warnings(action="ignore"):
            image = Image.open(io.BytesIO(content), formats=_FORMATS)
            if image.width * image.height > MAX_INPUT_IMAGE_PIXELS:
                raise Image.DecompressionBombError
            ImageOps.exif_transpose(image, in_place=True)
            rgb = _to_rgb(image)
    except Image.DecompressionBombError:
        raise EngineError(_TOO_MANY_PIXELS, "bad_request") from None
    except UnidentifiedImageError:
        raise EngineError("the image is not a PNG, JPEG, WebP or GIF file", "bad_request") from None
    except Exception as error:  # Decoders raise many types.
        raise EngineError(f"the image is damaged: {error}", "bad_request") from error
    scale = (max_pixels / (rgb.width * rgb.height)) ** 0.5
    if scale >= 1:
        return rgb
    return rgb.resize((max(1, int(rgb.width * scale)), max(1, int(rgb.height * scale))))


def _to_rgb(image: Image.Image) -> Image.Image:
    """Convert an image to 8-bit RGB, with any transparent parts on white."""
    if image.mode == "I;16":  # `convert` would clip 16-bit values, so scale them first (65535 / 257 = 255).
        return image.point(lambda value: value / 257).convert("RGB")
    if not image.has_transparency_data:
        return image.convert("RGB")
    # Dropping the alpha channel would put black text on a black background.
    rgba = image.convert("RGBA")
    background = Image.new("RGB", image.size, "white")
    background.paste(rgba, mask=rgba)
    return background
