"""Parse the calls of any format whose `ArgumentSyntax` is not JSON. Strings keep every character."""

import re
from collections.abc import Mapping
from typing import Any

from exo_cli.engine.core.models.tool_syntax import KEY, NAME, ToolSyntax
from exo_cli.engine.inference.text.call_templates import Partial, PrefixMatcher, strip_optional, to_regex
from exo_cli.engine.inference.text.exact_json import DECODER
from exo_cli.engine.inference.text.tool_literals import decode_literal, ends_in_string, find_literal_end
from exo_cli.engine.inference.text.tool_values import decode_untyped_value

_BETWEEN_CALLS = re.compile(r"[\s,]*(?:\[(?=\s*\w)|\](?=\s*\Z))?\s*")


class CallReader:
    """Parses the calls of one tool syntax, with regexes derived from its templates.

    `header` matches up to a call's arguments, `argument` up to a value, and `closing` the end of a call. Each skips
    leading whitespace. If the syntax `is_tagged`, a value is raw text up to a closing tag. Otherwise it is a literal.
    """

    def __init__(self, syntax: ToolSyntax, header: str, names: tuple[str, ...]) -> None:
        """`header` is the template of a call's header, and `names` are the tools' names as they are written in it."""
        arguments = syntax.arguments
        self._syntax = arguments
        self.is_tagged = bool(arguments.value_end)
        self._ends_with_section = not arguments.closing
        closing_template = arguments.closing or syntax.end
        before_key, _, _ = arguments.argument.partition(KEY)
        opening = re.escape(arguments.opening)
        separator = re.escape(arguments.separator)
        closing = to_regex(closing_template)
        # What may follow a value: another argument, the call's closing, or the end of the text.
        self._next_tag = rf"\s*(?:{to_regex(before_key)}|{closing}|\Z)"
        self._partial_tag = PrefixMatcher(f"\n{tag}" for tag in (before_key, closing_template))

        # If nothing follows the name in the header, the name ends where the arguments start.
        ends_with_name = strip_optional(header).endswith(NAME)
        lookahead = rf"(?=\s*{opening or self._next_tag})" if ends_with_name else ""
        self.header = re.compile(r"\s*" + to_regex(header, names) + lookahead)
        self.argument = re.compile(rf"\s*(?:{opening}|{separator})\s*{to_regex(arguments.argument)}")
        self.closing = re.compile(rf"\s*(?:{opening}|{separator})?\s*{closing}")

    def find_value(self, text: str, start: int, key: str, *, is_streaming: bool = False) -> tuple[str, int] | None:
        """Return the text of the value at `start` and the position after it, or None if it has not ended."""
        syntax = self._syntax
        if not self.is_tagged:
            end = find_literal_end(text, start, syntax.quotes)
            return None if end is None else (text[start:end], end)
        closer = syntax.value_end.rstrip("\n").replace(KEY, key)
        if syntax.escape:  # Delimiters such as CDATA may enclose the value.
            escape_start, escape_end = syntax.escape
            body = text[start:].lstrip()
            if body.startswith(escape_start):
                value, is_closed, rest = body.removeprefix(escape_start).partition(escape_end + closer)
                return (value, len(text) - len(rest)) if is_closed else None

        lookahead = self._build_closer_lookahead(is_streaming=is_streaming)
        for match in re.compile(f"{re.escape(closer)}(?={lookahead})").finditer(text, start):
            value = text[start : match.start()]
            if KEY in syntax.value_end:  # Tags are named after their keys, so a nested element may have the same tag.
                opener = syntax.argument.replace(KEY, key)
                if value.count(opener) > value.count(closer):
                    continue  # This tag closes the nested element.
            return value.removeprefix(syntax.padding).removesuffix(syntax.padding), match.end()
        return None

    def _build_closer_lookahead(self, *, is_streaming: bool) -> str:
        """Return the regex that must follow a closing tag to end a value, since a value may contain the tag as text."""
        if not is_streaming:
            return self._next_tag
        if not self._syntax.value_end.endswith("\n"):
            return ""  # The format has no line break to wait for.
        # A line break is enough, so that a grammar can constrain the next tag. The end of the text so far is not.
        return r"\n|" + self._next_tag.replace(r"|\Z", "")

    def may_have_closed_value(self, text: str) -> bool:
        """Whether `text` ends with a value's closing tag and part of a next tag, so that the value may have ended."""
        if not self.is_tagged:
            return False
        _, closer, rest = text.rpartition(self._syntax.value_end.rstrip("\n"))
        return bool(closer) and self._partial_tag.match(rest) is Partial.MATCH

    def ends_in_value(self, text: str) -> bool:
        """Whether `text`, which starts at a call's header, ends inside an argument's value."""
        if not self.is_tagged:
            return ends_in_string(text, self._syntax.quotes)
        position = 0
        while match := self.argument.search(text, position):
            found = self.find_value(text, match.end(), match["key"])
            if found is None:
                # If tags are named after their keys, a closing tag or a call's own tag also looks like an argument.
                is_other_tag = match["key"].startswith(("/", "invoke "))
                return not is_other_tag
            _, position = found
        return False

    def parse(self, text: str, schemas: Mapping[str, Mapping[str, Any]]) -> list[dict[str, Any]]:
        """Parse a sequence of calls. Raises ValueError unless all of the text belongs to them."""
        calls = []
        position = 0
        while (position := _skip_between_calls(text, position)) < len(text):
            header = self.header.match(text, position)
            if header is None:
                raise ValueError("expected a call")
            arguments, position = self._parse_arguments(text, header.end(), schemas.get(header["name"], {}))
            if closing := self.closing.match(text, position):
                position = closing.end()
            else:  # Only the last call of a syntax that has no closing of its own may end without one.
                ends_with_text = self._ends_with_section and not text[position:].strip()
                if not ends_with_text:
                    raise ValueError("expected the end of the call")
            calls.append({"name": header["name"], "arguments": arguments})
        return calls

    def _parse_arguments(self, text: str, position: int, schema: Mapping[str, Any]) -> tuple[Any, int]:
        """Parse the arguments at `position`, as one JSON block or one by one. Return them and the position after."""
        syntax = self._syntax
        if syntax.json_block:
            block_start, block_end = syntax.json_block
            if block := re.compile(to_regex(block_start)).match(text, position):
                value, end = DECODER.raw_decode(text, block.end())
                rest = text[end:].lstrip().removeprefix(block_end)
                return value, len(text) - len(rest)
        arguments = {}
        while not self.closing.match(text, position):
            match = self.argument.match(text, position)
            if match is None:
                break
            key = match["key"].strip()
            if (found := self.find_value(text, match.end(), key)) is None:
                raise ValueError(f"the value of {key} does not end")
            value, position = found
            type_label = match.groupdict().get("type")
            arguments[key] = self._decode_value(value, key, type_label, schema)
        return arguments, position

    def _decode_value(self, value: str, key: str, type_label: str | None, schema: Mapping[str, Any]) -> Any:
        if not self.is_tagged:
            return decode_literal(value, self._syntax.quotes)
        if type_label and type_label == self._syntax.type_labels[0]:  # The first label marks a string.
            return value
        return decode_untyped_value(value, key, schema, prefers_json=bool(type_label))


def _skip_between_calls(text: str, position: int) -> int:
    match = _BETWEEN_CALLS.match(text, position)
    return match.end() if match else position
