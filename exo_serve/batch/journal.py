"""The output file of a batch, as JSONL or CSV. Records are appended as rows finish, and sorted at the end."""

import csv
import io
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from exo_cli.api import ConflictError, Hint, JsonObject, open_atomic, quote
from exo_serve.batch.rows import format_value

KEY_PREFIX, KEY_DIGITS = "row_", 24
_JSONL_START = f'{{"id": "{KEY_PREFIX}'.encode()
_RESULT_COLUMNS = ("output", "finish_reason", "error", "record_id")
_FORMULA = re.compile(r"(?![-+]\d+(\.\d+)?\Z)(\s*[-+=@]|[\t\r])")
_CSV_KEY = re.compile(rf',"{KEY_PREFIX}\w+"\r\n'.encode())
# A CSV record ends with these cells. Every cell is quoted, so no text can imitate them.
_CSV_END = re.compile(rf',"(?P<reason>\w+)","(?:[^"]|"")*","(?P<key>{KEY_PREFIX}\w+)"\r\n\Z'.encode())


class Extent(NamedTuple):
    """Where a record is in the file."""

    offset: int
    size: int


class Journal:
    """An open output file. The caller holds its lock and closes it. Methods raise OSError."""

    def __init__(self, path: Path, input_columns: Sequence[str] | None) -> None:
        """Open or create the file: CSV if `input_columns` is given, else JSONL.

        Raises ConflictError if the path exists and is not an output file of `exo batch`.
        """
        self._path = path
        self._csv_columns = input_columns
        self._header = b""
        if input_columns is not None:
            names = [f"input_{name}" if name in _RESULT_COLUMNS else name for name in input_columns]
            # Without the byte order mark, Excel assumes a legacy encoding.
            self._header = "\ufeff".encode() + _format_csv([*names, *_RESULT_COLUMNS])
        if path.exists() and not self._is_batch_output():
            raise ConflictError(
                f"{path} is not an output file of exo batch; not overwriting it",
                Hint(f"ls -l {quote(path)}", "remove it, or choose another --out"),
            )
        self._file = path.open("a+b", buffering=0)
        self._size = 0

    def _is_batch_output(self) -> bool:
        """Whether the file starts like an output file of `exo batch`. Its first line may be only partly written."""
        if not self._path.is_file():
            return False
        with self._path.open("rb") as file:
            first_line = file.readline(1 << 20)
        is_csv = self._csv_columns is not None
        if is_csv:
            matches_our_header = first_line == self._header[: len(first_line)]
            # The header of an earlier run may have other input columns, but it still ends in the result columns.
            return matches_our_header or first_line.endswith(_format_csv(_RESULT_COLUMNS))
        # A JSONL record starts with `{"id": "row_` and a hash. The hash tells it from a user's own IDs, like `row_1`.
        prefix = first_line[: len(_JSONL_START)]
        row_hash = first_line[len(prefix) : len(prefix) + KEY_DIGITS]
        matches_our_prefix = prefix == _JSONL_START[: len(prefix)]
        return matches_our_prefix and re.fullmatch(rb"[0-9a-f]*", row_hash) is not None

    def close(self) -> None:
        self._file.close()

    def recover(self, warn: Callable[[str], None]) -> Iterator[tuple[str, Extent]]:
        """Yield the key and extent of each successful record of an earlier run, then prepare the file for appending.

        The file is truncated after its last complete record, or emptied if its CSV header differs. If that removes CSV
        records, they are first saved to `FILE.old`.
        """
        file_size = self._path.stat().st_size
        stored_header = self._read(Extent(0, len(self._header)))
        has_same_columns = self._header.startswith(stored_header)  # The stored header may be partly written.
        if has_same_columns:
            for record in self._split_records():
                if key := self._parse_key(record):
                    yield key, Extent(self._size, len(record))
                self._size += len(record)

        # `_size` is now the end of the records to keep.
        tail = Extent(self._size, file_size - self._size)
        tail_has_csv_records = self._csv_columns is not None and _CSV_KEY.search(self._read(tail)) is not None
        if tail_has_csv_records:
            old_path = self.set_aside([tail])
            warn(f"moved the records that are damaged or have other columns to {old_path}")
        self._file.truncate(self._size)
        if not self._size:
            self._write(self._header)

    def _split_records(self) -> Iterator[bytes]:
        """Yield each complete record. A line break between quotes does not end a CSV record."""
        lines = list[bytes]()
        is_csv = self._csv_columns is not None
        n_quotes = 0
        with self._path.open("rb") as file:
            for line in file:
                lines.append(line)
                if is_csv:
                    n_quotes += line.count(b'"')
                if n_quotes % 2 == 0 and line.endswith(b"\n"):
                    yield b"".join(lines)
                    lines.clear()

    def _parse_key(self, record: bytes) -> str | None:
        """Return the key of a record that holds a result, or None if it holds an error or is damaged."""
        if self._csv_columns is not None:
            last_cells = _CSV_END.search(record)
            if last_cells is None or b"\0" in record:  # It is damaged: `_format_csv` never writes a NUL.
                return None
            return None if last_cells["reason"] == b"error" else last_cells["key"].decode()
        try:
            fields = json.loads(record)
            return str(fields["id"]) if fields["error"] is None else None
        except (ValueError, LookupError, TypeError, RecursionError):
            return None

    def append(self, record: JsonObject) -> Extent:
        """Write a record as a JSON line or a CSV row, and return its offset and size in the file."""
        if self._csv_columns is None:
            return self._write(f"{json.dumps(record, ensure_ascii=False)}\n".encode(errors="backslashreplace"))
        cells = [record["input"].get(name) for name in self._csv_columns]
        output = record.get("tool_calls") or record["output"]
        error = record["error"]["message"] if record["error"] else None
        return self._write(_format_csv([*cells, output, record["finish_reason"], error, record["id"]]))

    def _write(self, data: bytes) -> Extent:
        """Append all of `data` or none of it."""
        extent = Extent(self._size, len(data))
        remaining = memoryview(data)
        try:
            while remaining:
                n_written = self._file.write(remaining)
                remaining = remaining[n_written:]
        except OSError:
            self._file.truncate(self._size)
            raise
        self._size += len(data)
        return extent

    def sync(self) -> None:
        os.fsync(self._file.fileno())

    def _read(self, extent: Extent) -> bytes:
        return os.pread(self._file.fileno(), extent.size, extent.offset)

    def set_aside(self, extents: Iterable[Extent]) -> Path:
        """Append records to `FILE.old`, and return that path."""
        path = self._path.with_name(f"{self._path.name}.old")
        mode = self._path.stat().st_mode & 0o777
        with open(path, "ab", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            file.writelines(map(self._read, extents))
            file.flush()
            os.fsync(file.fileno())
        return path

    def rewrite(self, extents: Iterable[Extent]) -> None:
        """Replace the file with these records, atomically. Raises FailedError."""
        with open_atomic(self._path, replace=True) as file:
            os.fchmod(file.fileno(), self._path.stat().st_mode & 0o777)
            file.write(self._header)
            file.writelines(map(self._read, extents))
            file.flush()
            os.fsync(file.fileno())


def _format_csv(values: Iterable[object]) -> bytes:
    """Format one record. Text that a spreadsheet would evaluate as a formula gets a leading apostrophe."""
    cells = list[str]()
    for value in values:
        text = format_value(value)
        cells.append(f"'{text}" if _FORMULA.match(text) else text)
    buffer = io.StringIO()
    csv.writer(buffer, quoting=csv.QUOTE_ALL).writerow(cells)
    return buffer.getvalue().replace("\0", "\ufffd").encode(errors="replace")
