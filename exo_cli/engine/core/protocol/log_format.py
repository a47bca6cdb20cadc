"""Encoding and validation of event log lines.

Each line is a JSON object that ends in `,"crc":"<8 hex>"}`. The checksum is the CRC-32 of the bytes before `,"crc"`.
"""

import json
import re
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC
from typing import Literal, cast

from pydantic import Field, TypeAdapter, ValidationError
from pydantic_core import from_json, to_json

from exo_cli.engine.core.errors import format_validation_error
from exo_cli.engine.core.events import By, Event, Record
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.protocol.upgrade import UNCHANGED_SINCE_FORMAT, upgrade

LOG_FORMAT_VERSION = 12
OLDEST_LOG_FORMAT = 1
MAX_LOG_LINE_BYTES = 64 << 20


class BadLineError(ValueError):
    """A log line is invalid. The message gives the reason in one line."""


class UnknownEventError(BadLineError):
    """An intact record has an event type that this version does not know."""


class NewerFormatError(BadLineError):
    """A log written by a newer version."""


class SegmentHeader(FrozenModel):
    """The first line of a segment: the cluster and node IDs, and a snapshot of the state at `base_index`.

    `format` is that of the segment's lines as stored. Decoding upgrades `state`, so an older `state_hash` is void.
    `timed` is false if the records have no timestamps (logs imported from upstream exo).
    `is_window` means that such a log had lost its beginning, so that `state` may be incomplete.
    """

    kind: Literal["exo-log"] = "exo-log"
    format: int = LOG_FORMAT_VERSION
    version: str
    cluster_id: str
    node_id: str
    base_index: int = Field(ge=-1)
    base_term: int = Field(ge=0)
    state_hash: str
    state: dict[str, object]
    adopted_from: dict[str, int] | None = None
    timed: bool = True
    is_window: bool = False


class SegmentFooter(FrozenModel):
    """The line written on clean shutdown, with the state hash at `index`."""

    kind: Literal["closing"] = "closing"
    index: int = Field(ge=-1)
    term: int = Field(ge=0)
    state_hash: str


SegmentLine = SegmentHeader | Record | SegmentFooter
_BY_ADAPTER: TypeAdapter[By] = TypeAdapter(By)
_EVENT_ADAPTER: TypeAdapter[Event] = TypeAdapter(Event)
# Call the validator directly: the `model_validate_json` wrapper adds about 10% overhead.
_VALIDATE_RECORD: Callable[[bytes], Record] = Record.__pydantic_validator__.validate_json
_CRC_PREFIX = b',"crc":"'
_CRC_SUFFIX_BYTES = len(_CRC_PREFIX) + 8 + 2
_EVENT_TYPE = re.compile(rb'"event":\{"type":"(\w+)"')
_SURROGATE_ESCAPE = re.compile(rb"\\u[dD][89a-fA-F]")


def append_crc(body: bytes) -> bytes:
    """Turn a serialized JSON object into a log line by adding the `crc` field and a newline."""
    head = body[:-1]
    return b'%b,"crc":"%08x"}\n' % (head, zlib.crc32(head))


def encode_record(record: Record) -> bytes:
    """Encode a record as a newline-terminated log line."""
    at = record.at.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    cause = "null" if record.cause is None else str(record.cause)
    body = b'{"index":%d,"term":%d,"at":"%b","by":%b,"cause":%b,"event":%b}' % (
        record.index,
        record.term,
        at.encode(),
        _BY_ADAPTER.dump_json(record.by, exclude_none=True),
        cause.encode(),
        _EVENT_ADAPTER.dump_json(record.event, exclude_none=True),
    )
    return append_crc(body)


def encode_header(header: SegmentHeader) -> bytes:
    """Encode the first line of a segment."""
    return append_crc(header.model_dump_json().encode())


def encode_footer(footer: SegmentFooter) -> bytes:
    """Encode the last line of a cleanly closed segment."""
    return append_crc(footer.model_dump_json().encode())


def decode_line(line: bytes, log_format: int = LOG_FORMAT_VERSION) -> SegmentLine:
    """Decode a header, record or footer line of `log_format`, and upgrade it. The trailing newline is optional.

    Raises:
        UnknownEventError: The record is intact but its event type is unknown.
        NewerFormatError: The header has a newer format version.
        BadLineError: The line is invalid for any other reason.
    """
    if (body := _extract_record_json(line)) is not None:
        return _parse_record(body, log_format)  # fast path: an intact record with its newline
    line = line.rstrip(b"\n")
    head = line[:-_CRC_SUFFIX_BYTES]
    crc_field = line[-_CRC_SUFFIX_BYTES:]
    if not crc_field.startswith(_CRC_PREFIX) or not crc_field.endswith(b'"}'):
        raise BadLineError("line is truncated or has no crc")
    stored_crc = crc_field.removeprefix(_CRC_PREFIX).removesuffix(b'"}')
    if b"%08x" % zlib.crc32(head) != stored_crc:
        raise BadLineError("crc mismatch")
    body = head + b"}"
    if body.startswith(b'{"index"'):
        return _parse_record(body, log_format)
    return _parse_header_or_footer(body)


def decode_lines(lines: Sequence[bytes], log_format: int = LOG_FORMAT_VERSION) -> list[SegmentLine | BadLineError]:
    """Decode a batch of lines, returning an error in place of each invalid one. A header sets the later lines' format.

    The fast path for intact records checks all CRCs first and then validates all bodies. Interleaving the two is about
    50% slower because of the validator's code size.
    """
    bodies = [_extract_record_json(line) for line in lines]
    if None not in bodies:
        intact_bodies = cast("list[bytes]", bodies)
        with suppress(ValueError):
            if log_format < LOG_FORMAT_VERSION:
                intact_bodies = [_upgrade_record(body, log_format) for body in intact_bodies]
            return list(map(_VALIDATE_RECORD, intact_bodies))
    decoded: list[SegmentLine | BadLineError] = []
    for line in lines:
        try:
            decoded.append(decode_line(line, log_format))
        except BadLineError as error:
            decoded.append(error)
        if isinstance(decoded[-1], SegmentHeader):
            log_format = decoded[-1].format
    return decoded


def _extract_record_json(line: bytes) -> bytes | None:
    """Return the JSON body of an intact record line, or None if the line needs the slow path."""
    head = line[: -_CRC_SUFFIX_BYTES - 1]
    is_intact = line.startswith(b'{"index"') and line.endswith(b',"crc":"%08x"}\n' % zlib.crc32(head))
    return head + b"}" if is_intact else None


def _is_outdated(body: bytes, log_format: int) -> bool:
    """Return whether a record of `log_format` may need an upgrade."""
    if log_format == LOG_FORMAT_VERSION:
        return False
    event_type = _EVENT_TYPE.search(body)
    return event_type is None or log_format < UNCHANGED_SINCE_FORMAT.get(event_type[1].decode(), LOG_FORMAT_VERSION)


def _upgrade_record(body: bytes, log_format: int) -> bytes:
    """Return a record's JSON in the current format. Raise ValueError if it is malformed."""
    if not _is_outdated(body, log_format):
        return body
    record = from_json(body)
    upgrade(record.get("event", {}), log_format)
    return to_json(record)


def _parse_record(body: bytes, log_format: int) -> Record:
    """Validate a record's JSON. Raise `UnknownEventError` for an unknown event type, or else `BadLineError`."""
    try:
        return _VALIDATE_RECORD(_upgrade_record(body, log_format))
    except ValidationError as error:
        first_error = error.errors()[0]
        has_bad_type_tag = first_error["type"] in {"union_tag_invalid", "union_tag_not_found"}
        is_in_event = first_error["loc"][:1] == ("event",)
        if has_bad_type_tag and is_in_event:
            name = first_error.get("ctx", {}).get("tag", "without a type")
            raise UnknownEventError(f"unknown event type {name!a}") from None
        raise BadLineError(f"invalid record: {format_validation_error(error)}") from None
    except ValueError as error:
        raise BadLineError(f"invalid record: {error}") from None


def _parse_header_or_footer(body: bytes) -> SegmentHeader | SegmentFooter:
    """Parse the JSON of a segment's header or footer. Every failure is raised as a `BadLineError`."""
    try:
        document = json.loads(body)
        if _SURROGATE_ESCAPE.search(body):
            json.dumps(document, ensure_ascii=False).encode()  # raises on a lone surrogate, which breaks the state hash
        return _validate_header_or_footer(document)
    except BadLineError:
        raise  # it is a ValueError, which would be wrapped below
    except ValidationError as error:
        raise BadLineError(f"invalid log line: {format_validation_error(error)}") from None
    except (ValueError, RecursionError) as error:
        raise BadLineError(f"invalid log line: {error}") from None


def _validate_header_or_footer(document: object) -> SegmentHeader | SegmentFooter:
    fields = cast("dict[str, object]", document) if isinstance(document, dict) else {}
    if fields.get("kind") == "closing":
        return SegmentFooter.model_validate(fields)
    if fields.get("kind") != "exo-log":
        raise BadLineError("neither a header nor a record")
    version = fields.get("format")
    if isinstance(version, int) and version > LOG_FORMAT_VERSION:
        raise NewerFormatError(f"unsupported log format {version} (this version reads up to {LOG_FORMAT_VERSION})")
    header = SegmentHeader.model_validate(fields)
    upgrade(header.state, header.format)
    return header
