"""The file that somebody asked an answer to be put into: whole or not there at all, and for this user alone.

JSON objects out of files that come from anybody. The hub process needs it too.

Making a file or a folder once, although several processes may want it at the same time.

It knows locks and renames; it does not know what is made. A target is either absent or whole.
"""

import fcntl
import json
import os
import secrets
import shlex
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from exo_cli.engine.core.errors import FailedError, UsageError


@contextmanager
def atomic_path(path: Path, temporary: Path, *, overwrite: bool = True) -> Iterator[Path]:
    """Yield `temporary` for the caller to create, then move it to `path`. It is deleted on failure.

    Concurrent writers need distinct temporary names. Without `overwrite`, the first writer wins.
    """
    temporary.unlink(missing_ok=True)
    try:
        yield temporary
        if overwrite:
            temporary.replace(path)
        else:
            with suppress(FileExistsError):
                path.hardlink_to(temporary)  # unlike a rename, a link never replaces its target
    finally:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)


def atomic_write(
    path: Path,
    data: bytes,
    *,
    temporary: Path | None = None,
    mode: int = 0o666,
    fsync: bool = False,
    overwrite: bool = True,
) -> None:
    """Write a file through `atomic_path`, by default via `NAME.tmp`. Raises OSError."""
    temporary = temporary or path.with_name(f"{path.name}.tmp")
    with atomic_path(path, temporary, overwrite=overwrite), _create(temporary, mode) as file:
        file.write(data)
        if fsync:
            file.flush()
            os.fsync(file.fileno())


def _create(path: Path, mode: int) -> BinaryIO:
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb")


@contextmanager
def exclusive_lock(path: Path) -> Iterator[None]:
    """Hold a persistent lock file, without following symlinks. Raises BlockingIOError if it is already held."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o644)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(fd)


def made_once(target: Path, make: Callable[[Path], None]) -> Path:
    """`target`, made by `make(draft)` if it is not there yet; the draft is renamed to the target when it is whole."""
    if target.exists():
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    with _locked(target, "w", fcntl.LOCK_EX):
        if target.exists():
            return target
        _clear(target)
        room = Path(tempfile.mkdtemp(prefix=f".{target.name}.draft-", dir=target.parent))
        try:
            make(room / target.name)
            (room / target.name).rename(target)
        finally:
            shutil.rmtree(room, ignore_errors=True)
    return target


def cleared(target: Path) -> None:
    """Remove what somebody who was killed left of a target, unless somebody else works on it now."""
    with suppress(OSError), _locked(target, "r", fcntl.LOCK_EX | fcntl.LOCK_NB):
        _clear(target)


@contextmanager
def _locked(target: Path, mode: str, how: int) -> Iterator[None]:
    """Hold a target's lock, whose file is there only for as long as somebody does.

    It is deleted while it is held. Who waited for it then holds a file without a name, which keeps nobody out: only a
    lock that still is the file of that name counts.
    """
    path = target.parent / f".{target.name}.lock"
    while True:
        with path.open(mode) as lock:
            fcntl.flock(lock, how)
            if not _is_named(lock.fileno(), path):
                continue
            try:
                yield
            finally:
                path.unlink(missing_ok=True)
            return


def _is_named(number: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(number), path.stat())
    except FileNotFoundError:
        return False


def _clear(target: Path) -> None:
    """Whoever left a draft behind was killed: the lock, which is held, says that nobody works on it."""
    for stale in target.parent.glob(f".{target.name}.draft-*"):
        shutil.rmtree(stale, ignore_errors=True)


_JSON_BYTES = 1 << 26


def read_json(file: Path) -> dict[str, object]:
    """A JSON object from a file of bounded size."""
    with file.open("rb") as stream:
        text = stream.read(_JSON_BYTES + 1)
    if len(text) > _JSON_BYTES:
        raise ValueError(f"{file.name} has more than {_JSON_BYTES} bytes")
    return parsed_json(text, file.name)


def parsed_json(text: bytes, name: str) -> dict[str, object]:
    """The JSON object in a text.

    Raises:
        ValueError: it is none.
    """
    try:
        value: object = json.loads(text)
    except RecursionError:
        raise ValueError(f"{name} is no JSON: it is nested too deeply") from None
    except ValueError as error:
        raise ValueError(f"{name} is no JSON: {error}") from None
    if not isinstance(value, dict):
        raise ValueError(f"{name} is no JSON object")
    return value


def refuse_existing(path: Path, hint: str, why: str = "") -> None:
    """Raises UsageError for what is there already, FailedError where nothing can be put."""
    if os.path.lexists(path):
        raise UsageError(f"{shown(path)} is there already{why}: it is left as it is", hint)
    if not os.path.isdir(path.absolute().parent):  # noqa: PTH112 - a Path raises where it may not look
        raise unwritable(path, "there is no such folder")


def shown(path: Path | str) -> str:
    """A path as it can be typed again."""
    return shlex.quote(str(path))


def unwritable(path: Path, why: str) -> FailedError:
    """The error for a file that cannot be written."""
    folder = shlex.quote(str(path.absolute().parent))
    return FailedError(f"{shown(path)} cannot be written: {why}", f"ls -ld {folder}", f"df {folder}")


@contextmanager
def whole_file(path: Path, *, replace: bool = False) -> Iterator[BinaryIO]:
    """A file to write to, which gets its name when the block ends well; with `replace` another one gives way to it,
    where a link leads to.

    Raises:
        UsageError: without `replace`: there is one.
        FailedError: it cannot be written.
    """
    path = Path(os.path.realpath(path)) if replace else path
    draft = path.parent / f".{secrets.token_hex(8)}.draft"
    try:
        with atomic_path(path, draft):
            with _create(draft, 0o600) as file:
                yield file
            if not replace:
                refuse_existing(path, f"ls -l {shown(path)}")
            elif path.exists() and not path.is_file():
                raise unwritable(path, "there is something that is no file")
    except OSError as error:
        raise unwritable(path, error.strerror or str(error)) from None
