"""Open an event log from a file, directory, pipe or upstream exo server, and feed it to a fold, which replays it.

A native log (format "ours") was written by this program, and an upstream log by the original exo project.
"""

import json
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from io import BufferedReader, BytesIO
from itertools import chain, islice
from pathlib import Path
from typing import BinaryIO, ClassVar, NamedTuple, cast
from urllib.parse import urlsplit

from pydantic import ValidationError

from exo_cli.engine.core.errors import BadDataError, UnavailableError, UsageError, format_validation_error
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.protocol.log_format import BadLineError, SegmentHeader
from exo_cli.engine.core.replay.fold import LogFold, UpstreamFold
from exo_cli.engine.core.replay.upstream import Fields, UnknownKindError, get_last_applied_index
from exo_cli.engine.core.replay.window import WINDOW_EVENTS
from exo_cli.engine.log.reader import (
    ScanItem,
    ScannedLine,
    ScanPosition,
    SkippedLine,
    TornTail,
    list_segments,
    scan_log,
)
from exo_cli.engine.log.sources import (
    ZSTD_SUFFIX,
    RecodedStream,
    SourceFormat,
    ZstdReader,
    detect_format,
    open_source,
    open_stream_source,
    peek_head,
)
from exo_cli.engine.log.upstream import RawUpstreamEvent, read_upstream_events
from exo_cli.engine.system.filesystem.files import quote_path
from exo_cli.engine.system.json_http import send_request
from exo_cli.engine.system.serve_address import is_loopback

# Applies to each read, since downloading a large log can take longer.
READ_TIMEOUT_SECONDS = 20.0
STATE_LIMIT_BYTES = 256 << 20
_SCHEMES = ("http://", "https://")


def is_url(path: str) -> bool:
    """Return whether a log path is an HTTP or HTTPS URL."""
    return path.startswith(_SCHEMES)


def _parse_hostname(url: str) -> str | None:
    try:
        return urlsplit(url).hostname
    except ValueError:
        return None


class UpstreamClient:
    """Read the state and event log of a running upstream exo server over HTTP."""

    def __init__(self, url: str) -> None:
        """Fetch the state first, so that the log fetched later includes every event applied to it.

        Raises:
            UsageError: the URL has no host.
            UnavailableError: the server is unreachable or times out.
            BadDataError: the response is not an upstream exo state.
        """
        if not _parse_hostname(url):
            raise UsageError(f"no host in {url!a}", "exo replay http://localhost:52415")
        self.url = url.rstrip("/").removesuffix("/events").removesuffix("/state")
        self._events: BufferedReader | None = None
        self._cleanup = ExitStack()
        with _translate_network_errors(self.url), self._get("/state") as response:
            body = response.read(STATE_LIMIT_BYTES)
        try:
            self.state: Fields = json.loads(body)
            if not isinstance(self.state, dict):
                raise ValueError("expected a JSON object")
            self.index = get_last_applied_index(self.state)
        except (ValueError, RecursionError) as error:
            raise self.make_bad_response_error("/state", str(error).splitlines()[0]) from None

    def read(self, n_bytes: int = -1) -> bytes:
        """Read up to `n_bytes` from `/events`, sending the request on the first call."""
        with _translate_network_errors(self.url):
            self._events = self._events or self._cleanup.enter_context(self._get("/events"))
            with suppress(ConnectionError):  # The fold reports how far a broken stream got.
                return self._events.read1(n_bytes)
        return b""

    def close(self) -> None:
        self._cleanup.close()

    def make_truncated_error(self, index: int) -> UnavailableError:
        """Build the error for an event stream that ends before the state's index."""
        return UnavailableError(
            f"{self.url}/events ended after event {index} of {self.index}", f"exo replay {quote(self.url)}"
        )

    def make_bad_response_error(self, path: str, reason: str) -> BadDataError:
        """Build the error for a response that does not match upstream exo's API."""
        return BadDataError(
            f"{self.url}{path} did not return a valid upstream exo response: {reason}",
            f"curl {quote(self.url + path)}",
        )

    @contextmanager
    def _get(self, path: str) -> Iterator[BufferedReader]:
        with send_request(
            self.url + path,
            connect_seconds=READ_TIMEOUT_SECONDS,
            read_seconds=READ_TIMEOUT_SECONDS,
            uses_proxy=not is_loopback(_parse_hostname(self.url) or ""),
            follows_redirects=True,
        ) as response:
            if response.status != 200:
                raise self.make_bad_response_error(path, f"HTTP {response.status}")
            yield response.body


@contextmanager
def _translate_network_errors(url: str) -> Iterator[None]:
    """Convert network and HTTP errors to a one-line UnavailableError."""
    try:
        yield
    except (OSError, ValueError) as error:
        reason = str(error) or type(error).__name__
        raise UnavailableError(f"cannot reach {url}: {reason}", f"curl {quote(url)}/state") from None


STANDARD_INPUT = "-"
STANDARD_OUTPUT = "-"
# The path may be the log directory itself, a data directory or a node's home (EXO_HOME).
_LOG_SUBDIRS = ("", "log", "data/log")
_MAX_SUGGESTED_HOMES = 16
_TAIL_BYTES = 1 << 17
_PROGRESS_INTERVAL_LINES = 4096
# Printed records have a space after the colon; stored ones do not.
_EVENT_LISTING = re.compile(rb'\s*\{\s*"index": ')


class SkipPolicy(NamedTuple):
    """Whether to skip corrupt records and unknown events instead of failing."""

    skip_bad: bool = False
    skip_unknown: bool = False


class LogSource:
    """An open event log: a single stream, a directory of segments or an upstream exo server."""

    # Called periodically with the number of lines read and, if known, the fraction of bytes read.
    on_progress: ClassVar[Callable[[int, float | None], None] | None] = None

    def __init__(self, path: str) -> None:
        """Open a log and detect its format. A directory of segments has no `stream`, and is always native."""
        self.path = path
        self.name = path
        self.directory = None
        self.stream = None
        self.remote = UpstreamClient(path) if is_url(path) else None
        if self.remote is not None:
            self.stream = open_stream_source(cast("BinaryIO", self.remote), path)
        elif path == STANDARD_INPUT:
            self.name = "<stdin>"
            self.stream = open_stream_source(sys.stdin.buffer, self.name)
        elif (directory := _resolve_log_dir(path)) is not None:
            self.directory = directory
        else:
            self.stream = open_source(Path(path))
        self.format: SourceFormat = "ours"
        self._upstream_head: list[RawUpstreamEvent | TornTail] = []  # The entries that `window` has read ahead.
        try:
            if self.stream is not None:
                self.format = detect_format(self.stream)
                self._reject_event_listing(peek_head(self.stream))
        except BadDataError:
            self.close()
            raise

    def _reject_event_listing(self, head: bytes) -> None:
        """Raise BadDataError if `head`, the file's first bytes, shows printed events, not a log."""
        if _EVENT_LISTING.match(head):
            raise BadDataError(
                f"{self.name} is a listing of events, not an event log: it has no header or checksums",
                "exo replay --export FILE",
            )

    @property
    def is_upstream(self) -> bool:
        """Whether upstream exo wrote the log."""
        return self.format != "ours"

    @property
    def is_encoded(self) -> bool:
        """Whether the log is compressed, transcoded or part of another file, whose offsets are not those on disk."""
        return isinstance(getattr(self.stream, "raw", None), ZstdReader | RecodedStream | BytesIO)

    @property
    def files(self) -> list[Path]:
        """The log's files; empty for a pipe or URL."""
        if self.directory is not None:
            return list_segments(self.directory)
        return [Path(self.name)] if Path(self.name).is_file() else []

    def iter_lines(self, skip_policy: SkipPolicy, start: ScanPosition | None = None) -> Iterator[ScanItem]:
        """Iterate over the lines of a native log, resuming from `start` if given."""
        source: Path | BinaryIO | None = self.directory
        if source is None:
            files = self.files
            source = files[0] if files else self.stream  # Unlike its stream, a file can be read again.
        assert source is not None, "a source has a directory or a stream"
        entries = scan_log(
            source, self.name, skip_bad=skip_policy.skip_bad, skip_unknown=skip_policy.skip_unknown, start=start
        )
        return entries if LogSource.on_progress is None else self._iter_with_progress(entries, LogSource.on_progress)

    def iter_upstream_events(self) -> Iterator[RawUpstreamEvent | TornTail]:
        """Iterate over the events of an upstream exo log."""
        entries = chain(self._upstream_head, self._upstream_entries)
        return entries if LogSource.on_progress is None else self._iter_with_progress(entries, LogSource.on_progress)

    @cached_property
    def _upstream_entries(self) -> Iterator[RawUpstreamEvent | TornTail]:
        assert self.stream is not None, "upstream logs are never directories"
        return read_upstream_events(self.stream, self.format, self.name)

    @cached_property
    def window(self) -> list[RawUpstreamEvent] | None:
        """The events of an upstream server that returns only its latest ones. None for any other source."""
        if self.remote is None or not self.is_upstream:
            return None
        self._upstream_head = list(islice(self._upstream_entries, WINDOW_EVENTS + 1))
        events = [entry for entry in self._upstream_head if isinstance(entry, RawUpstreamEvent)]
        is_truncated = len(events) < len(self._upstream_head)
        if is_truncated or len(events) > WINDOW_EVENTS:
            return None
        if events and events[0].logged_index is not None:
            return events if events[0].logged_index > 0 else None
        # A full window may have dropped events since the state was fetched.
        return events if len(events) <= self.remote.index or len(events) == WINDOW_EVENTS else None

    def _iter_with_progress[EntryT: (ScanItem, RawUpstreamEvent | TornTail)](
        self, entries: Iterator[EntryT], on_progress: Callable[[int, float | None], None]
    ) -> Iterator[EntryT]:
        """Yield entries unchanged, periodically reporting progress."""
        sizes = {str(path): path.stat().st_size for path in self.files}
        for n_lines, entry in enumerate(entries):
            if n_lines % _PROGRESS_INTERVAL_LINES == 0:
                current_path = getattr(entry, "path", self.name)  # An upstream event has no path.
                on_progress(n_lines, self._estimate_fraction_read(current_path, entry.offset, sizes))
            yield entry

    def _estimate_fraction_read(self, path: str, offset: int, sizes: dict[str, int]) -> float | None:
        """Return the fraction of the log's bytes read, or None for a stream or a single compressed file."""
        if path not in sizes or (self.is_encoded and self.directory is None):
            return None
        preceding_bytes = sum(size for name, size in sizes.items() if name < path)
        # An offset into decompressed data cannot be compared with the file's size.
        bytes_into_file = 0 if path.endswith(ZSTD_SUFFIX) else offset
        return (preceding_bytes + bytes_into_file) / max(1, sum(sizes.values()))

    def __enter__(self) -> LogSource:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        if self.stream is not None:
            self.stream.close()
        if self.remote is not None:
            self.remote.close()


def _resolve_log_dir(path: str) -> Path | None:
    """Return the log directory at or under `path`, or raise BadDataError. Return None if `path` is no directory."""
    location = Path(path)
    if path == STANDARD_INPUT or not location.is_dir():
        return None
    if (log_dir := _find_log_dir(location)) is None:
        if homes := _list_node_homes(location):
            arguments = " ".join(quote(home) for home in homes)
            raise BadDataError(
                f"{location} contains no event log, but its subdirectories do", f"exo replay {arguments} --check"
            )
        raise BadDataError(f"{location} contains no event log", f"ls {quote(path)}", "exo node show")
    return log_dir


def _find_log_dir(directory: Path) -> Path | None:
    candidates = (directory / path for path in _LOG_SUBDIRS)
    return next((path for path in candidates if path.is_dir() and list_segments(path)), None)


def _list_node_homes(directory: Path) -> list[Path]:
    """Return up to _MAX_SUGGESTED_HOMES immediate subdirectories that contain a log."""
    with suppress(OSError):
        subdirs = sorted(path for path in directory.iterdir() if path.is_dir())
        return [path for path in subdirs if _find_log_dir(path) is not None][:_MAX_SUGGESTED_HOMES]
    return []


def find_node_home(path: str) -> Path | None:
    """Return the node home (EXO_HOME) that is `path` or has `path` in its `data/log`, or None if there is none."""
    location = Path(path).absolute()
    if (location / "data" / "log").is_dir():
        return location
    directory = location if location.is_dir() else location.parent
    for ancestor in (directory, *directory.parents):
        if ancestor.parts[-2:] == ("data", "log"):
            return ancestor.parent.parent
    return None


def is_pipe(path: str) -> bool:
    """Return whether a path is stdin, a pipe or a device, and so can be read only once."""
    if path == STANDARD_INPUT:
        return True
    if is_url(path):
        return False
    location = Path(path)
    return location.exists() and not (location.is_file() or location.is_dir())


def read_last_index(path: str) -> int | None:
    """Return the index of a log's last record, reading only the tail where possible.

    If a log has only a header, the scan returns the index of the header's snapshot, which is -1 for a new log.
    Return None for a pipe, or if no line is readable.
    """
    if is_pipe(path):
        return None
    with LogSource(path) as source:
        if source.is_upstream:
            last_index = -1
            for entry in source.iter_upstream_events():
                if isinstance(entry, RawUpstreamEvent):
                    last_index = last_index + 1 if entry.logged_index is None else entry.logged_index
            return last_index
        for file in reversed(source.files):  # the newest segment may be empty or have a torn header
            # Try the tail first, where the line and record numbers are unknown. Its partial first line is skipped.
            tail_offset = max(0, file.stat().st_size - _TAIL_BYTES)
            tail_start = ScanPosition(str(file), tail_offset, number=0, record=-1)
            index = _scan_last_index(scan_log(file, skip_bad=True, skip_unknown=True, start=tail_start))
            if index is None:
                index = _scan_last_index(scan_log(file, skip_bad=True, skip_unknown=True))
            if index is not None:
                return index
    return None


def _scan_last_index(lines: Iterator[ScanItem]) -> int | None:
    """Return the last record index in `lines`, or None if none is readable. A skipped unknown event takes an index."""
    index: int | None = None
    for entry in lines:
        if isinstance(entry, ScannedLine):
            index = entry.line.base_index if isinstance(entry.line, SegmentHeader) else entry.line.index
        elif isinstance(entry, SkippedLine) and entry.unknown and index is not None:
            index += 1
    return index


def create_fold(source: LogSource, *, check: bool = False) -> LogFold:
    """Create an empty fold for the source's format, native or upstream."""
    return UpstreamFold(check=check) if source.is_upstream else LogFold(check=check)


def fold_source(fold: LogFold, source: LogSource, skip_policy: SkipPolicy, *, strict: bool = False) -> None:
    """Feed a whole log to a fold. Unknown upstream events are counted and skipped unless `strict`.

    Raises:
        BadDataError: the source contains no log or an invalid record.
        UnavailableError: the upstream server's event stream was truncated.
    """
    if isinstance(fold, UpstreamFold):
        upstream_policy = skip_policy if strict else skip_policy._replace(skip_unknown=True)
        has_entries = fold_upstream_log(fold, source, upstream_policy)
    else:
        has_entries = fold_native_log(fold, source, skip_policy)
    # A server's events must reach the index of its state, unless the fold chose to stop earlier.
    if source.remote and source.window is None and fold.state.index < source.remote.index and not fold.is_done:
        raise source.remote.make_truncated_error(fold.state.index)
    if not has_entries and source.window is None:
        raise make_empty_log_error(source)


def make_empty_log_error(source: LogSource) -> BadDataError:
    """Build the error for a source without a single line of a log."""
    hint = f"ls -l {quote_path(source.name)}" if source.files else "exo replay --help"
    return BadDataError(f"{source.name} contains no event log", hint)


def fold_native_log(fold: LogFold, source: LogSource, skip_policy: SkipPolicy) -> bool:
    """Feed a native log to a fold. Return whether any entry was read."""
    return fold_lines(fold, source.iter_lines(skip_policy), skip_policy)


def fold_lines(fold: LogFold, entries: Iterator[ScanItem], skip_policy: SkipPolicy) -> bool:
    """Feed the lines of a native log to a fold, until it is done. Return whether any entry was read."""
    feed = fold.feed
    has_entries = False
    for entry in entries:
        if not isinstance(entry, ScannedLine):
            _record_unreadable_entry(fold, entry)
            if fold.is_done:
                break
            continue
        has_entries = True
        try:
            feed(entry[0], entry[4])  # `entry.line` and `entry.size`; indexing is faster in this per-record loop
        except BadLineError as error:
            if not skip_policy.skip_bad:
                raise _make_bad_line_error(entry, error) from None
            fold.skip_line(unknown=False)
        if fold.is_done:
            break
    return has_entries


def fold_upstream_log(fold: UpstreamFold, source: LogSource, skip_policy: SkipPolicy) -> bool:
    """Feed an upstream exo log to a fold. Return whether any event was read."""
    _start_remote_log(fold, source)
    has_entries = False
    for entry in source.iter_upstream_events():
        if isinstance(entry, TornTail):
            _record_unreadable_entry(fold, entry)
            break
        if entry.logged_index is not None and has_entries:
            fold.move_to(entry.logged_index)
        elif entry.logged_index is not None and source.remote is None:
            fold.start_at(entry.logged_index)
        has_entries = True
        if fold.is_done:
            break
        try:
            fold.feed_upstream(entry.kind, entry.fields, entry.size)
        except ValueError as error:
            is_unknown = isinstance(error, UnknownKindError)
            may_skip = skip_policy.skip_unknown if is_unknown else skip_policy.skip_bad
            if not may_skip:
                raise _make_bad_event_error(source.name, fold, entry, error) from None
            fold.skip_event(entry.kind, unknown=is_unknown)
        if fold.is_done:
            break
    else:
        fold.end_events()
        if source.remote is not None and source.window is not None:
            fold.close_window(source.remote.state)
    return has_entries


def _start_remote_log(fold: UpstreamFold, source: LogSource) -> None:
    """If the log comes from a server, tell the fold whether it is whole, or else what preceded it."""
    if source.remote is None:
        return
    window = source.window
    if window is None:
        fold.start_at(0)
        return
    first_index = (window[0].logged_index or 0) if window else 0
    try:
        fold.open_window(source.remote.state, ((event.kind, event.fields) for event in window), first_index)
    except ValueError as error:
        raise source.remote.make_bad_response_error("/state", str(error).splitlines()[0]) from None


def iter_upstream_warnings(fold: LogFold, source: LogSource) -> Iterator[str]:
    """Say what the replay of an upstream log could not see: its beginning, or events of unknown types."""
    if fold.is_window:
        effect = "findings need their cause in view" if source.window is None else "earlier entities come from /state"
        yield f"{source.name} is a window of the latest events, not a whole log; {effect}"
    if isinstance(fold, UpstreamFold):
        for name, count in fold.unknown_types.items():
            yield f"skipped {format_count(count, 'event')} of the unknown type {name!a}"


def _make_bad_event_error(name: str, fold: LogFold, entry: RawUpstreamEvent, error: ValueError) -> BadDataError:
    """Build the error for an upstream event that cannot be applied, suggesting the flag that skips it."""
    index = fold.state.index + 1
    details: dict[str, object] = {"path": name, "record": index, "byte": entry.offset}
    reason = format_validation_error(error) if isinstance(error, ValidationError) else str(error).splitlines()[0]
    skip_flag = "--skip-unknown" if isinstance(error, UnknownKindError) else "--skip-bad"
    return BadDataError(
        f"{name}: record {index} (byte {entry.offset}) is invalid: {reason}",
        f"exo replay {skip_flag} {quote(name)}",
        details=details,
    )


def _record_unreadable_entry(fold: LogFold, entry: TornTail | SkippedLine) -> None:
    match entry:
        case TornTail():
            fold.record_torn_tail(entry.path, entry.offset, entry.bytes)
        case SkippedLine():
            fold.skip_line(unknown=entry.unknown)


def _make_bad_line_error(entry: ScannedLine, error: BadLineError) -> BadDataError:
    details: dict[str, object] = {"path": entry.path, "line": entry.number, "byte": entry.offset}
    location = f"{entry.path}: line {entry.number}, byte {entry.offset}"
    return BadDataError(
        f"{location} is invalid: {error}", f"exo replay --skip-bad {quote_path(entry.path)}", details=details
    )
