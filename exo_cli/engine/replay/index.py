"""SQLite sidecar indexes for fast queries on large logs. They are a cache and may be deleted at any time.

A sidecar holds state checkpoints, a posting list per entity, compressed blocks of rendered event rows, and findings. It
is valid while the resolved path, size, mtime and inode of every log file are unchanged.
A fold is a replay in progress. A checkpoint (`SeekPoint`) has all that a fold needs to resume in mid-log.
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
from exo_cli.engine.core.protocol.log_format import BadLineError, SegmentFooter
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.history import EntityKey, IndexedEvent, build_event_row, iter_related_entities
from exo_cli.engine.core.replay.incidents import IncidentTracker
from exo_cli.engine.core.replay.reports import EventRow
from exo_cli.engine.core.state import State
from exo_cli.engine.log.reader import ScannedLine, ScanPosition
from exo_cli.engine.replay.source import LogSource, SkipPolicy
from exo_cli.engine.system.filesystem.files import open_private

# Increment whenever the stored content changes: fold metadata, rendered text or invariant rules.
VERSION = 16
BLOCK_ROWS = 256
MAX_SIDECARS = 8
_SQLITE_MAX_INTEGER = (1 << 63) - 1
_NAME_GLOB = "[0-9a-f]" * 32
_STALE_TEMP_SECONDS = 3600.0  # older temporary files are considered abandoned
_SCHEMA = """
CREATE TABLE fact (name TEXT PRIMARY KEY, value TEXT);
CREATE TABLE checkpoint (record INTEGER PRIMARY KEY, latest TEXT, path BLOB, start INTEGER, line INTEGER, mark TEXT,
    state BLOB, incidents BLOB);
CREATE TABLE block (first_record INTEGER PRIMARY KEY, rows BLOB);
CREATE TABLE posting (sort TEXT, name TEXT, records BLOB);
"""


class SeekPoint(NamedTuple):
    """A resumable replay position: file offset, latest timestamp, fold metadata, state and incidents."""

    start: ScanPosition
    latest_time: str
    metadata: dict[str, Any]
    state: dict[str, Any]
    incidents: IncidentTracker


def fingerprint_files(files: Iterable[Path]) -> str:
    """Return a cache key built from the sidecar version, the exo version and the files' metadata."""
    parts: list[object] = [VERSION, __version__]
    for path in files:
        stat = path.stat()
        parts.append([str(path.resolve()), stat.st_size, stat.st_mtime_ns, stat.st_ino])
    return json.dumps(parts)


def get_sidecar_path(directory: Path, files: Iterable[Path]) -> Path:
    """Return the path of a log's sidecar in the cache directory."""
    first = next(iter(files), Path())
    return directory / f"{hashlib.sha256(os.fsencode(first.resolve())).hexdigest()[:32]}.sqlite"


class Sidecar:
    """An open sidecar database. Methods raise sqlite3.Error if it is corrupt."""

    def __init__(self, path: Path) -> None:
        """Open the database. Call `create_schema` to initialize a new one."""
        self._compressor = zstandard.ZstdCompressor(level=1, write_checksum=True)
        self._decompressor = zstandard.ZstdDecompressor()
        self._path = path
        self._db = sqlite3.connect(path, isolation_level=None)

    def create_schema(self) -> None:
        """Create the tables and begin a transaction. Syncing is off because a crash leaves only a temporary file."""
        self._db.execute("PRAGMA journal_mode = OFF")
        self._db.execute("PRAGMA synchronous = OFF")
        self._db.executescript(_SCHEMA)
        self._db.execute("BEGIN")

    def close(self) -> None:
        self._db.close()

    def discard(self) -> None:
        """Delete the sidecar file. The open connection remains readable."""
        self._path.unlink(missing_ok=True)

    def set(self, name: str, value: object) -> None:
        """Store a JSON metadata value."""
        self._db.execute("INSERT INTO fact VALUES (?, ?)", (name, json.dumps(value)))

    def get(self, name: str) -> Any:
        """Return a metadata value, or None if it is missing."""
        db_row = self._db.execute("SELECT value FROM fact WHERE name = ?", (name,)).fetchone()
        return None if db_row is None else json.loads(db_row[0])

    def add_checkpoint(self, checkpoint: SeekPoint) -> None:
        start = checkpoint.start
        state = self._compress_json(checkpoint.state)
        path = os.fsencode(start.path)  # paths need not be valid UTF-8
        values = (
            start.record,
            checkpoint.latest_time,
            path,
            start.offset,
            start.number,
            json.dumps(checkpoint.metadata),
            state,
            self._compressor.compress(checkpoint.incidents.dump()),
        )
        self._db.execute("INSERT INTO checkpoint VALUES (?, ?, ?, ?, ?, ?, ?, ?)", values)

    def add_block(self, first_record: int, rows: list[EventRow]) -> None:
        """Store the event rows of up to BLOCK_ROWS consecutive records."""
        self._db.execute("INSERT INTO block VALUES (?, ?)", (first_record, self._compress_json(rows)))

    def add_postings(self, postings: dict[EntityKey, "array[int]"]) -> None:
        rows = ((entity_type, name, records.tobytes()) for (entity_type, name), records in postings.items())
        self._db.executemany("INSERT INTO posting VALUES (?, ?, ?)", rows)

    def finish(self) -> None:
        self._db.execute("CREATE INDEX of_name ON posting (name)")
        self._db.execute("CREATE INDEX of_sort ON posting (sort)")
        self._db.execute("COMMIT")

    def find_checkpoint(self, *, record: int | None = None, time: str | None = None) -> SeekPoint | None:
        """Return the last checkpoint at or before `record` or `time`, or the last overall if neither is given."""
        query = "SELECT record, latest, path, start, line, mark, state, incidents FROM checkpoint"
        order = " ORDER BY record DESC LIMIT 1"
        if record is not None:
            cursor = self._db.execute(f"{query} WHERE record <= ?{order}", (min(record, _SQLITE_MAX_INTEGER),))
        elif time is not None:
            cursor = self._db.execute(f"{query} WHERE latest <= ?{order}", (time,))
        else:
            cursor = self._db.execute(query + order)
        values = cursor.fetchone()
        if values is None:
            return None
        row = sqlite3.Row(cursor, values)
        return SeekPoint(
            start=ScanPosition(os.fsdecode(row["path"]), offset=row["start"], number=row["line"], record=row["record"]),
            incidents=IncidentTracker.load(self._decompressor.decompress(row["incidents"])),
            latest_time=row["latest"],
            metadata=json.loads(row["mark"]),
            state=self._decompress_json(row["state"]),
        )

    def list_entities(self, entity_type: str) -> list[EntityKey]:
        """Return all entities of one type, in order of first appearance."""
        rows = self._db.execute("SELECT sort, name FROM posting WHERE sort = ? ORDER BY rowid", (entity_type,))
        return list(dict.fromkeys(rows))

    def find_postings(self, id_prefix: str) -> dict[EntityKey, "array[int]"]:
        """Return the posting lists of entities whose ID starts with a prefix, in order of first appearance."""
        postings: dict[EntityKey, array[int]] = {}
        query = "SELECT sort, name, records FROM posting WHERE name >= ? AND name < ? ORDER BY rowid"
        prefix_end = id_prefix + chr(sys.maxunicode)
        for entity_type, name, data in self._db.execute(query, (id_prefix, prefix_end)):
            postings.setdefault((entity_type, name), array("q")).frombytes(data)
        return postings

    def read_rows(self, records: Iterable[int]) -> Iterator[EventRow]:
        """Yield the event row of each record index in `records`, which ascend, so each block is decompressed once."""
        query = "SELECT first_record, rows FROM block WHERE first_record <= ? ORDER BY first_record DESC LIMIT 1"
        block_start = -1
        block = list[EventRow]()
        for record in records:
            is_in_block = block_start <= record < block_start + len(block)
            if not is_in_block:
                block_start, data = self._db.execute(query, (record,)).fetchone()
                block = self._decompress_json(data)
            yield block[record - block_start]

    def _compress_json(self, value: object) -> bytes:
        return self._compressor.compress(json.dumps(value, separators=(",", ":")).encode())

    def _decompress_json(self, data: bytes) -> Any:
        return json.loads(self._decompressor.decompress(data))


def prune_sidecars(directory: Path) -> None:
    """Delete stale temporary files and the least recently used sidecars beyond MAX_SIDECARS."""
    with suppress(OSError):
        now = time.clock_gettime(time.CLOCK_REALTIME)  # mtimes use the wall clock
        for temp_path in directory.glob(f"{_NAME_GLOB}.*.tmp"):
            if now - temp_path.stat().st_mtime > _STALE_TEMP_SECONDS:
                temp_path.unlink()  # left by a process killed while indexing
        sidecars = sorted(directory.glob(f"{_NAME_GLOB}.sqlite"), key=lambda path: path.stat().st_mtime, reverse=True)
        for path in sidecars[MAX_SIDECARS:]:
            path.unlink()


# Smaller logs are replayed directly.
MIN_INDEXED_BYTES = 16 << 20
# A recently modified log is likely to change again before the next query, invalidating its sidecar.
QUIET_SECONDS = 60.0
CHECKPOINT_INTERVAL = 4096
_MAX_BUFFERED_POSTINGS = 1 << 18


class _NonContiguousLogError(Exception):
    """The log cannot be indexed because its record indexes are not consecutive."""


class _Indexer:
    """A replay observer that writes rows and postings to a sidecar in batches, keeping memory bounded."""

    def __init__(self, sidecar: Sidecar) -> None:
        self.sidecar = sidecar
        self.rows: list[EventRow] = []
        self.postings: dict[EntityKey, array[int]] = {}
        self.latest_time = ""
        self.n_postings = 0
        self.next_index: int | None = None
        self.last_checkpoint_index: int | None = None

    def observe(self, state: State, entry: IndexedEvent, _size: int) -> None:
        """Buffer an event's row, add its index to the posting list of each related entity, and flush full buffers."""
        if self.next_index is not None and entry.index != self.next_index:
            raise _NonContiguousLogError
        self.next_index = entry.index + 1
        event_row = build_event_row(state, entry)
        self.latest_time = max(self.latest_time, str(event_row["at"]))
        self.rows.append(event_row)
        for entity in dict.fromkeys(iter_related_entities(state, entry.event)):
            self.postings.setdefault(entity, array("q")).append(entry.index)
            self.n_postings += 1
        if len(self.rows) == BLOCK_ROWS:
            self.flush_rows()
        if self.n_postings >= _MAX_BUFFERED_POSTINGS:
            self.flush_postings()

    def flush_rows(self) -> None:
        if self.rows:
            self.sidecar.add_block(self.rows[0]["index"], self.rows)
            self.rows = []

    def flush_postings(self) -> None:
        self.sidecar.add_postings(self.postings)
        self.postings = {}
        self.n_postings = 0

    def save_checkpoint(self, fold: LogFold, entry: ScannedLine) -> None:
        """Save a checkpoint after `entry`, the log line that `fold` applied last. Save at most one per record index."""
        record_index = fold.state.index
        if record_index == self.last_checkpoint_index:
            return
        self.last_checkpoint_index = record_index
        path = str(Path(entry.path).resolve())
        line_end = ScanPosition(path, offset=entry.offset + entry.size, number=entry.number, record=record_index)
        fold_metadata = fold.checkpoint()  # This has only the fold's counters and findings, not the cluster state.
        cluster_state = fold.state.dump()
        self.sidecar.add_checkpoint(SeekPoint(line_end, self.latest_time, fold_metadata, cluster_state, fold.incidents))


def open_or_build_sidecar(source: LogSource, cache: Path) -> Sidecar | None:
    """Open a log's sidecar, building it if needed. Return None for small, changing or unindexable logs."""
    files = source.files
    if source.is_upstream or not files:
        return None
    log_bytes = sum(path.stat().st_size for path in files)
    if log_bytes < MIN_INDEXED_BYTES:
        return None
    sidecar_path = get_sidecar_path(cache, files)
    fingerprint = fingerprint_files(files)
    if (sidecar := _open_if_current(sidecar_path, fingerprint)) is not None:
        return sidecar
    if _is_recently_modified(files):
        return None
    try:
        cache.mkdir(parents=True, exist_ok=True)
        is_built = _build_atomically(source, files, sidecar_path, fingerprint)
    except (OSError, sqlite3.Error, OverflowError, BadDataError, NotFoundError, BadLineError):
        return None  # the cache is full or unwritable, or the log is partly unreadable
    if not is_built:
        return None
    prune_sidecars(cache)
    return _open_if_current(sidecar_path, fingerprint)


def _build_atomically(source: LogSource, files: list[Path], sidecar_path: Path, fingerprint: str) -> bool:
    """Build a sidecar in a temporary file and rename it. Return False if that fails or the log changes meanwhile."""
    temp_path = sidecar_path.with_suffix(f".{os.getpid()}.tmp")
    try:
        open_private(temp_path, "w").close()
        if not _build_sidecar(source, temp_path, fingerprint):
            return False
        if fingerprint_files(files) != fingerprint:
            return False
        temp_path.replace(sidecar_path)
        return True
    finally:
        temp_path.unlink(missing_ok=True)


def locate_checkpoint(source: LogSource, checkpoint: SeekPoint) -> ScanPosition:
    """Return a checkpoint's position using the source's own file path. Raise ValueError if the file is missing."""
    [path] = [file for file in source.files if str(file.resolve()) == checkpoint.start.path]
    return checkpoint.start._replace(path=str(path))


def _is_recently_modified(files: list[Path]) -> bool:
    # Mtimes use the wall clock. A wrong result affects only performance.
    now = time.clock_gettime(time.CLOCK_REALTIME)
    return now - max(path.stat().st_mtime for path in files) < QUIET_SECONDS


def _open_if_current(sidecar_path: Path, fingerprint: str) -> Sidecar | None:
    """Open a sidecar if it exists, is readable and was built from the log files with this fingerprint."""
    if not sidecar_path.is_file():
        return None
    sidecar = Sidecar(sidecar_path)
    with suppress(sqlite3.Error):
        if sidecar.get("identity") == fingerprint:
            os.utime(sidecar_path)  # `prune_sidecars` keeps the most recently used.
            return sidecar
    sidecar.close()
    return None


def _build_sidecar(source: LogSource, temp_path: Path, fingerprint: str) -> bool:
    """Index a log while a subprocess checks its invariants. Return whether both succeeded."""
    command = [sys.executable, "-P", "-m", "exo_cli.engine.replay.check_worker", source.path]
    # Discard stderr: the indexing pass encounters the same corruption.
    with (
        closing(Sidecar(temp_path)) as sidecar,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as worker,
    ):
        try:
            sidecar.create_schema()
            _index_log(source, sidecar)
            findings_json, _ = worker.communicate()
        except _NonContiguousLogError:
            return False
        finally:
            worker.kill()
        if worker.returncode != 0:
            return False
        for name, value in json.loads(findings_json).items():
            sidecar.set(name, value)
        sidecar.set("identity", fingerprint)
        sidecar.finish()
    return True


def _index_log(source: LogSource, sidecar: Sidecar) -> None:
    """Replay a log into a sidecar, with checkpoints at its start, at intervals, before each footer and at its end."""
    fold = LogFold()
    indexer = _Indexer(sidecar)
    fold.add_observer(indexer.observe)
    last_fed = None
    for entry in source.iter_lines(SkipPolicy()):
        if type(entry) is not ScannedLine:  # The fold takes only lines that were parsed.
            continue
        if last_fed is not None and isinstance(entry.line, SegmentFooter):
            # Checkpoint before the footer: a replay that stops at the last record must not see the footer's hash check.
            indexer.save_checkpoint(fold, last_fed)
        fold.feed(entry.line, entry.size)
        is_first_line = last_fed is None
        is_at_interval = isinstance(entry.line, Record) and entry.line.index % CHECKPOINT_INTERVAL == 0
        if is_first_line or is_at_interval:
            indexer.save_checkpoint(fold, entry)
        last_fed = entry
    if last_fed is not None:  # the end of the log
        indexer.save_checkpoint(fold, last_fed)
    indexer.flush_rows()
    indexer.flush_postings()
