"""The secrets that a node authenticates with, and the files that it archives when it leaves its cluster.

A member of a cluster has the cluster secret. Any other node listens only on loopback, and has its user's key.
"""

import os
import shutil
import stat
from pathlib import Path

from exo_cli.engine.core.errors import AuthError, BadDataError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.protocol.secret import SECRET_BYTES, Secret, parse_secret
from exo_cli.engine.system.filesystem.text import TextError, decode_text
from exo_cli.engine.system.home.paths import Paths, ensure_dir, find_paths, is_missing, path_error

# The log, vote and peer addresses are valid in one cluster only. The node ID and models outlive membership.
_CLUSTER_FILES = ("log", "vote", "peers")


def archive_cluster_files(paths: Paths, name: str) -> Path | None:
    """Move the cluster files to `left/NAME` and delete the secret, so the node next starts without a cluster.

    Returns the archived log directory, or None if there is no log. The caller must hold the `HomeLock`. Safe to retry
    after an interruption. Raises ExoError.
    """
    archive_dir = paths.data / "left" / name
    try:
        for filename in _CLUSTER_FILES:
            source = paths.data / filename
            if not is_missing(source):
                shutil.move(source, ensure_dir(archive_dir) / filename)
        for file in (paths.previous_beacon_key, paths.next_secret, paths.secret):
            file.unlink(missing_ok=True)
    except OSError as error:
        raise path_error(archive_dir, error, "cannot move the log to") from None
    return archive_dir / "log" if (archive_dir / "log").exists() else None


_MAX_SECRET_FILE_BYTES = 1024
_USER_KEY_FILE = "user-key"


def generate_secret() -> Secret:
    """Generate a random cluster secret."""
    return Secret(os.urandom(SECRET_BYTES))


def read_secret(file: Path) -> Secret | None:
    """Read the cluster secret, or return None if the file does not exist.

    Raises:
        AuthError: the file is unreadable, or other users can access it.
        BadDataError: the file does not contain a valid secret.
    """
    try:
        with file.open("rb") as stream:
            file_stat = os.fstat(stream.fileno())
            content = stream.read(_MAX_SECRET_FILE_BYTES)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise path_error(file, error, "cannot read") from None
    if file_stat.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise AuthError(f"secret file {file} is accessible to other users", f"chmod 600 {quote(file)}")
    try:
        return parse_secret(decode_text(content).strip())
    except TextError as error:
        raise BadDataError(f"{file}:{error.line}: {error}; save it as UTF-8", f"file {quote(file)}") from None
    except ValueError as error:
        raise BadDataError(f"{file}: {error}", f"ls -l {quote(file)}") from None


def write_secret(file: Path, secret: Secret, *, overwrite: bool = True) -> None:
    """Atomically write a secret to an owner-only file. Raises ExoError."""
    from exo_cli.engine.system.filesystem.files import atomic_write

    ensure_dir(file.parent)
    temporary = file.with_name(f"{file.name}.{os.getpid()}")
    try:
        atomic_write(
            file, f"{secret.text}\n".encode(), temporary=temporary, mode=0o600, fsync=True, overwrite=overwrite
        )
    except OSError as error:
        raise path_error(file, error, "cannot write") from None


def load_node_secret(paths: Paths) -> Secret:
    """Return the secret of this home's node: the cluster secret, or else the user's key. Raises ExoError."""
    return read_secret(paths.secret) or load_user_key(paths)


def load_user_key(paths: Paths) -> Secret:
    """Return the key that all of this user's homes share, creating it on first use. Raises ExoError.

    It is in the default data directory. If that is read-only or another user's, as under sudo, a home has its own key.
    """
    file = find_paths({**os.environ, "EXO_HOME": ""}).data / _USER_KEY_FILE
    nearest = next(path for path in (file, *file.parents) if os.access(path, os.F_OK))
    is_usable = nearest == file or (nearest.is_dir() and os.access(nearest, os.W_OK))
    if not is_usable or nearest.stat().st_uid != os.getuid():
        file = paths.data / _USER_KEY_FILE
    if not os.access(file, os.F_OK):
        write_secret(file, generate_secret(), overwrite=False)  # Of two nodes that start at once, the first wins.
    if (key := read_secret(file)) is None:
        raise BadDataError(f"{file} is a broken link", f"rm {quote(file)}")
    return key
