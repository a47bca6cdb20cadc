"""Read user-supplied JSON and TOML from a file or stdin, with size and depth limits."""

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
    """Load JSON from a file (`-` for stdin). Errors name `option`; `hint` is a command that writes a valid file.

    Raises:
        NotFoundError: the file does not exist.
        BadDataError: the file is unreadable, is invalid JSON or exceeds a limit.
    """
    try:
        document = json.loads(_read(file, option))
    except ValueError:
        raise BadDataError(f"{option}: {file} is not valid JSON", write_one) from None
    except RecursionError:
        raise _limit_error(f"{option}: {file}", limits.TOO_DEEP, file) from None
    if violation := limits.find_violation(document, allow_nan=True):
        raise _limit_error(f"{option}: {file}", violation, file)
    return document


def table_in(file: str, option: str, write_one: str) -> dict[str, Any]:
    """Load TOML from a file (`-` for stdin). Arguments and errors are as for `load_json`."""
    try:
        return parse_toml(_read(file, option).decode(), f"{option}: {file}", file)
    except ValueError as error:
        raise BadDataError(f"{option}: {file} is not valid TOML: {error}", write_one) from None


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
    content = bytes_in(file, option, limits.MAX_FILE_BYTES + 1)
    check_file_size(content, f"{option}: {file}", file)
    return content


def check_file_size(content: bytes, subject: str, file: str) -> None:
    """Raise BadDataError if the content read from `file` exceeds the size limit."""
    if len(content) > limits.MAX_FILE_BYTES:
        raise BadDataError(f"{subject} is larger than {bytes_said(limits.MAX_FILE_BYTES)}", f"ls -lh {shown(file)}")


def bytes_in(file: str, option: str, most_bytes: int) -> bytes:
    """Read up to `max_bytes` from a file (`-` for stdin). Raises NotFoundError, or BadDataError if unreadable."""
    try:
        with sys.stdin.buffer if file == "-" else Path(file).open("rb") as stream:
            return stream.read(most_bytes)
    except FileNotFoundError:
        raise NotFoundError(f"{option}: no such file: {file}", f"ls {shown(Path(file).parent)}") from None
    except OSError as error:
        raise BadDataError(f"{option}: cannot read {file}: {error.strerror}", f"ls -l {shown(file)}") from None
