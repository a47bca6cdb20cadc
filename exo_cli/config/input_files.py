"""Read the text, JSON, TOML and images that users supply in a file or on stdin (`-`).

Encoding and line endings do not affect the result, size and depth are bounded, and errors give `FILE:LINE:COLUMN`.
Messages start with `option`, the flag or command that named the file, unless it is empty.
A caller that reads prose passes `warn`, which lets a pipe have a few invalid bytes. They become escapes.
"""

import base64
import io
import json
import re
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from exo_cli.engine.core import limits
from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.system.filesystem.files import editor_command, quote_path
from exo_cli.engine.system.filesystem.syntax_errors import COMMON_MISTAKES, explain_json_error, find_mistake
from exo_cli.engine.system.filesystem.text import (
    NOT_TEXT,
    StrayByteEscaper,
    TextError,
    check_text,
    decode_text,
    open_text,
)

if TYPE_CHECKING:
    from tomllib import TOMLDecodeError

IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".webp", ".gif")
_IMAGE_SIGNATURE = re.compile(rb"\x89PNG\r\n|\xff\xd8\xff|GIF8|RIFF....WEBP", re.DOTALL)
# Closing quotes are optional so that an unterminated string is scanned only once.
_TOML_STRING_OR_COMMENT = (
    r'(?s)"{3}(?:[^"\\]|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]|\\.)*+"?|'
    r"'{3}(?:[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*+"
)
_MAX_WARNINGS = 10
_MAX_KEY_CHARACTERS = 80
Warn = Callable[[str], None]


def read_input_bytes(file: str, option: str, max_bytes: int) -> bytes:
    """Read up to `max_bytes` from a file. Raises NotFoundError, or BadDataError if it is unreadable."""
    with _open_input(file, option) as stream:
        return stream.read(max_bytes)


def is_image_name(file: str) -> bool:
    """Return whether a file name has the extension of an image that `read_image` accepts."""
    return file.lower().endswith(IMAGE_SUFFIXES)


def read_image(file: str, option: str) -> dict[str, Any]:
    """Read an image (`-` for stdin) in the node's format. Raises ExoError if it is missing, too large or no image."""
    data = read_input_bytes(file, option, limits.MAX_INPUT_IMAGE_BYTES + 1)
    if not _IMAGE_SIGNATURE.match(data):
        raise BadDataError(
            f"{_describe(file, option)} is not a PNG, JPEG, WebP or GIF image", f"file {quote_path(file)}"
        )
    if len(data) > limits.MAX_INPUT_IMAGE_BYTES:
        message = f"{_describe(file, option)} is larger than {format_bytes(limits.MAX_INPUT_IMAGE_BYTES)}"
        raise BadDataError(message, f"magick {quote_path(file)} -resize 2048x2048 smaller.jpg")
    return {"data": base64.b64encode(data).decode()}


def read_text(file: str, option: str, max_bytes: int = limits.MAX_FILE_BYTES, *, warn: Warn | None = None) -> str:
    """Read a text file. Raises NotFoundError, or BadDataError if it is unreadable, too large or not text."""
    return decode_input(read_input_bytes(file, option, max_bytes + 1), file, option, max_bytes, warn=warn)


def decode_input(
    content: bytes, file: str, option: str = "", max_bytes: int = limits.MAX_FILE_BYTES, *, warn: Warn | None = None
) -> str:
    """Decode the content of `file`, with LF line endings. Raises BadDataError if it is too large or not text."""
    if len(content) > max_bytes:
        raise BadDataError(
            f"{_describe(file, option)} is larger than {format_bytes(max_bytes)}",
            "wc -c FILE" if file == "-" else f"ls -lh {quote_path(file)}",
        )
    try:
        return decode_text(content, _create_escaper(file, option, warn))
    except TextError as error:
        raise _encoding_error(error, file, option, error.line) from None


def iter_lines(
    file: str,
    option: str,
    max_line_bytes: int = limits.MAX_FILE_BYTES,
    *,
    keeps_blank: bool = False,
    keeps_ends: bool = False,
    encoding: str | None = None,
    warn: Warn | None = None,
    replace_long: Callable[[int], str] | None = None,
    replace_invalid: Callable[[int, str, str], str] | None = None,
) -> Iterator[tuple[int, str]]:
    """Yield each line's number and text as it arrives. Blank lines are skipped unless `keeps_blank` is set.

    Raises NotFoundError, or BadDataError if the file is unreadable, or has a bad line for which there is no substitute.

    Args:
        encoding: The encoding of a file without a byte order mark, if it is not UTF-8.
        replace_long: Returns a substitute for a line that is too long, given its number.
        replace_invalid: Returns a substitute for a line that is not text, given its number, the reason, and the line
            with U+FFFD for each invalid byte.
    """
    escaper = _create_escaper(file, option, warn)
    with _open_input(file, option) as stream, open_text(stream, encoding, keeps_ends=True) as lines:
        number = 0
        while line := lines.readline(max_line_bytes + len("\r\n")):
            number += 1
            text = line.rstrip("\r\n")
            ending = line[len(text) :] if keeps_ends else ""
            if len(text.encode(errors="replace")) > max_line_bytes:
                if not replace_long:
                    raise BadDataError(
                        f"{_describe(file, option)}:{number}: line is longer than {format_bytes(max_line_bytes)}",
                        f"fold -s -w 2000 {quote_path(file)}",
                    )
                text = replace_long(number)
                while line and not line.endswith(("\r", "\n")):
                    line = lines.readline(max_line_bytes)
            text = text.lstrip("\ufeff")  # Concatenated files each have a byte order mark.
            if escaper:
                text = escaper.escape(text, lines.encoding)
            try:
                check_text(text, lines.encoding)
            except TextError as error:
                if not replace_invalid:
                    raise _encoding_error(error, file, option, number) from None
                text = replace_invalid(number, str(error), NOT_TEXT.sub("\ufffd", text))
            if keeps_blank or text.strip():
                yield number, text + ending


def load_json(file: str, option: str, hint: str) -> object:
    """Load a JSON file. `hint` is a command that explains or produces the expected content.

    Raises:
        NotFoundError: the file does not exist.
        BadDataError: the file is unreadable, is invalid JSON or exceeds a limit.
    """
    return parse_json(read_text(file, option), file, hint, option=option)


def load_toml(file: str, option: str, hint: str) -> dict[str, Any]:
    """Load a TOML file. Arguments and errors are as for `load_json`."""
    return parse_toml(read_text(file, option), file, hint, option=option)


def parse_json(text: str, file: str, hint: str, *, option: str = "", first_line: int = 1) -> object:
    """Parse the JSON text that starts at `first_line` of `file`. Raises BadDataError."""
    try:
        document = json.loads(text)
    except json.JSONDecodeError as error:
        cause = explain_json_error(error)
        cause.line += first_line - 1
        raise _syntax_error("JSON", cause, file, option, hint) from None
    except ValueError:  # An integer exceeds Python's digit limit.
        raise _limit_error(limits.TOO_MANY_DIGITS, file, option) from None
    except RecursionError:
        raise _limit_error(limits.TOO_DEEP, file, option) from None
    if violation := limits.find_violation(document, allow_nan=True):
        raise _limit_error(violation, file, option)
    return document


def parse_toml(text: str, file: str, hint: str, *, option: str = "") -> dict[str, Any]:
    """Parse the TOML text of `file` in bounded time and memory. Raises BadDataError."""
    import tomllib

    # The size cap is no bound: tomllib needs 1 GB for a dotted key of 32 kB. So first count the punctuation outside
    # strings and comments.
    bare_text = re.sub(_TOML_STRING_OR_COMMENT, "", text)
    dotted_keys = re.findall(r"\.[^\n=,]*", bare_text)
    if any(key.count(".") >= limits.MAX_TOML_KEY_PARTS for key in dotted_keys):
        raise _limit_error(f"has a key of more than {limits.MAX_TOML_KEY_PARTS} parts", file, option)
    n_separators = sum(bare_text.count(separator) for separator in ".=,[")
    if n_separators > limits.MAX_TOML_ITEMS:
        raise _limit_error(f"has more than {limits.MAX_TOML_ITEMS} keys and values", file, option)

    try:
        table = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise _syntax_error("TOML", _explain_toml_error(error), file, option, hint) from None
    except ValueError:  # An integer exceeds Python's digit limit.
        raise _limit_error(limits.TOO_MANY_DIGITS, file, option) from None
    except RecursionError:
        raise _limit_error(limits.TOO_DEEP, file, option) from None
    if violation := limits.find_violation(table, allow_nan=True):
        raise _limit_error(violation, file, option)
    return table


def format_unknown_keys(file: str, keys: Collection[str], known: Collection[str]) -> Iterator[str]:
    """Yield a warning for each of `keys` that is not `known`, suggesting the closest known key."""
    unknown = [key[:_MAX_KEY_CHARACTERS] for key in dict.fromkeys(keys) if key not in known]
    for key in unknown[:_MAX_WARNINGS]:
        from difflib import get_close_matches

        similar = get_close_matches(key.lower(), known, n=1, cutoff=0.75)
        suggestion = f"; did you mean {similar[0]!a}?" if similar else ""
        yield f"warning: {_describe(file)}: ignoring unknown key {key!a}{suggestion}"
    if len(unknown) > _MAX_WARNINGS:
        yield f"warning: {_describe(file)}: ignoring {len(unknown)} unknown keys in total"


@contextmanager
def _open_input(file: str, option: str) -> Iterator[io.BufferedReader]:
    """Open a file, or stdin for `-`. A failure, also while reading, becomes NotFoundError or BadDataError."""
    prefix = f"{option}: " if option else ""
    # Python aborts at exit if it closes stdin while a thread waits to read it. This reference prevents that.
    stdin = sys.stdin
    try:
        with stdin.buffer if file == "-" else Path(file).open("rb") as stream:
            yield cast("io.BufferedReader", stream)
    except FileNotFoundError:
        raise NotFoundError(f"{prefix}no such file: {file}", f"ls {quote_path(Path(file).parent)}") from None
    except OSError as error:
        raise BadDataError(f"{prefix}cannot read {file}: {error.strerror}", f"ls -l {quote_path(file)}") from None
    except UnicodeError as error:  # The codec refuses the whole stream, as UTF-16 does without a byte order mark.
        hint = Hint.advice("name another --encoding, such as utf-16-le")
        raise BadDataError(f"{prefix}cannot decode {file}: {error}", hint) from None


def _is_piped(file: str) -> bool:
    return file == "-" or Path(file).is_fifo()


def _create_escaper(file: str, option: str, warn: Warn | None) -> StrayByteEscaper | None:
    if not warn or not _is_piped(file):
        return None
    message = f"warning: {_describe(file, option)} has bytes that are not UTF-8; the model gets escapes such as \\xe9"
    return StrayByteEscaper(partial(warn, message))


def _explain_toml_error(error: TOMLDecodeError) -> TextError:
    """Locate a tomllib error and name the likely mistake."""
    reason = error.msg
    text_before = error.doc[: error.pos]
    text_after = error.doc[error.pos :]

    if reason.startswith("Expected ']'") and text_after.startswith(("/", ":", "@")):  # as in [models.org/name]
        reason = f"a name that contains {text_after[0]!a} must be quoted"
    elif reason.startswith("Cannot overwrite"):
        reason = "duplicate key"
    elif re.search(r"=\s*[\d.]*\Z", text_before) and re.match(r"[\w/~.]", text_after):  # as in `key = word` or `= 10m`
        reason = "strings must be quoted"
    return TextError(find_mistake(COMMON_MISTAKES, text_after, reason), text_before)


def _describe(file: str, option: str = "") -> str:
    name = "<stdin>" if file == "-" else file
    return f"{option}: {name}" if option else name


def _syntax_error(language: str, error: TextError, file: str, option: str, hint: str) -> BadDataError:
    """Build the error for invalid JSON or TOML. It suggests editing that line, or `hint` if `file` is a stream."""
    return BadDataError(
        f"{_describe(file, option)}:{error.line}:{error.column}: invalid {language}: {error}",
        f"{editor_command()} +{error.line} {quote_path(file)}" if Path(file).is_file() else hint,
        details={"path": file, "line": error.line, "column": error.column},
    )


def _encoding_error(error: TextError, file: str, option: str, line: int) -> BadDataError:
    hint = Hint(f"file {quote_path(file)}", "if it is text, save it as UTF-8")
    if _is_piped(file):
        hint = Hint.advice("if it is text, save it as UTF-8, or pipe it through iconv -f ENCODING -t UTF-8")
    return BadDataError(
        f"{_describe(file, option)}:{line}:{error.column}: {error}",
        hint,
        details={"path": file, "line": line, "column": error.column},
    )


def _limit_error(violation: str, file: str, option: str) -> BadDataError:
    return BadDataError(f"{_describe(file, option)} {violation}", f"head -c 500 {quote_path(file)}")
