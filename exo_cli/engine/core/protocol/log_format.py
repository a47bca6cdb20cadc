"""The written form of the event log: its lines.

A line is one JSON object that ends in `,"crc":"<8 hex>"}`; the crc is zlib's over the bytes before `,"crc"`. A log is
judged here, at the edge: what does not validate is refused with a reason.
"""

import json
import re
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC
from typing import Literal, cast

from pydantic import Field, TypeAdapter, ValidationError

from exo_cli.engine.core.errors import first_problem
from exo_cli.engine.core.events import By, Event, Record
from exo_cli.engine.core.runners import Value

FORMAT = 1
LINE_LIMIT_BYTES = 64 << 20


class BadLineError(ValueError):
    """A log line that cannot be used; the text says why, in one line."""


class UnknownEventError(BadLineError):
    """A whole, undamaged record of an event type that this version does not know."""


class NewerFormatError(BadLineError):
    """A log written by a newer version."""


class Header(Value):
    """The first line of a segment: whose log it is, and the state at its base (a snapshot).

    `timed` is false, and only then written, where the records have no times (events of a public system's recording).
    """

    kind: Literal["exo-log"] = "exo-log"
    format: int = FORMAT
    version: str
    cluster_id: str
    node_id: str
    base_index: int = Field(ge=-1)
    base_term: int = Field(ge=0)
    state_hash: str
    state: dict[str, object]
    adopted_from: dict[str, int] | None = None
    timed: bool = True


class Closing(Value):
    """The line that a clean stop writes: what the state hash was at `index`."""

    kind: Literal["closing"] = "closing"
    index: int = Field(ge=-1)
    term: int = Field(ge=0)
    state_hash: str


Line = Header | Record | Closing
_BY: TypeAdapter[By] = TypeAdapter(By)
_EVENT: TypeAdapter[Event] = TypeAdapter(Event)
# Without the method around it, which costs as much as a tenth of the validation.
_VALIDATE_RECORD: Callable[[bytes], Record] = Record.__pydantic_validator__.validate_json
_CRC = b',"crc":"'
_TAIL = len(_CRC) + 8 + 2
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")


def sealed(body: bytes) -> bytes:
    """A JSON object's bytes (ending in a brace) as a log line: crc put in, newline at the end."""
    head = body[:-1]
    return b'%b,"crc":"%08x"}\n' % (head, zlib.crc32(head))


def encode_record(record: Record) -> bytes:
    """The log line of a record, newline included."""
    at = record.at.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    cause = "null" if record.cause is None else str(record.cause)
    body = b'{"index":%d,"term":%d,"at":"%b","by":%b,"cause":%b,"event":%b}' % (
        record.index,
        record.term,
        at.encode(),
        _BY.dump_json(record.by, exclude_none=True),
        cause.encode(),
        _EVENT.dump_json(record.event, exclude_none=True),
    )
    return sealed(body)


def encode_header(header: Header) -> bytes:
    """The first line of a segment."""
    return sealed(header.model_dump_json(exclude={"timed"} if header.timed else None).encode())


def encode_closing(closing: Closing) -> bytes:
    """The last line of a cleanly closed segment."""
    return sealed(closing.model_dump_json().encode())


def decode_line(line: bytes) -> Line:
    """The header, record or closing of one line (with or without its newline).

    Raises:
        UnknownEventError: whole, but of an event type that is not known here.
        NewerFormatError: a header of a newer format.
        BadLineError: anything else that is wrong, with the reason.
    """
    if (body := _record_in(line)) is not None:
        return _record(body)
    line = line.rstrip(b"\n")
    head, tail = line[:-_TAIL], line[-_TAIL:]
    if not tail.startswith(_CRC) or not tail.endswith(b'"}'):
        raise BadLineError("the line is cut or has no crc")
    if b"%08x" % zlib.crc32(head) != tail[len(_CRC) : -2]:
        raise BadLineError("the crc does not match the bytes")
    body = head + b"}"
    if body.startswith(b'{"index"'):
        return _record(body)
    return _other(body)


def decode_lines(lines: Sequence[bytes]) -> list[Line | BadLineError]:
    """The same of several, with the error in the place of a bad one.

    Nearly always all are whole records. It is quickest to go over them step by step: the validator is a large program,
    and to call it between other things costs half as much again.
    """
    bodies = [_record_in(line) for line in lines]
    if None not in bodies:
        with suppress(ValueError):
            return list(map(_VALIDATE_RECORD, cast("list[bytes]", bodies)))
    return [_decoded(line) for line in lines]


def _decoded(line: bytes) -> Line | BadLineError:
    try:
        return decode_line(line)
    except BadLineError as error:
        return error


def _record_in(line: bytes) -> bytes | None:
    """The JSON of a whole record, which nearly every line is; None: it has to be looked at closely."""
    head = line[: -_TAIL - 1]
    is_whole = line.startswith(b'{"index"') and line.endswith(b',"crc":"%08x"}\n' % zlib.crc32(head))
    return head + b"}" if is_whole else None


def _record(body: bytes) -> Record:
    try:
        return _VALIDATE_RECORD(body)
    except ValidationError as error:
        first = error.errors()[0]
        if first["type"] in {"union_tag_invalid", "union_tag_not_found"} and first["loc"][:1] == ("event",):
            name = first.get("ctx", {}).get("tag", "without a type")
            raise UnknownEventError(f"unknown event type {name!a}") from None
        raise BadLineError(f"not a record: {first_problem(error)}") from None
    except ValueError as error:
        raise BadLineError(f"not a record: {error}") from None


def _other(body: bytes) -> Header | Closing:
    try:
        plain = json.loads(body)
        if _SURROGATE.search(body):
            json.dumps(plain, ensure_ascii=False).encode()  # raises for one that is alone: no state could be hashed
        if isinstance(plain, dict):
            fields = cast("dict[str, object]", plain)
            if fields.get("kind") == "exo-log":
                if isinstance(written := fields.get("format"), int) and written > FORMAT:
                    raise NewerFormatError(f"the log has format {written}, this version reads up to {FORMAT}")
                return Header.model_validate(fields)
            if fields.get("kind") == "closing":
                return Closing.model_validate(fields)
    except BadLineError:
        raise
    except ValidationError as error:
        raise BadLineError(f"not a log line: {first_problem(error)}") from None
    except (ValueError, RecursionError) as error:
        raise BadLineError(f"not a log line: {error}") from None
    raise BadLineError("neither a header nor a record")
