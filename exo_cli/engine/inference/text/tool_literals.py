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

    A token is a bracket, a comma, or one of the groups `string`, `unterminated_string` and `word`.
    """
    all_quotes = dict.fromkeys((*quotes, *JSON_QUOTES))
    is_python = "'" in quotes  # Only Python's syntax has single quotes.
    string = "|".join(_build_string_pattern(quote, allows_triple_quotes=is_python) for quote in all_quotes)
    any_quote = "|".join(map(re.escape, all_quotes))
    unterminated_string = rf"(?:{any_quote}).*"
    word = rf"(?:(?!{any_quote})[^\s,:\[\](){{}}])+"  # Runs up to a quote, a space or punctuation.
    comma_or_bracket = r"[,\[\](){}]"
    groups = f"(?P<string>{string})|(?P<unterminated_string>{unterminated_string})|(?P<word>{word})"
    return re.compile(f"{groups}|{comma_or_bracket}", re.DOTALL)


def _build_string_pattern(quote: str, *, allows_triple_quotes: bool) -> str:
    """Return a regex for a complete string that starts and ends with `quote`."""
    if quote not in ('"', "'"):  # Gemma quotes strings with a special token, and has no backslash escapes.
        return f"{re.escape(quote)}.*?{re.escape(quote)}"
    triple_quote = quote * 3
    triple_quoted_string = rf"{triple_quote}(?:[^\\]|\\.)*?{triple_quote}"
    characters_and_escapes = rf"(?:[^{quote}\\]++|\\.)*+"  # The possessive `++` and `*+` only prevent backtracking.
    # The lookahead keeps the first two characters of a triple quote from matching as an empty string.
    ordinary_string = f"(?!{triple_quote}){quote}{characters_and_escapes}{quote}"
    return f"{triple_quoted_string}|{ordinary_string}" if allows_triple_quotes else ordinary_string


def ends_in_string(text: str, quotes: tuple[str, ...] = JSON_QUOTES) -> bool:
    """Whether `text` ends inside a string."""
    return any(token["unterminated_string"] for token in _compile_lexer(quotes).finditer(text))


def find_literal_end(text: str, start: int = 0, quotes: tuple[str, ...] = JSON_QUOTES) -> int | None:
    """Return where the literal at `start` ends, or None if more text could extend it."""
    depth = 0
    for token in _compile_lexer(quotes).finditer(text, start):
        if token["word"] or token["unterminated_string"]:
            continue  # More text could extend either of these.
        token_text = token.group()
        if token_text in ("[", "{", "("):
            depth += 1
        elif depth > 0:
            if token_text in ("]", "}", ")"):
                depth -= 1
                if depth == 0:  # The outermost bracket has closed.
                    return token.end()
        elif token["string"]:  # The literal is a single string.
            is_python = "'" in quotes  # Only Python's syntax has single quotes.
            may_become_triple_quote = is_python and token_text in ('""', "''") and token.end() == len(text)
            return None if may_become_triple_quote else token.end()
        else:  # The literal is a bare word or number, which ends before this comma or closing bracket.
            return token.start()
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
    is_gemma_string = text[0] not in PYTHON_QUOTES
    if is_gemma_string:
        quote_length = len(quotes[0])
        return text[quote_length:-quote_length]
    with suppress(ValueError):
        return str(json.loads(text, strict=False))
    text = _escape_stray_backslashes(text, _PYTHON_ESCAPES)  # Python warns of unknown escapes.
    text = text.replace("\n", "\\n").replace("\r", "\\r")  # Templates leave raw line breaks in strings.
    try:
        return str(ast.literal_eval(text))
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
    r"""Translate a Python constant to JSON, or double the backslash of each escape that JSON lacks, such as `\d`.

    Raises ValueError if the meaning of a backslash in the string is ambiguous.
    """
    if not token["string"]:
        return _CONSTANTS.get(token[0], token[0])
    string = token[0]
    escaped_characters = set(_ESCAPE.findall(string))
    if escaped_characters <= _JSON_ESCAPES:
        return string
    # The model left a backslash unescaped, so other sequences in this string may not be meant as escapes either.
    # `\b` may be a regex's word boundary, `\f` may start LaTeX's `\frac`, and `\'` may or may not mean just a quote.
    has_ambiguous_escape = escaped_characters & {"'", "b", "f"}
    has_ambiguous_path = _WINDOWS_PATH.search(string) and escaped_characters & {"n", "r", "t"}  # As in `C:\dir\new`.
    if has_ambiguous_escape or has_ambiguous_path:
        raise ValueError("ambiguous escapes")
    return _escape_stray_backslashes(string, _JSON_ESCAPES)


def _escape_stray_backslashes(text: str, valid_escapes: frozenset[str]) -> str:
    return _ESCAPE.sub(lambda escape: escape[0] if escape[1] in valid_escapes else f"\\{escape[0]}", text)


def _remove_trailing_commas(text: str) -> str:
    return re.sub(r'("(?:[^"\\]++|\\.)*+")|,(?=\s*[\]}])', lambda match: match[1] or "", text, flags=re.DOTALL)
