"""Constrain a tool call in its own format, in steps: the tool's name, then one argument at a time.

A grammar is a tuple of parts that match in sequence. A part is literal text, `OneOf` several grammars, or a `Choice`,
which matches any of its `literals` or any JSON value that satisfies its `schema`. `GAP` is a character that stands for
optional whitespace in literal text, so it can be a part by itself or occur inside a longer string.

Arguments may come in any order, because a grammar that fixes the order drops the optional ones that a model writes
late. Only the chosen tool's schema is compiled, so large tool sets are cheap and one bad schema cannot affect other
tools. A string that its format does not escape has no constraint at all.
"""

import copy
import json
import re
from collections import Counter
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
    """One way to write an argument. `GuidedCalls` describes the fields."""

    key: str
    head: str
    value: tuple[Part, ...] = ()
    kind: Literal["constrained", "unconstrained", "temporarily_quoted"] = "constrained"


class GuidedCalls:
    """Follows the text of consecutive tool calls, and supplies the grammar for the next token.

    A call is constrained in *steps*. The first step is the *header*, which names the tool, such as `<function=f>`. Each
    later step is one argument or the call's end. If the schema cannot be split by key, all arguments are one step.

    A *form* is one way to write an argument: a `head` such as `<parameter=city>`, and a grammar for the `value`. The
    form's `kind` is "constrained" by default. An "unconstrained" value is written freely, after its step has ended.
    A "temporarily_quoted" value is generated as JSON to enforce its schema, and then loses its quotes.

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
        self._has_step_per_argument = False
        self._argument_forms: list[_ArgumentForm] = []  # The alternatives for the next argument.
        self._seen_keys = frozenset[str]()
        self._pending_unconstrained_value: tuple[str, int] | None = None  # The key, and the value's start in `text`.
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
        self._check_against_step(text)  # Text that breaks the grammar restarts the step or abandons the constraint.
        while True:
            if self.state == "between":
                self._skip_separator()  # This sets the state to "open" if another call starts.
            if self.state != "open":
                return
            if self._pending_unconstrained_value:
                key, value_start = self._pending_unconstrained_value
                if not self._try_finish_unconstrained_value(key, value_start):
                    return  # The value needs more text.
            elif self._step_checker is None:  # No step is in progress.
                self._start_step()
            elif self._step_checker.is_accepting:  # The text completes the step.
                self.constraint = self._step_checker = None
                yield from self._finish_step()
            else:
                return  # The step needs more text.

    def _try_finish_unconstrained_value(self, key: str, start: int) -> bool:
        """Return whether the value that begins at `start` in `text` has ended. If so, the next step starts after it."""
        value_and_end = self._parser.reader.find_value(self.text, start, key, is_streaming=True)
        if value_and_end is None:
            return False
        _, self._step_start = value_and_end
        self._pending_unconstrained_value = None
        return True

    def _start_step(self) -> None:
        """Set the grammar for the header or the next argument.

        If no grammar can be built, abandon the constraint, so that the rest of the call is generated freely.
        For a strict tool, a compilation error is raised instead.
        """
        try:
            grammar = self._build_header_grammar() if self._tool is None else self._prepare_argument_step(self._tool)
            if grammar is None:
                self.abandon()
                return
            self._set_step_grammar(grammar)
        except EngineError, ImportError:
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
        if self._tool is None:  # No tool has been selected yet, so the step was the header.
            self._finish_header()
        elif not self._has_step_per_argument:  # The step was one JSON object with all arguments.
            object_end = find_literal_end(self.text, self._step_start)
            yield from self._finish_call(object_end or len(self.text))  # If no end is found, try parsing all the text.
        elif call_end := self._parser.reader.closing.match(self.text, self._step_start):  # Such as `</function>`.
            yield from self._finish_call(call_end.end())
        else:
            self._finish_argument()

    def _finish_header(self) -> None:
        """Select the tool that the header names, or abandon the constraint if the header names no offered tool."""
        header = self._parser.reader.header.search(self.text)
        tool_by_written_name = {self._parser.escape(name): tool for name, tool in self._parser.tools.items()}
        if header and header["name"] in tool_by_written_name:
            self._tool = tool_by_written_name[header["name"]]
            self._step_start = header.end()
        else:
            self.abandon()

    def _finish_argument(self) -> None:
        """Record and consume the argument in the finished step, or abandon the constraint if no form matches it."""
        for form in self._argument_forms:
            head_pattern = r"\s*".join(map(re.escape, form.head.split(GAP)))
            if head := re.compile(head_pattern).match(self.text, self._step_start):
                self._seen_keys |= {form.key}  # The head alone identifies the key.
                if self._try_consume_value(form, start=head.end()):
                    return
        self.abandon()

    def _try_consume_value(self, form: _ArgumentForm, start: int) -> bool:
        """Consume the value at `start` in `text`, removing any temporary quotes. Return whether it fits `form`."""
        if form.kind == "unconstrained":  # The model has yet to write this value, so `feed` will wait for its end.
            self._pending_unconstrained_value = form.key, start
            return True
        value_and_end = self._parser.reader.find_value(self.text, start, form.key)
        if value_and_end is None:
            return False
        value, end = value_and_end
        self._step_start = end
        if form.kind == "temporarily_quoted":
            self._unquote_value(form.key, value, start, end)
        return True

    def _unquote_value(self, key: str, json_value: str, start: int, end: int) -> None:
        """If `json_value` is a JSON string, rewrite it in `text` as the raw text that the format expects between tags.

        `text[start:end]` holds the value and its closing tag. So `"Oslo"</parameter>` becomes `Oslo</parameter>`.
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
        while True:
            separator = self._separator_matcher.match(self.text)
            end_marker = self._end_marker_matcher.match(self.text)
            next_call = self._parser.opener.match(self.text)
            if end_marker or next_call or not isinstance(separator, re.Match):  # A tag may begin with `]` too.
                break
            self.text = self.text[separator.end() :]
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
        if self._format.allows_list:
            optional_list_bracket = Choice(literals=(GAP, f"{GAP}[{GAP}"))
            return (optional_list_bracket, any_header)
        is_name_then_json = self._format.header_template.startswith(NAME) and self._argument_syntax == JSON_ARGUMENTS
        if is_name_then_json:  # Such a format has no whitespace after its marker, as in `[TOOL_CALLS]get_weather`.
            return (any_header,)
        return (GAP, any_header)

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

    def _prepare_argument_step(self, tool: Tool) -> tuple[Part, ...] | None:
        """Decide whether each argument gets its own step, and return the grammar of the next step.

        If the schema cannot be split by key, all arguments are one JSON object, and a non-JSON format gives None.
        """
        schema = build_argument_schema(tool)
        properties = split_properties(schema)
        self._has_step_per_argument = properties is not None
        if properties is not None:
            return (self._build_argument_choice(properties, is_strict=bool(tool.strict)),)
        if self._argument_syntax != JSON_ARGUMENTS:
            return None
        # `build_argument_schema` falls back to `ANY_OBJECT` if the tool's schema does not compile. Count those calls.
        is_fallback_schema = schema == ANY_OBJECT and bool(tool.parameters.get("properties"))
        self._parser.issues["unconstrained"] += 1 if is_fallback_schema else 0
        return (GAP, Choice(schema=schema))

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
        string_label, *non_string_labels = self._argument_syntax.type_labels or (_NO_TYPE_LABEL,)
        string_form = self._constrain_tagged_string(self._start_form(key, string_label), schema, is_strict=is_strict)
        if string_form:
            yield string_form
            allows_non_string_values = string_form.kind != "constrained"  # A constrained form is a string enum.
            all_types_share_opening_tag = not non_string_labels
            if allows_non_string_values and all_types_share_opening_tag:
                return  # A second form would add nothing.
        for label in non_string_labels or (_NO_TYPE_LABEL,):
            if json_form := self._constrain_tagged_json(self._start_form(key, label), schema, is_strict=is_strict):
                yield json_form

    def _constrain_tagged_string(self, form: _ArgumentForm, schema: Schema, *, is_strict: bool) -> _ArgumentForm | None:
        """Return `form` completed for a raw string between tags, or None if `schema` allows no string."""
        type_schema_pairs = list_allowed_types(schema, root_schema=schema)
        allows_every_type = not type_schema_pairs
        string_schemas = [subschema for json_type, subschema in type_schema_pairs if json_type == "string"]
        if not string_schemas and not allows_every_type:
            return None
        is_enum = string_schemas and all(subschema.keys() & {"const", "enum"} for subschema in string_schemas)
        if is_enum:
            values = [value for subschema in string_schemas for value in _list_enum_strings(subschema)]
            return self._constrain_tagged_enum(form, values) if values else None
        if is_strict and any(subschema.keys() & _STRING_CONSTRAINTS for subschema in (schema, *string_schemas)):
            # A constraint such as `pattern` or `maxLength` can be enforced only on a JSON string, not on raw text.
            grammar = (GAP, Choice(schema=_dump(schema)), GAP + self._format_closing_tag(form.key))
            return form._replace(value=grammar, kind="temporarily_quoted")
        return form._replace(kind="unconstrained")  # This is the usual case: any text is a valid string.

    def _constrain_tagged_enum(self, form: _ArgumentForm, values: Sequence[str]) -> _ArgumentForm:
        """Return `form` with a grammar for any of the raw strings in `values`, followed by the closing tag."""
        closing_tag = self._format_closing_tag(form.key)
        padding = self._argument_syntax.padding  # Some formats put a line break on each side of a value.
        allowed_paddings = (padding, "") if padding else ("",)  # The model may omit the padding.
        literals = tuple(f"{pad}{value}{pad}{closing_tag}" for value in values for pad in allowed_paddings)
        return form._replace(value=(Choice(literals),))

    def _constrain_tagged_json(self, form: _ArgumentForm, schema: Schema, *, is_strict: bool) -> _ArgumentForm | None:
        """Return `form` completed for a non-string value between tags, or None if the form for strings suffices."""
        syntax = self._argument_syntax
        types = {json_type for json_type, _ in list_allowed_types(schema, root_schema=schema)}
        allows_every_type = not types
        if allows_every_type and syntax.type_labels:  # A number needs its own opening tag, with `type="number"`.
            return form._replace(kind="unconstrained")
        if allows_every_type or types == {"string"}:
            return None
        # Some formats write lists and objects as nested XML elements or in Python syntax, which a JSON grammar forbids.
        has_nested_elements = KEY in syntax.value_end  # Tags are named after their keys, as in `<city>Oslo</city>`.
        prefers_non_json = bool(types & _CONTAINERS) and (has_nested_elements or syntax.has_python_values)
        # If the schema also allows strings, any unconstrained text would pass as a string, even one outside an enum.
        must_force_json = is_strict or "string" in types
        if prefers_non_json and not must_force_json:
            return form._replace(kind="unconstrained")
        return form._replace(value=_build_non_string_grammar(schema, types, self._format_closing_tag(form.key)))

    def _constrain_literal(self, form: _ArgumentForm, schema: Schema, *, is_strict: bool) -> _ArgumentForm:
        """Return `form` completed for a value that is written as a literal, as in Python's `f(city='Oslo', days=3)`.

        A schema can be enforced only on JSON. So a value is generated as JSON if a strict tool requires that, or if the
        value is a number, boolean or null. Other values keep the format's own syntax, and are unconstrained.
        """
        type_schema_pairs = list_allowed_types(schema, root_schema=schema)
        types = {json_type for json_type, _ in type_schema_pairs}
        has_constraints = any(each.keys() & _STRING_CONSTRAINTS for _, each in type_schema_pairs) or "allOf" in schema
        accepts_any_string = types == {"string"} and not (is_strict and has_constraints)
        if accepts_any_string:  # Force only the opening quote, which makes the value a string.
            opening_quote = Choice(literals=self._argument_syntax.quotes)
            return form._replace(value=(GAP, opening_quote), kind="unconstrained")
        is_number_boolean_or_null = types and types.isdisjoint({"string", *_CONTAINERS})
        if is_strict or is_number_boolean_or_null:
            python_constants = _list_python_constants(schema)  # `True`, `False` or `None`, if the schema allows them.
            return form._replace(value=(GAP, Choice(literals=python_constants, schema=_dump(schema))))
        return form._replace(kind="unconstrained")


class HeldCallGuide(GuidedCalls):
    """Supplies the grammar for a call that is held back, because it may yet turn out to be text.

    It only constrains: the held text is parsed, validated and counted when the response ends. So it works on a copy of
    the parser, and uses no form that would have to be rewritten.
    """

    def __init__(self, parser: ToolCallParser, index: int, text_markers: Sequence[str]) -> None:
        """Follow the held call with this `index`."""
        parser = copy.copy(parser)
        parser.issues = Counter()
        parser.requires_grammar = False
        parser.n_calls += index
        super().__init__(parser, parser.start, None, text_markers)
        self.index = index
        self._n_characters = 0

    def follow(self, call_text: str) -> None:
        """Advance to the end of `call_text`, the whole call so far."""
        body = self._parser.strip_start(call_text)
        list(self.feed(body[self._n_characters :]))
        self._n_characters = len(body)

    def _constrain_tagged_string(self, form: _ArgumentForm, schema: Schema, *, is_strict: bool) -> _ArgumentForm | None:
        return super()._constrain_tagged_string(form, schema, is_strict=False)


def _build_non_string_grammar(schema: Schema, types: set[str], closing_tag: str) -> tuple[Part, ...]:
    """Return the grammar for any value of `schema` except a string, followed by `closing_tag`.

    `types` are the JSON types that the schema allows. Python's `True`, `False` and `None` are accepted as well as JSON.
    """
    non_string_types = types - {"string"}
    if non_string_types == {"null"}:  # Null is a single value, so its two spellings can replace the JSON schema.
        return (Choice(literals=(f"{GAP}null{GAP}{closing_tag}", f"{GAP}None{GAP}{closing_tag}")),)
    non_string_schema = schema
    if "string" in types:
        non_string_schema = schema | {"allOf": [*schema.get("allOf", ()), {"type": sorted(non_string_types)}]}
    value = Choice(literals=_list_python_constants(schema), schema=_dump(non_string_schema))
    return (GAP, value, GAP + closing_tag)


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
