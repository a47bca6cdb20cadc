"""The JSONL or CSV file that holds a batch's results. They are appended as rows finish, and sorted at the end.

A result never leaves that file before it is in `FILE.old`, where later runs still find it.
"""

import csv
import io
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path

from exo_cli.api import ConflictError, Hint, JsonObject, format_count, open_atomic, quote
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
        """Add the results of earlier runs to the index. Raises ConflictError if the file is not from `exo batch`."""
        self._path = path
        self.old_path = path.with_name(f"{path.name}.old")
        self._layout = layout
        self._index = index
        self._note = note
        self._file: io.FileIO | None = None
        self._stored_header = b""
        if path.exists() and path.stat().st_size:
            if layout.delimiter:
                self._stored_header = next(self._split_records(path))
                is_ours = layout.header.startswith(self._stored_header) or bool(_CSV_HEADER.search(self._stored_header))
            else:
                is_ours = is_jsonl_output(path)
            if not is_ours:
                hint = Hint(f"ls -l {quote(path)}", "remove it, or choose another --out")
                raise ConflictError(f"{path} is not an output file of exo batch; not overwriting it", hint)
        for source in (path, self.old_path):
            for record in self._split_records(source):
                result = self._parse(record)
                if result and not result["error"]:
                    index.add_result(result, is_old=source != path)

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
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError, csv.Error):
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
        size = 0
        if self._stored_header == self._layout.header:
            self._set_aside(lambda _: False)
            size = sum(map(len, filter(self._is_whole, self._split_records(self._path))))
        else:
            self._set_aside(lambda record_id: not self._index.is_old(record_id))
            self._stored_header = self._layout.header
        file = self._path.open("ab", buffering=0)
        file.truncate(size)
        return file

    def sync(self) -> None:
        if self._file:
            os.fsync(self._file.fileno())

    def finish(self) -> None:
        """Replace the file with the record of each row, in input order."""
        index = self._index
        self._set_aside(lambda record_id: not index.is_used(record_id) and not index.is_old(record_id))
        records = (self._layout.format_record(request, result) for request, result in index.iter_results())
        self._path.touch()
        self._replace(self._path, chain([self._layout.header], records))

    def _set_aside(self, selects: Callable[[str], bool]) -> None:
        """Copy the results with the selected IDs to the top of `FILE.old`, and damaged CSV records to its end."""
        selected = set[int]()
        damaged = list[bytes]()
        for number, record in enumerate(self._split_records(self._path)):
            result = self._parse(record)
            if result is None and _CSV_ID.search(record.rpartition(b'"\r\n')[0] + b'"'):
                damaged.append(record)
            elif result and not result["error"] and selects(result["id"]):
                selected.add(number)
        if not selected and not damaged:
            return
        records = (record for number, record in enumerate(self._split_records(self._path)) if number in selected)
        earlier = self._split_records(self.old_path)
        first = next(earlier, b"").removeprefix(self._stored_header)
        self._replace(self.old_path, chain([self._stored_header], records, [first], earlier, damaged))
        if selected:
            self._note(f"kept {format_count(len(selected), 'earlier result')} in {self.old_path.name}")
        if damaged:
            self._note(f"warning: moved damaged records to {self.old_path.name}")

    def _replace(self, path: Path, records: Iterable[bytes]) -> None:
        with open_atomic(path, replace=True) as file:
            os.fchmod(file.fileno(), self._path.stat().st_mode & 0o777)
            file.writelines(records)
