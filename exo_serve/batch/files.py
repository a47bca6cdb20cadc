"""Read the files that are pictures, and name the formats that need converting."""

import hashlib

from exo_cli.api import BadDataError, ExoError, JsonObject, read_image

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
