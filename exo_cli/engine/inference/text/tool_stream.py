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
        self._header: ToolCall | None = None
        self._sent = ""
        self._n_headers = self._n_completed = self._next_length = 0

    @property
    def has_started(self) -> bool:
        """Whether part of the open call has been emitted."""
        return self._header is not None

    def update(self, text: str) -> Iterator[TextDelta | ToolCall]:
        """Emit what is new in `text`, an open section of calls."""
        if len(text) < self._next_length or _CURSOR in text or self._parser.reader.may_have_closed_value(text):
            return
        self._next_length = len(text) + len(text) // _REPARSE_DIVISOR
        try:
            *earlier, last = self._preview(text.rstrip() + _CURSOR)
            prefix = _serialize_stable_prefix(last.arguments, self._parser.schemas.get(last.name, {}))
            completed = [self._parser.create_call(*call) for call in earlier[self._n_completed :]] if prefix else []
        except (ValueError, RecursionError):
            return
        self._n_completed += len(completed)
        yield from map(self._complete, completed)
        has_grown = len(prefix) > len(self._sent) and prefix.startswith(self._sent)
        if has_grown and len(earlier) == self._n_completed:
            if self._header is None:
                self._n_headers += 1
                call_id = last.call_id or derive_call_id(f"{self._parser.task_id} header {self._n_headers}")
                self._header = ToolCall(id=call_id, name=last.name, arguments="")
                yield self._header
            delta = prefix[len(self._sent) :]
            self._sent = prefix
            yield TextDelta(delta, 0, "arguments")

    def finish(self, calls: Sequence[ToolCall]) -> list[ToolCall]:
        """End a section that has `calls`, and return those that remain to be emitted."""
        remaining = list(map(self._complete, calls[self._n_completed :]))
        self._header = None
        self._sent = ""
        self._n_completed = 0
        self._next_length = 0
        return remaining

    def _complete(self, call: ToolCall) -> ToolCall:
        """Give a call its header's ID, unless it contradicts the deltas, as it can by repeating a key."""
        header = self._header
        sent = self._sent
        self._header = None
        self._sent = ""
        if header is None:
            return call
        is_continued = header.name == call.name and call.arguments.startswith(sent)
        return call.model_copy(update={"id": header.id if is_continued else derive_call_id(header.id)})

    def _preview(self, text: str) -> list[ParsedCall]:
        """Parse text that ends with the cursor. Return [] unless the cursor is in a string of the last call."""
        for closed in self._close(text):
            calls = self._parser.read_calls(closed)
            if calls and _CURSOR in _get_last_string(calls[-1].arguments):
                return calls
        return []

    def _close(self, text: str) -> Iterator[str]:
        """Yield the ways to end a call from inside a string."""
        syntax = self._parser.format.arguments
        if syntax.value_end:
            # An element that is named after its key is closed by the end of the call.
            closer = ("" if KEY in syntax.value_end else syntax.value_end) + syntax.closing
            yield text + closer
            if syntax.escape:
                yield text + syntax.escape[1] + closer
        body = self._parser.strip_start(text)
        for quote in syntax.quotes or ('"',):
            yield close_literal(body, quote, syntax.quotes)


def _get_last_string(value: Any) -> str:
    while value and isinstance(value, dict | list):
        value = next(reversed(value.values() if isinstance(value, dict) else value))
    return value if isinstance(value, str) else ""


def _serialize_stable_prefix(arguments: Any, schema: Mapping[str, Any]) -> str:
    """Serialize arguments up to where more text could change them. Raises ValueError if they cannot be JSON."""
    if not isinstance(arguments, dict) or not arguments:
        return ""
    key, value = next(reversed(arguments.items()))
    properties = schema.get("properties")
    value_schema = properties.get(key) if isinstance(properties, dict) else None
    json_type = value_schema.get("type") if isinstance(value_schema, dict) else None
    if isinstance(value, str) and json_type in ("array", "object"):
        with suppress(ValueError):  # JSON inside a tag
            nested = coerce_to_schema(DECODER.decode(close_literal(value)), value_schema, schema)
            arguments = {**arguments, key: nested}
    text, has_cursor, _ = encode_json(arguments).partition(_CURSOR)
    end = len(text) - _HOLD_CHARACTERS if has_cursor else 0
    open_string = _get_last_string(arguments).partition(_CURSOR)[0]
    if json_type != "string" and open_string.lstrip().startswith(tuple("[{(\"'")):
        end -= len(json.dumps(open_string, ensure_ascii=False))  # Once complete, it may be decoded as a literal.
    return text[: max(0, end)].encode().decode()  # Encoding rejects lone surrogates.
