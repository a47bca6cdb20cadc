"""Explain syntax errors in files that people edit by hand."""

import json
import re
from collections.abc import Collection

from exo_cli.engine.system.filesystem.text import TextError

# Common mistakes, as patterns for the text at which the parser stopped.
COMMON_MISTAKES = (
    ("[\u2018\u2019\u201c\u201d\u201e]", "typographic quote; use a straight double quote"),
    ("[\u00a0\u200b\u202f\ufeff]", "non-breaking or zero-width space"),
    ("```", "Markdown code fence"),
    (r"(True|False)\b", "true and false must be lowercase"),
)
_JSON_MISTAKES = (
    *COMMON_MISTAKES,
    (r"//|/\*|#", "comments are not allowed"),
    ("'", "strings need double quotes"),
    (r"None\b", "use null instead of None"),
    (r"\Z", "unexpected end of input"),
)


def explain_json_error(error: json.JSONDecodeError) -> TextError:
    """Locate a JSON syntax error and name the mistake."""
    before = error.doc[: error.pos]
    rest = error.doc[error.pos :]
    if "trailing comma" in error.msg:
        return TextError("trailing comma", before)
    parser_message = re.sub("( starting)? at$", "", error.msg)  # As in "Unterminated string starting at".
    return TextError(find_mistake(_JSON_MISTAKES, rest, parser_message), before)


def find_mistake(mistakes: Collection[tuple[str, str]], rest: str, parser_message: str) -> str:
    """Name the mistake at the start of `rest`, falling back to the parser's message."""
    default = parser_message[:1].lower() + parser_message[1:]
    return next((reason for pattern, reason in mistakes if re.match(pattern, rest)), default)
