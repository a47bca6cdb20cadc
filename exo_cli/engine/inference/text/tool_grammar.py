"""Constrain a tool call in its own format, in steps: the tool's name, then one argument at a time. The grammar of a
step is a tuple of parts. A part is literal text, `GAP` (optional whitespace), `OneOf` several such tuples, or a
`Choice`, which matches any of its `literals` or any JSON value that satisfies its `schema`.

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
_STRING_CONSTRAINTS = frozenset({"allOf", "const", "enum", "format", "maxLength", "minLength", "pattern"})
_CONTAINERS = frozenset({"array", "object"})
_PYTHON_CONSTANTS = {"boolean": ("True", "False"), "null": ("None",)}
"""Many templates print values with Python's `str`."""
_TEXT_BETWEEN_CALLS = ("}", "]", ",", ";", f'"id"\n:\n"{INDEX}"')
"""The templates of JSON punctuation, and of a call ID that follows the arguments."""
_NO_TYPE_LABEL = ""

_State = Literal["open", "between", "abandoned", "ended", "left"]


def requires_tool_grammar(params: ChatParams) -> bool:
    """Whether a request has strict tools, or tools together with a JSON schema."""
    return any(tool.strict or params.json_schema is not None for tool in params.enabled_tools)


def validate_strict_tools(tools: Sequence[Tool]) -> None:
    """Raise EngineError if the schema of a strict tool cannot be enforced."""
    for tool in tools:
        if tool.strict:
            build_argument_schema(tool)


class _ArgumentForm(NamedTuple):
    """One way to write an argument: `head` is the text before its value, and `value` is the grammar of that value.

    For an `unconstrained` value, the grammar covers at most the opening quote. A `temporarily_quoted` value is
    generated as a JSON string, since a pattern or length limit cannot be enforced on text without delimiters.
    """

    key: str
    head: str
    value: tuple[Part, ...] = ()
    kind: Literal["constrained", "unconstrained", "temporarily_quoted"] = "constrained"


class GuidedCalls:
    """Follows the text of consecutive tool calls, and supplies the grammar for the next token. The first step of a call
    is its header, which names the tool, such as `<function=f>`. Each later step is one argument. An argument *form* is
    one way to write an argument: a `head` such as `<parameter=city>`, and a grammar for the `value` after the head.

    Text can break a grammar only if no engine enforced it, as in the token that opened the call. The call then goes
    on unconstrained ("abandoned"), or that text is discarded if the request requires a grammar.

    Attributes:
        text: The open call, without `marker`.
        state: "open" within a call, and "between" calls. In the other states, the output parser takes over `text`:
            an unconstrained call if "abandoned", what follows the end marker if "ended", or what follows a call that
            lacks its end marker if "left".
    """

    def __init__(self, parser: ToolCallParser, marker: str, tool: Tool | None, text_markers: Sequence[str]) -> None:
        """Start to follow a call after its start `marker`, such as `<tool_call>`.

        `tool` is given if the marker already names the tool, so that the arguments come next. `text_markers` are other
        special tokens, such as `<think>`, that the model may quote inside a string value.
        """
        self._quotable_markers = tuple(filter(None, (parser.start, parser.end, *text_markers)))
        self._parser = parser
        self._format = parser.format
        self._argument_syntax = parser.format.arguments
        self.marker = marker
        self.text = ""
        self.state: _State = "open"
        self.constraint: Step | None = None  # The current step's grammar, for the engine to mask tokens with.
        self._step_checker: TextChecker | None = None  # The same grammar, for checking the generated text here.
        self._tool = tool
        self._step_start = 0  # Where the current step starts in `text`.
        self._properties: Properties | None = None
        self._argument_forms: list[_ArgumentForm] = []  # The alternatives for the next argument.
        self._seen_keys = frozenset[str]()
        self._open_unconstrained_value: tuple[str, int] | None = None  # The value's key, and its start in `text`.
        self._separator_matcher = _create_matcher_after_whitespace(*_TEXT_BETWEEN_CALLS, self._format.call_end)
        self._end_marker_matcher = _create_matcher_after_whitespace(parser.end)

    @property
    def step_text(self) -> str:
        """The output that `constraint` has covered so far, including its prefix."""
        return self.text[self._step_start :]

    @property
    def preview(self) -> str | None:
        """The open call's text for streaming, or None if no call is open or the text may still be rewritten."""
        if self.state != "open":
            return None
        is_step_in_progress = self._step_checker is not None
        # Some strings are generated in JSON quotes, which are removed from the text when their step ends.
        if is_step_in_progress and any(form.kind == "temporarily_quoted" for form in self._argument_forms):
            return None
        return self.marker + self.text

    def allows(self, text: str) -> bool:
        """Whether `constraint` allows `text` next."""
        return self._step_checker is None or self._step_checker.allows(text)

    def abandon(self) -> None:
        """Give up the constraint on the open call."""
        self.state = "abandoned"
        self.constraint = None
        self._step_checker = None
        self._parser.issues["unconstrained"] += 1

    def feed(self, text: str) -> Iterator[ToolCall]:
        """Consume output, advance through the steps that it completes, and yield each finished call.

        Raises EngineError if the grammar of a strict tool cannot be compiled.
        """
        self.text += text
        self._check_against_step(text)
        while True:  # Advance until more text is needed, or until no call is open.
            if self.state == "between":
                self._skip_separator()  # This sets the state to "open" if another call starts.
            if self.state != "open":
                return
            if self._open_unconstrained_value:
                has_value_ended = self._try_finish_unconstrained_value(*self._open_unconstrained_value)
                if not has_value_ended:
                    return
            elif self._step_checker is None:  # No step is in progress.
                self._start_step()
            elif self._step_checker.is_accepting:  # The text completes the step.
                self.constraint = self._step_checker = None
                yield from self._finish_step()
            else:
                return

    def _try_finish_unconstrained_value(self, key: str, start: int) -> bool:
        """Return whether the value that begins at `start` in `text` has ended. If so, the next step starts after it."""
        value_and_end = self._parser.reader.find_value(self.text, start, key, is_streaming=True)
        if value_and_end is None:
            return False
        _, self._step_start = value_and_end
        self._open_unconstrained_value = None
        return True

    def _start_step(self) -> None:
        """Set the grammar for the header or the next argument.

        If no grammar can be built, abandon the constraint, so that the rest of the call is generated freely.
        For a strict tool, a compilation error is raised instead.
        """
        try:
            grammar = self._build_header_grammar() if self._tool is None else self._build_argument_grammar(self._tool)
            if grammar is None:
                self.abandon()
                return
            self._set_step_grammar(grammar)
        except (EngineError, ImportError):
            if self._tool and self._tool.strict:
                raise
            self.abandon()
            return
        # The model may already have written the start of this step, for example in the token that ended the last step.
        self._check_against_step(self.step_text)

    def _set_step_grammar(self, grammar: tuple[Part, ...]) -> None:
        """Use `grammar` for the current step. `step_text`, the step's output so far, is not checked here."""
        self._step_checker = TextChecker(Step(grammar))  # This checks text from the beginning of the step.
        # The engine uses `constraint` to mask future tokens, so it has to resume after the output so far.
        self.constraint = Step(grammar, prefix=self.step_text, markers=self._quotable_markers)

    def _check_against_step(self, new_text: str) -> None:
        """Advance the current step's checker over `new_text`, and recover if the step's grammar forbids that text.

        If the request requires a grammar, the step is restarted. Otherwise the rest of the call is generated freely.
        """
        if self.constraint is None or self._step_checker is None:  # Both are set only while a step is in progress.
            return
        if self._step_checker.accept(new_text):
            return
        if self._parser.requires_grammar:
            self.text = self.text[: self._step_start]  # Discard all text of this step.
            self._set_step_grammar(self.constraint.parts)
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
                self._step_start = header.end()
            else:
                self.abandon()
        elif self._properties is None:  # The step was all arguments, as one JSON object.
            yield from self._finish_call(find_literal_end(text, self._step_start) or len(text))
        elif closing := reader.closing.match(text, self._step_start):
            yield from self._finish_call(closing.end())
        else:
            self._finish_argument()

    def _finish_argument(self) -> None:
        """Find the argument that the model wrote in the finished step, record its key, and move past its value.

        An unconstrained value is not part of the step, so only its start is recorded. If the text cannot be read as
        any of the argument forms, abandon the constraint on the call.
        """
        for form in self._argument_forms:
            head_pattern = r"\s*".join(map(re.escape, form.head.split(GAP)))
            head = re.compile(head_pattern).match(self.text, self._step_start)
            if not head:
                continue
            self._seen_keys |= {form.key}
            value_start = head.end()
            if form.kind == "unconstrained":
                self._open_unconstrained_value = form.key, value_start
                return
            value_and_end = self._parser.reader.find_value(self.text, value_start, form.key)
            if value_and_end is None:  # The value is incomplete when read in this form, so try the other forms.
                continue
            value, value_end = value_and_end
            self._step_start = value_end
            if form.kind == "temporarily_quoted":  # A string was generated as JSON, but the format expects raw text.
                self._unquote_value(form.key, value, start=value_start, end=value_end)
            return
        self.abandon()

    def _unquote_value(self, key: str, json_value: str, start: int, end: int) -> None:
        """If `json_value` is a JSON string, rewrite it in `text` as the raw text that the format expects between tags.

        The string was generated as JSON only so that a grammar could enforce its schema. `text[start:end]` holds the
        value and its closing tag. For example, `"Oslo"</parameter>` becomes `Oslo</parameter>`.
        """
        decoded = json.loads(json_value)
        if isinstance(decoded, str):
            padding = self._argument_syntax.padding  # Some formats put a line break on each side of a value.
            replacement = padding + decoded + padding + self._format_closing_tag(key)
            self.text = self.text[:start] + replacement + self.text[end:]
            self._step_start = start + len(replacement)

    def _finish_call(self, end: int) -> Iterator[ToolCall]:
        """Parse and yield the call in `text[:end]`, and reset for the next. Abandon a call that does not parse."""
        call = self.text[:end]
        # In a call like `{"name": "f", "arguments": {}}`, the last step ends with the arguments, before the last brace.
        outer_brace = "}" if self._format.header.startswith("{") else ""
        calls = self._parser.parse_guided(self.marker + call + outer_brace)
        if not calls:
            self.abandon()
            return
        if self._argument_syntax.closing:  # The call ended with a delimiter such as `</function>` or `}`.
            self.state = "between"  # Another call may follow.
        else:  # The format has no such delimiter, so the call includes the end marker, such as `</tool_call>`.
            self.state = "ended"
        self.text = self.text[end:]
        self._step_start = 0
        self._tool = None
        self._seen_keys = frozenset()
        self._argument_forms = []
        yield from calls

    def _skip_separator(self) -> None:
        """Skip the punctuation after a call, and set `state` according to what comes next.

        The state stays "between" (two calls) while the text is too short to tell.
        """
        # Each matcher returns a `re.Match`, None, or `Partial.MATCH` if more text could complete a match.
        separator = self._separator_matcher.match(self.text)
        while isinstance(separator, re.Match):
            self.text = self.text[separator.end() :]
            separator = self._separator_matcher.match(self.text)
        end_marker = self._end_marker_matcher.match(self.text)
        next_call = self._parser.opener.match(self.text)
        has_partial_match = Partial.MATCH in (separator, end_marker, next_call)
        may_match_later = has_partial_match and len(self.text) <= _MAX_SEPARATOR_CHARACTERS
        if isinstance(end_marker, re.Match):  # The model ended its calls properly, as with `</tool_call>`.
            self.state = "ended"
            self.text = self.text[end_marker.end() :]
        elif isinstance(next_call, re.Match):  # The matched text is kept, because it is part of the next call's header.
            self.state = "open"
            self.marker = self._parser.start
        elif not may_match_later:  # The model moved on to other text without writing the end marker.
            self.state = "left"

    def _build_header_grammar(self) -> tuple[Part, ...]:
        """Return the grammar for the text from a call's start marker up to the start of its arguments."""
        any_header = self._build_header_choice()
        if self._format.allows_list:  # The calls may be in a list.
            opening_bracket = GAP + "[" + GAP
            return Choice(literals=(GAP, opening_bracket)), any_header
        starts_with_tool_name = self._format.header_template.startswith(NAME)
        if starts_with_tool_name and self._argument_syntax == JSON_ARGUMENTS:
            return (any_header,)  # These formats put no whitespace after the marker, as in `[TOOL_CALLS]get_weather`.
        return GAP, any_header

    def _build_header_choice(self) -> OneOf:
        """Return the grammar for the header of any offered tool, followed by an argument's start or the call's end.

        Only a tool without required arguments may end its call right away, so such tools get a separate branch.
        """
        parser = self._parser
        # Some headers have a placeholder for the call's number.
        call_numbers = {
            INDEX: str(parser.n_earlier_calls + parser.n_calls),  # Counts from 0 across the conversation.
            POSITION: str(parser.n_calls + 1),  # Counts from 1 within this response.
        }
        headers_by_may_end: dict[bool, list[str]] = {False: [], True: []}
        for tool in parser.tools.values():
            header = to_literal(self._format.header_template, {NAME: parser.escape(tool.name), **call_numbers})
            may_end = not tool.parameters.get("required")
            headers_by_may_end[may_end].append(header)
        branches: list[tuple[Part, ...]] = []
        for may_end, headers in headers_by_may_end.items():
            if headers:
                continuation = self._build_continuation(is_after_header=True, allows_argument=True, allows_end=may_end)
                branches.append((Choice(literals=tuple(headers)), continuation))
        return OneOf(tuple(branches))

    def _build_continuation(self, *, is_after_header: bool, allows_argument: bool, allows_end: bool) -> Choice:
        """Return the texts that may follow a header or a value: the start of an argument, the call's end, or both."""
        literals = []
        if allows_argument:
            # `KEY` is the placeholder for the argument's name in a template such as `<parameter=KEY>`.
            template_before_key, _, _ = self._argument_syntax.argument.partition(KEY)
            text_before_key = to_literal(template_before_key, values={})  # There are no placeholders left to fill in.
            argument_start = self._format_separator(is_first=is_after_header) + text_before_key
            literals.append(argument_start.rstrip(GAP))  # The next step's grammar covers any trailing whitespace.
        if allows_end:
            literals.append(self._format_call_end(is_first=is_after_header))
        return Choice(literals=tuple(literals))

    def _format_separator(self, *, is_first: bool) -> str:
        return GAP + (self._argument_syntax.opening if is_first else self._argument_syntax.separator) + GAP

    def _format_call_end(self, *, is_first: bool) -> str:
        call_end = self._argument_syntax.closing or self._format.end
        return (self._format_separator(is_first=True) if is_first else GAP) + call_end

    def _format_closing_tag(self, key: str) -> str:
        return self._argument_syntax.value_end.rstrip("\n").replace(KEY, key)

    def _build_argument_grammar(self, tool: Tool) -> tuple[Part, ...] | None:
        """Return the grammar for the next argument or the call's end, or None if the format cannot express it.

        This also sets `_properties`, and counts the call as unconstrained if the tool's schema cannot be enforced.
        """
        schema = build_argument_schema(tool)  # This falls back to `ANY_OBJECT` for a schema that does not compile.
        self._properties = split_properties(schema)
        if self._properties is not None:
            return (self._build_argument_choice(self._properties, is_strict=bool(tool.strict)),)
        # The schema cannot be split by key, so constrain all arguments as one object, which only JSON formats can do.
        if self._argument_syntax != JSON_ARGUMENTS:
            return None
        ignores_declared_properties = schema == ANY_OBJECT and bool(tool.parameters.get("properties"))
        self._parser.issues["unconstrained"] += int(ignores_declared_properties)
        return GAP, Choice(schema=schema)

    def _build_argument_choice(self, properties: Properties, *, is_strict: bool) -> OneOf:
        """Return a grammar for any one argument that is not yet written, or for the call's end if that is allowed.

        This also sets `_argument_forms`. A key can have several forms, such as one for strings and one for numbers.
        """
        remaining_keys = [key for key in properties.schemas if key not in self._seen_keys]
        missing_required = properties.required - self._seen_keys
        self._argument_forms = [
            form
            for key in remaining_keys
            for form in self._list_forms(key, properties.schemas[key], is_strict=is_strict)
        ]
        branches: list[tuple[Part, ...]] = []
        if not missing_required:
            branches.append((self._format_call_end(is_first=not self._seen_keys),))
        for form in self._argument_forms:
            if form.kind == "unconstrained":  # The step ends where the value starts, and the model then writes freely.
                branches.append((form.head, *form.value))
                continue
            # The step also covers the text after the value: the start of another argument, or the call's end.
            may_end = missing_required <= {form.key}  # No other required argument is missing.
            has_more = any(other.key != form.key for other in self._argument_forms)
            continuation = self._build_continuation(is_after_header=False, allows_argument=has_more, allows_end=may_end)
            branches.append((form.head, *form.value, continuation))
        return OneOf(tuple(branches))

    def _list_forms(self, key: str, schema: Schema, *, is_strict: bool) -> Iterator[_ArgumentForm]:
        """Yield the ways in which the format can write the argument `key`: as JSON, between tags, or as a literal."""
        if self._argument_syntax == JSON_ARGUMENTS:  # "city": "Oslo"
            yield self._start_form(key)._replace(value=(GAP, Choice(schema=_dump(schema))))
        elif self._argument_syntax.value_end:  # A closing tag ends each value: <parameter=city>Oslo</parameter>
            yield from self._list_tagged_forms(key, schema, is_strict=is_strict)
        else:  # city='Oslo'
            yield self._constrain_literal(self._start_form(key), schema, is_strict=is_strict)

    def _start_form(self, key: str, type_label: str = _NO_TYPE_LABEL) -> _ArgumentForm:
        """Return a form that has its head, but no grammar for its value yet."""
        argument = to_literal(self._argument_syntax.argument, {KEY: self._parser.escape(key), TYPE: type_label})
        return _ArgumentForm(key, head=self._format_separator(is_first=not self._seen_keys) + argument)

    def _list_tagged_forms(self, key: str, schema: Schema, *, is_strict: bool) -> Iterator[_ArgumentForm]:
        """Yield the ways to write an argument between tags, where a string is raw text and any other value is JSON."""
        # In some formats, the opening tag has a type label, as in `type="number"`. The first label is for strings.
        labels = self._argument_syntax.type_labels
        string_label = labels[0] if labels else _NO_TYPE_LABEL
        non_string_labels = labels[1:]
        string_form = self._constrain_tagged_string(self._start_form(key, string_label), schema, is_strict=is_strict)
        if string_form:
            yield string_form
            # An unconstrained value may be any text, and a quoted value may be any JSON that the schema allows.
            accepts_non_strings = string_form.kind in {"unconstrained", "temporarily_quoted"}
            if accepts_non_strings and not non_string_labels:
                return
        for label in non_string_labels or (_NO_TYPE_LABEL,):
            if json_form := self._constrain_tagged_json(self._start_form(key, label), schema, is_strict=is_strict):
                yield json_form

    def _constrain_tagged_string(self, form: _ArgumentForm, schema: Schema, *, is_strict: bool) -> _ArgumentForm | None:
        """Return `form` with the grammar of a raw string between tags, or None if the schema allows no string."""
        types = list_allowed_types(schema, root_schema=schema)  # This is empty if the schema allows every type.
        closing_tag = self._format_closing_tag(form.key)
        string_schemas = [subschema for json_type, subschema in types if json_type == "string"]
        if types and not string_schemas:
            return None
        is_enum = string_schemas and all(subschema.keys() & {"const", "enum"} for subschema in string_schemas)
        if is_enum:
            values = [value for subschema in string_schemas for value in _list_enum_strings(subschema)]
            if not values:
                return None
            # Some formats pad a value with a line break on each side, which the model may omit.
            paddings = dict.fromkeys((self._argument_syntax.padding, ""))
            literals = tuple(f"{padding}{value}{padding}{closing_tag}" for value in values for padding in paddings)
            return form._replace(value=(Choice(literals),))
        if is_strict and any(subschema.keys() & _STRING_CONSTRAINTS for subschema in (schema, *string_schemas)):
            # A constraint such as `pattern` or `maxLength` can be enforced only on a JSON string, not on raw text.
            # So the value is generated as JSON, and its quotes are removed afterwards.
            json_value = Choice(schema=_dump(schema))
            return form._replace(value=(GAP, json_value, GAP + closing_tag), kind="temporarily_quoted")
        return form._replace(kind="unconstrained")

    def _constrain_tagged_json(self, form: _ArgumentForm, schema: Schema, *, is_strict: bool) -> _ArgumentForm | None:
        """Return `form` completed for a non-string value between tags.

        Strings have a separate form. Return None if that string form is the only form that the argument needs.
        """
        syntax = self._argument_syntax
        types = {json_type for json_type, _ in list_allowed_types(schema, root_schema=schema)}
        if not types:  # The schema allows every type, so the string form already accepts any text.
            tag_declares_type = bool(syntax.type_labels)  # If so, a number needs its own tag, with `type="number"`.
            return form._replace(kind="unconstrained") if tag_declares_type else None
        if types == {"string"}:
            return None
        # Some formats write lists and objects as nested XML elements, or as Python prints them, instead of as JSON.
        has_nested_elements = KEY in syntax.value_end  # Tags are named after their keys, as in `<city>Oslo</city>`.
        has_non_json_containers = has_nested_elements or syntax.has_python_values
        # An unconstrained value could violate a strict schema, or bypass the string form's list of allowed strings.
        needs_grammar = is_strict or "string" in types
        if types & _CONTAINERS and has_non_json_containers and not needs_grammar:
            return form._replace(kind="unconstrained")
        return form._replace(value=_build_non_string_grammar(schema, types, self._format_closing_tag(form.key)))

    def _constrain_literal(self, form: _ArgumentForm, schema: Schema, *, is_strict: bool) -> _ArgumentForm:
        """Return `form` completed for a value that is written as a literal, as in Python's `f(city='Oslo', days=3)`.

        The parser of these formats also reads JSON, so a value that needs a grammar is generated as JSON.
        """
        types = list_allowed_types(schema, root_schema=schema)
        type_names = {json_type for json_type, _ in types}
        has_constraints = any(subschema.keys() & _STRING_CONSTRAINTS for _, subschema in types) or "allOf" in schema
        must_enforce_constraints = is_strict and has_constraints
        if type_names == {"string"} and not must_enforce_constraints:
            opening_quote = Choice(literals=self._argument_syntax.quotes)
            return form._replace(value=(GAP, opening_quote), kind="unconstrained")  # Only the quote is forced.
        is_number_or_constant = type_names and type_names.isdisjoint({"string", *_CONTAINERS})
        if is_strict or is_number_or_constant:
            python_constants = _list_python_constants(schema)  # `True`, `False` or `None`, if the schema allows them.
            return form._replace(value=(GAP, Choice(literals=python_constants, schema=_dump(schema))))
        return form._replace(kind="unconstrained")


def _build_non_string_grammar(schema: Schema, types: set[str], closing_tag: str) -> tuple[Part, ...]:
    """Return the grammar for any value of `schema` except a string, followed by `closing_tag`.

    `types` are the JSON types that the schema allows. Python's `True`, `False` and `None` are accepted as well as JSON.
    """
    non_string_types = types - {"string"}
    if non_string_types == {"null"}:
        return (Choice(literals=(f"{GAP}null{GAP}{closing_tag}", f"{GAP}None{GAP}{closing_tag}")),)
    non_string_schema = schema
    if "string" in types:
        non_string_schema = schema | {"allOf": [*schema.get("allOf", ()), {"type": sorted(non_string_types)}]}
    value = Choice(literals=_list_python_constants(schema), schema=_dump(non_string_schema))
    return GAP, value, GAP + closing_tag


def _create_matcher_after_whitespace(*templates: str) -> PrefixMatcher:
    """Return a matcher for optional whitespace followed by any of `templates`. Empty templates are ignored."""
    optional_whitespace = "\n"  # This is how the template syntax of `PrefixMatcher` writes it.
    return PrefixMatcher(optional_whitespace + template for template in templates if template)


def _list_enum_strings(schema: Mapping[str, Any]) -> list[str]:
    options = [schema["const"]] if "const" in schema else schema["enum"]
    return [option for option in options if isinstance(option, str)]


def _list_python_constants(schema: Schema) -> tuple[str, ...]:
    types = (name for name, each in list_allowed_types(schema, schema) if not each.keys() & {"const", "enum"})
    return tuple(constant for name in dict.fromkeys(types) for constant in _PYTHON_CONSTANTS.get(name, ()))


def _dump(schema: Schema) -> str:
    return json.dumps(schema, ensure_ascii=False)
