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
    """Return the output's width and height. `auto` is the source's size or a square, scaled down to fit the context.

    Raises:
        EngineError: the size exceeds the context.
    """
    sides = parse_image_size(size)
    if sides is None:  # auto
        width, height = source_size or (DEFAULT_SIDE, DEFAULT_SIDE)
        max_pixels = min(DEFAULT_SIDE**2, context_tokens * PATCH_SIZE**2)
        max_side = min(MAX_IMAGE_SIDE, max_pixels // min_side)  # The short side may be raised to `min_side`.
        scale = min(1, math.sqrt(max_pixels / (width * height)), max_side / max(width, height))
        # Round down to whole patches. The epsilon keeps a floating-point error from losing one.
        width = max(min_side, int(width * scale + 1e-6) // PATCH_SIZE * PATCH_SIZE)
        height = max(min_side, int(height * scale + 1e-6) // PATCH_SIZE * PATCH_SIZE)
    else:
        width, height = sides
    tokens = width * height // PATCH_SIZE**2
    if tokens > context_tokens:
        message = f"a {width}x{height} image has {tokens} tokens; the context length is {context_tokens}"
        raise EngineError(message, "context_overflow")
    return width, height
