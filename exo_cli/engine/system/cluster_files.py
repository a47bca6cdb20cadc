"""The file that holds the secret of this node's cluster. Nobody but its owner may read it.

What a home keeps of its cluster, put aside: the next start of its node is that of a machine that belongs to none.
"""

import os
import shutil
import stat
from pathlib import Path

from exo_cli.engine.core.errors import AuthError, BadDataError
from exo_cli.engine.core.protocol.secret import BYTES, Secret, parse_secret
from exo_cli.engine.system.paths import Paths, made_folder, unusable

# The log has the state in it; a vote counts in one cluster alone, and so do the places of its other nodes. Who this
# node is stays, and so do models.
_KEPT = ("log", "vote", "peers")


def put_aside(paths: Paths, name: str) -> Path | None:
    """Move it into a folder of this name below `left/` and delete the secret; None where there is no log.

    Called by who holds the `HomeLock`. Cut short and called again, it goes on. Raises ExoError.
    """
    target = paths.data / "left" / name
    try:
        for source in (paths.data / each for each in _KEPT):
            if source.exists():
                shutil.move(source, made_folder(target) / source.name)
        paths.next_secret.unlink(missing_ok=True)
        paths.secret.unlink(missing_ok=True)
    except OSError as error:
        raise unusable(target, error, "cannot move the log to") from None
    return target / "log" if (target / "log").exists() else None


_BYTES_READ = 1024


def fresh_secret() -> Secret:
    """One that nobody has."""
    return Secret(os.urandom(BYTES))


def read_secret(file: Path) -> Secret | None:
    """The secret in a file, or None where there is no file.

    Raises:
        AuthError: others can read it, or this user cannot.
        BadDataError: it holds something else.
    """
    try:
        with file.open("rb") as opened:
            found = os.fstat(opened.fileno())
            written = opened.read(_BYTES_READ)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise unusable(file, error, "cannot read") from None
    if found.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise AuthError(f"others on this machine can read the secret in {file}", f"chmod 600 {file}")
    try:
        return parse_secret(written.decode())
    except ValueError as error:
        raise BadDataError(f"{file}: {error}", f"ls -l {file}") from None


def keep_secret(file: Path, secret: Secret) -> None:
    """Put it there, in place of another one. Raises ExoError."""
    from exo_cli.engine.system.files import atomic_write

    made_folder(file.parent)
    try:
        atomic_write(file, f"{secret.text}\n".encode(), mode=0o600, fsync=True)
    except OSError as error:
        raise unusable(file, error, "cannot write") from None
