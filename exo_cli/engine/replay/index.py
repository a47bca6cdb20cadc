"""SQLite sidecar indexes for fast queries on large logs. They are a cache and may be deleted at any time.

A sidecar holds state checkpoints, a posting list per entity, compressed blocks of rendered event rows, and findings. It
is valid while the resolved path, size, mtime and inode of every log file are unchanged.
"""

import hashlib
import json
import os
import sqlite3
import subprocess
import sys
import time
from array import array
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import zstandard

from exo_cli import __version__
from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.history import Placed, Thing, about, row
from exo_cli.engine.core.protocol.log_format import BadLineError, Closing
from exo_cli.engine.core.replay.fold import Fold
from exo_cli.engine.core.state import State
from exo_cli.engine.log.reader import Entry, Start
from exo_cli.engine.replay.source import Lenient, Source

# Increment whenever the stored content changes: fold metadata, rendered text or invariant rules.
VERSION = 6
BLOCK_ROWS = 256
SIDECARS_KEPT = 8
_RECORD_MAX = (1 << 63) - 1  # SQLite's largest integer
_LEFT_SECONDS = 3600.0  # older temporary files are considered abandoned
_TABLES = """
CREATE TABLE fact (name TEXT PRIMARY KEY, value TEXT);
CREATE TABLE checkpoint (record INTEGER PRIMARY KEY, latest TEXT, path BLOB, start INTEGER, line INTEGER, mark TEXT,
    state BLOB);
CREATE TABLE block (first_record INTEGER PRIMARY KEY, rows BLOB);
CREATE TABLE posting (sort TEXT, name TEXT, records BLOB);
"""


class Checkpoint(NamedTuple):
    """A resumable replay position: file offset, latest timestamp, fold metadata and state."""

    start: Start
    latest: str
    mark: dict[str, Any]
    state: dict[str, Any]


def identity_of(files: Iterable[Path]) -> str:
    """Return a cache key built from the sidecar version, the exo version and the files' metadata."""
    stats = [(str(path.resolve()), path.stat()) for path in files]
    return json.dumps(
        [VERSION, __version__, *([path, stat.st_size, stat.st_mtime_ns, stat.st_ino] for path, stat in stats)]
    )


def place_of(folder: Path, files: Iterable[Path]) -> Path:
    """Return the path of a log's sidecar in the cache directory."""
    first = next(iter(files), Path())
    return folder / f"{hashlib.sha256(os.fsencode(first.resolve())).hexdigest()[:32]}.sqlite"


class Sidecar:
    """An open sidecar database. Methods raise sqlite3.Error if it is corrupt."""

    def __init__(self, path: Path) -> None:
        """Open the database. Call `create_schema` to initialize a new one."""
        self._packer, self._unpacker = (
            zstandard.ZstdCompressor(level=1, write_checksum=True),
            zstandard.ZstdDecompressor(),
        )
        self._path, self._base = path, sqlite3.connect(path, isolation_level=None)

    def make(self) -> None:
        """Create the tables and begin a transaction. Syncing is off because a crash leaves only a temporary file."""
        self._base.execute("PRAGMA journal_mode = OFF")
        self._base.execute("PRAGMA synchronous = OFF")
        self._base.executescript(_TABLES)
        self._base.execute("BEGIN")

    def close(self) -> None:
        """Close the database connection."""
        self._base.close()

    def discard(self) -> None:
        """Delete the sidecar file. The open connection remains readable."""
        self._path.unlink(missing_ok=True)

    def set(self, name: str, value: object) -> None:
        """Store a JSON metadata value."""
        self._base.execute("INSERT INTO fact VALUES (?, ?)", (name, json.dumps(value)))

    def get(self, name: str) -> Any:
        """Return a metadata value, or None if it is missing."""
        db_row = self._base.execute("SELECT value FROM fact WHERE name = ?", (name,)).fetchone()
        return None if db_row is None else json.loads(db_row[0])

    def add_checkpoint(self, point: Checkpoint) -> None:
        """Store a checkpoint with its state compressed."""
        start, state = point.start, self._pack(point.state)
        path = os.fsencode(start.path)  # paths need not be valid UTF-8
        values = (start.record, point.latest, path, start.offset, start.number, json.dumps(point.mark), state)
        self._base.execute("INSERT INTO checkpoint VALUES (?, ?, ?, ?, ?, ?, ?)", values)

    def add_block(self, first_record: int, rows: list[dict[str, object]]) -> None:
        """Store the event rows of up to BLOCK_ROWS consecutive records."""
        self._base.execute("INSERT INTO block VALUES (?, ?)", (first_record, self._pack(rows)))

    def add_postings(self, postings: dict[Thing, "array[int]"]) -> None:
        """Store the record indexes that relate to each entity."""
        rows = ((entity_type, name, records.tobytes()) for (entity_type, name), records in postings.items())
        self._base.executemany("INSERT INTO posting VALUES (?, ?, ?)", rows)

    def finish(self) -> None:
        """Index the postings by entity ID and commit."""
        self._base.execute("CREATE INDEX of_name ON posting (name)")
        self._base.execute("COMMIT")

    def before(self, *, record: int | None = None, time: str | None = None) -> Checkpoint | None:
        """Return the last checkpoint at or before `record` or `time`, or the last overall if neither is given."""
        query = "SELECT record, latest, path, start, line, mark, state FROM checkpoint"
        order = " ORDER BY record DESC LIMIT 1"
        if record is not None:
            db_row = self._base.execute(f"{query} WHERE record <= ?{order}", (min(record, _RECORD_MAX),)).fetchone()
        elif time is not None:
            db_row = self._base.execute(f"{query} WHERE latest <= ?{order}", (time,)).fetchone()
        else:
            db_row = self._base.execute(query + order).fetchone()
        if db_row is None:
            return None
        start = Start(os.fsdecode(db_row[2]), db_row[3], db_row[4], db_row[0])
        return Checkpoint(start, db_row[1], json.loads(db_row[5]), self._unpack(db_row[6]))

    def postings(self, beginning: str) -> dict[Thing, "array[int]"]:
        """Return the posting lists of entities whose ID starts with a prefix, in order of first appearance."""
        postings: dict[Thing, array[int]] = {}
        where = "WHERE name >= ? AND name < ? ORDER BY rowid"
        for entity_type, name, data in self._base.execute(
            f"SELECT sort, name, records FROM posting {where}", (beginning, beginning + "\U0010ffff")
        ):
            postings.setdefault((entity_type, name), array("q")).frombytes(data)
        return postings

    def rows(self, records: Iterable[int]) -> Iterator[dict[str, object]]:
        """Yield the event rows for ascending record indexes."""
        first, rows = -1, list[dict[str, object]]()
        for record in records:
            if not first <= record < first + len(rows):
                where = "WHERE first_record <= ? ORDER BY first_record DESC LIMIT 1"
                first, data = self._base.execute(f"SELECT first_record, rows FROM block {where}", (record,)).fetchone()
                rows = self._unpack(data)
            yield rows[record - first]

    def _pack(self, value: object) -> bytes:
        return self._packer.compress(json.dumps(value, separators=(",", ":")).encode())

    def _unpack(self, data: bytes) -> Any:
        return json.loads(self._unpacker.decompress(data))


def prune(folder: Path) -> None:
    """Delete stale temporary files and the least recently used sidecars beyond MAX_SIDECARS."""
    with suppress(OSError):
        now = time.clock_gettime(time.CLOCK_REALTIME)  # mtimes use the wall clock
        for temp_path in folder.glob("*.tmp"):
            if now - temp_path.stat().st_mtime > _LEFT_SECONDS:
                temp_path.unlink()  # left by a process killed while indexing
        sidecars = sorted(folder.glob("*.sqlite"), key=lambda path: path.stat().st_mtime, reverse=True)
        for path in sidecars[SIDECARS_KEPT:]:
            path.unlink()


# Smaller logs are replayed directly.
LONG_BYTES = 16 << 20
# A recently modified log is likely to change again before the next query, invalidating its sidecar.
QUIET_SECONDS = 60.0
STRIDE = 4096
_POSTINGS = 1 << 18


class _UnfitError(Exception):
    """The log cannot be indexed because its record indexes are not consecutive."""


class _Indexer:
    """A replay observer that writes rows and postings to a sidecar in batches, keeping memory bounded."""

    def __init__(self, sidecar: Sidecar) -> None:
        self.sidecar = sidecar
        self.rows: list[dict[str, object]] = []
        self.postings: dict[Thing, array[int]] = {}
        self.latest = ""
        self.n_postings = 0
        self.next: int | None = None
        self.pointed: int | None = None

    def see(self, state: State, placed: Placed, _size: int) -> None:
        if self.next is not None and placed.index != self.next:
            raise _UnfitError
        self.next = placed.index + 1
        event_row = row(state, placed)
        self.latest = max(self.latest, str(event_row["at"]))
        self.rows.append(event_row)
        for entity in dict.fromkeys(about(state, placed.event)):
            self.postings.setdefault(entity, array("q")).append(placed.index)
            self.n_postings += 1
        if len(self.rows) == BLOCK_ROWS:
            self.flush_rows()
        if self.n_postings >= _POSTINGS:
            self.flush_postings()

    def flush_rows(self) -> None:
        if self.rows:
            self.sidecar.add_block(int(str(self.rows[0]["index"])), self.rows)
            self.rows = []

    def flush_postings(self) -> None:
        self.sidecar.add_postings(self.postings)
        self.postings, self.n_postings = {}, 0

    def point(self, fold: Fold, seen: Entry) -> None:
        """Save a checkpoint after a log line, at most once per record index."""
        if fold.state.index == self.pointed:
            return
        self.pointed = fold.state.index
        path = str(Path(seen.path).resolve())
        start = Start(path, seen.offset + seen.size, seen.number, fold.state.index)
        self.sidecar.add_checkpoint(Checkpoint(start, self.latest, fold.mark(), fold.state.dump()))


def sidecar_of(source: Source, cache: Path) -> Sidecar | None:
    """Open a log's sidecar, building it if needed. Return None for small, changing or unindexable logs."""
    files = source.files
    if source.is_recording or not files or sum(path.stat().st_size for path in files) < LONG_BYTES:
        return None
    sidecar_path, fingerprint = place_of(cache, files), identity_of(files)
    if (sidecar := _opened(sidecar_path, fingerprint)) is not None:
        return sidecar
    if _is_written_to(files):
        return None
    try:
        cache.mkdir(parents=True, exist_ok=True)
        temp_path = sidecar_path.with_suffix(f".{os.getpid()}.tmp")
        try:
            if not _made(source, temp_path, fingerprint) or identity_of(files) != fingerprint:
                return None
            temp_path.replace(sidecar_path)
        finally:
            temp_path.unlink(missing_ok=True)
    except (OSError, sqlite3.Error, OverflowError, BadDataError, NotFoundError, BadLineError):
        return None  # the cache is full or unwritable, or the log is partly unreadable
    prune(cache)
    return _opened(sidecar_path, fingerprint)


def start_in(source: Source, checkpoint: Checkpoint) -> Start:
    """Return a checkpoint's position using the source's own file path. Raise ValueError if the file is missing."""
    [path] = [file for file in source.files if str(file.resolve()) == checkpoint.start.path]
    return checkpoint.start._replace(path=str(path))


def _is_written_to(files: list[Path]) -> bool:
    # Mtimes use the wall clock. A wrong result affects only performance.
    now = time.clock_gettime(time.CLOCK_REALTIME)
    return now - max(path.stat().st_mtime for path in files) < QUIET_SECONDS


def _opened(place: Path, identity: str) -> Sidecar | None:
    if not place.is_file():
        return None
    sidecar = Sidecar(place)
    with suppress(sqlite3.Error):
        if sidecar.get("identity") == identity:
            os.utime(place)
            return sidecar
    sidecar.close()
    return None


def _made(source: Source, draft: Path, identity: str) -> bool:
    """Index a log while a subprocess checks its invariants. Return whether both succeeded."""
    command = [sys.executable, "-P", "-m", "exo_cli.engine.replay.check_worker", source.given]
    with closing(Sidecar(draft)) as sidecar, _begun(command) as worker:
        try:
            sidecar.make()
            _index(source, sidecar)
            output = worker.communicate()[0]
        except _UnfitError:
            return False
        finally:
            worker.kill()
        if worker.returncode != 0:
            return False
        for name, value in json.loads(output).items():
            sidecar.set(name, value)
        sidecar.set("identity", identity)
        sidecar.finish()
    return True


def _begun(command: list[str]) -> "subprocess.Popen[bytes]":
    # Discard stderr: the indexing pass encounters the same corruption.
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


def _index(source: Source, sidecar: Sidecar) -> None:
    fold, indexer, last = Fold(), _Indexer(sidecar), None
    fold.watch(indexer.see)
    for entry in source.lines(Lenient(skip_bad=False, skip_unknown=False)):
        if type(entry) is Entry:
            if last is not None and isinstance(entry.line, Closing):
                indexer.point(fold, last)  # a replay that stops here must not see the closing's hash check
            fold.feed(entry.line, entry.size)
            if last is None or (isinstance(entry.line, Record) and entry.line.index % STRIDE == 0):
                indexer.point(fold, entry)
            last = entry
    if last is not None:
        indexer.point(fold, last)
    indexer.flush_rows()
    indexer.flush_postings()
