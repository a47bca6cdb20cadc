"""Image payloads and their size limits."""

import re
from typing import Annotated

from pydantic import AfterValidator, Field

from exo_cli.engine.core.lib.frozen import FrozenModel

MAX_IMAGE_CHARS = 8 << 20
"""Fits the largest image size uncompressed, and is half the size limit of a runner command."""
ImageData = Annotated[str, Field(min_length=1, max_length=MAX_IMAGE_CHARS)]
MAX_IMAGE_PIXELS = 1792 * 1024
MIN_IMAGE_SIDE, MAX_IMAGE_SIDE = 64, 2048
PATCH_SIZE = 16
"""The side, in pixels, of the square that one token of a diffusion model covers."""


def parse_image_size(size: str) -> tuple[int, int] | None:
    """Parse the `WIDTHxHEIGHT` of a generated image, or return None for `auto`. Raises ValueError."""
    if size == "auto":
        return None
    if (match := re.fullmatch(r"([0-9]{1,6})x([0-9]{1,6})", size)) is None:
        raise ValueError("expected auto or WIDTHxHEIGHT, such as 1024x1024")
    width = int(match[1])
    height = int(match[2])
    if not all(side % PATCH_SIZE == 0 and MIN_IMAGE_SIDE <= side <= MAX_IMAGE_SIDE for side in (width, height)):
        raise ValueError(f"each side must be a multiple of {PATCH_SIZE} from {MIN_IMAGE_SIDE} to {MAX_IMAGE_SIDE}")
    if width * height > MAX_IMAGE_PIXELS:
        raise ValueError("the area must not exceed that of 1792x1024")
    return width, height


def _check_size(size: str) -> str:
    parse_image_size(size)
    return size


ImageSize = Annotated[str, AfterValidator(_check_size)]


class ImageProgress(FrozenModel):
    """The denoising steps completed for image `number`. `steps` is 0 while the prompt is encoded."""

    number: int = Field(ge=0)
    step: int = Field(ge=0)
    steps: int = Field(ge=0)


class Image(FrozenModel):
    """A base64-encoded image. `number` is its index within the task; `partial` marks an intermediate preview."""

    number: int = Field(ge=0)
    data: ImageData
    partial: bool = False


class InputImage(FrozenModel):
    """A base64-encoded image that precedes character `offset` of a chat message.

    If the model cannot read an `optional` image, it gets a note instead. Any other such image fails the request.
    """

    data: str
    offset: int = Field(default=0, ge=0)
    optional: bool = False
