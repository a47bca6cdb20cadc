"""Constrain a tool call in its own format, in steps: the tool's name, then one argument at a time.

Arguments may come in any order, because a grammar that fixes the order drops the optional ones that a model writes
late. Only the chosen tool's schema is compiled, so large tool sets are cheap and one bad schema cannot affect other
tools. A string that its format does not escape has no constraint at all.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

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
    """One way to write an argument: `head` is the text before its value.

    The constraint on a `free` value ends with `value`, which is at most its opening quote. A `quoted` value is a
    string in JSON, since a pattern or length limit cannot be enforced on text without delimiters.
    """

    key: str
    head: str
    value: tuple[Part, ...] = ()
    kind: Literal["constrained", "free", "quoted"] = "constrained"


class GuidedCalls:
    """Follows a section of calls, and supplies the constraint for the next token.

    Text can break the grammar only if no engine enforced it, as in the token that opened the call. The guide then
    gives the call up, or discards that text if the request requires a grammar.

    Attributes:
        text: The open call, without `marker`.
        state: Once it is not "open" or "between", the owner continues with `text`: as a call without a constraint
            if "abandoned", after the end marker if "ended", or after a call that has none if "left".
    """

    def __init__(self, parser: ToolCallParser, marker: str, tool: Tool | None, text_markers: Sequence[str]) -> None:
        """Start after `marker`, at a header or at the arguments of `tool`. Strings may quote `text_markers`."""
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
        self._position = 0
        self._properties: Properties | None = None
        self._members: list[_Member] = []
        self._seen_keys = frozenset[str]()
        self._free_value: tuple[str, int] | None = None
        fillers = ("}", "]", ",", ";", f'"id"\n:\n"{INDEX}"', self._format.call_end)
        self._filler = PrefixMatcher(f"\n{text}" for text in fillers if text)
        self._end = PrefixMatcher([f"\n{parser.end}"] if parser.end else [])

    @property
    def step_text(self) -> str:
        """The output that `constraint` has covered so far, including its prefix."""
        return self.text[self._position :]

    @property
    def preview(self) -> str | None:
        """The part of the open call that will not change."""
        if self.state != "open" or any(member.kind == "quoted" for member in self._members if self._checker):
            return None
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
        while self.state == "open" or (self.state == "between" and self._skip_separator()):
            if self._free_value:
                key, start = self._free_value
                found = self._parser.reader.find_value(self.text, start, key, is_streaming=True)
                if not found:
                    return
                _, self._position = found
                self._free_value = None
            elif self._checker is None:
                self._start_step()
            elif not self._checker.is_accepting:
                return
            else:
                self.constraint = self._checker = None
                yield from self._finish_step()

    def _start_step(self) -> None:
        """Set the constraint for the header or the next argument, or abandon the call if there can be none."""
        try:
            parts = self._describe_header() if self._tool is None else self._describe_arguments(self._tool)
            if parts is None:
                self.abandon()
                return
            self._checker = TextChecker(Step(parts))
            self.constraint = Step(parts, self.step_text, self._markers)
        except (EngineError, ImportError):
            if self._tool and self._tool.strict:
                raise
            self.abandon()
            return
        if not self._checker.accept(self.step_text):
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
        """Move past the part of the text that the step was for. The rest is the prefix of the next step."""
        text = self.text
        reader = self._parser.reader
        if self._tool is None:
            header = reader.header.search(text)
            tools = {self._parser.escape(name): tool for name, tool in self._parser.tools.items()}
            if header and header["name"] in tools:
                self._tool = tools[header["name"]]
                self._position = header.end()
            else:
                self.abandon()
        elif self._properties is None:
            yield from self._finish_call(find_literal_end(text, self._position) or len(text))
        elif closing := reader.closing.match(text, self._position):
            yield from self._finish_call(closing.end())
        else:
            self._finish_member()

    def _finish_member(self) -> None:
        """Move past the argument that the step matched, or up to its value if that is free.

        A quoted value is rewritten without its JSON quotes. If no argument matches, the call is abandoned.
        """
        for member in self._members:
            pattern = r"\s*".join(map(re.escape, member.head.split(GAP)))
            head = re.compile(pattern).match(self.text, self._position)
            if not head:
                continue
            self._seen_keys |= {member.key}
            if member.kind == "free":
                self._free_value = member.key, head.end()
                return
            if found := self._parser.reader.find_value(self.text, head.end(), member.key):
                value, self._position = found
                if member.kind == "quoted" and isinstance(decoded := json.loads(value), str):
                    padding = self._syntax.padding
                    call = f"{self.text[: head.end()]}{padding}{decoded}{padding}{self._close_value(member.key)}"
                    self.text = call + self.text[self._position :]
                    self._position = len(call)
                return
        self.abandon()

    def _finish_call(self, end: int) -> Iterator[ToolCall]:
        """Yield the call that the text holds up to `end`, and reset for the next. Abandon it if it does not parse."""
        call = self.text[:end]
        wrapper_end = "}" if self._format.header.startswith("{") else ""
        calls = self._parser.parse_guided(self.marker + call + wrapper_end)
        if not calls:
            self.abandon()
            return
        self.state = "between" if self._syntax.closing else "ended"
        self.text = self.text[end:]
        self._position = 0
        self._tool = None
        self._seen_keys = frozenset()
        self._members = []
        yield from calls

    def _skip_separator(self) -> bool:
        """Skip to the next call of the section. Return whether one is open."""
        filler = self._filler.match(self.text)
        while isinstance(filler, re.Match):
            self.text = self.text[filler.end() :]
            filler = self._filler.match(self.text)
        end = self._end.match(self.text)
        opener = self._parser.opener.match(self.text)
        if isinstance(end, re.Match):
            self.state = "ended"
            self.text = self.text[end.end() :]
        elif isinstance(opener, re.Match):
            self.state = "open"
            self.marker = self._parser.start
        elif Partial.MATCH not in (filler, end, opener) or len(self.text) > _MAX_SEPARATOR_CHARACTERS:
            self.state = "left"
        return self.state == "open"

    def _describe_header(self) -> tuple[Part, ...]:
        """Describe the header of a call to any offered tool, and the start of what follows it."""
        parser = self._parser
        numbers = {INDEX: str(parser.n_earlier_calls + parser.n_calls), POSITION: str(parser.n_calls + 1)}
        headers: dict[bool, list[str]] = {False: [], True: []}
        for tool in parser.tools.values():
            header = to_literal(self._format.header_template, {NAME: parser.escape(tool.name), **numbers})
            may_close = not tool.parameters.get("required")
            headers[may_close].append(header)
        branches = tuple(
            (Choice(tuple(literals)), self._describe_next(is_first=True, has_more=True, may_close=may_close))
            for may_close, literals in headers.items()
            if literals
        )
        if self._format.allows_list:
            return Choice((GAP, f"{GAP}[{GAP}")), OneOf(branches)
        is_joined = self._format.header_template.startswith(NAME) and self._syntax == JSON_ARGUMENTS
        return (OneOf(branches),) if is_joined else (GAP, OneOf(branches))

    def _describe_next(self, *, is_first: bool, has_more: bool, may_close: bool) -> Choice:
        """Describe the start of the next argument, or the end of the call."""
        argument = to_literal(self._syntax.argument.partition(KEY)[0], {})
        literals = [(self._lead_in(is_first=is_first) + argument).rstrip(GAP)] if has_more else []
        if may_close:
            literals.append(self._close_call(is_first=is_first))
        return Choice(tuple(literals))

    def _lead_in(self, *, is_first: bool) -> str:
        return GAP + (self._syntax.opening if is_first else self._syntax.separator) + GAP

    def _close_call(self, *, is_first: bool) -> str:
        return (self._lead_in(is_first=True) if is_first else GAP) + (self._syntax.closing or self._format.end)

    def _close_value(self, key: str) -> str:
        return self._syntax.value_end.rstrip("\n").replace(KEY, key)

    def _describe_arguments(self, tool: Tool) -> tuple[Part, ...] | None:
        """Describe the next argument or the end of the call. Return None if the format cannot express the schema."""
        schema = build_argument_schema(tool)
        self._properties = properties = split_properties(schema)
        if properties is None:
            if self._syntax != JSON_ARGUMENTS:
                return None
            has_lost_schema = schema == ANY_OBJECT and bool(tool.parameters.get("properties"))
            self._parser.issues["unconstrained"] += int(has_lost_schema)
            return GAP, Choice(schema=schema)
        keys = [key for key in properties.schemas if key not in self._seen_keys]
        missing = properties.required - self._seen_keys
        self._members = [
            member
            for key in keys
            for member in self._list_members(key, properties.schemas[key], is_strict=bool(tool.strict))
        ]
        branches: list[tuple[Part, ...]] = [] if missing else [(self._close_call(is_first=not self._seen_keys),)]
        for member in self._members:
            branch = (member.head, *member.value)
            if member.kind != "free":
                may_close = missing <= {member.key}
                has_more = any(other.key != member.key for other in self._members)
                following = self._describe_next(is_first=False, has_more=has_more, may_close=may_close)
                branch = (*branch, following)
            branches.append(branch)
        return (OneOf(tuple(branches)),)

    def _list_members(self, key: str, schema: Schema, *, is_strict: bool) -> Iterator[_Member]:
        """Yield the ways in which the format can write the argument `key`: as JSON, between tags, or as a literal."""
        syntax = self._syntax

        def format_head(label: str = "") -> str:
            argument = to_literal(syntax.argument, {KEY: self._parser.escape(key), TYPE: label})
            return self._lead_in(is_first=not self._seen_keys) + argument

        if syntax == JSON_ARGUMENTS:
            yield _Member(key, format_head(), (GAP, Choice(schema=_dump(schema))))
        elif syntax.value_end:
            string_label, *other_labels = syntax.type_labels or ("",)
            string = self._describe_tagged_string(_Member(key, format_head(string_label)), schema, is_strict=is_strict)
            if string:
                yield string
            if other_labels or string is None or string.kind == "constrained":
                for label in other_labels or ("",):
                    other = self._describe_tagged_json(_Member(key, format_head(label)), schema, is_strict=is_strict)
                    if other:
                        yield other
        else:
            yield self._describe_literal(_Member(key, format_head()), schema, is_strict=is_strict)

    def _describe_tagged_string(self, member: _Member, schema: Schema, *, is_strict: bool) -> _Member | None:
        """Describe a string between tags: one of some literals, quoted or free. None means that it is not allowed."""
        types = list_allowed_types(schema, schema)
        closer = self._close_value(member.key)
        strings = [subschema for json_type, subschema in types if json_type == "string"]
        if types and not strings:
            return None
        if strings and all(subschema.keys() & {"const", "enum"} for subschema in strings):
            values = list[str]()
            for subschema in strings:
                options = [subschema["const"]] if "const" in subschema else subschema["enum"]
                values += [option for option in options if isinstance(option, str)]
            if not values:
                return None
            paddings = dict.fromkeys((self._syntax.padding, ""))
            literals = tuple(f"{padding}{value}{padding}{closer}" for value in values for padding in paddings)
            return member._replace(value=(Choice(literals),))
        if is_strict and any(subschema.keys() & _STRING_KEYWORDS for subschema in (schema, *strings)):
            return member._replace(value=(GAP, Choice(schema=_dump(schema)), GAP + closer), kind="quoted")
        return member._replace(kind="free")

    def _describe_tagged_json(self, member: _Member, schema: Schema, *, is_strict: bool) -> _Member | None:
        """Describe a value between tags that is not a string. Return None if `_describe_tagged_string` covers all."""
        types = {json_type for json_type, _ in list_allowed_types(schema, schema)}
        if not types:  # Any value is allowed. It needs a member of its own only if the tag names its type.
            return member._replace(kind="free") if self._syntax.type_labels else None
        allows_string = "string" in types
        other_types = types - {"string"}
        if not other_types:
            return None
        # Where the tag is the key, a container's items are elements too.
        has_json_containers = KEY not in self._syntax.value_end and not self._syntax.has_python_values
        may_not_be_json = bool(other_types & _CONTAINERS) and not has_json_containers
        if may_not_be_json and not allows_string and not is_strict:
            return member._replace(kind="free")
        closer = GAP + self._close_value(member.key)
        if other_types == {"null"}:
            return member._replace(value=(Choice((f"{GAP}null{closer}", f"{GAP}None{closer}")),))
        json_schema = schema
        if allows_string:  # A string is written without quotes, by the other member.
            json_schema = schema | {"allOf": [*schema.get("allOf", ()), {"type": sorted(other_types)}]}
        value = Choice(_list_python_constants(schema), _dump(json_schema))
        return member._replace(value=(GAP, value, closer))

    def _describe_literal(self, member: _Member, schema: Schema, *, is_strict: bool) -> _Member:
        """Describe a value in Python's or Gemma's syntax. Their parser also reads JSON."""
        types = list_allowed_types(schema, schema)
        names = {json_type for json_type, _ in types}
        is_plain = not any(subschema.keys() & _STRING_KEYWORDS for _, subschema in types) and "allOf" not in schema
        if names == {"string"} and (is_plain or not is_strict):
            return member._replace(value=(GAP, Choice(self._syntax.quotes)), kind="free")
        if is_strict or (names and names.isdisjoint({"string", *_CONTAINERS})):
            return member._replace(value=(GAP, Choice(_list_python_constants(schema), _dump(schema))))
        return member._replace(kind="free")


def _list_python_constants(schema: Schema) -> tuple[str, ...]:
    types = (name for name, each in list_allowed_types(schema, schema) if not each.keys() & {"const", "enum"})
    return tuple(constant for name in dict.fromkeys(types) for constant in _PYTHON_CONSTANTS.get(name, ()))


def _dump(schema: Schema) -> str:
    return json.dumps(schema, ensure_ascii=False)
