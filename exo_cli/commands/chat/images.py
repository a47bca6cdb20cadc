"""Read the image files that are attached to a chat message."""

import base64
import os
import re
from urllib.parse import unquote

from exo_cli.api import BadDataError
from exo_cli.config.input_files import read_input_bytes
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.limits import MAX_INPUT_IMAGE_BYTES
from exo_cli.engine.system.filesystem.files import quote_path

_SIGNATURE = re.compile(rb"\x89PNG\r\n|\xff\xd8\xff|GIF8|RIFF....WEBP", re.DOTALL)
_EXTENSION = r"\.(?:png|jpe?g|webp|gif)"
_IMAGE_PATH = re.compile(
    rf"""(?<![^\s(])(?:(?P<quote>['"`])(?P<quoted>(?:(?!(?P=quote))[^\n\0]){{1,1024}}?{_EXTENSION})(?P=quote)"""
    rf"|(?P<bare>(?:\\.|[^ \t\n\0\\'\"`(]){{1,1024}}?{_EXTENSION})(?![\w/-]|\.\w))",
    re.IGNORECASE,
)
_MAX_SCANNED_CHARACTERS = 1 << 17


def read_image(file: str, option: str) -> JsonObject:
    """Read an image (`-` for stdin) in the node's format. Raises ExoError if it is missing, too large or no image."""
    data = read_input_bytes(file, option, MAX_INPUT_IMAGE_BYTES + 1)
    if not _SIGNATURE.match(data):
        raise BadDataError(f"{option}: {file} is not a PNG, JPEG, WebP or GIF image", f"file {quote_path(file)}")
    if len(data) > MAX_INPUT_IMAGE_BYTES:
        message = f"{option}: {file} is larger than {format_bytes(MAX_INPUT_IMAGE_BYTES)}"
        raise BadDataError(message, f"magick {quote_path(file)} -resize 2048x2048 smaller.jpg")
    return {"data": base64.b64encode(data).decode()}


def find_image_paths(text: str) -> list[str]:
    """Return the distinct image paths in a text. They may be quoted, escaped or file:// URLs, as from drag and drop.

    A file that does not exist is included only if its path starts with `/`, `./`, `../` or `~/`.
    """
    paths = dict[str, None]()
    lines = (line for line in text.split("\n") if re.search(_EXTENSION, line, re.IGNORECASE))
    scanned_text = "\n".join(lines)[:_MAX_SCANNED_CHARACTERS]
    for match in _IMAGE_PATH.finditer(scanned_text):
        path = match["quoted"] or re.sub(r"\\(.)", r"\1", match["bare"])  # A bare path has backslash escapes.
        if path.startswith("file://"):
            path = unquote(path.removeprefix("file://"))
        expanded = os.path.expanduser(path)  # noqa: PTH111 - pathlib raises for unknown users and odd names
        if os.path.isfile(expanded) or path.startswith(("./", "../", "~/", "/")):  # noqa: PTH113
            paths[expanded] = None
    return list(paths)
