"""Where things lie: every folder that the program uses, who this node is, and the locks that keep a second one out.

All folders follow from EXO_HOME when it is set (one tree, easy to move and to remove), else from the platform's rules
under the name `exo-cli`. Every command imports this module, so it needs little of the standard library and no more:
platformdirs (which Linux does without) and the error classes are imported where they are used.

Who this node is, for as long as its data folder is there. Every command imports this module.

Folders of this program: making them, judging them, and what is said when the system refuses.

The error classes are imported where they are used: every command imports this module.
"""

import errno
import fcntl
import os
import re
import stat
import sys
import warnings
from collections.abc import Mapping
from pathlib import Path

TYPE_CHECKING = False  # typing itself is kept out of every command's way
if TYPE_CHECKING:
    from exo_cli.engine.core.errors import ExoError


_OWN_HOME = "export EXO_HOME=$HOME/exo"


def unusable(path: Path, error: OSError, what: str = "cannot use") -> "ExoError":
    """The error for a folder or file of ours that the system refuses: it is something else, is forbidden, or failed."""
    from exo_cli.engine.core.errors import AuthError, FailedError, UsageError

    message = f"{what} {path}: {error.strerror}"
    if isinstance(error, NotADirectoryError | FileExistsError | IsADirectoryError):
        return UsageError(message, f"ls -ld {path}")
    # A folder that cannot be made because one above it is missing all the same: /proc and the like.
    if isinstance(error, PermissionError | FileNotFoundError) or error.errno == errno.EROFS:
        there = next(each for each in (path, *path.parents) if os.access(each, os.F_OK))
        return AuthError(message, f"ls -ld {there}", _OWN_HOME)
    return FailedError(message, f"df {path.parent}")


def made_folder(folder: Path) -> Path:
    """Make a folder of this program, for this user alone.

    Raises:
        UsageError: something on the way is no folder.
        AuthError: it may not be made, or nothing may be put into it.
    """
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not os.access(folder, os.W_OK | os.X_OK):
            number = errno.EROFS if os.statvfs(folder).f_flag & os.ST_RDONLY else errno.EACCES
            raise OSError(number, os.strerror(number))
    except OSError as error:
        raise unusable(folder, error, "cannot write to the folder") from None
    return folder


def private_folder(folder: Path) -> Path:
    """Make `folder`, or judge it: a folder, not a link, of this user's, that nobody else can enter (0700).

    Raises:
        AuthError: somebody else's, or others could have put something into it.
    """
    from exo_cli.engine.core.errors import AuthError

    hint = _OWN_HOME
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = folder.lstat()
    except OSError as error:
        raise AuthError(f"cannot make the folder {folder}: {error.strerror}", hint) from None
    if not stat.S_ISDIR(found.st_mode):
        raise AuthError(f"{folder} is a link, a folder of this user's is needed", f"ls -ld {folder}", hint)
    if found.st_uid != os.getuid():
        raise AuthError(f"{folder} belongs to user {found.st_uid}, not to {os.getuid()}", f"ls -ld {folder}", hint)
    if found.st_mode & 0o022:
        raise AuthError(f"{folder} can be written by others", f"chmod 700 {folder}", hint)
    if found.st_mode & 0o077:
        folder.chmod(0o700)
    return folder


_NODE_ID = re.compile(r"n-[a-z2-7]{12}")


def node_id(paths: "Paths") -> str:
    """This node's id, kept on disk for ever: `n-` and 12 characters (60 bits), drawn when first asked for.

    Raises:
        BadDataError: the file holds something else.
        UsageError, AuthError, FailedError: it cannot be read or written, see `unusable`.
    """
    from exo_cli.engine.core.errors import BadDataError

    path = paths.node_id
    try:
        if not path.exists():
            _keep_new_id(path)
        kept = path.read_bytes()[:64].decode(errors="replace").strip()
    except OSError as error:
        raise unusable(path, error, "cannot keep the node's id in") from None
    if not _NODE_ID.fullmatch(kept):
        raise BadDataError(f"{path} holds no node id but {kept[:40]!a}", f"rm {path}  # to become a new node")
    return kept


def _keep_new_id(path: Path) -> None:
    from exo_cli.engine.system.files import atomic_write
    from exo_cli.engine.system.random_ids import fresh_id

    drawn = fresh_id("n")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = path.with_name(f"{path.name}.{os.getpid()}")
    atomic_write(path, f"{drawn}\n".encode(), temporary=draft, fsync=True, overwrite=False)


NAME = "exo-cli"
# The kernel's limit for a socket's path is 108 bytes on Linux and 104 on macOS, end mark included.
_SOCKET_PATH_BYTES = 100


class Paths:
    """The folders, as paths; nothing is made or looked at until something is written there."""

    __slots__ = ("cache", "config", "data", "home", "models", "runtime", "shares_runtime", "state", "temporary")

    def __init__(
        self,
        *,
        data: Path,
        cache: Path,
        config: Path,
        state: Path,
        runtime: Path,
        models: Path,
        home: Path | None,
        temporary: Path,
        shares_runtime: bool = False,
    ) -> None:
        """Take the roots. `home` is EXO_HOME when it set them; a runtime folder may be one for several data folders."""
        self.data = data
        self.cache = cache
        self.config = config
        self.state = state
        self.runtime = runtime
        self.models = models
        self.home = home
        self.temporary = temporary
        self.shares_runtime = shares_runtime

    @property
    def sidecars(self) -> Path:
        """The folder of what `exo replay` remembers of long logs."""
        return self.cache / "replay"

    @property
    def log(self) -> Path:
        """The folder of the event log's segments."""
        return self.data / "log"

    @property
    def node_id(self) -> Path:
        """The file that holds this node's id."""
        return self.data / "node-id"

    @property
    def secret(self) -> Path:
        """The file that holds the secret of this node's cluster."""
        return self.data / "secret"

    @property
    def next_secret(self) -> Path:
        """The file that holds another one, which the cluster may be about to have."""
        return self.data / "secret.next"

    @property
    def lock(self) -> Path:
        """The file that a running node holds locked."""
        return self.data / "lock"

    @property
    def journal(self) -> Path:
        """The folder of the journal."""
        return self.state / "journal"

    def output(self, *, solo: bool = False) -> Path:
        """The file of what this machine's node says; a solo one goes with a chat."""
        return self.state / ("solo-node.log" if solo else "node.log")

    @property
    def runner_logs(self) -> Path:
        """The folder of what runner processes print."""
        return self.state / "runners"

    @property
    def converted(self) -> Path:
        """The folder of models converted from other formats."""
        return self.cache / "converted"

    @property
    def blas(self) -> Path:
        """The folder of the matrix library made ready for mlx."""
        return self.cache / "blas"

    @property
    def control_socket(self) -> Path:
        """The socket that commands talk to; its folder is made by `private_folder(paths.control_socket.parent)`.

        Where a user has one runtime folder and data elsewhere than usual (another HOME), the name follows the data. A
        path too long for the kernel is replaced by a hashed name in a folder of this user's in the temp folder.
        """
        natural = self.runtime / (_hashed(self.data) if self.shares_runtime else "control.sock")
        if len(os.fsencode(natural)) <= _SOCKET_PATH_BYTES:
            return natural
        name = _hashed(natural)
        short = self.temporary / f"{NAME}-{os.getuid()}" / name
        if len(os.fsencode(short)) <= _SOCKET_PATH_BYTES:
            return short
        return Path("/tmp") / short.parent.name / name


def find_paths(environment: Mapping[str, str] | None = None) -> Paths:
    """The folders of this environment (the process's own when None is given).

    Raises:
        UsageError: EXO_HOME is relative (it would mean another place for every folder a command is called in), or it
            is no folder.
    """
    environment = os.environ if environment is None else environment
    temporary = Path(environment.get("TMPDIR") or "/tmp")
    if not (written := environment.get("EXO_HOME")):
        return _linux_paths(environment, temporary) if sys.platform == "linux" else _platform_paths(temporary)
    home = Path(written)
    if not home.is_absolute():
        from exo_cli.engine.core.errors import UsageError

        meant = Path(os.path.abspath(home.expanduser()))  # noqa: PTH100 - resolve() would follow links
        raise UsageError(f"EXO_HOME has to be an absolute path, and is {written!a}", f"export EXO_HOME={meant}")
    if os.path.exists(home) and not os.path.isdir(home):  # noqa: PTH110, PTH112 - those of Path raise
        from exo_cli.engine.core.errors import UsageError

        raise UsageError(f"EXO_HOME has to be a folder, and {home} is none", "unset EXO_HOME")
    return Paths(
        data=home / "data",
        cache=home / "cache",
        config=home,
        state=home / "state",
        runtime=home / "run",
        models=home / "models",
        home=home,
        temporary=temporary,
    )


def _hashed(path: Path) -> str:
    import hashlib

    return f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}.sock"


def _is_usual(data: Path) -> bool:
    """Whether a data folder is the one that the platform has for this user, whatever HOME says."""
    return (
        data
        == Path(_registered_home())
        / (".local/share" if sys.platform == "linux" else "Library/Application Support")
        / NAME
    )


def _registered_home() -> str:
    """What the system knows as this user's home; nothing where it knows no such user."""
    import pwd

    try:
        return pwd.getpwuid(os.getuid()).pw_dir
    except KeyError:
        return ""


def _linux_paths(environment: Mapping[str, str], temporary: Path) -> Paths:
    """What platformdirs says on Linux, without the 40 ms of importing it: every TAB waits for this."""

    def folder(variable: str, default: str) -> Path:
        base = environment.get(variable, "")
        # The rules of XDG: a relative value is ignored.
        return (
            Path(base if base.startswith("/") else f"{environment.get('HOME') or _registered_home()}/{default}") / NAME
        )

    session = environment.get("XDG_RUNTIME_DIR", "")
    session = session if session.startswith("/") else f"/run/user/{os.getuid()}"
    has_session = os.access(session, os.W_OK)
    data = folder("XDG_DATA_HOME", ".local/share")
    return Paths(
        data=data,
        cache=folder("XDG_CACHE_HOME", ".cache"),
        config=folder("XDG_CONFIG_HOME", ".config"),
        state=folder("XDG_STATE_HOME", ".local/state"),
        runtime=Path(session) / NAME if has_session else temporary / f"{NAME}-{os.getuid()}",
        models=data / "models",
        home=None,
        temporary=temporary,
        shares_runtime=not _is_usual(data),
    )


def _platform_paths(temporary: Path) -> Paths:
    from platformdirs import PlatformDirs

    dirs = PlatformDirs(NAME, appauthor=False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        runtime = dirs.user_runtime_path
    if runtime.parent.name.startswith("runtime-"):
        # No session folder here. What platformdirs falls back to has a parent in the temp folder that anybody may own.
        runtime = temporary / f"{NAME}-{os.getuid()}"
    return Paths(
        data=dirs.user_data_path,
        cache=dirs.user_cache_path,
        config=dirs.user_config_path,
        state=dirs.user_state_path,
        runtime=runtime,
        models=dirs.user_data_path / "models",
        home=None,
        temporary=temporary,
        shares_runtime=not _is_usual(dirs.user_data_path),
    )


class Lock:
    """A file held locked by one process; its text is that process's id. Gone with the process, however it ends."""

    def __init__(self, path: Path, subject: str, *hints: str) -> None:
        """Take the lock. The file stays when it is let go: removing it would let two processes hold "the" lock.

        Raises:
            ConflictError: `subject` is in use, by the process named.
            UsageError, AuthError, FailedError: the file cannot be made, see `unusable`.
        """
        from exo_cli.engine.core.errors import ConflictError, FailedError

        try:
            made_folder(path.parent)
            self._fd: int | None = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise unusable(path, error, "cannot lock") from None
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)
        except BlockingIOError:
            holder = os.pread(self._fd, 32, 0).decode(errors="replace").strip()
            self.release()
            details: dict[str, object] = {"path": str(path), "pid": int(holder) if holder.isdecimal() else None}
            by = f"pid {holder}" if holder.isdecimal() else "another process"
            raise ConflictError(f"{subject} is in use by {by}", *hints, details=details) from None
        except OSError as error:
            self.release()
            raise FailedError(f"cannot lock {path}: {error.strerror}", f"df {path.parent}") from None

    def release(self) -> None:
        """Let go; a second time is nothing."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def __enter__(self) -> "Lock":
        """Hold it for a block."""
        return self

    def __exit__(self, *_: object) -> None:
        """Let go at the block's end."""
        self.release()


class HomeLock(Lock):
    """What a running node holds, so that a second one cannot work on the same folders."""

    def __init__(self, paths: Paths) -> None:
        """Take it. Raises ConflictError naming the process that has it; no folder that a node needs fails later."""
        for folder in (paths.data, paths.state, paths.cache):
            made_folder(folder)
        subject = f"the folder {paths.data}" if paths.home is None else f"EXO_HOME {paths.home}"
        super().__init__(paths.lock, subject, "exo node stop")
