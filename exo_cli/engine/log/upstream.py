"""Streaming readers for upstream exo logs: length-prefixed msgpack (`events.bin`) and the JSON array of `/events`.

Both are sequences of `{"EventName": {fields}}` and are read in constant memory. An event may be wrapped with its
index, as `{"idx": N, "event": {...}}`. A truncated last record is a torn tail; any other invalid data is corruption.
"""

import codecs
import io
import json
from collections.abc import Iterator
from itertools import count
from typing import Any, NamedTuple, cast

import msgpack

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.lib.json_values import SURROGATE_ESCAPE, replace_lone_surrogates
from exo_cli.engine.core.replay.upstream import Fields
from exo_cli.engine.log.reader import TornTail
from exo_cli.engine.log.sources import SourceFormat, translate_read_errors
from exo_cli.engine.system.filesystem.files import quote_path

# Large enough for a million-word prompt.
RECORD_LIMIT_BYTES = 8 << 20
# An empty map takes one byte in msgpack but 72 in memory.
_MAX_CONTAINERS = 1 << 20
_CHUNK_CHARS = 1 << 16
_LENGTH_BYTES = 4
_MAX_INDEX = 1 << 53
# A JSON error this close to the end of the buffer may only mean that a token is cut off.
_MAX_PARTIAL_TOKEN_CHARS = 16


class RawUpstreamEvent(NamedTuple):
    """An untranslated upstream event. `offset` and `size` count bytes in msgpack and characters in JSON.

    `logged_index` is None unless the log states it.
    """

    kind: str
    fields: Fields
    offset: int
    size: int
    logged_index: int | None = None


def read_upstream_events(
    stream: io.BufferedReader, source_format: SourceFormat, name: str
) -> Iterator[RawUpstreamEvent | TornTail]:
    """Yield the events of an upstream log in order, followed by `TornTail` if it is truncated.

    Raises:
        BadDataError: the log is corrupt; the error includes the offset.
    """
    with translate_read_errors(name):
        if source_format == "frames":
            yield from _read_msgpack_events(stream, name)
        else:
            yield from _read_json_events(stream, name)


def _read_msgpack_events(stream: io.BufferedReader, name: str) -> Iterator[RawUpstreamEvent | TornTail]:
    offset = 0
    while length_prefix := stream.read(_LENGTH_BYTES):
        size = int.from_bytes(length_prefix, "big")
        is_prefix_complete = len(length_prefix) == _LENGTH_BYTES
        if is_prefix_complete and not 0 < size <= RECORD_LIMIT_BYTES:
            raise _corruption_error(name, offset, f"invalid record length of {size} bytes")
        body = stream.read(size)
        is_record_complete = is_prefix_complete and len(body) == size
        if not is_record_complete:
            # An interrupted write leaves the start of a value. Any other content means that the record is corrupt.
            if not _is_truncated(body):
                raise _corruption_error(name, offset, f"record is shorter than its declared length of {size} bytes")
            yield TornTail(name, offset, len(length_prefix) + len(body))
            return
        try:
            value = _decode_msgpack(body)
        except (ValueError, TypeError, msgpack.UnpackException, RecursionError) as error:
            raise _corruption_error(name, offset, f"invalid msgpack ({type(error).__name__})") from None
        yield _parse_event(value, name, offset, _LENGTH_BYTES + size)
        offset += _LENGTH_BYTES + size


def _decode_msgpack(body: bytes) -> Any:
    """Decode one msgpack value. Raises ValueError or a msgpack error if it is invalid or has too many containers."""
    if len(body) <= _MAX_CONTAINERS:  # Each container takes at least a byte, so counting is needless.
        return msgpack.unpackb(body, raw=False, strict_map_key=False)
    n_containers = count(1)

    def count_container(container: object) -> object:
        if next(n_containers) > _MAX_CONTAINERS:
            raise ValueError
        return container

    return msgpack.unpackb(
        body, raw=False, strict_map_key=False, object_hook=count_container, list_hook=count_container
    )


def _is_truncated(body: bytes) -> bool:
    """Return whether `body` is an incomplete msgpack value, rather than a complete or invalid one."""
    unpacker = msgpack.Unpacker(io.BytesIO(body), max_buffer_size=RECORD_LIMIT_BYTES)
    try:
        unpacker.skip()
    except (ValueError, msgpack.UnpackException) as error:
        return isinstance(error, msgpack.OutOfData)
    return False


def _parse_event(value: Any, name: str, offset: int, size: int) -> RawUpstreamEvent:
    """Unpack a decoded `{"EventName": {fields}}` value from the log `name`. Raises BadDataError for other shapes."""
    index = None
    if isinstance(value, dict) and value.keys() == {"idx", "event"}:
        index, value = value["idx"], value["event"]
        if type(index) is not int or not 0 <= index < _MAX_INDEX:
            raise _corruption_error(name, offset, "invalid event index")
    if isinstance(value, dict) and len(cast("Fields", value)) == 1:
        kind, fields = next(iter(cast("dict[object, object]", value).items()))
        if isinstance(kind, str) and isinstance(fields, dict):
            return RawUpstreamEvent(kind, cast("Fields", fields), offset, size, index)
    raise _corruption_error(name, offset, 'expected an event of the form {"EventName": {...}}')


def _corruption_error(name: str, offset: int, reason: str) -> BadDataError:
    details: dict[str, object] = {"path": name, "byte": offset}
    return BadDataError(f"{name} is corrupt at byte {offset}: {reason}", f"ls -l {quote_path(name)}", details=details)


class _JsonArrayReader:
    """An incremental parser for a JSON array."""

    def __init__(self, stream: io.BufferedReader, name: str) -> None:
        self._stream = stream
        self._name = name
        self._decoder = json.JSONDecoder()
        self._utf8 = codecs.getincrementaldecoder("utf-8")()
        self._text = ""
        self._cursor = 0
        self._buffer_start = 0

    def fill_buffer(self) -> bool:
        """Read more input and return False at EOF. The buffer doubles, so long values are reparsed only a few times."""
        if self.buffered_chars > RECORD_LIMIT_BYTES:
            raise _corruption_error(self._name, self.position, f"event exceeds {RECORD_LIMIT_BYTES} characters")
        raw = self._stream.read(max(_CHUNK_CHARS, self.buffered_chars))
        try:
            chunk = self._utf8.decode(raw, final=not raw)
        except UnicodeDecodeError:
            raise _corruption_error(self._name, self.position, "invalid UTF-8") from None
        self._buffer_start += self._cursor
        self._text = self._text[self._cursor :] + chunk
        self._cursor = 0
        return bool(raw)

    @property
    def position(self) -> int:
        return self._buffer_start + self._cursor

    @property
    def buffered_chars(self) -> int:
        return len(self._text) - self._cursor

    def next_char(self) -> str:
        """Consume and return the next non-whitespace character, or "" at EOF."""
        start = self.position
        while True:
            while self._cursor < len(self._text):
                char = self._text[self._cursor]
                self._cursor += 1
                if not char.isspace():
                    return char
            if self.position - start > RECORD_LIMIT_BYTES:
                raise _corruption_error(self._name, start, "too much whitespace")
            if not self.fill_buffer():
                return ""

    def unread_char(self) -> None:
        self._cursor -= 1

    def read_value(self) -> Any:
        """Parse the next JSON value. Raises EOFError if it is truncated."""
        while True:
            try:
                return self._decode_buffered_value()
            except RecursionError:
                raise _corruption_error(self._name, self.position, "nested too deeply") from None
            except json.JSONDecodeError as error:
                is_near_end = error.pos >= len(self._text) - _MAX_PARTIAL_TOKEN_CHARS
                may_be_incomplete = is_near_end or error.msg.startswith("Unterminated")
                if not may_be_incomplete:
                    raise _corruption_error(self._name, self._buffer_start + error.pos, error.msg) from None
                if not self.fill_buffer():
                    raise EOFError from None
            except ValueError:  # An integer exceeds Python's digit limit.
                raise _corruption_error(self._name, self.position, "number has too many digits") from None

    def _decode_buffered_value(self) -> Any:
        value, end = self._decoder.raw_decode(self._text, self._cursor)
        if SURROGATE_ESCAPE.search(self._text, self._cursor, end):
            value = replace_lone_surrogates(value)
        self._cursor = end
        return value


def _read_json_events(stream: io.BufferedReader, name: str) -> Iterator[RawUpstreamEvent | TornTail]:
    """Yield the events of a JSON array, and a `TornTail` if it ends before its closing bracket."""
    reader = _JsonArrayReader(stream, name)
    reader.next_char()  # the opening bracket, which `detect_format` has seen
    char = reader.next_char()
    while char != "]":
        start = reader.position - 1  # The position of the last character that was read.
        if not char:  # The log ends between events.
            yield TornTail(name, start, bytes=0)
            return
        reader.unread_char()  # `char` is the first character of the event.
        try:
            value = reader.read_value()
        except EOFError:  # The log ends within an event, and the buffer holds that incomplete event.
            yield TornTail(name, start, bytes=reader.buffered_chars)
            return
        yield _parse_event(value, name, start, reader.position - start)
        char = reader.next_char()
        if char == ",":
            char = reader.next_char()
        elif char not in {"", "]"}:
            raise _corruption_error(name, reader.position - 1, "expected a comma between events")
