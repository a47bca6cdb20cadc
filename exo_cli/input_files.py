"""Documents that people hand to a command: JSON or TOML in a file or on stdin. It does not know what is in them."""

import json
import re
import sys
from pathlib import Path
from typing import Any

from exo_cli.engine.core import limits
from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.lib.units import bytes_said
from exo_cli.engine.system.files import shown

# Closing quotes are optional so that an unterminated string is scanned only once.
_TOML_STRING_OR_COMMENT = (
    r'(?s)"{3}(?:[^"\\]|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]|\\.)*+"?|'
    r"'{3}(?:[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*+"
)


def document_in(file: str, option: str, write_one: str) -> object:
    """What the JSON in a file says (`-`: stdin). `option` named the file, `write_one` is a command that makes one.

    Raises:
        NotFoundError: there is no such file.
        BadDataError: it cannot be read, is no JSON, or longer than any that makes sense.
    """
    try:
        document = json.loads(_read(file, option))
    except ValueError:
        raise BadDataError(f"{option}: {file} is no JSON", write_one) from None
    except RecursionError:
        raise _limit_error(f"{option}: {file}", limits.TOO_DEEP, file) from None
    if violation := limits.find_violation(document, allow_nan=True):
        raise _limit_error(f"{option}: {file}", violation, file)
    return document


def table_in(file: str, option: str, write_one: str) -> dict[str, Any]:
    """The same of a file that is TOML."""
    try:
        return parse_toml(_read(file, option).decode(), f"{option}: {file}", file)
    except ValueError as error:
        raise BadDataError(f"{option}: {file} is no TOML: {error}", write_one) from None


def parse_toml(text: str, subject: str, file: str) -> dict[str, Any]:
    """Parse the TOML text of `file` in bounded time and memory. Error messages begin with `subject`.

    Raises:
        BadDataError: the text exceeds a limit.
        ValueError: the text is not valid TOML.
    """
    import tomllib

    syntax = re.sub(_TOML_STRING_OR_COMMENT, "", text)
    if any(key.count(".") >= limits.MAX_TOML_KEY_PARTS for key in re.findall(r"\.[^\n=,]*", syntax)):
        raise _limit_error(subject, f"has a key of more than {limits.MAX_TOML_KEY_PARTS} parts", file)
    if sum(map(syntax.count, ".=,[")) > limits.MAX_TOML_ITEMS:
        raise _limit_error(subject, f"has more than {limits.MAX_TOML_ITEMS} keys and values", file)
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise _limit_error(subject, limits.TOO_DEEP, file) from None
    if violation := limits.find_violation(table, allow_nan=True):
        raise _limit_error(subject, violation, file)
    return table


def _limit_error(subject: str, violation: str, file: str) -> BadDataError:
    return BadDataError(f"{subject} {violation}", f"head -c 500 {shown(file)}")


def _read(file: str, option: str) -> bytes:
    found = bytes_in(file, option, limits.MAX_FILE_BYTES + 1)
    check_file_size(found, f"{option}: {file}", file)
    return found


def check_file_size(content: bytes, subject: str, file: str) -> None:
    """Raise BadDataError if the content read from `file` exceeds the size limit."""
    if len(content) > limits.MAX_FILE_BYTES:
        raise BadDataError(f"{subject} is longer than {bytes_said(limits.MAX_FILE_BYTES)}", f"ls -lh {shown(file)}")


def bytes_in(file: str, option: str, most_bytes: int) -> bytes:
    """What is in a file, or so much of it. Raises as `document_in` where there is none, or it cannot be read."""
    try:
        with sys.stdin.buffer if file == "-" else Path(file).open("rb") as stream:
            return stream.read(most_bytes)
    except FileNotFoundError:
        raise NotFoundError(f"{option}: there is no file {file}", f"ls {shown(Path(file).parent)}") from None
    except OSError as error:
        raise BadDataError(f"{option}: {file} cannot be read: {error.strerror}", f"ls -l {shown(file)}") from None
