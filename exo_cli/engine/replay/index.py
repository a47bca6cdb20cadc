"""Indexing: the sidecar of a long log, made by one pass over it while another process checks it.

The sidecar of a long log: what makes questions to it immediate. It lies in the cache and may be deleted any time.

It holds states on the way (checkpoints), where each thing is spoken of (postings), each event as people see it (rows,
in packed blocks), and what the checks found. It is good for as long as the log's files are what they were: name,
length, time of change and inode of each. However a log is called, its files have one name here: the resolved one.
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

# One more with every change of what is kept between two releases: of marks, rows, or the rules behind the findings.
VERSION = 5
BLOCK_ROWS = 256
SIDECARS_KEPT = 8
_RECORD_MAX = (1 << 63) - 1  # of SQLite's numbers
_LEFT_SECONDS = 3600.0  # after which a draft belongs to nobody
_TABLES = """
CREATE TABLE fact (name TEXT PRIMARY KEY, value TEXT);
CREATE TABLE checkpoint (record INTEGER PRIMARY KEY, latest TEXT, path BLOB, start INTEGER, line INTEGER, mark TEXT,
    state BLOB);
CREATE TABLE block (first_record INTEGER PRIMARY KEY, rows BLOB);
CREATE TABLE posting (sort TEXT, name TEXT, records BLOB);
"""


class Checkpoint(NamedTuple):
    """A fold on its way: behind which line it is, the latest time that it has seen, its state, its mark."""

    start: Start
    latest: str
    mark: dict[str, Any]
    state: dict[str, Any]


def identity_of(files: Iterable[Path]) -> str:
    """What says that the files are those that they were."""
    stats = [(str(path.resolve()), path.stat()) for path in files]
    return json.dumps(
        [VERSION, __version__, *([path, each.st_size, each.st_mtime_ns, each.st_ino] for path, each in stats)]
    )


def place_of(folder: Path, files: Iterable[Path]) -> Path:
    """Where the sidecar of such files lies."""
    first = next(iter(files), Path())
    return folder / f"{hashlib.sha256(os.fsencode(first.resolve())).hexdigest()[:32]}.sqlite"


class Sidecar:
    """One, open for reading or just made. Raises sqlite3.Error for what is damaged."""

    def __init__(self, path: Path) -> None:
        """Open what is there; `make` begins an empty one."""
        self._packer, self._unpacker = (
            zstandard.ZstdCompressor(level=1, write_checksum=True),
            zstandard.ZstdDecompressor(),
        )
        self._path, self._base = path, sqlite3.connect(path, isolation_level=None)

    def make(self) -> None:
        """Begin with nothing in it. A crash in the middle leaves a draft, so nothing is synced."""
        self._base.execute("PRAGMA journal_mode = OFF")
        self._base.execute("PRAGMA synchronous = OFF")
        self._base.executescript(_TABLES)
        self._base.execute("BEGIN")

    def close(self) -> None:
        """Let go of the file."""
        self._base.close()

    def discard(self) -> None:
        """Take the file away; it may still be read through this one."""
        self._path.unlink(missing_ok=True)

    def set(self, name: str, value: object) -> None:
        """Keep a fact."""
        self._base.execute("INSERT INTO fact VALUES (?, ?)", (name, json.dumps(value)))

    def get(self, name: str) -> Any:
        """A fact; None when it is not there."""
        found = self._base.execute("SELECT value FROM fact WHERE name = ?", (name,)).fetchone()
        return None if found is None else json.loads(found[0])

    def add_checkpoint(self, point: Checkpoint) -> None:
        """Keep one."""
        start, state = point.start, self._pack(point.state)
        path = os.fsencode(start.path)  # which may be no text
        values = (start.record, point.latest, path, start.offset, start.number, json.dumps(point.mark), state)
        self._base.execute("INSERT INTO checkpoint VALUES (?, ?, ?, ?, ?, ?, ?)", values)

    def add_block(self, first_record: int, rows: list[dict[str, object]]) -> None:
        """Keep the rows of BLOCK_ROWS records on end."""
        self._base.execute("INSERT INTO block VALUES (?, ?)", (first_record, self._pack(rows)))

    def add_postings(self, postings: dict[Thing, "array[int]"]) -> None:
        """Keep at which records each thing is spoken of."""
        rows = ((sort, name, records.tobytes()) for (sort, name), records in postings.items())
        self._base.executemany("INSERT INTO posting VALUES (?, ?, ?)", rows)

    def finish(self) -> None:
        """All is in: make it ready to be asked."""
        self._base.execute("CREATE INDEX of_name ON posting (name)")
        self._base.execute("COMMIT")

    def before(self, *, record: int | None = None, time: str | None = None) -> Checkpoint | None:
        """The last checkpoint that is not behind a record, or had seen nothing later than a time; else the last."""
        query = "SELECT record, latest, path, start, line, mark, state FROM checkpoint"
        order = " ORDER BY record DESC LIMIT 1"
        if record is not None:
            found = self._base.execute(f"{query} WHERE record <= ?{order}", (min(record, _RECORD_MAX),)).fetchone()
        elif time is not None:
            found = self._base.execute(f"{query} WHERE latest <= ?{order}", (time,)).fetchone()
        else:
            found = self._base.execute(query + order).fetchone()
        if found is None:
            return None
        start = Start(os.fsdecode(found[2]), found[3], found[4], found[0])
        return Checkpoint(start, found[1], json.loads(found[5]), self._unpack(found[6]))

    def postings(self, beginning: str) -> dict[Thing, "array[int]"]:
        """The things whose name begins so, in the order in which they were first spoken of."""
        found: dict[Thing, array[int]] = {}
        where = "WHERE name >= ? AND name < ? ORDER BY rowid"
        for sort, name, data in self._base.execute(
            f"SELECT sort, name, records FROM posting {where}", (beginning, beginning + "\U0010ffff")
        ):
            found.setdefault((sort, name), array("q")).frombytes(data)
        return found

    def rows(self, records: Iterable[int]) -> Iterator[dict[str, object]]:
        """The rows of some records, which are in order."""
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
    """Take away the sidecars that were not asked for the longest."""
    with suppress(OSError):
        now = time.clock_gettime(time.CLOCK_REALTIME)  # the clock of the files
        for draft in folder.glob("*.tmp"):
            if now - draft.stat().st_mtime > _LEFT_SECONDS:
                draft.unlink()  # of a process that was killed while it made one
        known = sorted(folder.glob("*.sqlite"), key=lambda path: path.stat().st_mtime, reverse=True)
        for path in known[SIDECARS_KEPT:]:
            path.unlink()


# What takes less than this to fold is folded.
LONG_BYTES = 16 << 20
# A log that was written to a moment ago is written to again before the next question comes.
QUIET_SECONDS = 60.0
STRIDE = 4096
_POSTINGS = 1 << 18


class _UnfitError(Exception):
    """The log's records do not follow one another: it has no place for each, and no sidecar."""


class _Indexer:
    """What the pass collects; it is let go of piece by piece, so that its memory does not grow with the log."""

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
        told = row(state, placed)
        self.latest = max(self.latest, str(told["at"]))
        self.rows.append(told)
        for thing in dict.fromkeys(about(state, placed.event)):
            self.postings.setdefault(thing, array("q")).append(placed.index)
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
        """Keep how far it is behind this line, once for each record."""
        if fold.state.index == self.pointed:
            return
        self.pointed = fold.state.index
        path = str(Path(seen.path).resolve())
        start = Start(path, seen.offset + seen.size, seen.number, fold.state.index)
        self.sidecar.add_checkpoint(Checkpoint(start, self.latest, fold.mark(), fold.state.dump()))


def sidecar_of(source: Source, cache: Path) -> Sidecar | None:
    """The sidecar of a log, made if need be; None when the log is too short for one, or unfit, or written to."""
    files = source.files
    if source.is_recording or not files or sum(path.stat().st_size for path in files) < LONG_BYTES:
        return None
    place, identity = place_of(cache, files), identity_of(files)
    if (known := _opened(place, identity)) is not None:
        return known
    if _is_written_to(files):
        return None
    try:
        cache.mkdir(parents=True, exist_ok=True)
        draft = place.with_suffix(f".{os.getpid()}.tmp")
        try:
            if not _made(source, draft, identity) or identity_of(files) != identity:
                return None
            draft.replace(place)
        finally:
            draft.unlink(missing_ok=True)
    except (OSError, sqlite3.Error, OverflowError, BadDataError, NotFoundError, BadLineError):
        return None  # no room for one, no folder, or a log of which only a part can be read or counted
    prune(cache)
    return _opened(place, identity)


def start_in(source: Source, checkpoint: Checkpoint) -> Start:
    """Where a checkpoint is in a log, by the name that its file has there. Raises ValueError when it is gone."""
    [path] = [each for each in source.files if str(each.resolve()) == checkpoint.start.path]
    return checkpoint.start._replace(path=str(path))


def _is_written_to(files: list[Path]) -> bool:
    # The clock of the files is the wall clock; a wrong guess costs time alone.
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
    """Both passes, side by side; whether they came to their ends."""
    command = [sys.executable, "-P", "-m", "exo_cli.engine.replay.check_worker", source.given]
    with closing(Sidecar(draft)) as sidecar, _begun(command) as checking:
        try:
            sidecar.make()
            _index(source, sidecar)
            told = checking.communicate()[0]
        except _UnfitError:
            return False
        finally:
            checking.kill()
        if checking.returncode != 0:
            return False
        for name, value in json.loads(told).items():
            sidecar.set(name, value)
        sidecar.set("identity", identity)
        sidecar.finish()
    return True


def _begun(command: list[str]) -> "subprocess.Popen[bytes]":
    # What it would say of damage, the one that indexes comes upon as well.
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


def _index(source: Source, sidecar: Sidecar) -> None:
    fold, indexer, last = Fold(), _Indexer(sidecar), None
    fold.watch(indexer.see)
    for seen in source.lines(Lenient(skip_bad=False, skip_unknown=False)):
        if type(seen) is Entry:
            if last is not None and isinstance(seen.line, Closing):
                indexer.point(fold, last)  # who stops at this record does not hear what the closing says of it
            fold.feed(seen.line, seen.size)
            if last is None or (isinstance(seen.line, Record) and seen.line.index % STRIDE == 0):
                indexer.point(fold, seen)
            last = seen
    if last is not None:
        indexer.point(fold, last)
    indexer.flush_rows()
    indexer.flush_postings()
