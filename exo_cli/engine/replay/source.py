"""Feeding: all that a source holds into a fold, and what becomes of what cannot be used.

The source of a replay: what somebody calls a log, where it lies, and what lies beside it in a node's home.

Remote: the event log and the state of a running public system, over its HTTP API.

The state is asked for first: the log that comes after it holds everything that is in it.
"""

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


# Of silence: a long log takes longer as a whole.
SILENCE_SECONDS = 20.0
STATE_LIMIT_BYTES = 256 << 20
_SCHEMES = ("http://", "https://")


def is_url(path: str) -> bool:
    """Whether it is one, and no file."""
    return path.startswith(_SCHEMES)


def _host_in(url: str) -> str | None:
    try:
        return urlsplit(url).hostname
    except ValueError:
        return None


class Remote:
    """A running public system."""

    def __init__(self, url: str) -> None:
        """Ask it for its state.

        Raises:
            UsageError: no URL of a host.
            UnavailableError: nobody there, or it does not answer.
            BadDataError: what answers is something else.
        """
        if not _host_in(url):
            raise UsageError(f"no host in {url!a}", "exo replay http://localhost:52415")
        self.url = url.rstrip("/").removesuffix("/events").removesuffix("/state")
        self._events: HTTPResponse | None = None
        with _told(self.url), self._get("/state") as answer:
            body = answer.read(STATE_LIMIT_BYTES)
        try:
            self.state: Fields = cast("Fields", _an_object(json.loads(body)))
            self.index = index_of(self.state)
        except (ValueError, RecursionError) as error:
            raise self.not_it("/state", str(error).splitlines()[0]) from None

    def read(self, n_bytes: int = -1) -> bytes:
        """The next bytes of its log, which is asked for at the first."""
        with _told(self.url):
            self._events = self._events or self._get("/events")
            return self._events.read(n_bytes)

    def close(self) -> None:
        """Hang up."""
        if self._events is not None:
            self._events.close()

    def cut_off(self, index: int) -> UnavailableError:
        """The error for a log that ends before all that is in the state has come."""
        return UnavailableError(
            f"{self.url}/events ended after event {index} of {self.index}", f"exo replay {shlex.quote(self.url)}"
        )

    def not_it(self, path: str, why: str) -> BadDataError:
        """The error for an answer that the public system does not give."""
        return BadDataError(
            f"{self.url}{path} is not what exo-explore/exo answers: {why}", f"curl {self._quoted(path)}"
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
    """What goes wrong on the way, in a line."""
    try:
        yield
    except (OSError, HTTPException, ValueError) as error:
        why = str(error.reason if isinstance(error, URLError) else error) or type(error).__name__
        raise UnavailableError(f"{url} does not answer: {why}", f"curl {shlex.quote(url)}/state") from None


def _an_object(value: Any) -> Any:
    if not isinstance(value, dict):
        raise ValueError("it is no object")
    return value


STANDARD_INPUT = "-"
# Below a node's home (EXO_HOME), below its data folder, or the folder itself.
_LOG_FOLDERS = ("", "log", "data/log")
_HOMES_SHOWN = 16
_LAST_BYTES = 1 << 17
_TOLD_LINES = 4096
_STEPS_BEGINNING = b'{"kind":"exo-record"'


class Lenient(NamedTuple):
    """What is passed over instead of refused."""

    skip_bad: bool
    skip_unknown: bool


_Read = TypeVar("_Read", Seen, Foreign | Torn)


class Source:
    """What somebody called a log: one stream, or a folder of segments; of a running system also its state."""

    # Told now and then how much of a log was read: lines, and the part of its bytes where that is known.
    on_progress: ClassVar[Callable[[int, float | None], None] | None] = None

    def __init__(self, path: str) -> None:
        """Open it, and look at what it is."""
        self.given = path
        self.name, self.folder, self.stream = path, None, None
        self.remote = Remote(path) if is_url(path) else None
        if self.remote is not None:
            self.stream = piped_source(cast("BinaryIO", self.remote), path)
        elif path == STANDARD_INPUT:
            self.name = "<stdin>"
            self.stream = piped_source(sys.stdin.buffer, self.name)
        elif (folder := _segments_below(path)) is not None:
            self.folder = folder
        else:
            self.stream = open_source(Path(path))
        try:
            self.form = "ours" if self.stream is None else format_of(self.stream)
            if self.stream is not None and peeked(self.stream).startswith(_STEPS_BEGINNING):
                hint = f"exo replay {shlex.quote(path)} --rerun"
                raise BadDataError(f"{self.name} is what --record wrote of a node, and no event log", hint)
        except BadDataError:
            self.close()
            raise

    @property
    def is_recording(self) -> bool:
        """Whether the public system wrote it."""
        return self.form != "ours"

    @property
    def is_packed(self) -> bool:
        """Whether it is one file, and that is compressed."""
        return isinstance(getattr(self.stream, "raw", None), Unpacked)

    @property
    def files(self) -> list[Path]:
        """The files that it is read from; none of a stream."""
        if self.folder is not None:
            return segments_of(self.folder)
        return [Path(self.name)] if Path(self.name).is_file() else []

    def lines(self, lenient: Lenient, start: Start | None = None) -> Iterator[Seen]:
        """Our own lines; only those behind `start`, when it is given."""
        # A file may be read again and again; a stream, once.
        source = self.folder or next(iter(self.files), self.stream)
        assert source is not None, "one or the other"
        seen = scan(source, self.name, skip_bad=lenient.skip_bad, skip_unknown=lenient.skip_unknown, start=start)
        return seen if Source.on_progress is None else self._told(seen, Source.on_progress)

    def events(self) -> Iterator[Foreign | Torn]:
        """Foreign events."""
        assert self.stream is not None, "a folder holds our own"
        seen = recorded(self.stream, self.form, self.name)
        return seen if Source.on_progress is None else self._told(seen, Source.on_progress)

    def _told(self, seen: Iterator[_Read], tell: Callable[[int, float | None], None]) -> Iterator[_Read]:
        """The same; on the way somebody is told how far it is."""
        sizes = {str(path): path.stat().st_size for path in self.files}
        for number, each in enumerate(seen):
            if not number % _TOLD_LINES:
                tell(number, self._part(getattr(each, "path", self.name), each.offset, sizes))
            yield each

    def _part(self, path: str, offset: int, sizes: dict[str, int]) -> float | None:
        """Inside of a packed file nobody knows how far it is."""
        if path not in sizes or (self.is_packed and self.folder is None):
            return None
        before = sum(size for name, size in sizes.items() if name < path)
        return (before + (0 if path.endswith(PACKED) else offset)) / max(1, sum(sizes.values()))

    def __enter__(self) -> "Source":
        """It closes when the block ends."""
        return self

    def __exit__(self, *_ended: object) -> None:
        """See `close`."""
        self.close()

    def close(self) -> None:
        """Let go of a file."""
        if self.stream is not None:
            self.stream.close()
        if self.remote is not None:
            self.remote.close()


def _segments_below(path: str) -> Path | None:
    """The folder of segments that a folder means; None when it is no folder."""
    given = Path(path)
    if path == STANDARD_INPUT or not given.is_dir():
        return None
    if (found := _log_in(given)) is None:
        if homes := _homes_in(given):
            called = " ".join(shlex.quote(str(each)) for each in homes)
            raise BadDataError(f"{given} holds no event log, but folders in it do", f"exo replay {called} --check")
        raise BadDataError(f"{given} holds no event log", f"ls {shlex.quote(path)}", "exo node show")
    return found


def _log_in(folder: Path) -> Path | None:
    folders = (folder / each for each in _LOG_FOLDERS)
    return next((each for each in folders if each.is_dir() and segments_of(each)), None)


def _homes_in(folder: Path) -> list[Path]:
    """The folders right below that hold a log, of as many nodes as anybody compares."""
    with suppress(OSError):
        below = sorted(each for each in folder.iterdir() if each.is_dir())
        return [each for each in below if _log_in(each) is not None][:_HOMES_SHOWN]
    return []


def home_of(path: str) -> Path | None:
    """The node's home that a log lies in: what its journal and its runners have said is there too."""
    given = Path(path).absolute()
    if (given / "data" / "log").is_dir():
        return given
    above = (given if given.is_dir() else given.parent, *given.parents)
    return next((each.parent.parent for each in above if each.parts[-2:] == ("data", "log")), None)


def is_pipe(path: str) -> bool:
    """Whether it can be read only once, and may have no end: a pipe, the standard input, a device."""
    given = Path(path)
    return path == STANDARD_INPUT or (not is_url(path) and given.exists() and not (given.is_file() or given.is_dir()))


def last_index(path: str) -> int | None:
    """The index of the last record as a fold comes to it, found from the end where that can be; -1 before the first.
    None on a pipe, or when nothing of a log is there.
    """
    if is_pipe(path):
        return None
    with Source(path) as source:
        if source.is_recording:
            return sum(isinstance(each, Foreign) for each in source.events()) - 1
        for file in reversed(source.files):  # the newest may have nothing yet, or half a header
            # Most likely it is among the last lines; half a line that these begin with is passed over as damage.
            near_the_end = Start(str(file), max(0, file.stat().st_size - _LAST_BYTES), number=0, record=-1)
            for start in (near_the_end, None):
                found = _last_in(scan(file, skip_bad=True, skip_unknown=True, start=start))
                if found is not None:
                    return found
    return None


def _last_in(lines: Iterator[Seen]) -> int | None:
    found: int | None = None
    for seen in lines:
        if isinstance(seen, Entry):
            found = seen.line.base_index if isinstance(seen.line, Header) else seen.line.index
        elif isinstance(seen, Skipped) and seen.unknown and found is not None:
            found += 1
    return found


def fold_of(source: Source, *, check: bool = False) -> Fold:
    """The fold that a source needs; it was fed nothing."""
    return RecordingFold(check=check) if source.is_recording else Fold(check=check)


def fold_source(fold: Fold, source: Source, lenient: Lenient, *, strict: bool = False) -> None:
    """Feed all. Unknown events of a recording are counted, unless `strict`.

    Raises:
        BadDataError: there is nothing of a log, or something that cannot be used.
        UnavailableError: the log of a running system broke off.
    """
    if isinstance(fold, RecordingFold):
        has_any = fold_recording(fold, source, Lenient(lenient.skip_bad, lenient.skip_unknown or not strict))
    else:
        has_any = fold_lines(fold, source, lenient)
    if source.remote is not None and fold.state.index < source.remote.index and not fold.is_done:
        raise source.remote.cut_off(fold.state.index)
    if not has_any:
        hint = f"ls -l {shown(source.name)}" if source.files else "exo replay --help"
        raise BadDataError(f"{source.name} holds no event log", hint)


def fold_lines(fold: Fold, source: Source, lenient: Lenient, start: Start | None = None) -> bool:
    """Feed all of it, or what is behind `start`; whether there was anything of a log."""
    feed, has_any = fold.feed, False
    for seen in source.lines(lenient, start):
        if type(seen) is not Entry:
            _pass(fold, seen)
            continue
        has_any = True
        try:
            feed(seen[0], seen[4])  # by their places, which is quicker
        except BadLineError as error:
            if not lenient.skip_bad:
                raise _damaged(seen, error) from None
            fold.skip(unknown=False)
        if fold.is_done:
            break
    return has_any


def fold_recording(fold: RecordingFold, source: Source, lenient: Lenient) -> bool:
    """The same of a recording."""
    has_any = False
    for seen in source.events():
        if isinstance(seen, Torn):
            _pass(fold, seen)
            break
        has_any = True
        try:
            fold.feed_foreign(seen.kind, seen.fields, seen.size)
        except ValueError as error:
            is_unknown = isinstance(error, UnknownKindError)
            if not (lenient.skip_unknown if is_unknown else lenient.skip_bad):
                raise _unusable(source.name, fold, seen, error) from None
            fold.pass_over(unknown=is_unknown)
        if fold.is_done:
            break
    return has_any


def _unusable(name: str, fold: Fold, seen: Foreign, error: ValueError) -> BadDataError:
    index = fold.state.index + 1
    details: dict[str, object] = {"path": name, "record": index, "byte": seen.offset}
    why = first_problem(error) if isinstance(error, ValidationError) else str(error).splitlines()[0]
    return BadDataError(
        f"{name}: record {index} (byte {seen.offset}) cannot be used: {why}",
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
    place = f"{seen.path}: line {seen.number}, byte {seen.offset}"
    return BadDataError(
        f"{place} cannot be used: {error}", f"exo replay --skip-bad {shown(seen.path)}", details=details
    )
