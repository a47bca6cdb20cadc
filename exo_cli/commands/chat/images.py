"""Read the image files that are attached to a chat message."""

import base64
import re

from exo_cli.api import BadDataError
from exo_cli.config.input_files import read_input_bytes
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.limits import MAX_INPUT_IMAGE_BYTES
from exo_cli.engine.system.files import quote_path

_SIGNATURE = re.compile(rb"\x89PNG\r\n|\xff\xd8\xff|GIF8|RIFF....WEBP", re.DOTALL)


def read_image(file: str, option: str) -> JsonObject:
    """Read an image (`-` for stdin) in the node's format. Raises ExoError if it is missing, too large or no image."""
    data = read_input_bytes(file, option, MAX_INPUT_IMAGE_BYTES + 1)
    if not _SIGNATURE.match(data):
        raise BadDataError(f"{option}: {file} is not a PNG, JPEG, WebP or GIF image", f"file {quote_path(file)}")
    if len(data) > MAX_INPUT_IMAGE_BYTES:
        message = f"{option}: {file} is larger than {format_bytes(MAX_INPUT_IMAGE_BYTES)}"
        raise BadDataError(message, f"magick {quote_path(file)} -resize 2048x2048 smaller.jpg")
    return {"data": base64.b64encode(data).decode()}
