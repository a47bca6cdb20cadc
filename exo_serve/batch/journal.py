"""The JSONL or CSV file that holds a batch's results. They are appended as rows finish, and sorted at the end.

No record leaves that file before it is in `FILE.old`, byte for byte, because the user may have written or edited it.
That file only grows, and later runs still find the results in it.
"""

import csv
import io
import json
import os
import re
from collections.abc import Callable, Iterator
from itertools import chain, compress
from pathlib import Path

from exo_cli.api import ConflictError, Hint, JsonObject, format_count, open_atomic, open_private, quote
from exo_serve.batch.formula_guard import remove_guard
from exo_serve.batch.index import KEY_DIGITS, KEY_PREFIX, RECORD_ID, RowIndex
from exo_serve.batch.layout import Layout
from exo_serve.batch.requests import RowRequest
from exo_serve.batch.rows import OWN_CSV_HEADER, RESULT_COLUMNS

_JSONL_START = f'{{"id": "{KEY_PREFIX}'.encode()
_CSV_HEADER = re.compile(OWN_CSV_HEADER.encode())
_CSV_ID = re.compile(rf'"(?P<delimiter>[,;\t|])"{KEY_PREFIX}\w+"'.encode())


def is_jsonl_output(path: Path) -> bool:
    """Return whether a file starts with a record, or part of one. Its hash tells it from a user's ID, like `row_1`."""
    with path.open("rb") as file:
        prefix, row_hash = file.read(len(_JSONL_START)), file.read(KEY_DIGITS)
    return bool(prefix and _JSONL_START.startswith(prefix) and re.fullmatch(rb"[0-9a-f]*", row_hash))


class Journal:
    """An output file, which is untouched until there is a result. The caller locks and closes it.

    Methods raise OSError, or FailedError if a file cannot be replaced.
    """

    def __init__(self, path: Path, layout: Layout, index: RowIndex, note: Callable[[str], None]) -> None:
        """Add the results of earlier runs to the index. Raises ConflictError if a file is not from `exo batch`."""
        self._path = path
        self.old_path = path.with_name(f"{path.name}.old")
        self._layout = layout
        self._index = index
        self._note = note
        self._file: io.FileIO | None = None
        for source in (path, self.old_path):
            self._check_origin(source)
            for record in self._split_records(source):
                result = self._parse(record)
                if result and not result["error"]:
                    index.add_result(result)

    def _check_origin(self, path: Path) -> None:
        if not path.exists() or not path.stat().st_size:
            return
        first = next(self._split_records(path), b"")
        if self._layout.delimiter:
            is_ours = self._layout.header.startswith(first) or bool(_CSV_HEADER.search(first))
        else:
            is_ours = bool(first) and is_jsonl_output(path)
        if not is_ours:
            hint = Hint(f"ls -l {quote(path)}", "rename it, or choose another --out")
            raise ConflictError(f"{path} is not an output file of exo batch; not overwriting it", hint)

    @property
    def has_new_records(self) -> bool:
        return self._file is not None

    def close(self) -> None:
        if self._file:
            self._file.close()

    def _split_records(self, path: Path) -> Iterator[bytes]:
        """Yield each record, of which the last may be torn. A line break between quotes does not end a CSV record."""
        if not path.is_file():
            return
        lines = list[bytes]()
        n_quotes = 0
        with path.open("rb") as file:
            for line in file:
                lines.append(line)
                if self._layout.delimiter:
                    n_quotes += line.count(b'"')
                if n_quotes % 2 == 0:
                    yield b"".join(lines)
                    lines.clear()
        if lines:
            yield b"".join(lines)

    def _is_whole(self, record: bytes) -> bool:
        return record.endswith(b"\n") and not (self._layout.delimiter and record.count(b'"') % 2)

    def _parse(self, record: bytes) -> JsonObject | None:
        """Return a record without its input, or None if it is damaged. A CSV record may have any columns."""
        if not self._is_whole(record) or b"\0" in record:
            return None
        try:
            if not self._layout.delimiter:
                result = {key: value for key, value in json.loads(record).items() if key not in ("input", "custom_id")}
                return result if RECORD_ID.fullmatch(result["id"]) and "error" in result else None
            delimiter = _CSV_ID.findall(record)[-1].decode()
            [cells] = csv.reader([record.decode()], delimiter=delimiter, strict=True)
        except ValueError, LookupError, TypeError, AttributeError, RecursionError, csv.Error:
            return None
        # Search from the end, because the input may be the output of another job.
        for end in range(len(cells), len(RESULT_COLUMNS) - 1, -1):
            output, reason, error, record_id = cells[end - len(RESULT_COLUMNS) : end]
            if RECORD_ID.fullmatch(record_id) and reason in ("stop", "length", "tool_calls", "error"):
                return {
                    "id": record_id,
                    "output": remove_guard(output),
                    "finish_reason": reason,
                    "error": error or None,
                }
        return None

    def append(self, request: RowRequest, result: JsonObject) -> None:
        """Append all of a record or none of it."""
        if self._file is None:
            self._file = self._open()
        size = self._file.seek(0, os.SEEK_END)
        remaining = memoryview((b"" if size else self._layout.header) + self._layout.format_record(request, result))
        try:
            while remaining:
                n_written = self._file.write(remaining)
                remaining = remaining[n_written:]
        except OSError:
            self._file.truncate(size)
            raise

    def _open(self) -> io.FileIO:
        """Open the file for appending. Remove a torn last record, or everything if the file has other columns."""
        header = self._layout.header
        size = 0
        if not header or next(self._split_records(self._path), b"") == header:
            self._set_aside(lambda record: not self._is_whole(record))
            size = sum(map(len, filter(self._is_whole, self._split_records(self._path))))
        else:
            self._set_aside(lambda _: True)
        file = open_private(self._path, "a")
        file.truncate(size)
        return file

    def sync(self) -> None:
        if self._file:
            os.fsync(self._file.fileno())

    def finish(self) -> None:
        """Replace the file with the record of each row, in input order."""
        with open_atomic(self._path, replace=True) as file:
            file.write(self._layout.header)
            for request, result in self._index.iter_results():
                record = self._layout.format_record(request, result)
                file.write(record)
                self._index.add_record(record)
            self._set_aside(lambda _: True)

    def _set_aside(self, may_leave: Callable[[bytes], bool]) -> None:
        """Add to `FILE.old` the records that may leave and are nowhere else: results at the top, others at the end."""
        self._check_origin(self.old_path)
        for record in self._split_records(self.old_path):
            self._index.add_record(record)
        is_result = bytearray()
        is_other = bytearray()
        for record in self._split_records(self._path):
            is_selected = may_leave(record) and not self._is_empty(record) and self._index.add_record(record)
            is_result.append(is_selected and self._parse(record) is not None)
            is_other.append(is_selected and not is_result[-1])
        n_selected = sum(is_result) + sum(is_other)
        if not n_selected:
            return
        if self._layout.delimiter or not any(is_result):
            is_result[0], is_other[0] = True, False  # The header or first record shows that `FILE.old` is exo's.
        results = compress(self._split_records(self._path), is_result)
        others = compress(self._split_records(self._path), is_other)
        first = next(results, b"")
        earlier = (record for record in self._split_records(self.old_path) if record != first)
        with open_atomic(self.old_path, replace=True) as file:
            for record in filter(None, chain([first], results, earlier, others)):
                file.write(record if record.endswith(b"\n") else record + b"\n")
        self._note(f"kept {format_count(n_selected, 'earlier or edited record')} in {self.old_path.name}")

    def _is_empty(self, record: bytes) -> bool:
        """Return whether a record is blank, is this job's header, or was torn within its header or ID."""
        is_torn_id = len(record) < len(_JSONL_START) + KEY_DIGITS and _JSONL_START.startswith(
            record[: len(_JSONL_START)]
        )
        return not record.strip() or is_torn_id or self._layout.header.startswith(record)
