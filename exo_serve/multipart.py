"""Parse multipart forms with python-multipart.

Starlette's wrapper of that library is not used, because it accepts truncated forms and invalid UTF-8.
"""

import logging
import math

from python_multipart.multipart import Field, File, FormParser, parse_options_header

from exo_cli.api import UsageError

MAX_FORM_PARTS = 1000
# Parse errors are reported to the client, so keep them off stderr.
logging.getLogger("python_multipart").addHandler(logging.NullHandler())


def parse_multipart_form(data: bytes, content_type: str) -> dict[str, str | bytes]:
    """Parse a multipart form into its fields: bytes for files, strings otherwise.

    The OpenAI SDKs send a list as repeated `name[]` parts, which are read as `name`.

    Raises:
        UsageError: the body is not valid multipart/form-data, or a field has several files.
    """
    if not content_type.lower().startswith("multipart/form-data"):
        raise UsageError("request body must be multipart/form-data")
    parts = list[Field | File]()
    is_complete = False

    def on_end() -> None:
        nonlocal is_complete
        is_complete = True

    try:
        _, header_options = parse_options_header(content_type)
        boundary = header_options.get(b"boundary")
        if boundary and data.count(b"\r\n--" + boundary) > MAX_FORM_PARTS:
            raise ValueError(f"it has more than {MAX_FORM_PARTS} parts")
        config = {"MAX_MEMORY_FILE_SIZE": math.inf}  # the body is already in memory
        parser = FormParser("multipart/form-data", parts.append, parts.append, on_end, boundary, config=config)
        parser.write(data)
        parser.finalize()
    except ValueError as error:
        raise UsageError(f"invalid multipart form: {error}") from None
    if not is_complete:
        raise UsageError("invalid multipart form: missing or malformed boundary")
    fields = dict[str, str | bytes]()
    for name, value in map(_decode_part, parts):
        if isinstance(fields.get(name), bytes):
            raise UsageError(f"{name}: only one file is supported", details={"param": name})
        fields[name] = value
    return fields


def _decode_part(part: Field | File) -> tuple[str, str | bytes]:
    name = (part.field_name or b"").decode(errors="replace").removesuffix("[]")
    if isinstance(part, File):
        part.file_object.seek(0)
        return name, part.file_object.read()
    try:
        return name, (part.value or b"").decode()
    except UnicodeDecodeError:
        raise UsageError(f"{name}: invalid UTF-8") from None
