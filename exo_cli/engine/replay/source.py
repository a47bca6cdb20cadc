"""Open an event log from a file, directory, pipe or upstream exo server, and feed it to a fold."""

import json
import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, NamedTuple, TypeVar, assert_never, cast
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

from pydantic import ValidationError

from exo_cli.engine.core.errors import BadDataError, UnavailableError, UsageError, first_problem
from exo_cli.engine.core.protocol.log_format import BadLineError, Header
from exo_cli.engine.core.replay.fold import Fold, RecordingFold
from exo_cli.engine.core.replay.upstream import UnknownKindError, index_of
from exo_cli.engine.log.reader import Entry, Seen, Skipped, Start, Torn, scan, segments_of
from exo_cli.engine.log.sources import PACKED, Unpacked, format_of, open_source, peeked, piped_source
from exo_cli.engine.log.upstream import Foreign, recorded
from exo_cli.engine.system.files import shown

if TYPE_CHECKING:
    from exo_cli.engine.core.replay.upstream import Fields


# Applies to each read, since downloading a large log can take longer.
SILENCE_SECONDS = 20.0
STATE_LIMIT_BYTES = 256 << 20
_SCHEMES = ("http://", "https://")


def is_url(path: str) -> bool:
    """Return whether a log path is an HTTP or HTTPS URL."""
    return path.startswith(_SCHEMES)


def _host_in(url: str) -> str | None:
    try:
        return urlsplit(url).hostname
    except ValueError:
        return None


class Remote:
    """Read the state and event log of a running upstream exo server over HTTP."""

    def __init__(self, url: str) -> None:
        """Fetch the state first, so that the log fetched later includes every event applied to it.

        Raises:
            UsageError: the URL has no host.
            UnavailableError: the server is unreachable or times out.
            BadDataError: the response is not an upstream exo state.
        """
        if not _host_in(url):
            raise UsageError(f"no host in {url!a}", "exo replay http://localhost:52415")
        self.url = url.rstrip("/").removesuffix("/events").removesuffix("/state")
        self._events: HTTPResponse | None = None
        with _told(self.url), self._get("/state") as response:
            body = response.read(STATE_LIMIT_BYTES)
        try:
            self.state: Fields = cast("Fields", _an_object(json.loads(body)))
            self.index = index_of(self.state)
        except (ValueError, RecursionError) as error:
            raise self.not_it("/state", str(error).splitlines()[0]) from None

    def read(self, n_bytes: int = -1) -> bytes:
        """Read bytes from `/events`, sending the request on the first call."""
        with _told(self.url):
            self._events = self._events or self._get("/events")
            return self._events.read(n_bytes)

    def close(self) -> None:
        """Close the event stream."""
        if self._events is not None:
            self._events.close()

    def cut_off(self, index: int) -> UnavailableError:
        """Build the error for an event stream that ends before the state's index."""
        return UnavailableError(
            f"{self.url}/events ended after event {index} of {self.index}", f"exo replay {shlex.quote(self.url)}"
        )

    def not_it(self, path: str, why: str) -> BadDataError:
        """Build the error for a response that does not match upstream exo's API."""
        return BadDataError(
            f"{self.url}{path} did not return a valid upstream exo response: {why}", f"curl {self._quoted(path)}"
        )

    def _get(self, path: str) -> HTTPResponse:
        request = Request(self.url + path, headers={"Accept": "application/json"})
        try:
            return cast("HTTPResponse", urlopen(request, timeout=SILENCE_SECONDS))
        except HTTPError as error:
            error.close()
            raise self.not_it(path, f"HTTP {error.code}") from None

    def _quoted(self, path: str) -> str:
        return shlex.quote(self.url + path)


@contextmanager
def _told(url: str) -> Iterator[None]:
    """Convert network and HTTP errors to a one-line UnavailableError."""
    try:
        yield
    except (OSError, HTTPException, ValueError) as error:
        reason = str(error.reason if isinstance(error, URLError) else error) or type(error).__name__
        raise UnavailableError(f"cannot reach {url}: {reason}", f"curl {shlex.quote(url)}/state") from None


def _an_object(value: Any) -> Any:
    if not isinstance(value, dict):
        raise ValueError("expected a JSON object")
    return value


STANDARD_INPUT = "-"
# The path may be the log directory itself, a data directory or a node's home (EXO_HOME).
_LOG_FOLDERS = ("", "log", "data/log")
_HOMES_SHOWN = 16
_LAST_BYTES = 1 << 17
_TOLD_LINES = 4096
_STEPS_BEGINNING = b'{"kind":"exo-record"'


class Lenient(NamedTuple):
    """Whether to skip corrupt records and unknown events instead of failing."""

    skip_bad: bool
    skip_unknown: bool


_Read = TypeVar("_Read", Seen, Foreign | Torn)


class Source:
    """An open event log: a single stream, a directory of segments or an upstream exo server."""

    # Called periodically with the number of lines read and, if known, the fraction of bytes read.
    on_progress: ClassVar[Callable[[int, float | None], None] | None] = None

    def __init__(self, path: str) -> None:
        """Open a log and detect its format."""
        self.given = path
        self.name, self.folder, self.stream = path, None, None
        self.remote = Remote(path) if is_url(path) else None
        if self.remote is not None:
            self.stream = piped_source(cast("BinaryIO", self.remote), path)
        elif path == STANDARD_INPUT:
            self.name = "<stdin>"
            self.stream = piped_source(sys.stdin.buffer, self.name)
        elif (directory := _segments_below(path)) is not None:
            self.folder = directory
        else:
            self.stream = open_source(Path(path))
        try:
            self.form = "ours" if self.stream is None else format_of(self.stream)
            if self.stream is not None and peeked(self.stream).startswith(_STEPS_BEGINNING):
                hint = f"exo replay {shlex.quote(path)} --rerun"
                raise BadDataError(f"{self.name} is a node recording (--record), not an event log", hint)
        except BadDataError:
            self.close()
            raise

    @property
    def is_recording(self) -> bool:
        """Whether upstream exo wrote the log."""
        return self.form != "ours"

    @property
    def is_packed(self) -> bool:
        """Whether the log is a single compressed file."""
        return isinstance(getattr(self.stream, "raw", None), Unpacked)

    @property
    def files(self) -> list[Path]:
        """The log's files; empty for a pipe or URL."""
        if self.folder is not None:
            return segments_of(self.folder)
        return [Path(self.name)] if Path(self.name).is_file() else []

    def lines(self, lenient: Lenient, start: Start | None = None) -> Iterator[Seen]:
        """Iterate over the lines of a native log, resuming from `start` if given."""
        # Prefer the file, which can be reread, to the stream.
        source = self.folder or next(iter(self.files), self.stream)
        assert source is not None, "a source has a directory or a stream"
        entries = scan(source, self.name, skip_bad=lenient.skip_bad, skip_unknown=lenient.skip_unknown, start=start)
        return entries if Source.on_progress is None else self._told(entries, Source.on_progress)

    def events(self) -> Iterator[Foreign | Torn]:
        """Iterate over the events of an upstream exo log."""
        assert self.stream is not None, "upstream logs are never directories"
        entries = recorded(self.stream, self.form, self.name)
        return entries if Source.on_progress is None else self._told(entries, Source.on_progress)

    def _told(self, seen: Iterator[_Read], tell: Callable[[int, float | None], None]) -> Iterator[_Read]:
        """Yield entries unchanged, periodically reporting progress."""
        sizes = {str(path): path.stat().st_size for path in self.files}
        for n_lines, entry in enumerate(seen):
            if not n_lines % _TOLD_LINES:
                tell(n_lines, self._part(getattr(entry, "path", self.name), entry.offset, sizes))
            yield entry

    def _part(self, path: str, offset: int, sizes: dict[str, int]) -> float | None:
        """Return the fraction of the log's bytes read, or None for a stream or a single compressed file."""
        if path not in sizes or (self.is_packed and self.folder is None):
            return None
        preceding_bytes = sum(size for name, size in sizes.items() if name < path)
        return (preceding_bytes + (0 if path.endswith(PACKED) else offset)) / max(1, sum(sizes.values()))

    def __enter__(self) -> "Source":
        """Return the open source."""
        return self

    def __exit__(self, *_exc_info: object) -> None:
        """Close the source."""
        self.close()

    def close(self) -> None:
        """Close the underlying file or connection."""
        if self.stream is not None:
            self.stream.close()
        if self.remote is not None:
            self.remote.close()


def _segments_below(path: str) -> Path | None:
    """Return the segment directory at or under `path`, or None if `path` is not a directory."""
    location = Path(path)
    if path == STANDARD_INPUT or not location.is_dir():
        return None
    if (log_dir := _log_in(location)) is None:
        if homes := _homes_in(location):
            arguments = " ".join(shlex.quote(str(home)) for home in homes)
            raise BadDataError(
                f"{location} contains no event log, but its subdirectories do", f"exo replay {arguments} --check"
            )
        raise BadDataError(f"{location} contains no event log", f"ls {shlex.quote(path)}", "exo node show")
    return log_dir


def _log_in(folder: Path) -> Path | None:
    candidates = (folder / path for path in _LOG_FOLDERS)
    return next((path for path in candidates if path.is_dir() and segments_of(path)), None)


def _homes_in(folder: Path) -> list[Path]:
    """Return up to _MAX_SUGGESTED_HOMES immediate subdirectories that contain a log."""
    with suppress(OSError):
        subdirs = sorted(path for path in folder.iterdir() if path.is_dir())
        return [path for path in subdirs if _log_in(path) is not None][:_HOMES_SHOWN]
    return []


def home_of(path: str) -> Path | None:
    """Return the node home that contains a log, along with its journal and runner output, if any."""
    location = Path(path).absolute()
    if (location / "data" / "log").is_dir():
        return location
    ancestors = (location if location.is_dir() else location.parent, *location.parents)
    return next((ancestor.parent.parent for ancestor in ancestors if ancestor.parts[-2:] == ("data", "log")), None)


def is_pipe(path: str) -> bool:
    """Return whether a path is stdin, a pipe or a device, and so can be read only once."""
    location = Path(path)
    return path == STANDARD_INPUT or (
        not is_url(path) and location.exists() and not (location.is_file() or location.is_dir())
    )


def last_index(path: str) -> int | None:
    """Return the index of a log's last record, reading only the tail where possible.

    Return -1 for a log without records, and None for a pipe or when no log is found.
    """
    if is_pipe(path):
        return None
    with Source(path) as source:
        if source.is_recording:
            return sum(isinstance(entry, Foreign) for entry in source.events()) - 1
        for file in reversed(source.files):  # the newest segment may be empty or have a torn header
            # Try the tail first. Its leading partial line is skipped as corrupt.
            tail_start = Start(str(file), max(0, file.stat().st_size - _LAST_BYTES), number=0, record=-1)
            for start in (tail_start, None):
                index = _last_in(scan(file, skip_bad=True, skip_unknown=True, start=start))
                if index is not None:
                    return index
    return None


def _last_in(lines: Iterator[Seen]) -> int | None:
    index: int | None = None
    for entry in lines:
        if isinstance(entry, Entry):
            index = entry.line.base_index if isinstance(entry.line, Header) else entry.line.index
        elif isinstance(entry, Skipped) and entry.unknown and index is not None:
            index += 1
    return index


def fold_of(source: Source, *, check: bool = False) -> Fold:
    """Create an empty fold for the source's format, native or upstream."""
    return RecordingFold(check=check) if source.is_recording else Fold(check=check)


def fold_source(fold: Fold, source: Source, lenient: Lenient, *, strict: bool = False) -> None:
    """Feed a whole log to a fold. Unknown upstream events are counted and skipped unless `strict`.

    Raises:
        BadDataError: the source contains no log or an invalid record.
        UnavailableError: the upstream server's event stream was truncated.
    """
    if isinstance(fold, RecordingFold):
        has_entries = fold_recording(fold, source, Lenient(lenient.skip_bad, lenient.skip_unknown or not strict))
    else:
        has_entries = fold_lines(fold, source, lenient)
    if source.remote is not None and fold.state.index < source.remote.index and not fold.is_done:
        raise source.remote.cut_off(fold.state.index)
    if not has_entries:
        hint = f"ls -l {shown(source.name)}" if source.files else "exo replay --help"
        raise BadDataError(f"{source.name} contains no event log", hint)


def fold_lines(fold: Fold, source: Source, lenient: Lenient, start: Start | None = None) -> bool:
    """Feed a native log to a fold, from `start` if given. Return whether any entry was read."""
    feed, has_entries = fold.feed, False
    for entry in source.lines(lenient, start):
        if type(entry) is not Entry:
            _pass(fold, entry)
            continue
        has_entries = True
        try:
            feed(entry[0], entry[4])  # line and size; indexing is faster than attribute access
        except BadLineError as error:
            if not lenient.skip_bad:
                raise _damaged(entry, error) from None
            fold.skip(unknown=False)
        if fold.is_done:
            break
    return has_entries


def fold_recording(fold: RecordingFold, source: Source, lenient: Lenient) -> bool:
    """Feed an upstream exo log to a fold. Return whether any event was read."""
    has_entries = False
    for entry in source.events():
        if isinstance(entry, Torn):
            _pass(fold, entry)
            break
        has_entries = True
        try:
            fold.feed_foreign(entry.kind, entry.fields, entry.size)
        except ValueError as error:
            is_unknown = isinstance(error, UnknownKindError)
            if not (lenient.skip_unknown if is_unknown else lenient.skip_bad):
                raise _unusable(source.name, fold, entry, error) from None
            fold.pass_over(unknown=is_unknown)
        if fold.is_done:
            break
    return has_entries


def _unusable(name: str, fold: Fold, seen: Foreign, error: ValueError) -> BadDataError:
    index = fold.state.index + 1
    details: dict[str, object] = {"path": name, "record": index, "byte": seen.offset}
    reason = first_problem(error) if isinstance(error, ValidationError) else str(error).splitlines()[0]
    return BadDataError(
        f"{name}: record {index} (byte {seen.offset}) is invalid: {reason}",
        f"exo replay --{'skip-unknown' if isinstance(error, UnknownKindError) else 'skip-bad'} {shlex.quote(name)}",
        details=details,
    )


def _pass(fold: Fold, seen: Seen) -> None:
    match seen:
        case Torn():
            fold.tear(seen.path, seen.offset, seen.bytes)
        case Skipped():
            fold.skip(unknown=seen.unknown)
        case Entry():
            fold.feed(seen.line, seen.size)
        case _:
            assert_never(seen)


def _damaged(seen: Entry, error: BadLineError) -> BadDataError:
    details: dict[str, object] = {"path": seen.path, "line": seen.number, "byte": seen.offset}
    location = f"{seen.path}: line {seen.number}, byte {seen.offset}"
    return BadDataError(f"{location} is invalid: {error}", f"exo replay --skip-bad {shown(seen.path)}", details=details)
