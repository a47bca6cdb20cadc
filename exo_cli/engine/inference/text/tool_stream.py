"""Stream the arguments of a tool call as JSON while the model generates them, in any format.

No format needs an incremental parser. Instead, a *sentinel* character is appended to the incomplete call to mark where
the output stops, followed by the missing closing delimiters. With § as the sentinel, `{"city": "Os` becomes
`{"city": "Os§"}`, which the format's ordinary parser can read. The parsed arguments are serialized as JSON, and the
JSON before the sentinel is a prefix of the final arguments.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

from exo_cli.engine.core.models.tool_syntax import KEY
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import TextDelta
from exo_cli.engine.inference.text.exact_json import DECODER, encode_json
from exo_cli.engine.inference.text.tool_literals import close_literal
from exo_cli.engine.inference.text.tool_parser import ParsedCall, ToolCallParser, derive_call_id
from exo_cli.engine.inference.text.tool_values import coerce_to_schema

_SENTINEL = "\ufdd0"  # a Unicode noncharacter
_HOLD_CHARACTERS = 32
"""The text just before the sentinel may still become a closing tag, or a number or boolean."""
_REPARSE_DIVISOR = 256
"""A call is parsed again once it has grown by this fraction, which keeps the total work linear."""


class CallStreamer:
    """Turns the growing text of a response's calls into a header, `arguments` deltas and the complete call.

    The deltas never form valid JSON, so a client cannot mistake a truncated or malformed call for a complete one.
    A short call is emitted only once it is complete.

    A *section* is the run of calls between the format's start and end markers. The *open call* is the one still being
    generated. A *header* is a `ToolCall` with an ID and a name but no arguments.
    """

    def __init__(self, parser: ToolCallParser) -> None:
        self._parser = parser
        self._header: ToolCall | None = None  # The emitted ID and name of the open call.
        self._sent = ""  # The emitted prefix of its arguments.
        self._n_headers_sent = 0  # Counted over the whole response, to derive unique call IDs.
        self._n_completed_in_section = 0  # The number of complete calls emitted from the current section.
        self._next_parse_text_length = 0  # To save work, `update` does not parse until the text is this long.

    @property
    def has_started(self) -> bool:
        """Whether part of the open call has been emitted."""
        return self._header is not None

    def update(self, text: str) -> Iterator[TextDelta | ToolCall]:
        """Parse `text`, the section so far. Yield newly completed calls, then new arguments of the open call.

        Nothing is yielded until the text parses and the open call has some arguments that are safe to stream.
        """
        if len(text) < self._next_parse_text_length:
            return
        if _SENTINEL in text:  # An appended sentinel would be ambiguous.
            return
        if self._parser.reader.may_have_closed_value(text):  # Only a value that is still open can be streamed.
            return
        # Parsing after every token would take quadratic time, so the text must grow by a fixed fraction between parses.
        self._next_parse_text_length = len(text) + len(text) // _REPARSE_DIVISOR
        try:
            calls = self._parse_incomplete(text.rstrip() + _SENTINEL)
            if len(calls) <= self._n_completed_in_section:  # The parse found no call that is still to be emitted.
                return
            *newly_completed, open_call = calls[self._n_completed_in_section :]
            schema = self._parser.schemas.get(open_call.name, {})
            stable_json = _serialize_stable_prefix(open_call.arguments, schema)
            if not stable_json:
                return
            completed_calls = [self._parser.create_call(*call) for call in newly_completed]
        except ValueError, RecursionError:  # Some arguments are not valid JSON.
            return
        self._n_completed_in_section += len(completed_calls)
        for call in completed_calls:
            yield self._assign_streamed_id(call)  # A call that was partly streamed keeps the ID from its header.
        yield from self._stream_arguments(open_call, stable_json)

    def _stream_arguments(self, call: ParsedCall, stable_json: str) -> Iterator[TextDelta | ToolCall]:
        """Yield what `stable_json` adds to the arguments sent so far, preceded the first time by the call's header."""
        has_grown = len(stable_json) > len(self._sent) and stable_json.startswith(self._sent)
        if not has_grown:
            return
        if self._header is None:
            self._n_headers_sent += 1
            call_id = call.call_id or derive_call_id(f"{self._parser.task_id} header {self._n_headers_sent}")
            self._header = ToolCall(id=call_id, name=call.name, arguments="")
            yield self._header
        delta = stable_json[len(self._sent) :]
        self._sent = stable_json
        yield TextDelta(delta, tokens=0, kind="arguments")

    def finish(self, calls: Sequence[ToolCall]) -> list[ToolCall]:
        """Reset for the next section, and return those of this section's `calls` that were not yet emitted whole."""
        remaining = list(map(self._assign_streamed_id, calls[self._n_completed_in_section :]))
        self._header = None
        self._sent = ""
        self._n_completed_in_section = 0
        self._next_parse_text_length = 0
        return remaining

    def _assign_streamed_id(self, call: ToolCall) -> ToolCall:
        """Give a complete call the ID under which it was streamed, and forget the streamed part.

        A call that contradicts its deltas, as it can by repeating a key, gets a new ID instead.
        """
        header = self._header
        sent = self._sent
        self._header = None
        self._sent = ""
        if header is None:
            return call
        matches_deltas = header.name == call.name and call.arguments.startswith(sent)
        return call.model_copy(update={"id": header.id if matches_deltas else derive_call_id(header.id)})

    def _parse_incomplete(self, text: str) -> list[ParsedCall]:
        """Parse the calls in `text`, which ends with the sentinel, by trying each way to add the closing delimiters.

        Return [] if no completion parses with the sentinel inside the last string of the last call.
        """
        for completion in chain(self._complete_tagged_value(text), self._complete_quoted_value(text)):
            calls = self._parser.read_calls(completion)
            if calls and _SENTINEL in _get_last_string(calls[-1].arguments):
                return calls
        return []

    def _complete_tagged_value(self, text: str) -> Iterator[str]:
        """Yield candidate completions of a call that is cut off between tags, as in `<parameter=city>Os`."""
        syntax = self._parser.format.arguments
        if not syntax.value_end:  # This format does not put values between tags.
            return
        # Omit a closing tag that depends on the argument's name, like `</city>`. The call's closing tag implies it.
        tag_has_name_placeholder = KEY in syntax.value_end
        value_end = "" if tag_has_name_placeholder else syntax.value_end
        yield text + value_end + syntax.closing
        if syntax.escape:  # The text may stop inside an escape such as `<![CDATA[`, which must be closed first.
            _, escape_end = syntax.escape
            yield text + escape_end + value_end + syntax.closing

    def _complete_quoted_value(self, text: str) -> Iterator[str]:
        """Yield candidate completions of a call that is cut off inside a quoted string, as in `{"city": "Os`."""
        format_quotes = self._parser.format.arguments.quotes  # Empty if the format uses only JSON's double quote.
        body = self._parser.strip_start(text)
        for closing_quote in format_quotes or ('"',):  # Any of these quotes may have opened the string.
            yield close_literal(body, quote=closing_quote, quotes=format_quotes)


def _get_last_string(value: Any) -> str:
    while value and isinstance(value, dict | list):
        value = next(reversed(value.values() if isinstance(value, dict) else value))
    return value if isinstance(value, str) else ""


def _serialize_stable_prefix(arguments: Any, schema: Mapping[str, Any]) -> str:
    """Return the prefix of an incomplete call's JSON arguments that further model output cannot change.

    At least `_HOLD_CHARACTERS` before the sentinel are left out, because they may still become a closing tag, a number
    or a boolean. Return "" if there is no sentinel. Raises ValueError if the arguments cannot be encoded as UTF-8 JSON.
    """
    if not isinstance(arguments, dict) or not arguments:
        return ""
    last_key, last_value = next(reversed(arguments.items()))
    properties = schema.get("properties")
    value_schema = properties.get(last_key) if isinstance(properties, dict) else None
    declared_type = value_schema.get("type") if isinstance(value_schema, dict) else None
    if isinstance(last_value, str) and declared_type in ("array", "object"):
        # The parser left an unfinished array or object as text, such as `["a", "b`. Complete that text and decode it.
        with suppress(ValueError):
            decoded = DECODER.decode(close_literal(last_value))
            arguments = {**arguments, last_key: coerce_to_schema(decoded, value_schema, schema)}

    before_sentinel, has_sentinel, _ = encode_json(arguments).partition(_SENTINEL)
    if not has_sentinel:
        return ""
    n_unstable = _count_unstable_characters(_get_last_string(arguments), declared_type)
    return before_sentinel[:-n_unstable].encode().decode()  # The round trip raises a ValueError on a lone surrogate.


def _count_unstable_characters(last_string: str, declared_type: object) -> int:
    """Return how many characters of JSON before the sentinel may still change as the model continues `last_string`.

    The last few characters are always unstable, because they could turn out to be a closing tag, a number or a boolean.
    """
    unfinished, _, _ = last_string.partition(_SENTINEL)
    starts_like_literal = unfinished.lstrip().startswith(("[", "{", "(", '"', "'"))
    if starts_like_literal and declared_type != "string":
        # The whole string is unstable. For example, the text `[1, 2` may later be decoded as a list.
        return _HOLD_CHARACTERS + len(json.dumps(unfinished, ensure_ascii=False))
    return _HOLD_CHARACTERS
