"""Sidecar indexes, which let a replay of a large log resume from a checkpoint. They are a disposable cache.

Every replay saves a checkpoint after each CHECKPOINT_BYTES that it reads. Its key is a digest of all the log's bytes up
to that line. So it outlives appends and the compression of a segment, but no repair, restore or damage before it.
The digest also covers the source of `core`, because builds with one version number can fold a log differently.
"""

import hashlib
import json
import os
import sqlite3
from collections.abc import Iterable, Iterator
from compression import zstd
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from exo_cli import __version__
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import IncidentTracker
from exo_cli.engine.core.state import load
from exo_cli.engine.log.reader import ScanItem, ScannedLine, ScanPosition, read_blocks
from exo_cli.engine.replay.source import LogSource, SkipPolicy
from exo_cli.engine.system.filesystem.files import open_private

_CORE_DIRECTORY = Path(__file__).parent.parent / "core"
CHECKPOINT_BYTES = 4 << 20
MAX_SIDECARS = 8
_NAME_GLOB = "[0-9a-f]" * 32
_SCHEMA = """CREATE TABLE IF NOT EXISTS checkpoint (
    position INTEGER PRIMARY KEY, digest TEXT, record INTEGER, line INTEGER, fold BLOB)"""


class Boundary(NamedTuple):
    """The place of a log's nth checkpoint: the end of a line, with the digest of the log up to there."""

    position: int
    path: str
    offset: int
    digest: str


def iter_boundaries(files: Iterable[Path]) -> Iterator[Boundary]:
    """Yield a boundary after about every CHECKPOINT_BYTES of a log's content, as far as the log is readable."""
    digest = hashlib.sha256(__version__.encode())
    position = 0
    pending_bytes = 0
    with suppress(ExoError, OSError):  # The replay reports the damage, if it gets that far.
        for module in sorted(_CORE_DIRECTORY.rglob("*.py")):
            digest.update(module.read_bytes())
        for path in files:
            offset = 0
            digest.update(b"\0")
            for block in read_blocks(path, CHECKPOINT_BYTES):
                digest.update(block)
                offset += len(block)
                pending_bytes += len(block)
                if pending_bytes >= CHECKPOINT_BYTES and block.endswith(b"\n"):
                    yield Boundary(position, str(path), offset, digest.hexdigest())
                    position += 1
                    pending_bytes = 0


class Sidecar:
    """The checkpoints of one log, in an SQLite file. A failure of that file only makes the replay slower."""

    def __init__(self, source: LogSource, cache: Path) -> None:
        """Open nothing yet, so that a small log gets no file."""
        self._source = source
        name = hashlib.sha256(os.fsencode((source.directory or Path(source.name)).resolve())).hexdigest()[:32]
        self._path = cache / f"{name}.sqlite"
        self._boundaries = iter_boundaries(source.files)
        self.start: ScanPosition | None = None  # Where the log continues after `resume`.

    def resume(self, fold: LogFold, before_index: float) -> bool:
        """Restore an empty fold from the last valid checkpoint before a record index. Return whether there is one."""
        if not self._path.is_file():
            return False
        try:
            with closing(sqlite3.connect(self._path)) as database:
                self._restore(database, fold, before_index)
            os.utime(self._path)  # `prune_sidecars` keeps the most recently used.
        except OSError, sqlite3.Error, zstd.ZstdError, ValueError:
            with suppress(OSError):
                self._path.unlink()
        if self.start is None:
            self._boundaries = iter_boundaries(self._source.files)
        return self.start is not None

    def _restore(self, database: sqlite3.Connection, fold: LogFold, before_index: float) -> None:
        records = dict(database.execute("SELECT digest, record FROM checkpoint").fetchall())
        latest = None
        for boundary in self._boundaries:
            if records.get(boundary.digest, before_index) >= before_index:
                self._boundaries = chain([boundary], self._boundaries)
                break
            latest = boundary
        if latest is None:
            return
        [(line_number, data)] = database.execute("SELECT line, fold FROM checkpoint WHERE digest = ?", (latest.digest,))
        metadata, state, incidents = zstd.decompress(data).split(b"\n")
        fold.resume(load(json.loads(state)), json.loads(metadata), IncidentTracker.load(incidents))
        self.start = ScanPosition(latest.path, latest.offset, line_number, fold.state.index, fold.log_format)

    def iter_lines(self, fold: LogFold) -> Iterator[ScanItem]:
        """Yield the lines that `fold` has yet to see. Save it whenever it has consumed the line before a boundary."""
        entries = self._source.iter_lines(SkipPolicy(), self.start)
        for boundary in self._boundaries:
            for entry in entries:
                yield entry
                if type(entry) is not ScannedLine:
                    continue
                if entry.offset + entry.size == boundary.offset and entry.path == boundary.path:
                    self._save(fold, boundary, entry.number)
                    break
        yield from entries

    def _save(self, fold: LogFold, boundary: Boundary, line_number: int) -> None:
        if fold.torn_tail is not None:  # It names a path, which the digest does not cover.
            return
        parts = (json.dumps(fold.checkpoint()).encode(), json.dumps(fold.state.dump()).encode(), fold.incidents.dump())
        options: dict[int, int] = {
            zstd.CompressionParameter.compression_level: 1,
            zstd.CompressionParameter.checksum_flag: 1,
        }
        data = zstd.compress(b"\n".join(parts), options=options)
        row = (boundary.position, boundary.digest, fold.state.index, line_number, data)
        with suppress(OSError, sqlite3.Error, OverflowError):  # The cache is full, unwritable or in use.
            if not self._path.exists():
                self._path.parent.mkdir(parents=True, exist_ok=True)
                open_private(self._path, "a").close()
                prune_sidecars(self._path.parent)
            with closing(sqlite3.connect(self._path, timeout=0, isolation_level=None)) as database:
                database.execute("PRAGMA synchronous = OFF")
                database.execute(_SCHEMA)
                database.execute("INSERT OR REPLACE INTO checkpoint VALUES (?, ?, ?, ?, ?)", row)


def prune_sidecars(directory: Path) -> None:
    """Delete the least recently used sidecars beyond MAX_SIDECARS."""
    with suppress(OSError):
        sidecars = sorted(directory.glob(f"{_NAME_GLOB}.sqlite"), key=lambda path: path.stat().st_mtime, reverse=True)
        for path in sidecars[MAX_SIDECARS:]:
            path.unlink()
