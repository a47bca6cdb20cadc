"""The index of one folder: an owner-only SQLite file with its passages and their vectors.

A passage is stored first and embedded later, so an interrupted update resumes where it stopped.
"""

import fcntl
import hashlib
import heapq
import math
import os
import sqlite3
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from exo_cli.api import FailedError, Hint, Host, ensure_dir, lock_target, open_private, quote, write_error
from exo_search.passages import Passage, split_passages

# Paths are bytes, because a file's name need not be UTF-8.
_SCHEMA = """
PRAGMA foreign_keys = ON;
PRAGMA secure_delete = ON;
CREATE TABLE IF NOT EXISTS model (name TEXT NOT NULL, weights TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS files (path BLOB PRIMARY KEY, digest BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS passages (
    id INTEGER PRIMARY KEY,
    path BLOB NOT NULL REFERENCES files ON DELETE CASCADE,
    first_line INTEGER NOT NULL,
    last_line INTEGER NOT NULL,
    text TEXT NOT NULL,
    vector BLOB
);
CREATE INDEX IF NOT EXISTS passages_by_path ON passages (path);
"""


class Changes(NamedTuple):
    """The number of files that an update has treated in each way."""

    added: int
    changed: int
    removed: int
    unchanged: int


class Index:
    """An open index. Each method that changes it is one transaction."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database

    def read_model(self) -> str | None:
        """Return the name of the model that computed the vectors, if there is one yet."""
        row = self._database.execute("SELECT name FROM model").fetchone()
        return row[0] if row else None

    def set_model(self, name: str, weights: str) -> None:
        """Record the embedding model. Drop the vectors of other weights, which cannot be compared with its own."""
        with self._database as database:
            if database.execute("SELECT weights FROM model").fetchone() != (weights,):
                database.execute("UPDATE passages SET vector = NULL")
            database.execute("DELETE FROM model")
            database.execute("INSERT INTO model VALUES (?, ?)", (name, weights))

    def replace_files(self, files: Iterable[tuple[str, str]]) -> Changes:
        """Make the index hold exactly these pairs of path and text. A file with the same text keeps its vectors."""
        n_added = n_changed = n_unchanged = 0
        with self._database as database:
            unseen = dict(database.execute("SELECT path, digest FROM files"))
            for path, text in files:
                digest = hashlib.sha256(text.encode()).digest()
                old_digest = unseen.pop(os.fsencode(path), None)
                if digest == old_digest:
                    n_unchanged += 1
                    continue
                self._store_file(path, text, digest)
                if old_digest is None:
                    n_added += 1
                else:
                    n_changed += 1
            database.executemany("DELETE FROM files WHERE path = ?", [(key,) for key in unseen])
        return Changes(added=n_added, changed=n_changed, removed=len(unseen), unchanged=n_unchanged)

    def _store_file(self, path: str, text: str, digest: bytes) -> None:
        key = os.fsencode(path)
        self._database.execute("DELETE FROM files WHERE path = ?", (key,))
        self._database.execute("INSERT INTO files VALUES (?, ?)", (key, digest))
        rows = ((key, each.first_line, each.last_line, each.text) for each in split_passages(path, text))
        self._database.executemany("INSERT INTO passages (path, first_line, last_line, text) VALUES (?, ?, ?, ?)", rows)

    def list_unembedded(self) -> list[int]:
        """Return the IDs of the passages that have no vector."""
        return [passage_id for (passage_id,) in self._database.execute("SELECT id FROM passages WHERE vector IS NULL")]

    def read_passage(self, passage_id: int) -> Passage:
        query = "SELECT path, first_line, last_line, text FROM passages WHERE id = ?"
        path, first_line, last_line, text = self._database.execute(query, (passage_id,)).fetchone()
        return Passage(os.fsdecode(path), first_line, last_line, text)

    def store_vectors(self, passage_ids: Sequence[int], vectors: Sequence[Sequence[float]]) -> None:
        blobs = [_normalize(vector).tobytes() for vector in vectors]
        with self._database as database:
            database.executemany("UPDATE passages SET vector = ? WHERE id = ?", zip(blobs, passage_ids, strict=True))

    def find_nearest(self, query: Sequence[float], count: int) -> list[Passage]:
        """Return the `count` passages with the highest cosine similarity to `query`. All must have a vector."""
        rows = self._database.execute("SELECT id, vector FROM passages")
        scored = ((math.sumprod(query, array("f", blob).tolist()), passage_id) for passage_id, blob in rows)
        return [self.read_passage(passage_id) for _, passage_id in heapq.nlargest(count, scored)]


def _normalize(vector: Sequence[float]) -> array[float]:
    length = math.hypot(*vector) or 1.0
    return array("f", (value / length for value in vector))


@contextmanager
def _lock_index(host: Host, folder: Path) -> Iterator[Path]:
    """Wait until no other command uses the folder's index, and yield its path. Raises ExoError."""
    name = hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:32]
    path = ensure_dir(host.paths.cache / "search") / f"{name}.sqlite"
    try:
        with ExitStack() as stack:
            try:
                stack.enter_context(lock_target(path, "w", fcntl.LOCK_EX | fcntl.LOCK_NB))
            except BlockingIOError:
                host.console.info(f"waiting for another search of {folder}")
                stack.enter_context(lock_target(path, "w", fcntl.LOCK_EX))
            yield path
    except OSError as error:
        raise write_error(path, error.strerror or str(error)) from None


@contextmanager
def open_index(host: Host, folder: Path) -> Iterator[Index]:
    """Yield the index of `folder`, which is empty at first. Raises FailedError if it is damaged or the disk is full."""
    with _lock_index(host, folder) as path:
        open_private(path, "a").close()  # SQLite gives its journal the same mode.
        try:
            with closing(sqlite3.connect(path)) as database:
                database.executescript(_SCHEMA)
                yield Index(database)
        except sqlite3.OperationalError as error:
            raise write_error(path, str(error)) from None
        except sqlite3.DatabaseError as error:
            hint = Hint(f"exo search forget {quote(folder)}", "the next search then builds it again")
            raise FailedError(f"the index of {folder} is damaged: {error}", hint) from None


def delete_index(host: Host, folder: Path) -> bool:
    """Delete the index of `folder`, with the journal of any killed update. Return whether there was an index."""
    with _lock_index(host, folder) as path:
        files = list(path.parent.glob(f"{path.name}*"))
        for file in files:
            file.unlink()
    return bool(files)
