"""Recognize and parse the tool calls of a response, repairing those that can have only one meaning."""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from exo_cli.engine.core.chunks import CallIssue
from exo_cli.engine.core.models.tool_syntax import INDEX, JSON_ARGUMENTS, KEY, NAME, ToolSyntax
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference.text.call_templates import (
    NAME_PATTERN,
    OPTIONAL_SPACE,
    Partial,
    PrefixMatcher,
    strip_optional,
)
from exo_cli.engine.inference.text.exact_json import DECODER, encode_json
from exo_cli.engine.inference.text.json_schema import matches_argument_schema
from exo_cli.engine.inference.text.tool_arguments import CallReader
from exo_cli.engine.inference.text.tool_literals import (
    PYTHON_QUOTES,
    ends_in_string,
    find_literal_end,
    list_json_repairs,
)
from exo_cli.engine.inference.text.tool_values import coerce_to_schema, has_broken_container

PYTHON_TAG = "<|python_tag|>"
_MAX_ID_CHARACTERS = 256
_MAX_OPENER_CHARACTERS = 320
CALL_ID_LENGTH = 9
"""The length Mistral's templates require. Others accept any ID unless the model generates its own."""
_NAME_KEYS, _ARGUMENT_KEYS = ("name", "tool_name", "function", "tool"), ("arguments", "parameters", "args", "input")
_CALL_KEYS = frozenset({*_NAME_KEYS, *_ARGUMENT_KEYS, "id", "type", "tool_call_id"})
_SPACE_OR_ESCAPE = re.compile(r"\s+|\\+[nrt]?")
_OPTIONAL_LIST_BRACKET = "$([\n$)"
_JSON_OPENER = OPTIONAL_SPACE + _OPTIONAL_LIST_BRACKET + "{"
_BARE_JSON_OPENERS = tuple(
    f"{_JSON_OPENER}\n{quote}{key}{quote}" for quote in PYTHON_QUOTES for key in sorted(_CALL_KEYS)
)
_NAMED_JSON_OPENERS = tuple(
    f'{_JSON_OPENER}\n"name":\n"{NAME}",\n"{key}":\n{arguments_start}'
    for key in _ARGUMENT_KEYS
    for arguments_start in ('{\n"', "{\n}", '"{')
)

Schemas = Mapping[str, Mapping[str, Any]]
"""The parameters of each tool, by its name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ToolCallFormat(ToolSyntax):
    """A syntax with its parser, and the way in which a model is prompted for it.

    Attributes:
        parse: Returns the calls in the text between the delimiters. None stands for a `CallReader`.
        needs_tool_prompt: Our own prompt describes the tools, instead of the chat template.
        is_generic: Calls and results are rendered as plain messages.
    """

    parse: Callable[[str, Schemas], list[dict[str, Any]]] | None
    needs_tool_prompt: bool = False
    is_generic: bool = False

    @property
    def markers(self) -> tuple[str, ...]:
        """The fixed parts of a call."""
        arguments = self.arguments
        parts = (arguments.argument, arguments.value_end, arguments.closing, *arguments.quotes)
        return self.start or PYTHON_TAG, self.end, self.header, self.recipient, self.call_start, self.call_end, *parts

    @property
    def header_template(self) -> str:
        """The text before a call's arguments, with the whitespace that JSON allows."""
        header = re.sub(r"(?<=[{:,]) ?", "\n", self.header).rstrip() if self.header.startswith("{") else self.header
        return self.call_start + header

    @property
    def header_tag(self) -> str:
        """The fixed start of a header, such as `<function=`, if that is a tag and the format has an end marker."""
        tag = re.match(r'[^$\n"]*<[^$\n"]*', self.header_template.removeprefix("$("))
        return tag[0] if tag and self.end else ""

    @property
    def bare_starts(self) -> tuple[str, ...]:
        """The first characters of a call that is the whole answer, in the formats that need no marker for that."""
        if self.is_generic or not self.start:
            return ("{", "[")
        return ("[",) if self.arguments.opening == "(" else ()

    @property
    def allows_list(self) -> bool:
        """Whether brackets may enclose the calls."""
        return self.header.startswith("{") or self.arguments.opening == "("

    def format_header(self, name: str) -> str:
        header = self.call_start + self.header.replace(INDEX, "0")
        return header.replace(NAME, json.dumps(name, ensure_ascii=False)[1:-1])

    def format_call_id(self, call: ToolCall, index: int) -> str:
        """Return the ID under which a call appears in the prompt."""
        return self.call_id.replace(INDEX, str(index)).replace(NAME, call.name) or call.id


class ParsedCall(NamedTuple):
    """A call with decoded arguments. Some models generate call IDs and expect them back in later turns."""

    name: str
    arguments: Any
    call_id: str | None = None


def parse_json_calls(text: str, _schemas: Schemas) -> list[dict[str, Any]]:
    """Parse a sequence of JSON calls, which may be in lists. Raises ValueError or LookupError for anything else."""
    calls = []
    for value in decode_json_objects(text):
        call = _flatten_call(value)
        [name] = {call[key] for key in _NAME_KEYS if key in call}  # Raises unless there is exactly one name.
        argument_candidates = [call[key] for key in _ARGUMENT_KEYS if key in call]
        has_unknown_keys = bool(call.keys() - _CALL_KEYS)  # These could be arguments too.
        if len(argument_candidates) > 1 or has_unknown_keys:
            raise ValueError("the arguments are ambiguous")
        arguments = argument_candidates[0] if argument_candidates else None
        calls.append({"id": call.get("id"), "name": name, "arguments": arguments})
    return calls


def _flatten_call(call: dict[str, Any]) -> dict[str, Any]:
    """Move the fields of a nested call, such as {"id": ..., "function": {"name": ...}}, to the top level."""
    nested: dict[str, Any] = next((call[key] for key in _NAME_KEYS if isinstance(call.get(key), dict)), {})
    outer_fields = {key: value for key, value in call.items() if value is not nested}
    return outer_fields | nested


def _starts_with_json_object(text: str) -> bool:
    """Whether `text` starts with an object, possibly inside a list."""
    return text.lstrip("[ \n").startswith("{")


def _has_complete_match(matcher: PrefixMatcher, text: str) -> bool:
    """Whether `matcher` matches the start of `text`. A partial match, which needs more text, does not count."""
    return isinstance(matcher.match(text), re.Match)


def decode_json_objects(text: str) -> Iterator[dict[str, Any]]:
    """Yield the objects in a text, ignoring the punctuation of lists around them."""
    while text := text.lstrip(" \t\r\n,;[]"):
        value, end = DECODER.raw_decode(text)
        if not isinstance(value, dict):
            raise ValueError("expected an object")
        yield value
        text = text[end:]


class ToolCallParser:
    """Parses the tool calls of one response. `issues` counts those that were not as they should be.

    A call has a start marker such as `<tool_call>`, then a *header* such as `<function=f>`, and then its arguments.
    A *template* is a pattern for such text. `NAME` stands for a tool's name, `KEY` for an argument's name, and `INDEX`
    for the call's number. A line break is optional whitespace, and `$(` and `$)` enclose optional text.
    """

    def __init__(
        self,
        task_id: str,
        tool_format: ToolCallFormat,
        tools: Sequence[Tool],
        *,
        is_constrained: bool = False,
        requires_grammar: bool = False,
        only_offered_tools: bool = False,
        messages: Sequence[ChatMessage] = (),
    ) -> None:
        """Set `is_constrained` if the engine constrains calls with a grammar, and `requires_grammar` if it has to.

        A call may name an unknown tool, unless `requires_grammar` or `only_offered_tools` is set. `messages` are the
        conversation so far.
        """
        self._allows_unknown_tools = not (requires_grammar or only_offered_tools)
        self.format = tool_format
        self.is_constrained = is_constrained
        self.requires_grammar = requires_grammar
        self.start = tool_format.start
        self.end = tool_format.end
        # `call_prefix` is appended to the prompt to force a call.
        if self.start:
            self.call_prefix = self.start
        elif is_constrained:
            self.call_prefix = ""  # The format has no start marker, but the grammar allows nothing other than a call.
        else:
            self.call_prefix = "{"  # Begin the call's JSON object for the model.
        self.tools = {tool.name: tool for tool in tools}
        self.schemas: Schemas = {tool.name: tool.parameters for tool in tools}
        marker = self.start or PYTHON_TAG  # Llama's format needs no start marker, but the model may write this one.
        # Some formats may address the tool before the marker, with a recipient such as ` to=get_weather<|message|>`.
        markers_with_recipient = {tool_format.recipient.replace(NAME, name) + marker for name in self.tools}
        self.start_markers = tuple(sorted({marker, *markers_with_recipient}))
        self.task_id = task_id
        self.issues = Counter[CallIssue]()
        self.n_calls = 0
        self.n_earlier_calls = sum(len(message.calls) for message in messages)
        self._messages = messages

    @cached_property
    def _compact_input(self) -> str:
        return _SPACE_OR_ESCAPE.sub("", collect_input(self._messages))

    @cached_property
    def reader(self) -> CallReader:
        return CallReader(self.format, self.format.header_template, tuple(map(self.escape, self.tools)))

    def escape(self, name: str) -> str:
        """Return the name of a tool or an argument as the format writes it."""
        return json.dumps(name, ensure_ascii=False)[1:-1] if self.format.arguments == JSON_ARGUMENTS else name

    @cached_property
    def _header_templates(self) -> list[str]:
        """The templates that recognize the start of a call, each long enough that prose does not match by chance."""
        syntax = self.format.arguments
        list_bracket = _OPTIONAL_LIST_BRACKET if self.format.allows_list else ""
        header = OPTIONAL_SPACE + list_bracket + self.format.header_template
        if not strip_optional(header).endswith(NAME):
            return [header]
        # The header ends with the tool's name, which any word would match, so add what must follow the name.
        if syntax.opening:  # A bracket directly follows the name, as in `get_weather(`.
            return [header + syntax.opening]
        argument_start, _, _ = syntax.argument.partition(KEY)  # Such as `<arg_key>`.
        call_end = syntax.closing or self.end  # Such as `</tool_call>`, for a call without arguments.
        json_start = "{"
        return [header + OPTIONAL_SPACE + text for text in (argument_start, call_end, json_start)]

    @cached_property
    def _header(self) -> PrefixMatcher:
        return PrefixMatcher(
            [*self._header_templates, *(each.replace('"parameters"', '"arguments"') for each in self._header_templates)]
        )

    @cached_property
    def opener(self) -> PrefixMatcher:
        """Matches the text after a start marker, such as `<tool_call>`, if that text begins a call and is not prose."""
        header = self.format.header_template
        before_name, _, _ = header.partition(NAME)
        if before_name.startswith("{"):  # The call is a JSON object.
            return PrefixMatcher([_JSON_OPENER])
        # Also accept two variations: a plain JSON call, and Mistral's habit of writing an ID after the name.
        name_with_id = f"{OPTIONAL_SPACE}{NAME}[CALL_ID]"
        return PrefixMatcher([*self._list_opener_templates(before_name), *_BARE_JSON_OPENERS, name_with_id])

    def _list_opener_templates(self, before_name: str) -> list[str]:
        """Return short templates that recognize a header, so that a grammar can constrain the call early.

        `before_name` is the header's template up to the tool's name, such as `<function=`.
        """
        is_too_short_to_tell_from_prose = len(before_name) <= 1
        templates = self._header_templates if is_too_short_to_tell_from_prose else [OPTIONAL_SPACE + before_name]
        if INDEX not in before_name:
            return templates
        # Also recognize the header before the call's number, so that the grammar can force the right number.
        before_index, _, _ = before_name.partition(INDEX)
        before_index = before_index.replace("$(", "")  # Cutting `$(<call>INDEX$)` leaves an unclosed `$(<call>`.
        return [*templates, OPTIONAL_SPACE + before_index]

    @cached_property
    def bare_opener(self) -> PrefixMatcher:
        """Matches the start of a response that may be a call without its markers."""
        return PrefixMatcher([*self._header_templates, *_BARE_JSON_OPENERS])

    @cached_property
    def _opener_in_prose(self) -> PrefixMatcher:
        """Matches a header and the start of its arguments. A header alone may be a mention."""
        syntax = self.format.arguments
        list_bracket = _OPTIONAL_LIST_BRACKET if self.format.allows_list else ""
        header = f"\n{list_bracket}{self.format.header_template}\n{syntax.opening}\n"
        before_key, _, _ = syntax.argument.partition(KEY)
        argument_start = before_key.removesuffix("=")  # One token may hold both the `=` and the key.
        continuations = (argument_start, syntax.closing or self.end, '{\n"')
        return PrefixMatcher([*_NAMED_JSON_OPENERS, *(header + text for text in continuations)])

    def match_offered_call(self, text: str) -> bool | Partial:
        """Whether `text` begins a call to an offered tool, without a start marker, in a way that prose would not."""
        match = self._opener_in_prose.match(text)
        if not isinstance(match, re.Match):
            return match or False
        return match["name"] in self.tools

    def measure_copy(self, text: str) -> int:
        """Return the length of the call that begins `text` if a user or a tool wrote it, or else 0.

        The comparison ignores whitespace and escapes, since a tool's result is often JSON. An unfinished call takes the
        whole text.
        """
        if self.end or "{" not in text:
            length = self._measure_section(text)
        else:
            length = find_literal_end(text, text.index("{")) or len(text)
        return length if _SPACE_OR_ESCAPE.sub("", text[:length]) in self._compact_input else 0

    def repeats_own_calls(self, text: str) -> bool:
        """Whether `text` has only calls that the model has made before."""
        calls = self.read_calls(text)
        return bool(calls) and all(is_retry(call.name, call.arguments, self._messages) for call in calls)

    def ends_in_value(self, text: str) -> bool:
        """Whether `text`, a call from its start marker on, ends inside an argument's value."""
        body = self.strip_start(text)
        is_python_dict = body.lstrip("[{ \n").startswith("'")  # Its first key is in single quotes.
        if is_python_dict:
            return ends_in_string(body, PYTHON_QUOTES)
        if _starts_with_json_object(body):
            return ends_in_string(body)
        has_reached_arguments = bool(self.reader.header.search(body) or "{" in body)
        return has_reached_arguments and self.reader.ends_in_value(body)

    def split_sections(self, text: str, fillers: Sequence[str], *, is_complete: bool) -> list[str] | None:
        """Split `text` into sections that each look like tool calls, or return None if it contains anything else.

        Punctuation, end markers such as `</tool_call>`, and the strings in `fillers` are skipped between sections.
        Until the text `is_complete`, a short remainder is ignored, since it may still become the start of a call.
        """
        sections = list[str]()
        filler_patterns = [re.escape(filler) for filler in (self.end, *fillers) if filler]
        separator = re.compile("|".join([r"[\s,;]", *filler_patterns]))
        while text:
            has_start_marker = text.startswith(self.start_markers)
            is_between_calls = bool(sections) and not has_start_marker
            if is_between_calls and (skipped := separator.match(text)):
                text = text[skipped.end() :]
                continue
            # `bare_opener` recognizes a call whose start marker is missing.
            starts_call = has_start_marker or _has_complete_match(self.bare_opener, text)
            if starts_call:
                length = self._measure_section(text)
                sections.append(text[:length])
                text = text[length:]
            else:
                may_become_call = not is_complete and len(text) <= _MAX_OPENER_CHARACTERS
                return sections if may_become_call else None
        return sections

    def _measure_section(self, text: str) -> int:
        """Return the length of the first section: a bare JSON value, or up to the first end marker outside a value."""
        is_bare_json = not text.startswith(self.start_markers) and _starts_with_json_object(text)
        if is_bare_json:
            return find_literal_end(text) or len(text)  # An unfinished value takes the whole text.
        if self.end:
            for end_marker in re.finditer(re.escape(self.end), text):
                if not self.ends_in_value(text[: end_marker.start()]):
                    return end_marker.end()
        return len(text)

    def parse(self, text: str) -> list[ToolCall]:
        """Parse the calls in `text`, which includes the delimiters. Return [] if any call is invalid."""
        calls, is_repaired = self._parse_with_repairs(text)
        return self._accept(calls, is_repaired=is_repaired or not text.endswith(self.end))

    def parse_guided(self, body: str) -> list[ToolCall]:
        """Parse a call that was generated under its grammar. Return [] if it is invalid."""
        calls, _ = self._parse_with_repairs(body)
        grammar_enforces_schema = self.format.arguments == JSON_ARGUMENTS
        with suppress(ValueError, RecursionError):  # The arguments are not a valid JSON object.
            return [self.create_call(*call) for call in calls if grammar_enforces_schema or self._is_allowed(call)]
        return []

    def parse_held(self, sections: Sequence[str], *, may_be_bare: bool) -> list[ToolCall]:
        """Parse the calls that were held back until the response ended. Return [] if any of them may be text.

        A call without its start marker must name an offered tool, and needs its end marker unless it `may_be_bare`.
        """
        calls = []
        is_any_repaired = False
        for section in sections:
            has_start = section.startswith(self.start_markers)
            has_start |= not self.start and _has_complete_match(self._header, section)
            section_calls, is_repaired = self._parse_with_repairs(section, needs_arguments=not has_start)
            if not section_calls or (self.measure_copy(section) and not self.repeats_own_calls(section)):
                return []
            shows_intent = may_be_bare or (bool(self.end) and section.endswith(self.end))
            if not has_start and not (shows_intent and all(call.name in self.tools for call in section_calls)):
                return []
            calls += section_calls
            is_any_repaired |= is_repaired or not has_start
        return self._accept(calls, is_repaired=is_any_repaired)

    def read_calls(self, text: str) -> list[ParsedCall]:
        """Like `parse`, but without counting the calls or serializing their arguments."""
        calls = self._parse_with_repairs(text)[0]
        return calls if all(call.name in self.tools or self._allows_unknown_tools for call in calls) else []

    def create_call(self, name: str, arguments: object, call_id: str | None = None) -> ToolCall:
        """Create the response's next call. Raises ValueError if `arguments` is not a valid JSON object."""
        arguments_json = encode_json(arguments)
        arguments_json.encode("utf-8")  # Only a check: a lone surrogate raises UnicodeEncodeError, a ValueError.
        if not arguments_json.startswith("{"):
            raise ValueError("the arguments are not an object")
        self.n_calls += 1
        return ToolCall(
            id=call_id or derive_call_id(f"{self.task_id} {self.n_calls}"), name=name, arguments=arguments_json
        )

    def _accept(self, parsed: Sequence[ParsedCall], *, is_repaired: bool) -> list[ToolCall]:
        """Convert unconstrained calls to `ToolCall`s and count their issues. Return [] if any of them is invalid."""
        try:
            if not all(map(self._is_allowed, parsed)):
                return []
            calls = [self.create_call(*call) for call in parsed]
        except ValueError, TypeError, RecursionError:
            return []
        self.issues["repaired"] += len(calls) if is_repaired else 0
        self.issues["unknown_tool"] += sum(call.name not in self.tools for call in calls)
        return calls

    def _is_allowed(self, call: ParsedCall) -> bool:
        if (tool := self.tools.get(call.name)) is None:
            return self._allows_unknown_tools
        if has_broken_container(call.arguments, tool.parameters):
            return False
        return not tool.strict or matches_argument_schema(tool, call.arguments)

    def strip_start(self, text: str) -> str:
        return text.removeprefix(max(filter(text.startswith, self.start_markers), key=len, default=""))

    def _parse_with_repairs(self, text: str, *, needs_arguments: bool = False) -> tuple[list[ParsedCall], bool]:
        """Parse `text` as written, or else with each repair in turn. Return the calls, and whether they were repaired.

        Return ([], False) if every attempt fails. With `needs_arguments`, an attempt also fails on JSON that has no
        field for arguments, because an object such as `{"name": "f"}` may be ordinary data.
        """
        body = self.strip_start(text).removesuffix(self.end)
        is_terminated = bool(self.end) and text.endswith(self.end)
        attempts = self._list_parse_attempts(body, is_terminated=is_terminated)
        for attempt, (parse, candidate) in enumerate(attempts):
            with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):  # Try the next way.
                raw_calls = parse(candidate, self.schemas)
                if needs_arguments and any(call["arguments"] is None for call in raw_calls):
                    continue
                calls = list(map(self._to_parsed_call, raw_calls))
                coerced_calls = list(map(self._coerce_arguments, calls))
                is_repaired = attempt > 0 or coerced_calls != calls  # Attempt 0 parses the text as it is.
                return coerced_calls, is_repaired
        return [], False

    def _list_parse_attempts(
        self, body: str, *, is_terminated: bool
    ) -> Iterator[tuple[Callable[[str, Schemas], list[dict[str, Any]]], str]]:
        """Yield (parser, text) pairs to try: the call as written, then each repair that has only one meaning."""
        parse = self.format.parse or self.reader.parse
        yield parse, body
        if self.format.arguments == JSON_ARGUMENTS or _starts_with_json_object(body):
            for repaired in list_json_repairs(body, is_terminated=is_terminated):
                yield parse, repaired
                yield parse_json_calls, repaired  # The model may have written plain JSON instead of its format.
        elif name_then_json := re.fullmatch(rf"\s*({NAME_PATTERN})\s*(\{{.*)", body, re.DOTALL):  # NAME {...}
            name, arguments = name_then_json.groups()
            yield parse_json_calls, f'{{"name": "{name}", "arguments": {arguments}}}'
        elif is_terminated:  # The call was not cut off, so the model may have just omitted a closing tag.
            for repaired in self._list_tag_repairs(body):
                yield parse, repaired

    def _list_tag_repairs(self, body: str) -> Iterator[str]:
        """Yield alternative repairs of a call's `body`, each of which adds one closing tag or bracket."""
        value_end = self.format.arguments.value_end  # Such as `</parameter>`.
        call_end = self.format.arguments.closing  # Such as `</function>`.
        value_end_depends_on_key = KEY in value_end  # As in `</city>`.
        if not value_end or not call_end or value_end_depends_on_key:
            return
        yield body + call_end
        before_call_end, found_call_end, after_call_end = body.rpartition(call_end)
        if found_call_end and not after_call_end.strip():  # The call is closed, but its last value may not be.
            if not self.format.arguments.padding:  # The line break before the call's end is not part of the value.
                before_call_end = before_call_end.removesuffix("\n")
            yield before_call_end + value_end + call_end
        before_key, _, after_key = self.format.arguments.argument.partition(KEY)
        repaired, n_open_tags = re.subn(rf"(?m)^{re.escape(before_key)}[\w-]+$", r"\g<0>>", body)
        tag_ends_line = after_key + self.format.arguments.padding == ">\n"
        if tag_ends_line and n_open_tags == 1:  # A second one could be part of a value.
            yield repaired

    def _to_parsed_call(self, parsed: dict[str, Any]) -> ParsedCall:
        """Validate a call's name, decode arguments that are JSON text, and drop an unusable ID. Raises ValueError."""
        name = parsed["name"]
        # A well-formed name of an unknown tool passes here, because some requests allow calls to unknown tools.
        could_be_tool_name = name in self.tools or re.fullmatch(NAME_PATTERN, name)
        if not could_be_tool_name:
            raise ValueError("not the name of a tool")
        arguments = parsed["arguments"] or {}
        if isinstance(arguments, str):
            arguments = DECODER.decode(arguments)
        call_id = parsed.get("id")
        is_valid_id = isinstance(call_id, str) and len(call_id) <= _MAX_ID_CHARACTERS
        return ParsedCall(name, arguments, call_id if is_valid_id else None)

    def _coerce_arguments(self, call: ParsedCall) -> ParsedCall:
        schema = self.schemas.get(call.name, {})
        return call._replace(arguments=coerce_to_schema(call.arguments, {"type": "object", **schema}, schema))


def collect_input(messages: Sequence[ChatMessage]) -> str:
    """Return the text of the user's and the tools' messages. A model that repeats a call in it is only quoting."""
    return "\0".join(message.content for message in messages if message.role in {"user", "tool"})


def is_retry(name: str, arguments: object, messages: Sequence[ChatMessage]) -> bool:
    """Whether the model has made this call before. It is then no copy, even if an error message or a log quotes it."""
    for message in messages:
        for call in message.calls:
            with suppress(ValueError, RecursionError):
                if call.name == name and DECODER.decode(call.arguments) == arguments:
                    return True
    return False


def derive_call_id(seed: str) -> str:
    """Derive from `seed` a deterministic call ID that every chat template accepts."""
    return hashlib.sha256(seed.encode()).hexdigest()[:CALL_ID_LENGTH]


def to_openai_tools(tools: Sequence[Tool]) -> list[dict[str, Any]]:
    """Convert tools to the OpenAI format that templates and parsers expect."""
    return [
        {
            "type": "function",
            "function": {
                "name": tool.name,
                "description": tool.description,
                "parameters": tool.parameters or {"type": "object", "properties": {}},
            },
        }
        for tool in tools
    ]
