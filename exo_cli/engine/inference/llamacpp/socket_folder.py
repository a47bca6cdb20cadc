"""A private folder for a server's Unix socket and slot files, and a process group, that both end with this process."""

import os
import secrets
import shutil
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.system.home.paths import SOCKETS_VARIABLE

_REAPER_SCRIPT = 'trap "" HUP INT TERM; read -r _; rm -rf -- "$@" || rm -rf -- "$@"; kill -s KILL 0'
"""The second attempt removes a socket that was bound during the first."""
_SOCKET_NAME = "s.sock"
"""Its suffix tells llama.cpp that it is a socket."""


def _choose_folder() -> Path:
    """Return an unused folder path under the node's socket folder, which no cleaner empties, or else under /tmp."""
    name = secrets.token_hex(8)
    parent = os.environ.get(SOCKETS_VARIABLE)
    if parent and "," not in parent:  # llama.cpp splits a path at a comma.
        folder = Path(parent, name)
        with suppress(OSError):  # The path may be too long for a socket, or the disk full or without sockets.
            _try_bind(folder)
            return folder
    return Path(f"/tmp/exo-llama-{name}")


def _try_bind(folder: Path) -> None:
    """Create `folder`, bind a socket in it and delete both again. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            folder.mkdir(mode=0o700, parents=True)
            probe.bind(str(folder / _SOCKET_NAME))
        finally:
            shutil.rmtree(folder, ignore_errors=True)


class SocketFolder:
    """The folder, and a reaper process that deletes it and kills `process_group` once its stdin closes.

    That also happens after SIGKILL, and needs no `PR_SET_PDEATHSIG`, which macOS lacks. The reaper leads the group, so
    it survives a signal to the runner's group and cannot hit a reused process ID.
    """

    def __init__(self) -> None:
        self.path = _choose_folder()
        self.socket_path = self.path / _SOCKET_NAME
        self.shared_memory_path = Path("/dev/shm") / f"exo-llama-{secrets.token_hex(8)}"  # A slot file in transit.
        self._reaper = subprocess.Popen(
            ["/bin/sh", "-c", _REAPER_SCRIPT, "exo-reaper", self.shared_memory_path, self.path],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={"PATH": os.environ.get("PATH", "") + os.pathsep + os.defpath},
            process_group=0,
        )
        self.process_group = self._reaper.pid
        self.path.mkdir(mode=0o700)  # Only now that the reaper will delete it. This fails if the folder exists.

    def close(self) -> None:
        """Delete the folder and kill the process group. Idempotent."""
        assert self._reaper.stdin is not None, "started with a pipe"
        self._reaper.stdin.close()
        self._reaper.wait()
        shutil.rmtree(self.path, ignore_errors=True)  # In case the reaper was killed.
