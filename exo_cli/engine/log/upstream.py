"""Streaming readers for upstream exo logs: length-prefixed msgpack (`events.bin`) and the JSON array of `/events`.

Both are sequences of `{"EventName": {fields}}` and are read in constant memory. A truncated last record is a torn tail;
any other invalid data is corruption.
"""

import codecs
import io
import json
from collections.abc import Iterator
from itertools import count
from typing import Any, NamedTuple, cast

import msgpack

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.lib.json_values import SURROGATE, paired
from exo_cli.engine.core.replay.upstream import Fields
from exo_cli.engine.log.reader import Torn
from exo_cli.engine.log.sources import Format, reading
from exo_cli.engine.system.files import shown

# Large enough for a million-word prompt.
RECORD_LIMIT_BYTES = 8 << 20
# An empty map takes one byte in msgpack but 72 in memory.
_PARTS_MAX = 1 << 20
_PIECE_CHARACTERS = 1 << 16


class Foreign(NamedTuple):
    """An untranslated upstream event. `offset` and `size` count bytes in msgpack and characters in JSON."""

    kind: str
    fields: Fields
    offset: int
    size: int


def recorded(stream: io.BufferedReader, form: Format, name: str) -> Iterator[Foreign | Torn]:
    """Yield the events of an upstream log in order, followed by `TornTail` if it is truncated.

    Raises:
        BadDataError: the log is corrupt; the error includes the offset.
    """
    with reading(name):
        yield from _frames(stream, name) if form == "frames" else _array(stream, name)


def _frames(stream: io.BufferedReader, name: str) -> Iterator[Foreign | Torn]:
    offset = 0
    while head := stream.read(4):
        size = int.from_bytes(head, "big")
        if len(head) == 4 and not 0 < size <= RECORD_LIMIT_BYTES:
            raise _damaged(name, offset, f"invalid record length of {size} bytes")
        body = stream.read(size)
        if len(head) < 4 or len(body) < size:
            if not _is_cut(body):
                raise _damaged(name, offset, f"record is shorter than its declared length of {size} bytes")
            yield Torn(name, offset, len(head) + len(body))
            return
        try:
            value = _unpacked(body)
        except (ValueError, TypeError, msgpack.UnpackException, RecursionError) as error:
            raise _damaged(name, offset, f"invalid msgpack ({type(error).__name__})") from None
        yield _event(value, name, offset, 4 + size)
        offset += 4 + size


def _unpacked(body: bytes) -> Any:
    """Decode one msgpack value. Raises ValueError or a msgpack error if it is invalid or has too many containers."""
    if len(body) <= _PARTS_MAX:
        return msgpack.unpackb(body, raw=False, strict_map_key=False)
    n_containers = count(1)

    def counted(part: object) -> object:
        if next(n_containers) > _PARTS_MAX:
            raise ValueError
        return part

    return msgpack.unpackb(body, raw=False, strict_map_key=False, object_hook=counted, list_hook=counted)


def _is_cut(body: bytes) -> bool:
    """Return whether `body` is an incomplete msgpack value, rather than a complete or invalid one."""
    unpacker = msgpack.Unpacker(io.BytesIO(body), max_buffer_size=RECORD_LIMIT_BYTES)
    try:
        unpacker.skip()
    except msgpack.OutOfData:
        return True
    except (ValueError, msgpack.UnpackException):
        return False
    return False


def _event(value: Any, name: str, offset: int, size: int) -> Foreign:
    if isinstance(value, dict) and len(cast("Fields", value)) == 1:
        kind, fields = next(iter(cast("dict[object, object]", value).items()))
        if isinstance(kind, str) and isinstance(fields, dict):
            return Foreign(kind, cast("Fields", fields), offset, size)
    raise _damaged(name, offset, 'expected an event of the form {"EventName": {...}}')


def _damaged(name: str, offset: int, what: str) -> BadDataError:
    details: dict[str, object] = {"path": name, "byte": offset}
    return BadDataError(f"{name} is corrupt at byte {offset}: {what}", f"ls -l {shown(name)}", details=details)


class _Array:
    """An incremental parser for a JSON array."""

    def __init__(self, stream: io.BufferedReader, name: str) -> None:
        self._stream, self._name = stream, name
        self._decoder, self._utf8 = json.JSONDecoder(), codecs.getincrementaldecoder("utf-8")()
        self._text, self._at, self._before = "", 0, 0

    def more(self) -> bool:
        """Read more input and return False at EOF. The buffer doubles, so long values are reparsed only a few times."""
        if self.left > RECORD_LIMIT_BYTES:
            raise _damaged(self._name, self.place, f"event exceeds {RECORD_LIMIT_BYTES} characters")
        raw = self._stream.read(max(_PIECE_CHARACTERS, self.left))
        try:
            chunk = self._utf8.decode(raw, final=not raw)
        except UnicodeDecodeError:
            raise _damaged(self._name, self.place, "invalid UTF-8") from None
        self._before += self._at
        self._text, self._at = self._text[self._at :] + chunk, 0
        return bool(raw)

    @property
    def place(self) -> int:
        """The number of characters consumed."""
        return self._before + self._at

    @property
    def left(self) -> int:
        """The number of characters buffered but not yet consumed."""
        return len(self._text) - self._at

    def mark(self) -> str:
        """Consume and return the next non-whitespace character, or "" at EOF."""
        start = self.place
        while True:
            while self._at < len(self._text):
                self._at += 1
                if not (char := self._text[self._at - 1]).isspace():
                    return char
            if self.place - start > RECORD_LIMIT_BYTES:
                raise _damaged(self._name, start, "too much whitespace")
            if not self.more():
                return ""

    def value(self) -> Any:
        """Parse the next JSON value. Raises EOFError if it is truncated."""
        self._at -= 1  # next_char() consumed the first character
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._at)
                if SURROGATE.search(self._text, self._at, end):
                    value = paired(value)
                self._at = end
            except RecursionError:
                raise _damaged(self._name, self.place, "nested too deeply") from None
            except json.JSONDecodeError as error:
                if error.pos < len(self._text) - 16 and not error.msg.startswith("Unterminated"):
                    raise _damaged(self._name, self._before + error.pos, error.msg) from None
                if not self.more():
                    raise EOFError from None
            except ValueError:
                raise _damaged(self._name, self.place, "number has too many digits") from None
            else:
                return value


def _array(stream: io.BufferedReader, name: str) -> Iterator[Foreign | Torn]:
    reader = _Array(stream, name)
    char = reader.mark()
    char = reader.mark()
    while char != "]":
        start = reader.place - 1
        try:
            if not char:
                raise EOFError
            value = reader.value()
            yield _event(value, name, start, reader.place - start)
        except EOFError:
            yield Torn(name, start, reader.left)
            return
        char = reader.mark()
        if char == ",":
            char = reader.mark()
        elif char not in {"", "]"}:
            raise _damaged(name, reader.place - 1, "expected a comma between events")
