"""Constrain a tool call in its own format, in steps: the tool's name, then one argument at a time.

Arguments may come in any order, because a grammar that fixes the order drops the optional ones that a model writes
late. Only the chosen tool's schema is compiled, so large tool sets are cheap and one bad schema cannot affect other
tools. A string that its format does not escape has no constraint at all.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from exo_cli.engine.core.models.tool_syntax import INDEX, JSON_ARGUMENTS, KEY, NAME, POSITION, TYPE
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.call_templates import Partial, PrefixMatcher, to_literal
from exo_cli.engine.inference.text.json_schema import (
    ANY_OBJECT,
    Properties,
    Schema,
    build_argument_schema,
    split_properties,
)
from exo_cli.engine.inference.text.structured_output import GAP, Choice, OneOf, Part, Step, TextChecker
from exo_cli.engine.inference.text.tool_literals import find_literal_end
from exo_cli.engine.inference.text.tool_parser import ToolCallParser
from exo_cli.engine.inference.text.tool_values import list_allowed_types

_MAX_SEPARATOR_CHARACTERS = 256
_STRING_KEYWORDS = frozenset({"allOf", "const", "enum", "format", "maxLength", "minLength", "pattern"})
_CONTAINERS = frozenset({"array", "object"})
_PYTHON_CONSTANTS = {"boolean": ("True", "False"), "null": ("None",)}
"""Many templates print values with Python's `str`."""


def requires_tool_grammar(params: ChatParams) -> bool:
    """Whether a request has strict tools, or tools together with a JSON schema."""
    return any(tool.strict or params.json_schema is not None for tool in params.enabled_tools)


def validate_strict_tools(tools: Sequence[Tool]) -> None:
    """Raise EngineError if the schema of a strict tool cannot be enforced."""
    for tool in tools:
        if tool.strict:
            build_argument_schema(tool)


class _Member(NamedTuple):
    """One way to write an argument: `head` is the text before its value, and `value` is the grammar of that value.

    A `free` value is unconstrained after `value`, which is at most its opening quote. A `quoted` value is generated
    as a JSON string, since a pattern or length limit cannot be enforced on text without delimiters.
    """

    key: str
    head: str
    value: tuple[Part, ...] = ()
    kind: Literal["constrained", "free", "quoted"] = "constrained"


class GuidedCalls:
    """Follows the text of consecutive tool calls, and supplies the grammar for the next token.

    A call is constrained in steps, each with its own grammar: the header, which names the tool, then each argument.
    Text can break a grammar only if no engine enforced it, as in the token that opened the call. The call then goes
    on unconstrained ("abandoned"), or that text is discarded if the request requires a grammar.

    Attributes:
        text: The open call, without `marker`.
        state: "open" within a call, and "between" calls. In the other states, the output parser takes over `text`:
            an unconstrained call if "abandoned", what follows the end marker if "ended", or what follows a call that
            lacks its end marker if "left".
    """

    def __init__(self, parser: ToolCallParser, marker: str, tool: Tool | None, text_markers: Sequence[str]) -> None:
        """Start after `marker`: at a header, or at the arguments of `tool`. Strings may contain `text_markers`."""
        self._markers = tuple(filter(None, (parser.start, parser.end, *text_markers)))
        self._parser = parser
        self._format = parser.format
        self._syntax = parser.format.arguments
        self.marker = marker
        self.text = ""
        self.state: Literal["open", "between", "abandoned", "ended", "left"] = "open"
        self.constraint: Step | None = None
        self._checker: TextChecker | None = None
        self._tool = tool
        self._position = 0  # Where the current step starts in `text`.
        self._properties: Properties | None = None
        self._members: list[_Member] = []  # The alternatives for the next argument.
        self._seen_keys = frozenset[str]()
        self._open_free_value: tuple[str, int] | None = None  # The key and start of an unconstrained value.
        fillers = ("}", "]", ",", ";", f'"id"\n:\n"{INDEX}"', self._format.call_end)  # What may lie between two calls.
        self._filler = PrefixMatcher(f"\n{text}" for text in fillers if text)
        self._end = PrefixMatcher([f"\n{parser.end}"] if parser.end else [])

    @property
    def step_text(self) -> str:
        """The output that `constraint` has covered so far, including its prefix."""
        return self.text[self._position :]

    @property
    def preview(self) -> str | None:
        """The open call's text for streaming, or None if no call is open or a quoted value may still be rewritten."""
        if self.state != "open":
            return None
        if self._checker and any(member.kind == "quoted" for member in self._members):
            return None  # The step in progress may end with `_unquote_value`.
        return self.marker + self.text

    def allows(self, text: str) -> bool:
        """Whether `constraint` allows `text` next."""
        return self._checker is None or self._checker.allows(text)

    def abandon(self) -> None:
        """Give up the constraint on the open call."""
        self.state = "abandoned"
        self.constraint = None
        self._checker = None
        self._parser.issues["unconstrained"] += 1

    def feed(self, text: str) -> Iterator[ToolCall]:
        """Consume output, advance through the steps that it completes, and yield each finished call.

        Raises EngineError if the grammar of a strict tool cannot be compiled.
        """
        self.text += text
        if self.constraint and self._checker and not self._checker.accept(text):
            self._reject(self.constraint.parts)
        while True:
            if self.state == "between":
                self._skip_separator()  # This may open the next call.
            if self.state != "open":
                return
            if self._open_free_value:  # Wait for the end of an unconstrained value.
                key, start = self._open_free_value
                found = self._parser.reader.find_value(self.text, start, key, is_streaming=True)
                if not found:
                    return
                _, self._position = found
                self._open_free_value = None
            elif self._checker is None:
                self._start_step()
            elif not self._checker.is_accepting:  # The step needs more text.
                return
            else:
                self.constraint = self._checker = None
                yield from self._finish_step()

    def _start_step(self) -> None:
        """Set the grammar for the header or the next argument. Abandon the call if no grammar can be built."""
        try:
            parts = self._build_header_grammar() if self._tool is None else self._build_argument_grammar(self._tool)
            if parts is None:
                self.abandon()
                return
            self._checker = TextChecker(Step(parts))
            self.constraint = Step(parts, self.step_text, self._markers)
        except (EngineError, ImportError):
            if self._tool and self._tool.strict:  # A strict tool must not go unconstrained.
                raise
            self.abandon()
            return
        if not self._checker.accept(self.step_text):  # The last token may have run into this step.
            self._reject(parts)

    def _reject(self, parts: tuple[Part, ...]) -> None:
        """Handle text that breaks the step: discard it if a grammar is required, or else abandon the call."""
        if self._parser.requires_grammar:
            self.text = self.text[: self._position]
            self._checker = TextChecker(Step(parts))
            self.constraint = Step(parts, "", self._markers)
        else:
            self.abandon()

    def _finish_step(self) -> Iterator[ToolCall]:
        """Consume the text that satisfied the step's grammar, and yield the call if that ends it."""
        text = self.text
        reader = self._parser.reader
        if self._tool is None:  # The step was the header.
            header = reader.header.search(text)
            tool_by_written_name = {self._parser.escape(name): tool for name, tool in self._parser.tools.items()}
            if header and header["name"] in tool_by_written_name:
                self._tool = tool_by_written_name[header["name"]]
                self._position = header.end()
            else:
                self.abandon()
        elif self._properties is None:  # The step was all arguments, as one JSON object.
            yield from self._finish_call(find_literal_end(text, self._position) or len(text))
        elif closing := reader.closing.match(text, self._position):
            yield from self._finish_call(closing.end())
        else:
            self._finish_member()

    def _finish_member(self) -> None:
        """Move past the argument that the step matched, or only up to its value if that is free. Else abandon."""
        for member in self._members:
            head_pattern = r"\s*".join(map(re.escape, member.head.split(GAP)))  # A `GAP` is optional whitespace.
            head = re.compile(head_pattern).match(self.text, self._position)
            if not head:
                continue
            self._seen_keys |= {member.key}
            if member.kind == "free":
                self._open_free_value = member.key, head.end()
                return
            if found := self._parser.reader.find_value(self.text, head.end(), member.key):
                value, self._position = found
                if member.kind == "quoted":
                    self._unquote_value(member.key, value, start=head.end())
                return
        self.abandon()

    def _unquote_value(self, key: str, json_value: str, start: int) -> None:
        """Rewrite the value from `start` to `_position` as raw text if it is a JSON string, and move past it."""
        decoded = json.loads(json_value)
        if isinstance(decoded, str):
            padded = f"{self._syntax.padding}{decoded}{self._syntax.padding}"
            unquoted_call = self.text[:start] + padded + self._format_value_end(key)
            self.text = unquoted_call + self.text[self._position :]
            self._position = len(unquoted_call)

    def _finish_call(self, end: int) -> Iterator[ToolCall]:
        """Parse and yield the call in `text[:end]`, and reset for the next. Abandon a call that does not parse."""
        call = self.text[:end]
        outer_brace = "}" if self._format.header.startswith("{") else ""  # Close the JSON object that the header opens.
        calls = self._parser.parse_guided(self.marker + call + outer_brace)
        if not calls:
            self.abandon()
            return
        self.state = "between" if self._syntax.closing else "ended"  # Without a closing, the end marker ended the call.
        self.text = self.text[end:]
        self._position = 0
        self._tool = None
        self._seen_keys = frozenset()
        self._members = []
        yield from calls

    def _skip_separator(self) -> None:
        """Skip the punctuation after a call, and set `state` by what follows, unless it takes more text to tell."""
        filler = self._filler.match(self.text)
        while isinstance(filler, re.Match):
            self.text = self.text[filler.end() :]
            filler = self._filler.match(self.text)
        end = self._end.match(self.text)
        opener = self._parser.opener.match(self.text)
        may_match_later = Partial.MATCH in (filler, end, opener) and len(self.text) <= _MAX_SEPARATOR_CHARACTERS
        if isinstance(end, re.Match):
            self.state = "ended"
            self.text = self.text[end.end() :]
        elif isinstance(opener, re.Match):
            self.state = "open"
            self.marker = self._parser.start
        elif not may_match_later:
            self.state = "left"  # Neither the end marker nor another call follows.

    def _build_header_grammar(self) -> tuple[Part, ...]:
        """Return the grammar for a call up to the start of its arguments, with any whitespace or `[` before it."""
        any_header = self._build_header_choice()
        if self._format.allows_list:
            return Choice((GAP, f"{GAP}[{GAP}")), any_header
        name_follows_marker = self._format.header_template.startswith(NAME) and self._syntax == JSON_ARGUMENTS
        return (any_header,) if name_follows_marker else (GAP, any_header)

    def _build_header_choice(self) -> OneOf:
        """Return the offered tools' headers, in two branches: by whether the call may close without any argument."""
        parser = self._parser
        call_numbers = {INDEX: str(parser.n_earlier_calls + parser.n_calls), POSITION: str(parser.n_calls + 1)}
        headers_by_may_close: dict[bool, list[str]] = {False: [], True: []}
        for tool in parser.tools.values():
            header = to_literal(self._format.header_template, {NAME: parser.escape(tool.name), **call_numbers})
            may_close = not tool.parameters.get("required")
            headers_by_may_close[may_close].append(header)
        branches = tuple(
            (Choice(tuple(headers)), self._build_continuation(is_first=True, has_more=True, may_close=may_close))
            for may_close, headers in headers_by_may_close.items()
            if headers
        )
        return OneOf(branches)

    def _build_continuation(self, *, is_first: bool, has_more: bool, may_close: bool) -> Choice:
        """Return the texts that may come next: an argument's start if `has_more`, the call's end if `may_close`."""
        before_key = to_literal(self._syntax.argument.partition(KEY)[0], {})
        literals = [(self._format_separator(is_first=is_first) + before_key).rstrip(GAP)] if has_more else []
        if may_close:
            literals.append(self._format_call_end(is_first=is_first))
        return Choice(tuple(literals))

    def _format_separator(self, *, is_first: bool) -> str:
        return GAP + (self._syntax.opening if is_first else self._syntax.separator) + GAP

    def _format_call_end(self, *, is_first: bool) -> str:
        return (self._format_separator(is_first=True) if is_first else GAP) + (self._syntax.closing or self._format.end)

    def _format_value_end(self, key: str) -> str:
        return self._syntax.value_end.rstrip("\n").replace(KEY, key)

    def _build_argument_grammar(self, tool: Tool) -> tuple[Part, ...] | None:
        """Return the grammar for the next argument or the call's end, or None if the format cannot express it."""
        schema = build_argument_schema(tool)
        self._properties = split_properties(schema)
        if self._properties is not None:
            return (self._build_member_choice(self._properties, is_strict=bool(tool.strict)),)
        # The schema cannot be split by key, so constrain all arguments as one object, which only JSON formats can do.
        if self._syntax != JSON_ARGUMENTS:
            return None
        has_lost_schema = schema == ANY_OBJECT and bool(tool.parameters.get("properties"))
        self._parser.issues["unconstrained"] += int(has_lost_schema)
        return GAP, Choice(schema=schema)

    def _build_member_choice(self, properties: Properties, *, is_strict: bool) -> OneOf:
        """Set `_members` to the arguments not yet written. Return a branch for each, and one for the end if allowed."""
        remaining_keys = [key for key in properties.schemas if key not in self._seen_keys]
        missing_required = properties.required - self._seen_keys
        self._members = [
            member
            for key in remaining_keys
            for member in self._list_members(key, properties.schemas[key], is_strict=is_strict)
        ]
        branches: list[tuple[Part, ...]] = []
        if not missing_required:
            branches.append((self._format_call_end(is_first=not self._seen_keys),))
        for member in self._members:
            branch = (member.head, *member.value)
            if member.kind != "free":  # The step ends before a free value, but includes what follows any other.
                may_close = missing_required <= {member.key}  # No other required argument is missing.
                has_more = any(other.key != member.key for other in self._members)
                continuation = self._build_continuation(is_first=False, has_more=has_more, may_close=may_close)
                branch = (*branch, continuation)
            branches.append(branch)
        return OneOf(tuple(branches))

    def _list_members(self, key: str, schema: Schema, *, is_strict: bool) -> Iterator[_Member]:
        """Yield the ways in which the format can write the argument `key`: as JSON, between tags, or as a literal."""
        if self._syntax == JSON_ARGUMENTS:
            yield self._start_member(key)._replace(value=(GAP, Choice(schema=_dump(schema))))
        elif self._syntax.value_end:
            yield from self._list_tagged_members(key, schema, is_strict=is_strict)
        else:
            yield self._constrain_literal(self._start_member(key), schema, is_strict=is_strict)

    def _start_member(self, key: str, type_label: str = "") -> _Member:
        """Return a member that has its head, but no grammar for its value yet."""
        argument = to_literal(self._syntax.argument, {KEY: self._parser.escape(key), TYPE: type_label})
        return _Member(key, head=self._format_separator(is_first=not self._seen_keys) + argument)

    def _list_tagged_members(self, key: str, schema: Schema, *, is_strict: bool) -> Iterator[_Member]:
        """Yield the ways to write an argument between tags, where a string is raw text and any other value is JSON."""
        string_label, *other_labels = self._syntax.type_labels or ("",)
        as_string = self._constrain_tagged_string(self._start_member(key, string_label), schema, is_strict=is_strict)
        if as_string:
            yield as_string
            if as_string.kind in {"free", "quoted"} and not other_labels:
                return  # Such a string also covers the other types, since the tag does not name the type.
        for label in other_labels or ("",):
            if as_json := self._constrain_tagged_json(self._start_member(key, label), schema, is_strict=is_strict):
                yield as_json

    def _constrain_tagged_string(self, member: _Member, schema: Schema, *, is_strict: bool) -> _Member | None:
        """Return `member` with the grammar of a string between tags, or None if the schema allows no string."""
        types = list_allowed_types(schema, schema)
        closer = self._format_value_end(member.key)
        string_schemas = [subschema for json_type, subschema in types if json_type == "string"]
        if types and not string_schemas:  # A schema that names no type allows a string.
            return None
        is_enum = string_schemas and all(subschema.keys() & {"const", "enum"} for subschema in string_schemas)
        if is_enum:
            values = [value for subschema in string_schemas for value in _list_enum_strings(subschema)]
            if not values:
                return None
            paddings = dict.fromkeys((self._syntax.padding, ""))  # The model may omit the format's padding.
            literals = tuple(f"{padding}{value}{padding}{closer}" for value in values for padding in paddings)
            return member._replace(value=(Choice(literals),))
        if is_strict and any(subschema.keys() & _STRING_KEYWORDS for subschema in (schema, *string_schemas)):
            return member._replace(value=(GAP, Choice(schema=_dump(schema)), GAP + closer), kind="quoted")
        return member._replace(kind="free")

    def _constrain_tagged_json(self, member: _Member, schema: Schema, *, is_strict: bool) -> _Member | None:
        """Return `member` with the grammar of a non-string value between tags, or None if it needs none."""
        types = {json_type for json_type, _ in list_allowed_types(schema, schema)}
        if not types:  # A free string covers any value, unless the tag must name the type.
            return member._replace(kind="free") if self._syntax.type_labels else None
        allows_string = "string" in types
        other_types = types - {"string"}
        if not other_types:
            return None
        # Lists and objects are not JSON if the format writes them as nested elements or as Python prints them.
        has_own_container_syntax = KEY in self._syntax.value_end or self._syntax.has_python_values
        must_be_json = is_strict or allows_string
        if other_types & _CONTAINERS and has_own_container_syntax and not must_be_json:
            return member._replace(kind="free")
        closer = GAP + self._format_value_end(member.key)
        if other_types == {"null"}:
            return member._replace(value=(Choice((f"{GAP}null{closer}", f"{GAP}None{closer}")),))
        json_schema = schema
        if allows_string:  # Exclude strings, which `_constrain_tagged_string` covers without quotes.
            json_schema = schema | {"allOf": [*schema.get("allOf", ()), {"type": sorted(other_types)}]}
        value = Choice(_list_python_constants(schema), _dump(json_schema))
        return member._replace(value=(GAP, value, closer))

    def _constrain_literal(self, member: _Member, schema: Schema, *, is_strict: bool) -> _Member:
        """Return `member` with the grammar of a literal in Python's or Gemma's syntax, whose parser also reads JSON."""
        types = list_allowed_types(schema, schema)
        type_names = {json_type for json_type, _ in types}
        has_constraints = any(subschema.keys() & _STRING_KEYWORDS for _, subschema in types) or "allOf" in schema
        needs_json_string = is_strict and has_constraints  # Only the JSON grammar can enforce them.
        if type_names == {"string"} and not needs_json_string:  # Force only the opening quote.
            return member._replace(value=(GAP, Choice(self._syntax.quotes)), kind="free")
        is_number_or_constant = type_names and type_names.isdisjoint({"string", *_CONTAINERS})
        if is_strict or is_number_or_constant:  # Force JSON, but also allow Python's `True`, `False` and `None`.
            return member._replace(value=(GAP, Choice(_list_python_constants(schema), _dump(schema))))
        return member._replace(kind="free")


def _list_enum_strings(schema: Mapping[str, Any]) -> list[str]:
    options = [schema["const"]] if "const" in schema else schema["enum"]
    return [option for option in options if isinstance(option, str)]


def _list_python_constants(schema: Schema) -> tuple[str, ...]:
    types = (name for name, each in list_allowed_types(schema, schema) if not each.keys() & {"const", "enum"})
    return tuple(constant for name in dict.fromkeys(types) for constant in _PYTHON_CONSTANTS.get(name, ()))


def _dump(schema: Schema) -> str:
    return json.dumps(schema, ensure_ascii=False)
