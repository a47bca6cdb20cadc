"""File helpers: atomic writes, inter-process locks and bounded parsing of untrusted JSON."""

import errno
import fcntl
import io
import json
import os
import secrets
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from exo_cli.engine.core.errors import FailedError, UsageError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.lib.json_values import parse_untrusted_json
from exo_cli.engine.system.filesystem.syntax_errors import explain_json_error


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
    with atomic_path(path, temporary, overwrite=overwrite), _create_exclusive(temporary, mode) as file:
        file.write(data)
        if fsync:
            file.flush()
            os.fsync(file.fileno())
    if fsync:
        sync_path(path.parent)


def sync_path(path: Path) -> None:
    """Flush a file's data, or a directory's entries, to stable storage."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:  # Some network file systems cannot flush a directory.
            raise
    finally:
        os.close(fd)


def _create_exclusive(path: Path, mode: int) -> BinaryIO:
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb")


def open_private(path: Path, mode: str) -> io.FileIO:
    """Open an output without buffering, and make it owner-only before anything is written. Raises OSError.

    An input's own mode would be no guide: its folder or group may be what protects it, and a prompt or a pipe has none.
    """
    file = io.FileIO(path, mode, opener=partial(os.open, mode=0o600))
    status = os.fstat(file.fileno())
    try:
        if stat.S_ISREG(status.st_mode) and status.st_mode & 0o077:
            os.fchmod(file.fileno(), 0o600)
    except OSError:
        # A file system without modes, such as exFAT, gives all files one owner. Otherwise it is another user's file.
        if status.st_uid != path.parent.stat().st_uid:
            file.close()
            raise
    return file


@contextmanager
def exclusive_lock(path: Path, *, waits: bool = False) -> Iterator[None]:
    """Hold a `flock` on an owner-only file, without following symlinks.

    Raises BlockingIOError if it is already held, unless this `waits`, and FileNotFoundError if its directory is gone.
    """
    from filelock import FileLock, Timeout  # Slow to import.

    path.parent.stat()  # filelock would create it.
    # A soft lock would outlive a killed process. A holder may be released by another thread.
    lock = FileLock(path, mode=0o600, blocking=waits, fallback_to_soft=False, thread_local=False)
    try:
        lock.acquire()
    except Timeout:
        raise BlockingIOError(errno.EWOULDBLOCK, "locked by another process", str(path)) from None
    try:
        yield
    finally:
        lock.release()


def create_once(target: Path, create: Callable[[Path], None]) -> Path:
    """Return `target`, first building it with `create(temporary_path)` if it does not exist.

    Concurrent processes serialize on a lock, and the target appears only when it is complete and on disk. It is
    owner-only like any output, since it may be made from private weights.
    """
    if target.exists():
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    with lock_target(target, "w", fcntl.LOCK_EX):
        if target.exists():  # Another process built it while this one waited for the lock.
            return target
        _remove_staging_dirs(target)
        staging_dir = Path(tempfile.mkdtemp(prefix=f".{target.name}.draft-", dir=target.parent))
        try:
            staged = staging_dir / target.name
            create(staged)
            with suppress(OSError):  # The file system has no modes.
                staged.chmod(staged.stat().st_mode & 0o700)
            for path in staging_dir.rglob("*"):
                if not path.is_symlink():
                    sync_path(path)
            staged.rename(target)
        finally:
            shutil.rmtree(staging_dir, ignore_errors=True)
    return target


def clean_up_partial(target: Path) -> bool:
    """Remove the leftovers of a killed `create_once`. Return False if there are none, or `target` is being built."""
    with suppress(OSError), lock_target(target, "r", fcntl.LOCK_EX | fcntl.LOCK_NB):
        _remove_staging_dirs(target)
        return True
    return False


@contextmanager
def lock_target(target: Path, mode: str, flock_flags: int) -> Iterator[None]:
    """Hold `exclusive_lock` on the hidden lock file beside `target`, and delete that file on release.

    With the mode "r", the file must exist. Without `LOCK_NB` among the flags, this waits for the lock.
    """
    path = target.parent / f".{target.name}.lock"
    if mode == "r":
        path.stat()
    with exclusive_lock(path, waits=not flock_flags & fcntl.LOCK_NB):
        try:
            yield
        finally:
            path.unlink(missing_ok=True)  # A waiter that has locked the deleted file notices, and tries again.


def list_staging_dirs(target: Path) -> list[Path]:
    """Return the directories in which `create_once` builds `target`, or did until it was killed."""
    return list(target.parent.glob(f".{target.name}.draft-*"))


def _remove_staging_dirs(target: Path) -> None:
    """Remove the staging directories of `target`. The caller holds its lock, so all of them are stale."""
    for stale in list_staging_dirs(target):
        shutil.rmtree(stale, ignore_errors=True)


def remove_files(folder: Path, is_own: Callable[[Path], object]) -> None:
    """Delete the files and links under `folder` that `is_own` accepts, and the directories that this empties.

    Use this instead of `rmtree` wherever a user can put files. It follows no link in `folder`. Raises OSError.
    """
    emptied = {folder}
    for directory, _, names in folder.walk(top_down=False):  # It lists a link to a directory among the files.
        for path in (directory / name for name in names):
            if is_own(path):
                path.unlink(missing_ok=True)
                emptied.update(path.parents)
        if directory in emptied:
            with suppress(OSError):  # Something else is in it.
                directory.rmdir()


_SMALL_JSON_BYTES, _MAX_JSON_BYTES = 1 << 16, 1 << 26


def read_json(file: Path) -> dict[str, object]:
    """Read a JSON object from a file. Raises ValueError if the file is invalid or too large."""
    with file.open("rb") as stream:
        text = stream.read(_SMALL_JSON_BYTES)  # `read` allocates all that it is asked for.
        if len(text) == _SMALL_JSON_BYTES:
            text += stream.read(_MAX_JSON_BYTES)
    if len(text) > _MAX_JSON_BYTES:
        raise ValueError(f"{file.name} is larger than {_MAX_JSON_BYTES} bytes")
    return parse_json_object(text, file.name)


def parse_json_object(text: bytes | str, name: str) -> dict[str, object]:
    """Parse a JSON object. Raises ValueError, prefixed with `name`, for any other input."""
    try:
        value: object = parse_untrusted_json(text)
    except RecursionError:
        raise ValueError(f"{name}: invalid JSON: nested too deeply") from None
    except json.JSONDecodeError as error:
        cause = explain_json_error(error)
        raise ValueError(f"{name}:{cause.line}:{cause.column}: invalid JSON: {cause}") from None
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"{name}:{line}: not {error.encoding.upper()} text; save it as UTF-8") from None
    except ValueError as error:
        raise ValueError(f"{name}: invalid JSON: {error}") from None
    if not isinstance(value, dict):
        raise ValueError(f"{name}: expected a JSON object")
    return value


def check_new_file(path: Path, hint: str, detail: str = "") -> None:
    """Check that `path` can be created: raise UsageError if it exists, or FailedError if its directory does not."""
    if os.path.lexists(path):
        raise UsageError(f"{quote_path(path)} already exists{detail}; not overwriting it", hint)
    if not path.absolute().parent.is_dir():
        raise write_error(path, "no such directory")


def check_replaceable(path: Path, signature: bytes) -> None:
    """Raise UsageError unless `path` is absent or, like every version that exo wrote, contains `signature`.

    Raises OSError if the file cannot be read.
    """
    if path.is_symlink() or (path.is_file() and signature not in path.read_bytes()):
        raise UsageError(f"exo did not write {quote_path(path)}, and leaves it unchanged", f"ls -l {quote_path(path)}")


def quote_path(path: Path | str) -> str:
    """Shell-quote a path for use in messages and hints."""
    return quote(path)


def editor_command() -> str:
    """Return the user's editor, for a hint. The shells share no syntax for a variable with a default."""
    return os.environ.get("EDITOR") or "vi"


def write_error(path: Path, reason: str) -> FailedError:
    """Build the error for a file that cannot be written."""
    directory = path.absolute().parent
    return FailedError(
        f"cannot write {quote_path(path)}: {reason}", f"ls -ld {quote(directory)}", f"df {quote(directory)}"
    )


@contextmanager
def open_atomic(path: Path, *, replace: bool = False) -> Iterator[BinaryIO]:
    """Open an owner-only file for writing that appears at `path` only if the block succeeds.

    With `replace`, follow symlinks and overwrite an existing file.

    Raises:
        UsageError: the file exists and `replace` is false.
        FailedError: the file cannot be written.
    """
    path = Path(os.path.realpath(path)) if replace else path
    temporary = path.parent / f".{secrets.token_hex(8)}.draft"
    try:
        with atomic_path(path, temporary):
            with io.BufferedWriter(open_private(temporary, "x")) as file:
                yield file
            sync_path(temporary)
            # Check `path` last, just before `atomic_path` renames the file over it.
            if not replace:
                check_new_file(path, f"ls -l {quote_path(path)}")
            elif path.exists() and not path.is_file():
                raise write_error(path, "not a regular file")
    except OSError as error:
        raise write_error(path, error.strerror or str(error)) from None
