"""Scan, decode and repair the literals in a tool call: JSON, Python's, and Gemma's with a token for a quote."""

import ast
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any

from exo_cli.engine.inference.text.exact_json import DECODER

JSON_QUOTES, PYTHON_QUOTES = ('"',), ('"', "'")
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_JSON_ESCAPES = frozenset('"\\/bfnrtu')
_PYTHON_ESCAPES = frozenset("\n\\'\"abfnrtvxuUN01234567")
_CONSTANTS = {"True": "true", "False": "false", "None": "null"}
_WINDOWS_PATH = re.compile(r"(?<!\w)[A-Za-z]:\\[^\\]")


@cache
def _compile_lexer(quotes: tuple[str, ...]) -> re.Pattern[str]:
    """Compile a regex for the next token of a literal whose strings are delimited by `quotes` or JSON's quote.

    A token is a bracket, a comma, or one of the groups `string`, `open` (an unterminated string) and `word`.
    """
    string_patterns = []
    all_quotes = dict.fromkeys((*quotes, *JSON_QUOTES))
    for quote in map(re.escape, all_quotes):
        if quote not in PYTHON_QUOTES:  # Gemma's quote token has no escapes.
            string_patterns.append(f"{quote}.*?{quote}")
            continue
        if "'" in quotes:  # Python also has triple-quoted strings.
            string_patterns.append(rf"{quote * 3}(?:[^\\]|\\.)*?{quote * 3}")
        # An open triple quote is not an empty string.
        string_patterns.append(rf"(?!{quote * 3}){quote}(?:[^{quote}\\]++|\\.)*+{quote}")
    any_quote = "|".join(map(re.escape, all_quotes))
    word = rf"(?:(?!{any_quote})[^\s,:\[\](){{}}])+"
    return re.compile(
        rf"(?P<string>{'|'.join(string_patterns)})|(?P<open>(?:{any_quote}).*)|(?P<word>{word})|[,\[\](){{}}]",
        re.DOTALL,
    )


def ends_in_string(text: str, quotes: tuple[str, ...] = JSON_QUOTES) -> bool:
    """Whether `text` ends inside a string."""
    return any(token["open"] for token in _compile_lexer(quotes).finditer(text))


def find_literal_end(text: str, start: int = 0, quotes: tuple[str, ...] = JSON_QUOTES) -> int | None:
    """Return where the literal at `start` ends, or None if more text could extend it."""
    depth = 0
    for token in _compile_lexer(quotes).finditer(text, start):
        if token["word"] or token["open"]:
            continue
        if token[0] in ("[", "{", "("):
            depth += 1
        elif not depth and not token["string"]:  # A comma or closing bracket ends a bare word or number.
            return token.start()
        else:
            if token[0] in ("]", "}", ")"):
                depth -= 1
            if not depth:
                may_be_triple_quote = "'" in quotes and token.end() == len(text) and token[0] in ('""', "''")
                return None if may_be_triple_quote else token.end()
    return None


def close_literal(text: str, quote: str = '"', quotes: tuple[str, ...] = JSON_QUOTES) -> str:
    """Complete a literal that ends inside a string: append `quote`, and then close every open bracket."""
    closers = list[str]()
    for token in _compile_lexer(quotes).finditer(text):
        if token[0] in ("[", "{", "("):
            closers.append({"[": "]", "{": "}", "(": ")"}[token[0]])
        elif token[0] in ("]", "}", ")") and closers:
            closers.pop()
    return text + quote + "".join(reversed(closers))


def to_json(text: str, quotes: tuple[str, ...]) -> str:
    """Rewrite a literal's strings, bare keys and constants as JSON. Raises ValueError if a string is invalid."""

    def rewrite(token: re.Match[str]) -> str:
        if token["string"]:
            return json.dumps(_decode_string(token[0], quotes))
        is_bare_key = token["word"] and text.startswith(":", token.end())
        if is_bare_key:
            return json.dumps(token[0])
        return (_CONSTANTS | {"(": "[", ")": "]"}).get(token[0], token[0])

    return _compile_lexer(quotes).sub(rewrite, text)


def decode_literal(text: str, quotes: tuple[str, ...]) -> Any:
    """Decode a literal. A bare word is a string. Raises ValueError if it is malformed."""
    try:
        return DECODER.decode(_remove_trailing_commas(to_json(text, quotes)))
    except ValueError:
        if re.fullmatch(r"[\w./-]+", text.strip()):
            return text.strip()
        raise


def _decode_string(text: str, quotes: tuple[str, ...]) -> str:
    """Decode a quoted string: verbatim between Gemma's quote tokens, else as JSON, else as a Python literal."""
    if text[0] not in PYTHON_QUOTES:
        return text[len(quotes[0]) : -len(quotes[0])]
    with suppress(ValueError):
        return str(json.loads(text, strict=False))
    # Double the backslash of unknown escapes, which Python warns of, and escape the line breaks that templates leave.
    text = _ESCAPE.sub(lambda escape: escape[0] if escape[1] in _PYTHON_ESCAPES else f"\\{escape[0]}", text)
    try:
        return str(ast.literal_eval(text.replace("\n", "\\n").replace("\r", "\\r")))
    except SyntaxError as error:
        raise ValueError("invalid string") from error


def list_json_repairs(text: str, *, is_terminated: bool) -> Iterator[str]:
    """Yield repaired versions of malformed JSON, as long as they leave no doubt about its meaning.

    A brace is added or removed only if the call `is_terminated` by its end marker, so it cannot have been cut off.
    """
    is_python_dict = text.lstrip("[{ \n").startswith("'")
    try:
        text = to_json(text, PYTHON_QUOTES) if is_python_dict else _compile_lexer(JSON_QUOTES).sub(_repair_token, text)
    except ValueError:
        return
    text = _remove_trailing_commas(text).rstrip()
    yield text
    if is_terminated and text.endswith("}"):
        yield text + "}"
        yield text.removesuffix("}")


def _repair_token(token: re.Match[str]) -> str:
    r"""Translate a Python constant to JSON, or double the backslash of each escape that JSON lacks, such as `\d`."""
    if not token["string"]:
        return _CONSTANTS.get(token[0], token[0])
    escapes = set(_ESCAPE.findall(token[0]))
    if escapes <= _JSON_ESCAPES:
        return token[0]
    # Once one backslash is literal, `\b` may be a word boundary and `\n` may start a folder's name.
    if escapes & set("'bf") or (_WINDOWS_PATH.search(token[0]) and escapes & set("nrt")):
        raise ValueError("ambiguous escapes")
    return _ESCAPE.sub(lambda escape: escape[0] if escape[1] in _JSON_ESCAPES else f"\\{escape[0]}", token[0])


def _remove_trailing_commas(text: str) -> str:
    return re.sub(r'("(?:[^"\\]++|\\.)*+")|,(?=\s*[\]}])', lambda match: match[1] or "", text, flags=re.DOTALL)
