"""The source image and output size of an image request."""

import math
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from PIL import Image

from exo_cli.engine.core.images import MAX_IMAGE_SIDE, PATCH_SIZE, parse_image_size
from exo_cli.engine.inference import EngineError

DEFAULT_SIDE = 1024


@contextmanager
def as_file(image: Image.Image) -> Iterator[Path]:
    """Yield a path from which the image can be read once. The file is anonymous, so a killed runner leaves nothing."""
    with tempfile.TemporaryFile() as file:
        image.save(file, "BMP")
        file.seek(0)
        yield Path(f"/dev/fd/{file.fileno()}")


def resolve_size(size: str, source_size: tuple[int, int] | None, context_tokens: int, min_side: int) -> tuple[int, int]:
    """Return the output's width and height. Raises EngineError if the image would exceed the context."""
    sides = parse_image_size(size)
    if sides is None:  # `auto` is the source's size, or else a square.
        sides = _fit_to_context(source_size or (DEFAULT_SIDE, DEFAULT_SIDE), context_tokens, min_side)
    width, height = sides
    tokens = width * height // PATCH_SIZE**2
    if tokens > context_tokens:
        message = f"a {width}x{height} image has {tokens} tokens; the context length is {context_tokens}"
        raise EngineError(message, "context_overflow")
    return width, height


def _fit_to_context(size: tuple[int, int], context_tokens: int, min_side: int) -> tuple[int, int]:
    """Scale a size down, never up, until both its area and its long side are within their limits."""
    width, height = size
    max_pixels = min(DEFAULT_SIDE**2, context_tokens * PATCH_SIZE**2)  # A token covers one patch.
    max_side = min(MAX_IMAGE_SIDE, max_pixels // min_side)  # The short side may be raised to `min_side`.
    scale_for_area = math.sqrt(max_pixels / (width * height))
    scale_for_long_side = max_side / max(width, height)
    scale = min(1, scale_for_area, scale_for_long_side)

    def scale_side(side: int) -> int:
        n_patches = int(side * scale + 1e-6) // PATCH_SIZE  # The epsilon keeps a rounding error from losing a patch.
        return max(min_side, n_patches * PATCH_SIZE)

    return scale_side(width), scale_side(height)
