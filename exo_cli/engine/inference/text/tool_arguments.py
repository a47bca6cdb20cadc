"""Parse the calls of any format whose `ArgumentSyntax` is not JSON. Strings keep every character."""

import re
from collections.abc import Mapping
from typing import Any

from exo_cli.engine.core.models.tool_syntax import KEY, NAME, ToolSyntax
from exo_cli.engine.inference.text.call_templates import (
    OPTIONAL_SPACE,
    Partial,
    PrefixMatcher,
    strip_optional,
    to_regex,
)
from exo_cli.engine.inference.text.exact_json import DECODER
from exo_cli.engine.inference.text.tool_literals import decode_literal, ends_in_string, find_literal_end
from exo_cli.engine.inference.text.tool_values import decode_untyped_value

_BETWEEN_CALLS = re.compile(r"[\s,]*(?:\[(?=\s*\w)|\](?=\s*\Z))?\s*")


class CallReader:
    """Parses the calls of one tool syntax, with regexes derived from its templates.

    If the syntax `is_tagged`, a value is raw text up to a closing tag, as in `<parameter=city>Oslo</parameter>`.
    Otherwise a value is a literal, as in `f(city="Oslo")`. A call's *header* is the text before its arguments, such as
    `<function=f>` or `f`. In a template, `NAME` and `KEY` stand for the names of a tool and of an argument.
    The regex `header` matches up to a call's arguments, `argument` up to a value, and `closing` the end of a call.
    """

    def __init__(self, syntax: ToolSyntax, header: str, names: tuple[str, ...]) -> None:
        """`header` is the template of a call's header, and `names` are the tools' names as the model writes them."""
        self._argument_syntax = syntax.arguments
        self.is_tagged = bool(syntax.arguments.value_end)  # `value_end` is the closing tag, such as `</parameter>`.
        self._has_call_closing = bool(syntax.arguments.closing)  # Such as `</function>` or `)`.
        closing_template = syntax.arguments.closing or syntax.end  # `end` is a marker such as `</tool_call>`.
        argument_template = syntax.arguments.argument  # Such as `<parameter=KEY>`.

        # The tag after a value either starts another argument or closes the call.
        argument_start_template, _, _ = argument_template.partition(KEY)
        next_tag_templates = (argument_start_template, closing_template)
        next_tag_pattern = "|".join(map(to_regex, next_tag_templates))
        self._next_tag = rf"\s*(?:{next_tag_pattern})"
        self._next_tag_or_end_of_text = rf"\s*(?:{next_tag_pattern}|\Z)"
        self._partial_tag = PrefixMatcher(OPTIONAL_SPACE + template for template in next_tag_templates)

        self.header = self._compile_header(header, names)
        bracket_or_comma = f"{re.escape(syntax.arguments.opening)}|{re.escape(syntax.arguments.separator)}"
        self.argument = re.compile(rf"\s*(?:{bracket_or_comma})\s*{to_regex(argument_template)}")
        self.closing = re.compile(rf"\s*(?:{bracket_or_comma})?\s*{to_regex(closing_template)}")

    def _compile_header(self, template: str, tool_names: tuple[str, ...]) -> re.Pattern[str]:
        """Compile the `template` of a call's header to a regex that captures the tool's name."""
        pattern = to_regex(template, tool_names)
        # The regex for `NAME` is lazy. At the end of a header, it would match only the `g` of `get_weather(`.
        if strip_optional(template).endswith(NAME):
            after_name = re.escape(self._argument_syntax.opening) or self._next_tag_or_end_of_text
            pattern += rf"(?=\s*{after_name})"
        return re.compile(rf"\s*{pattern}")

    def find_value(self, text: str, start: int, key: str, *, is_streaming: bool = False) -> tuple[str, int] | None:
        """Return the text of the value that begins at `start`, and the position after the value and any closing tag.

        Return None if the value has not ended. `key` is the argument's name. With `is_streaming`, `text` may grow.
        """
        syntax = self._argument_syntax
        if not self.is_tagged:
            end = find_literal_end(text, start, syntax.quotes)
            return None if end is None else (text[start:end], end)
        # In the closing tag's template, a line break stands for optional whitespace, and `KEY` for the argument's name.
        closing_tag = syntax.value_end.rstrip("\n").replace(KEY, key)
        if syntax.escape:  # The value may be enclosed in delimiters, as in `<![CDATA[value]]>`.
            escape_start, escape_end = syntax.escape
            body = text[start:].lstrip()
            if body.startswith(escape_start):
                value, found_end, rest = body.removeprefix(escape_start).partition(escape_end + closing_tag)
                return (value, len(text) - len(rest)) if found_end else None
        return self._find_raw_value(text, start, key, closing_tag, is_streaming=is_streaming)

    def _find_raw_value(
        self, text: str, start: int, key: str, closing_tag: str, *, is_streaming: bool
    ) -> tuple[str, int] | None:
        """Return the text from `start` to the `closing_tag` that ends the value, and the position after that tag.

        Return None if there is no such tag yet. Padding, such as a line break on each side of the value, is removed.
        """
        syntax = self._argument_syntax
        # A value may contain the closing tag as text, so the tag counts only if suitable text follows it.
        after_tag = self._build_pattern_after_closing_tag(is_streaming=is_streaming)
        for match in re.compile(f"{re.escape(closing_tag)}(?={after_tag})").finditer(text, start):
            value = text[start : match.start()]
            if KEY in syntax.value_end:  # Tags are named after their keys and can nest, as in `<a><a>1</a></a>`.
                opening_tag = syntax.argument.replace(KEY, key)
                if value.count(opening_tag) > value.count(closing_tag):
                    continue  # This tag closes a nested element.
            return value.removeprefix(syntax.padding).removesuffix(syntax.padding), match.end()
        return None

    def _build_pattern_after_closing_tag(self, *, is_streaming: bool) -> str:
        """Return a regex for the text that is required after a value's closing tag, such as `</parameter>`.

        A value may contain the closing tag as ordinary text, so another tag or the end of the text must follow.
        With `is_streaming`, less is required, because constrained decoding has to resume before the next tag.
        """
        if not is_streaming:
            return self._next_tag_or_end_of_text
        writes_line_break_after_tag = self._argument_syntax.value_end.endswith("\n")
        if writes_line_break_after_tag:
            return r"\n|" + self._next_tag
        return ""  # This format writes nothing between the two tags, so the closing tag alone has to suffice.

    def may_have_closed_value(self, text: str) -> bool:
        """Whether `text` ends with a value's closing tag and part of a next tag, so that the value may have ended."""
        if not self.is_tagged:
            return False
        _, closer, rest = text.rpartition(self._argument_syntax.value_end.rstrip("\n"))
        return bool(closer) and self._partial_tag.match(rest) is Partial.MATCH

    def ends_in_value(self, text: str) -> bool:
        """Whether `text`, which starts at a call's header, ends inside an argument's value."""
        if not self.is_tagged:
            return ends_in_string(text, self._argument_syntax.quotes)
        position = 0
        while match := self.argument.search(text, position):
            value_and_end = self.find_value(text, match.end(), match["key"])
            if value_and_end is None:  # The value has no closing tag.
                # One syntax writes arguments as `<city>Oslo</city>`, so its `argument` regex matches any tag.
                # The tags around its calls, `<invoke name="f">` and `</invoke>`, do not start a value.
                is_call_tag_or_closing_tag = match["key"].startswith(("invoke ", "/"))
                return not is_call_tag_or_closing_tag
            _, position = value_and_end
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
            else:
                # Some syntaxes have no call closing such as `</function>`. Their last call just ends with the text.
                is_at_end_of_text = not text[position:].strip()
                if self._has_call_closing or not is_at_end_of_text:
                    raise ValueError("expected the end of the call")
            calls.append({"name": header["name"], "arguments": arguments})
        return calls

    def _parse_arguments(self, text: str, position: int, schema: Mapping[str, Any]) -> tuple[Any, int]:
        """Parse the arguments at `position`, as one JSON block or one by one. Return them and the position after."""
        syntax = self._argument_syntax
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
        """Convert the text of the argument `key` to a Python value, using the tool's `schema`.

        In some syntaxes, the opening tag declares the value's type, as in `type="number"`. That is the `type_label`.
        """
        if not self.is_tagged:
            return decode_literal(value, self._argument_syntax.quotes)
        if not type_label:
            return decode_untyped_value(value, key, schema)
        string_label = self._argument_syntax.type_labels[0]
        if type_label == string_label:
            return value
        # Any other label is taken to mean only "not a string". The schema and the text decide the exact type.
        return decode_untyped_value(value, key, schema, prefers_json=True)


def _skip_between_calls(text: str, position: int) -> int:
    match = _BETWEEN_CALLS.match(text, position)
    return match.end() if match else position
