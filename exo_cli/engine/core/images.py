"""Image payloads and their size limits."""

from typing import Annotated, Literal

from pydantic import Field

from exo_cli.engine.core.runners import FrozenModel

MAX_IMAGE_CHARS = 8 << 20
"""Fits the largest image size uncompressed, and is half the size limit of a runner command."""
ImageData = Annotated[str, Field(min_length=1, max_length=MAX_IMAGE_CHARS)]
ImageSize = Literal[
    "auto", "256x256", "512x512", "768x768", "768x1024", "1024x768", "1024x1024", "1024x1536", "1536x1024",
    "1024x1792", "1792x1024",
]  # fmt: skip


class Image(FrozenModel):
    """A base64-encoded image. `number` is its index within the task; `partial` marks an intermediate preview."""

    number: int = Field(ge=0)
    data: ImageData
    partial: bool = False


# Aliases for the names released in 0.1.0.
IMAGE_CHARACTERS = MAX_IMAGE_CHARS
