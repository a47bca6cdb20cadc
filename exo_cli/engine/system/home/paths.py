"""Directory layout, the persistent node ID and the lock that allows one node per home.

All directories live under EXO_HOME if it is set, otherwise in the platform's standard locations under `exo-cli`. Every
command imports this module, so platformdirs (unused on Linux) and the error classes are imported lazily.
"""

import errno
import fcntl
import os
import re
import stat
import sys
import warnings
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.hints import Hint, quote

TYPE_CHECKING = False  # avoids importing typing at startup
if TYPE_CHECKING:
    from exo_cli.engine.core.errors import ExoError


KERNEL_CACHE_VARIABLE = "EXO_KERNEL_CACHE"
SOCKETS_VARIABLE = "EXO_RUNNER_SOCKETS"
_SET_HOME_HINT = "export EXO_HOME=$HOME/exo"


def is_missing(path: Path) -> bool:
    """Return whether `path` is known not to exist. `Path.exists` is also false after a permission or I/O error."""
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def path_error(path: Path, error: OSError, prefix: str = "cannot use") -> ExoError:
    """Convert an OSError on `path` to UsageError (wrong file type), AuthError (access denied) or FailedError."""
    from exo_cli.engine.core.errors import AuthError, FailedError, UsageError

    message = f"{prefix} {path}: {error.strerror}"
    if isinstance(error, NotADirectoryError | FileExistsError | IsADirectoryError):
        return UsageError(message, f"ls -ld {quote(path)}")
    # Pseudo file systems such as /proc reject mkdir with ENOENT.
    if isinstance(error, PermissionError | FileNotFoundError) or error.errno == errno.EROFS:
        nearest_existing = next(candidate for candidate in (path, *path.parents) if os.access(candidate, os.F_OK))
        return AuthError(message, f"ls -ld {quote(nearest_existing)}", _SET_HOME_HINT)
    return FailedError(message, f"df {quote(path.parent)}")


def ensure_dir(directory: Path) -> Path:
    """Create a directory with mode 0700 if it is missing, and check that it is writable.

    Raises:
        UsageError: a path component is not a directory.
        AuthError: the directory cannot be created or written to.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not os.access(directory, os.W_OK | os.X_OK):
            error_code = errno.EROFS if os.statvfs(directory).f_flag & os.ST_RDONLY else errno.EACCES
            raise OSError(error_code, os.strerror(error_code))
    except OSError as error:
        raise path_error(directory, error, "cannot write to directory") from None
    return directory


def ensure_private_dir(directory: Path) -> Path:
    """Create or validate a directory that only the current user can access (mode 0700).

    Raises:
        AuthError: it cannot be created, is a symlink, has another owner or is writable by other users.
    """
    from exo_cli.engine.core.errors import AuthError

    hint = _SET_HOME_HINT
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        dir_stat = directory.lstat()
    except OSError as error:
        raise AuthError(f"cannot create directory {directory}: {error.strerror}", hint) from None
    if not stat.S_ISDIR(dir_stat.st_mode):
        raise AuthError(
            f"{directory} is a symlink; expected a directory owned by the current user",
            f"ls -ld {quote(directory)}",
            hint,
        )
    if dir_stat.st_uid != os.getuid():
        raise AuthError(
            f"{directory} is owned by user {dir_stat.st_uid}, not {os.getuid()}", f"ls -ld {quote(directory)}", hint
        )
    if dir_stat.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise AuthError(f"{directory} is writable by other users", f"chmod 700 {quote(directory)}", hint)
    if dir_stat.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        directory.chmod(0o700)
    return directory


_NODE_ID_PATTERN = re.compile(r"n-[a-z2-7]{12}")


def load_or_create_node_id(paths: Paths) -> str:
    """Return this node's persistent ID (`n-` and 12 characters, 60 bits), generating it on first use.

    Raises:
        BadDataError: the file does not contain a valid ID.
        UsageError, AuthError, FailedError: the file cannot be read or written; see `path_error`.
    """
    from exo_cli.engine.core.errors import BadDataError

    path = paths.node_id
    try:
        if not path.exists():
            _write_new_node_id(path)
        stored_id = path.read_bytes()[:64].decode(errors="replace").strip()
    except OSError as error:
        raise path_error(path, error, "cannot store the node ID in") from None
    if not _NODE_ID_PATTERN.fullmatch(stored_id):
        raise BadDataError(
            f"{path}: invalid node ID {stored_id[:40]!a}", Hint(f"rm {quote(path)}", "to become a new node")
        )
    return stored_id


def _write_new_node_id(path: Path) -> None:
    from exo_cli.engine.system.filesystem.files import atomic_write
    from exo_cli.engine.system.random_ids import random_id

    new_id = random_id("n")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.{os.getpid()}")
    atomic_write(path, f"{new_id}\n".encode(), temporary=temporary, fsync=True, overwrite=False)


APP_NAME = "exo-cli"
PREFIX_FILE_NAME = re.compile(r"([a-z]+-[0-9]+-)?[0-9a-f]{32}(\.[0-9a-f]+|\.safetensors)?|\.[0-9]+\.tmp")
"""The names that the engines of all releases write under `Paths.prefixes`. Any other file there is the user's."""
# Socket paths are limited to 108 bytes on Linux and 104 on macOS, including the terminating NUL.
_MAX_SOCKET_PATH_BYTES = 100
_SOCKET_FILE = "socket-path"


class Paths:
    """The locations of all files and directories."""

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
        """`home` is EXO_HOME, if set. `shares_runtime` means several data directories may use the same `runtime`."""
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
        """The directory where `exo replay` caches indexes of long logs."""
        return self.cache / "replay"

    @property
    def log(self) -> Path:
        return self.data / "log"

    @property
    def separate_log(self) -> Path:
        """The event log of the nodes that have run on demand since this home's cluster node stopped."""
        return self.state / "separate-log"

    def find_replay_log(self) -> Path:
        """Return the event log that replay reads by default: the cluster's, unless there is only a separate one."""
        if self.separate_log.exists() and not self.log.exists():
            return self.separate_log
        return self.log

    def find_latest_log(self) -> Path:
        """Return the event log that was written last."""

        def read_mtime(log: Path) -> float:
            return max((segment.stat().st_mtime for segment in log.glob("*.log")), default=0.0)

        return max(self.log, self.separate_log, key=read_mtime)

    @property
    def node_id(self) -> Path:
        return self.data / "node-id"

    @property
    def secret(self) -> Path:
        return self.data / "secret"

    @property
    def peers(self) -> Path:
        """The last known addresses and names of the other nodes."""
        return self.data / "peers"

    @property
    def next_secret(self) -> Path:
        """The file that holds the pending secret during a secret rotation."""
        return self.data / "secret.next"

    @property
    def previous_beacon_key(self) -> Path:
        """The beacon key from before the last rotation. It admits nobody, but identifies an outdated peer."""
        return self.data / "beacon-key.previous"

    @property
    def servers_file(self) -> Path:
        """The servers that the node may start."""
        return self.config / "servers.toml"

    @property
    def lock(self) -> Path:
        return self.data / "lock"

    @property
    def llama_builds(self) -> Path:
        """The directory of the llama.cpp builds that `exo engine install` has unpacked."""
        return self.data / "llama.cpp"

    @property
    def journal(self) -> Path:
        return self.state / "journal"

    @property
    def output(self) -> Path:
        """The node's log file."""
        return self.state / "node.log"

    @property
    def runner_logs(self) -> Path:
        return self.state / "runners"

    @property
    def runner_sockets(self) -> Path:
        """The directory of llama.cpp's sockets. Cleanup tools would empty a temporary, runtime or cache one."""
        return self.state / "sockets"

    @property
    def converted(self) -> Path:
        """The directory of models converted from other formats."""
        return self.cache / "converted"

    def kernel_cache_environment(self) -> dict[str, str]:
        """Return the variable that tells a runner where to cache compiled kernels. An override must be absolute."""
        override = Path(os.environ.get(KERNEL_CACHE_VARIABLE, ""))
        return {KERNEL_CACHE_VARIABLE: str(override if override.is_absolute() else self.cache / "kernels")}

    @property
    def prefixes(self) -> Path:
        return self.cache / "prefixes"

    @property
    def blas(self) -> Path:
        return self.cache / "blas"

    @property
    def control_socket(self) -> Path:
        """The path of the node's control socket: where the last node had it, whatever this process's variables are."""
        with suppress(OSError, ValueError):
            data, socket = (self.data / _SOCKET_FILE).read_text().split("\0")
            if data == str(self.data) and Path(socket).parent.is_dir():  # A copy of a home must not find the original.
                return Path(socket)
        return self._choose_socket()

    def prepare_control_socket(self) -> Path:
        """Create the directory of the control socket, and record its path for the commands. Raises AuthError."""
        socket = self.control_socket
        ensure_private_dir(socket.parent)
        with suppress(OSError):
            (self.data / _SOCKET_FILE).write_text(f"{self.data}\0{socket}")
        return socket

    def _choose_socket(self) -> Path:
        """Return the default path of the control socket.

        If nodes with different data directories (e.g. another HOME) may share the runtime directory, the socket is
        named by a hash of the data path. If the path exceeds the kernel's limit, the socket moves to a per-user
        directory in TMPDIR, or else in /tmp, and is named by a hash of that long path.
        """
        preferred = self.runtime / (_hashed_socket_name(self.data) if self.shares_runtime else "control.sock")
        if len(os.fsencode(preferred)) <= _MAX_SOCKET_PATH_BYTES:
            return preferred
        hashed_name = _hashed_socket_name(preferred)
        in_tmpdir = self.temporary / f"{APP_NAME}-{os.getuid()}" / hashed_name
        if len(os.fsencode(in_tmpdir)) <= _MAX_SOCKET_PATH_BYTES:
            return in_tmpdir
        return Path("/tmp") / in_tmpdir.parent.name / hashed_name


def find_paths(environment: Mapping[str, str] | None = None) -> Paths:
    """Resolve the directory layout from `environment` (default: `os.environ`).

    Raises:
        UsageError: EXO_HOME is not a directory, or is relative and so would depend on the working directory.
    """
    environment = os.environ if environment is None else environment
    temporary = Path(environment.get("TMPDIR") or "/tmp")
    if not (raw_home := environment.get("EXO_HOME")):
        return _linux_paths(environment, temporary) if sys.platform == "linux" else _platform_paths(temporary)
    home = Path(raw_home)
    if not home.is_absolute():
        from exo_cli.engine.core.errors import UsageError

        absolute = Path(os.path.abspath(home.expanduser()))  # noqa: PTH100 - resolve() would follow links
        raise UsageError(f"EXO_HOME must be an absolute path, got {raw_home!a}", f"export EXO_HOME={quote(absolute)}")
    if home.exists() and not home.is_dir():
        from exo_cli.engine.core.errors import UsageError

        raise UsageError(f"EXO_HOME is not a directory: {home}", "unset EXO_HOME")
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


def _hashed_socket_name(path: Path) -> str:
    import hashlib

    return f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}.sock"


def _is_default_data_dir(data: Path) -> bool:
    """Return whether `data` is this user's default data directory, ignoring HOME."""
    base = ".local/share" if sys.platform == "linux" else "Library/Application Support"
    return data == Path(_passwd_home()) / base / APP_NAME


def _passwd_home() -> str:
    """Return this user's home directory from the password database, or "" if there is no entry."""
    import pwd

    try:
        return pwd.getpwuid(os.getuid()).pw_dir
    except KeyError:
        return ""


def _linux_paths(environment: Mapping[str, str], temporary: Path) -> Paths:
    """Resolve XDG directories like platformdirs, whose 40 ms import would slow down shell completion."""

    def xdg_dir(variable: str, default: str) -> Path:
        base = environment.get(variable, "")
        if not base.startswith("/"):  # The XDG specification says to ignore relative paths.
            home = environment.get("HOME") or _passwd_home()
            base = f"{home}/{default}"
        return Path(base) / APP_NAME

    session_dir = environment.get("XDG_RUNTIME_DIR", "")
    if not session_dir.startswith("/"):
        session_dir = f"/run/user/{os.getuid()}"
    has_session_dir = os.access(session_dir, os.W_OK)
    data = xdg_dir("XDG_DATA_HOME", ".local/share")
    # All of a user's nodes use the same runtime directory. With `shares_runtime`, a node that has a custom data
    # directory gets a socket name of its own there, which does not clash with the default node's.
    return Paths(
        data=data,
        cache=xdg_dir("XDG_CACHE_HOME", ".cache"),
        config=xdg_dir("XDG_CONFIG_HOME", ".config"),
        state=xdg_dir("XDG_STATE_HOME", ".local/state"),
        runtime=Path(session_dir) / APP_NAME if has_session_dir else temporary / f"{APP_NAME}-{os.getuid()}",
        models=data / "models",
        home=None,
        temporary=temporary,
        shares_runtime=not _is_default_data_dir(data),
    )


def _platform_paths(temporary: Path) -> Paths:
    """Resolve the standard directories of a system other than Linux, such as macOS."""
    from platformdirs import PlatformDirs

    dirs = PlatformDirs(APP_NAME, appauthor=False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # platformdirs warns when it falls back on a default runtime directory.
        runtime = dirs.user_runtime_path
    if runtime.parent.name.startswith("runtime-"):
        # Without a session directory, platformdirs falls back on a `runtime-UID` folder that any user could own.
        runtime = temporary / f"{APP_NAME}-{os.getuid()}"
    # All of a user's nodes use the same runtime directory. With `shares_runtime`, a node that has a custom data
    # directory gets a socket name of its own there, which does not clash with the default node's.
    return Paths(
        data=dirs.user_data_path,
        cache=dirs.user_cache_path,
        config=dirs.user_config_path,
        state=dirs.user_state_path,
        runtime=runtime,
        models=dirs.user_data_path / "models",
        home=None,
        temporary=temporary,
        shares_runtime=not _is_default_data_dir(dirs.user_data_path),
    )


class PidLock:
    """An exclusive lock file that contains the holder's PID. The kernel releases it when the process exits."""

    def __init__(self, path: Path, subject: str, *hints: str) -> None:
        """Lock `path` without waiting, and write this process's PID to it.

        `subject` names what the lock protects, and `hints` are shown if it is taken. The file is never deleted, since
        that could let two processes hold the lock.

        Raises:
            ConflictError: another process is using `subject`.
            UsageError, AuthError, FailedError: the file cannot be created; see `path_error`.
        """
        from exo_cli.engine.core.errors import ConflictError, FailedError

        try:
            ensure_dir(path.parent)
            self._fd: int | None = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise path_error(path, error, "cannot lock") from None
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)
        except BlockingIOError:
            holder_pid = os.pread(self._fd, 32, 0).decode(errors="replace").strip()
            self.release()
            details: dict[str, object] = {"path": str(path), "pid": int(holder_pid) if holder_pid.isdecimal() else None}
            holder_label = f"pid {holder_pid}" if holder_pid.isdecimal() else "another process"
            raise ConflictError(f"{subject} is in use by {holder_label}", *hints, details=details) from None
        except OSError as error:
            self.release()
            raise FailedError(f"cannot lock {path}: {error.strerror}", f"df {quote(path.parent)}") from None

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def __enter__(self) -> PidLock:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class HomeLock(PidLock):
    """The lock that prevents two nodes from using the same directories."""

    def __init__(self, paths: Paths) -> None:
        """Create the node's directories, to fail early, and acquire the lock. Raises ConflictError if it is held."""
        for directory in (paths.data, paths.state, paths.cache):
            ensure_dir(directory)
        subject = f"directory {paths.data}" if paths.home is None else f"EXO_HOME {paths.home}"
        super().__init__(paths.lock, subject, "exo node stop")
