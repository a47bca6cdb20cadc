"""Find the image files that a chat message names."""

import os
import re
from urllib.parse import unquote

_EXTENSION = r"\.(?:png|jpe?g|webp|gif)"
_IMAGE_PATH = re.compile(
    rf"""(?<![^\s(])(?:(?P<quote>['"`])(?P<quoted>(?:(?!(?P=quote))[^\n\0]){{1,1024}}?{_EXTENSION})(?P=quote)"""
    rf"|(?P<bare>(?:\\.|[^ \t\n\0\\'\"`(]){{1,1024}}?{_EXTENSION})(?![\w/-]|\.\w))",
    re.IGNORECASE,
)
_MAX_SCANNED_CHARACTERS = 1 << 17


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
