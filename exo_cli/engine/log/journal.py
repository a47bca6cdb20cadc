"""The journal: a local, unreplicated record of a node's actions and rejections that the event log does not show.

Each line is a JSON object with `at`, `kind` and further fields. Two files rotate, each limited to half the total size.
Lines are buffered for up to a second and never fsynced, so a crash may lose the last second. Write errors only
increment `dropped_lines`.

Callers must not record prompts or responses. Each field is truncated to 500 characters.
"""

import json
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

from exo_cli.engine.system.filesystem.log_files import RotatingFile

MAX_FIELD_CHARS = 500
_FLUSH_SECONDS = 1.0
_FLUSH_BYTES = 64 << 10
_COUNTS_INTERVAL_SECONDS = 60.0
_MAX_COUNTERS = 256
MISSING_VOTERS_ENTRY = "missing voters"
LINK_CONDITIONS_ENTRY = "link conditions"
"""The kind of the entry that lists the link conditions that a node observes, whenever they change."""


def _wall_clock() -> datetime:
    # Timestamps are for display only.
    return datetime.fromtimestamp(time.clock_gettime(time.CLOCK_REALTIME), UTC)


class Journal:
    """A buffered writer for a node's journal."""

    def __init__(
        self, directory: Path, limit_bytes: int = 16 << 20, *, clock: Callable[[], datetime] = _wall_clock
    ) -> None:
        """`directory` is created on the first write."""
        self.path = directory / "journal.jsonl"
        self.backup_path = directory / "journal.older.jsonl"
        self.dropped_lines = 0
        self._clock = clock
        self._file = RotatingFile(self.path, limit_bytes // 2, backup=self.backup_path, whole_lines=True)
        self._lines: list[bytes] = []
        self._buffered_bytes = 0
        self._last_flush = time.monotonic()
        self._counts: Counter[str] = Counter()
        self._counts_since: float | None = None

    def record(self, kind: str, **fields: object) -> None:
        """Buffer an entry and flush if the buffer is large or old enough. Never raises."""
        try:
            timestamp = self._clock().isoformat(timespec="milliseconds").replace("+00:00", "Z")
            entry = {"at": timestamp, "kind": kind} | {name: _truncate_value(value) for name, value in fields.items()}
            line = json.dumps(entry, separators=(",", ":")).encode() + b"\n"
        except ValueError, TypeError, RecursionError:
            self.dropped_lines += 1
            return
        self._lines.append(line)
        self._buffered_bytes += len(line)
        if self._buffered_bytes >= _FLUSH_BYTES or time.monotonic() - self._last_flush >= _FLUSH_SECONDS:
            self.flush()

    def increment(self, key: str) -> None:
        """Increment a counter, for events too frequent to record individually."""
        # Keys may come from misbehaving peers, so their number is bounded.
        if key not in self._counts and len(self._counts) >= _MAX_COUNTERS:
            key = "other"
        self._counts[key] += 1

    def flush_counts(self, now: float) -> None:
        """Record the counters once a minute and flush overdue lines. `now` is in seconds, on any clock.

        Call this on every tick, or the last lines before an idle period stay in the buffer.
        """
        if self._counts_since is None:
            self._counts_since = now
        if self._counts and now - self._counts_since >= _COUNTS_INTERVAL_SECONDS:
            self._record_counts(now - self._counts_since)
            self._counts_since = now
        if self._lines and time.monotonic() - self._last_flush >= _FLUSH_SECONDS:
            self.flush()

    def flush(self) -> None:
        """Write the buffered lines. Lines that cannot be written are counted in `dropped_lines`."""
        lines = self._lines
        self._lines = []
        self._buffered_bytes = 0
        self._last_flush = time.monotonic()
        for index, line in enumerate(lines):
            if not self._file.write(line):
                self.dropped_lines += len(lines) - index
                return

    def close(self) -> None:
        if self._counts:
            self._record_counts(None)
        self.flush()
        self._file.close()

    def _record_counts(self, seconds: float | None) -> None:
        counts = self._counts
        self._counts = Counter()
        self.record("counts", seconds=seconds, **{f"n_{key[:100]}": count for key, count in counts.items()})


def _truncate_value(value: object) -> object:
    """Return a value that fits a journal field. A structure that is too long becomes truncated JSON text."""
    if isinstance(value, str):
        return _truncate_text(value)
    if value is None or isinstance(value, bool | int | float):
        return value
    text = json.dumps(value, separators=(",", ":"), default=str)
    return json.loads(text) if len(text) <= MAX_FIELD_CHARS else _truncate_text(text)


def _truncate_text(text: str) -> str:
    return text if len(text) <= MAX_FIELD_CHARS else text[: MAX_FIELD_CHARS - 1] + "…"
