"""Stream the arguments of a tool call as JSON while the model generates them, in any format.

No format needs an incremental parser. A cursor character and the closing delimiters are appended to the incomplete
call, and the format's own parser reads that. The JSON before the cursor is a prefix of the final arguments.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import TextDelta
from exo_cli.engine.inference.text.tool_parser import ParsedCall, ToolCallParser, coerce_to_schema, derive_call_id

_CURSOR = "\ufdd0"  # a Unicode noncharacter
_HOLD_CHARACTERS = 32
"""The text just before the cursor may still become a closing tag, or a number or boolean."""
_REPARSE_DIVISOR = 256
"""A call is parsed again once it has grown by this fraction, which keeps the total work linear."""
_JSON_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"?|([\[\]{}])', re.DOTALL)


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

    def update(self, text: str, tool: Tool | None = None) -> Iterator[TextDelta | ToolCall]:
        """Emit what is new in `text`: an open section of calls, or the JSON arguments of `tool`."""
        if len(text) < self._next_length or _CURSOR in text:
            return
        self._next_length = len(text) + len(text) // _REPARSE_DIVISOR
        try:
            *earlier, last = self._preview(text.rstrip() + _CURSOR, tool)
            prefix = _serialize_stable_prefix(last.arguments, self._parser.tools[last.name].parameters)
            completed = [self._parser.create_call(*call) for call in earlier[self._n_completed :]] if prefix else []
        except (ValueError, RecursionError):
            return
        self._n_completed += len(completed)
        yield from map(self._complete, completed)
        if len(prefix) > len(self._sent) and prefix.startswith(self._sent) and len(earlier) == self._n_completed:
            if self._header is None:
                self._n_headers += 1
                call_id = last.call_id or derive_call_id(f"{self._parser.task_id} header {self._n_headers}")
                self._header = ToolCall(id=call_id, name=last.name, arguments="")
                yield self._header
            delta, self._sent = prefix[len(self._sent) :], prefix
            yield TextDelta(delta, 0, "arguments")

    def finish(self, calls: Sequence[ToolCall]) -> list[ToolCall]:
        """End a section that has `calls`, and return those that remain to be emitted."""
        remaining = list(map(self._complete, calls[self._n_completed :]))
        self._header, self._sent, self._n_completed, self._next_length = None, "", 0, 0
        return remaining

    def _complete(self, call: ToolCall) -> ToolCall:
        """Give a call its header's ID, unless it contradicts the deltas, as it can by repeating a key."""
        header, sent, self._header, self._sent = self._header, self._sent, None, ""
        if header is None:
            return call
        is_continued = header.name == call.name and call.arguments.startswith(sent)
        return call.model_copy(update={"id": header.id if is_continued else derive_call_id(header.id)})

    def _preview(self, text: str, tool: Tool | None) -> list[ParsedCall]:
        """Parse text that ends with the cursor. Return [] unless the cursor is in a string of the last call."""
        if tool is not None:
            return [ParsedCall(tool.name, json.loads(_close_json(text)))]
        for closed in (*(text + closer for closer in self._parser.format.closers), _close_json(text)):
            if (calls := self._parser.read_calls(closed)) and _CURSOR in _get_last_string(calls[-1].arguments):
                return calls
        return []


def _close_json(text: str) -> str:
    """Close the string that `text` ends in, and the arrays and objects around it."""
    closers = list[str]()
    for bracket in filter(None, _JSON_TOKEN.findall(text)):
        if bracket in "[{":
            closers.append("]" if bracket == "[" else "}")
        elif closers:
            closers.pop()
    return f'{text}"{"".join(reversed(closers))}'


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
            nested = coerce_to_schema(json.loads(_close_json(value), strict=False), value_schema, schema)
            arguments = {**arguments, key: nested}
    text, has_cursor, _ = json.dumps(arguments, ensure_ascii=False, allow_nan=False).partition(_CURSOR)
    end = len(text) - _HOLD_CHARACTERS if has_cursor else 0
    open_string = _get_last_string(arguments).partition(_CURSOR)[0]
    if json_type != "string" and open_string.lstrip().startswith(tuple("[{(\"'")):
        end -= len(json.dumps(open_string, ensure_ascii=False))  # Once complete, it may be decoded as a literal.
    return text[: max(0, end)].encode().decode()  # Encoding rejects lone surrogates.
