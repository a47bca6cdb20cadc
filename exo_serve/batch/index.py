"""Index a batch's input rows and the positions of their output records, in SQLite so that memory stays flat."""

import hashlib
import json
import sqlite3
from collections.abc import Iterable, Iterator

from exo_serve.batch.journal import KEY_DIGITS, KEY_PREFIX, Extent
from exo_serve.batch.requests import RowRequest, get_capability
from exo_serve.validation import field_error

_SCHEMA = """
CREATE TABLE rows (
    line INTEGER PRIMARY KEY, digest TEXT, copy INTEGER, key TEXT UNIQUE, custom_id TEXT UNIQUE,
    model TEXT, capability TEXT, sort_key TEXT, request TEXT
);
CREATE INDEX copies ON rows (digest, copy);
CREATE TABLE records (key TEXT PRIMARY KEY, offset INTEGER, size INTEGER);
"""
_IS_PENDING = "key NOT IN (SELECT key FROM records)"


class RowIndex:
    """Matches rows to records by key. Methods raise sqlite3.Error.

    A row's key is a hash of its request, so it survives edits elsewhere in the input.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect("")  # An unlinked file, which SQLite creates once its cache is full.
        self._database.executescript(_SCHEMA)
        self.n_rows = 0

    def close(self) -> None:
        self._database.close()

    def add_row(self, line: int, request: RowRequest) -> None:
        """Insert a row under a key that is derived from its request. Raises UsageError if its `custom_id` is taken."""
        digest = hashlib.sha256(json.dumps(request, sort_keys=True).encode()).hexdigest()[:KEY_DIGITS]
        custom_id = None if request.custom_id is None else ascii(request.custom_id)
        duplicate = self._database.execute("SELECT line FROM rows WHERE custom_id = ?", [custom_id]).fetchone()
        if duplicate:
            [earlier_line] = duplicate
            raise field_error("custom_id", f"{custom_id} is also on line {earlier_line}")
        # Number identical rows, such as repeated samples of one prompt, so that each gets its own key.
        next_copy_query = "SELECT ifnull(max(copy), 0) + 1 FROM rows WHERE digest = ?"
        [copy_number] = self._database.execute(next_copy_query, [digest]).fetchone()
        key = f"{KEY_PREFIX}{digest}" if copy_number == 1 else f"{KEY_PREFIX}{digest}_{copy_number}"
        model = request.body["model"]
        capability = get_capability(request)
        values = (line, digest, copy_number, key, custom_id, model, capability, request.sort_key, json.dumps(request))
        self._database.execute("INSERT INTO rows VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", values)
        self.n_rows += 1

    def add_records(self, records: Iterable[tuple[str, Extent]]) -> None:
        values = ((key, *extent) for key, extent in records)
        self._database.executemany("INSERT OR IGNORE INTO records VALUES (?, ?, ?)", values)

    def count_pending(self) -> dict[tuple[str, str], int]:
        """Count the rows without a record, by model and capability."""
        query = f"SELECT model, capability, count(*) FROM rows WHERE {_IS_PENDING} GROUP BY 1, 2 ORDER BY min(line)"
        return {(model, capability): count for model, capability, count in self._database.execute(query)}

    def iter_pending(self, model: str, capability: str) -> Iterator[tuple[int, str, RowRequest]]:
        """Yield the line, key and request of a model's rows without a record, with shared prefixes adjacent."""
        query = f"SELECT line, key, request FROM rows WHERE model = ? AND capability = ? AND {_IS_PENDING}"
        for line, key, request in self._database.execute(f"{query} ORDER BY sort_key, line", [model, capability]):
            yield line, key, RowRequest(*json.loads(request))

    def iter_records(self) -> Iterator[Extent]:
        """Yield the record of each row, in input order."""
        query = "SELECT offset, size FROM rows JOIN records USING (key) ORDER BY line"
        return map(Extent._make, self._database.execute(query))

    def list_orphans(self) -> list[Extent]:
        """Return the records of rows that were changed or removed."""
        query = "SELECT offset, size FROM records WHERE key NOT IN (SELECT key FROM rows) ORDER BY offset"
        return list(map(Extent._make, self._database.execute(query)))
