"""Read user-supplied JSON and TOML from a file or stdin, with size and depth limits."""

import json
import re
import sys
from pathlib import Path
from typing import Any

from exo_cli.engine.core import limits
from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.system.files import quote_path

# Closing quotes are optional so that an unterminated string is scanned only once.
_TOML_STRING_OR_COMMENT = (
    r'(?s)"{3}(?:[^"\\]|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]|\\.)*+"?|'
    r"'{3}(?:[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*+"
)


def load_json(file: str, option: str, hint: str) -> object:
    """Load JSON from a file (`-` for stdin). Errors name `option`; `hint` is a command that writes a valid file.

    Raises:
        NotFoundError: the file does not exist.
        BadDataError: the file is unreadable, is invalid JSON or exceeds a limit.
    """
    try:
        document = json.loads(_read_document(file, option))
    except ValueError:
        raise BadDataError(f"{option}: {file} is not valid JSON", hint) from None
    except RecursionError:
        raise _limit_error(f"{option}: {file}", limits.TOO_DEEP, file) from None
    if violation := limits.find_violation(document, allow_nan=True):
        raise _limit_error(f"{option}: {file}", violation, file)
    return document


def load_toml(file: str, option: str, hint: str) -> dict[str, Any]:
    """Load TOML from a file (`-` for stdin). Arguments and errors are as for `load_json`."""
    try:
        return parse_toml(_read_document(file, option).decode(), f"{option}: {file}", file)
    except ValueError as error:
        raise BadDataError(f"{option}: {file} is not valid TOML: {error}", hint) from None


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
    return BadDataError(f"{subject} {violation}", f"head -c 500 {quote_path(file)}")


def _read_document(file: str, option: str) -> bytes:
    content = read_input_bytes(file, option, limits.MAX_FILE_BYTES + 1)
    check_file_size(content, f"{option}: {file}", file)
    return content


def check_file_size(content: bytes, subject: str, file: str) -> None:
    """Raise BadDataError if the content read from `file` exceeds the size limit."""
    if len(content) > limits.MAX_FILE_BYTES:
        raise BadDataError(
            f"{subject} is larger than {format_bytes(limits.MAX_FILE_BYTES)}", f"ls -lh {quote_path(file)}"
        )


def read_input_bytes(file: str, option: str, max_bytes: int) -> bytes:
    """Read up to `max_bytes` from a file (`-` for stdin). Raises NotFoundError, or BadDataError if unreadable."""
    try:
        with sys.stdin.buffer if file == "-" else Path(file).open("rb") as stream:
            return stream.read(max_bytes)
    except FileNotFoundError:
        raise NotFoundError(f"{option}: no such file: {file}", f"ls {quote_path(Path(file).parent)}") from None
    except OSError as error:
        raise BadDataError(f"{option}: cannot read {file}: {error.strerror}", f"ls -l {quote_path(file)}") from None
