"""Stream the arguments of a tool call as JSON while the model generates them, in any format.

No format needs an incremental parser. A cursor character and the closing delimiters are appended to the incomplete
call, and the format's own parser reads that. The JSON before the cursor is a prefix of the final arguments.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from exo_cli.engine.core.models.tool_syntax import KEY
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import TextDelta
from exo_cli.engine.inference.text.exact_json import DECODER, encode_json
from exo_cli.engine.inference.text.tool_literals import close_literal
from exo_cli.engine.inference.text.tool_parser import ParsedCall, ToolCallParser, derive_call_id
from exo_cli.engine.inference.text.tool_values import coerce_to_schema

_CURSOR = "\ufdd0"  # a Unicode noncharacter
_HOLD_CHARACTERS = 32
"""The text just before the cursor may still become a closing tag, or a number or boolean."""
_REPARSE_DIVISOR = 256
"""A call is parsed again once it has grown by this fraction, which keeps the total work linear."""


class CallStreamer:
    """Turns the growing text of a response's calls into a header, `arguments` deltas and the complete call.

    The deltas never form valid JSON, so a client cannot mistake a truncated or malformed call for a complete one.
    A short call is emitted only once it is complete.
    """

    def __init__(self, parser: ToolCallParser) -> None:
        self._parser = parser
        self._header: ToolCall | None = None  # The emitted ID and name of the open call.
        self._sent = ""  # The emitted prefix of its arguments.
        self._n_headers = 0
        self._n_completed = 0  # The calls of this section that were emitted whole.
        self._reparse_at_length = 0

    @property
    def has_started(self) -> bool:
        """Whether part of the open call has been emitted."""
        return self._header is not None

    def update(self, text: str) -> Iterator[TextDelta | ToolCall]:
        """Parse `text`, the calls generated so far, and yield newly completed calls and new arguments of the last."""
        if len(text) < self._reparse_at_length:
            return
        if _CURSOR in text or self._parser.reader.may_have_closed_value(text):  # The cursor's place would be unclear.
            return
        self._reparse_at_length = len(text) + len(text) // _REPARSE_DIVISOR
        try:
            *earlier_calls, open_call = self._parse_incomplete(text.rstrip() + _CURSOR)
            schema = self._parser.schemas.get(open_call.name, {})
            stable_json = _serialize_stable_prefix(open_call.arguments, schema)
            if not stable_json:  # Earlier calls also wait until the open one has something to stream.
                return
            completed = [self._parser.create_call(*call) for call in earlier_calls[self._n_completed :]]
        except (ValueError, RecursionError):  # The text does not parse yet, or has no call to unpack.
            return
        self._n_completed += len(completed)
        yield from map(self._assign_streamed_id, completed)
        if len(earlier_calls) == self._n_completed:  # Otherwise this parse found fewer calls than were emitted.
            yield from self._stream_arguments(open_call, stable_json)

    def _stream_arguments(self, call: ParsedCall, stable_json: str) -> Iterator[TextDelta | ToolCall]:
        """Yield what `stable_json` adds to the arguments sent so far, preceded the first time by the call's header."""
        has_grown = len(stable_json) > len(self._sent) and stable_json.startswith(self._sent)
        if not has_grown:
            return
        if self._header is None:
            self._n_headers += 1
            call_id = call.call_id or derive_call_id(f"{self._parser.task_id} header {self._n_headers}")
            self._header = ToolCall(id=call_id, name=call.name, arguments="")
            yield self._header
        delta = stable_json[len(self._sent) :]
        self._sent = stable_json
        yield TextDelta(delta, tokens=0, kind="arguments")

    def finish(self, calls: Sequence[ToolCall]) -> list[ToolCall]:
        """Reset for the next section, and return those of this section's `calls` that were not yet emitted whole."""
        remaining = list(map(self._assign_streamed_id, calls[self._n_completed :]))
        self._header = None
        self._sent = ""
        self._n_completed = 0
        self._reparse_at_length = 0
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
        """Parse text that ends with the cursor. Return [] unless the cursor is in a string of the last call."""
        for closed in self._close(text):
            calls = self._parser.read_calls(closed)
            if calls and _CURSOR in _get_last_string(calls[-1].arguments):
                return calls
        return []

    def _close(self, text: str) -> Iterator[str]:
        """Yield `text`, which ends inside a string, with each sequence of delimiters that could complete its call."""
        syntax = self._parser.format.arguments
        if syntax.value_end:  # Values are between tags.
            # An element that is named after its key is closed by the end of the call.
            value_end = "" if KEY in syntax.value_end else syntax.value_end
            yield text + value_end + syntax.closing
            if syntax.escape:  # The cursor may be in an escaped section, which must be closed first.
                _, escape_end = syntax.escape
                yield text + escape_end + value_end + syntax.closing
        # Values may be quoted literals, so close the quote and the open brackets.
        body = self._parser.strip_start(text)
        for quote in syntax.quotes or ('"',):
            yield close_literal(body, quote, syntax.quotes)


def _get_last_string(value: Any) -> str:
    while value and isinstance(value, dict | list):
        value = next(reversed(value.values() if isinstance(value, dict) else value))
    return value if isinstance(value, str) else ""


def _serialize_stable_prefix(arguments: Any, schema: Mapping[str, Any]) -> str:
    """Return the prefix of the arguments' JSON that more output cannot change. Their last string has the cursor.

    Raises ValueError if the arguments cannot be JSON.
    """
    if not isinstance(arguments, dict) or not arguments:
        return ""
    last_key, last_value = next(reversed(arguments.items()))
    properties = schema.get("properties")
    value_schema = properties.get(last_key) if isinstance(properties, dict) else None
    json_type = value_schema.get("type") if isinstance(value_schema, dict) else None
    if isinstance(last_value, str) and json_type in ("array", "object"):
        with suppress(ValueError):  # The string is incomplete JSON between tags, so close and decode it.
            nested = coerce_to_schema(DECODER.decode(close_literal(last_value)), value_schema, schema)
            arguments = {**arguments, last_key: nested}

    before_cursor, has_cursor, _ = encode_json(arguments).partition(_CURSOR)
    if not has_cursor:
        return ""
    n_held_back = _HOLD_CHARACTERS
    open_string, _, _ = _get_last_string(arguments).partition(_CURSOR)
    starts_like_literal = open_string.lstrip().startswith(("[", "{", "(", '"', "'"))
    if starts_like_literal and json_type != "string":  # Once complete, it may decode to another value, so hold it all.
        n_held_back += len(json.dumps(open_string, ensure_ascii=False))
    return before_cursor[:-n_held_back].encode().decode()  # Encoding rejects lone surrogates.
