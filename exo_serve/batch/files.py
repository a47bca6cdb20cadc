"""List the files of a folder, and read those that are pictures."""

import hashlib
from collections.abc import Iterator
from pathlib import Path

from exo_cli.api import BadDataError, ExoError, JsonObject, quote, read_image

PICTURE_SUFFIXES = (".png", ".jpg", ".jpeg", ".webp", ".gif")
TARGET_BY_UNREADABLE_SUFFIX = {
    **dict.fromkeys((".pdf", ".docx", ".odt", ".pptx", ".epub"), "text"),
    **dict.fromkeys((".heic", ".heif", ".avif", ".tif", ".tiff", ".bmp"), "PNG or JPEG"),
}


def read_picture(file: str) -> tuple[JsonObject, str]:
    """Return a picture for a chat message, and its digest. Raises BadDataError."""
    try:
        image = read_image(file)
    except ExoError as error:
        raise BadDataError(error.message, code="bad_row") from None
    return image, hashlib.sha256(image["data"].encode()).hexdigest()


def list_files(folder: str) -> Iterator[str]:
    """Yield the regular files in a folder and below it, by name, without hidden ones or links to folders.

    An unreadable subfolder is yielded like a file, so that it fails as one row.
    """
    try:
        for path in sorted(Path(folder).iterdir()):
            if path.name.startswith("."):
                continue
            if path.is_file():
                yield str(path)
            elif path.is_dir() and not path.is_symlink():
                try:
                    yield from list_files(str(path))
                except BadDataError:
                    yield str(path)
    except OSError as error:
        raise BadDataError(f"cannot read {folder}: {error.strerror}", f"ls -l {quote(folder)}") from None
