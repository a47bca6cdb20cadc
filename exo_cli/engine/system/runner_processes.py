"""Find and kill the runner processes of a home (a node's set of directories), using the system's process table.

A runner and its children are marked: they carry their home ID and runner ID in environment variables. Unlike a PID
file, that needs no writable disk and cannot name an unrelated process.
"""

import os
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

import psutil

from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.system import server_keeper
from exo_cli.engine.system.home.paths import Paths
from exo_cli.engine.system.process_status import is_alive

HOME_ID_ENV, RUNNER_ID_ENV = "EXO_RUNNER_HOME_ID", "EXO_RUNNER_ID"
KEEPER_SECONDS = 2 * server_keeper.STOP_SECONDS + 1


@dataclass(frozen=True, slots=True)
class MarkedProcess:
    """A runner, or a child such as its llama-server. A child may have left the session that the runner leads."""

    process: psutil.Process
    runner_id: str
    session_id: int
    started_at: float
    resident_bytes: int

    def __str__(self) -> str:
        return f"pid {self.process.pid} ({format_bytes(self.resident_bytes)})"


def read_home_id(paths: Paths) -> str | None:
    """Return the ID that a node puts in its runners' environment, or None if no node has run in these directories.

    The ID combines the node ID and the lock file's inode, so the lock's holder knows that no other live node uses it. A
    copy of the home has another inode, and a new home that reuses the inode has another node ID.
    """
    try:
        node_id = paths.node_id.read_text("ascii").strip()
        lock = paths.lock.stat()
    except OSError, ValueError:
        return None
    return f"{node_id}:{lock.st_dev}:{lock.st_ino}"


def list_marked_processes(home_id: str | None) -> list[MarkedProcess]:
    """Return the other processes whose environment carries `home_id`. This reads every process's environment."""
    if not home_id:
        return []
    marked: list[MarkedProcess] = []
    for pid in psutil.pids():
        with suppress(Exception):  # Any program may be read here, and psutil does not wrap every error.
            process = psutil.Process(pid)
            environment = process.environ()
            if environment.get(HOME_ID_ENV) == home_id and pid != os.getpid():
                runner_id = environment.get(RUNNER_ID_ENV, "")
                resident_bytes = process.memory_info().rss
                marked.append(MarkedProcess(process, runner_id, os.getsid(pid), process.create_time(), resident_bytes))
    return marked


def find_strays(marked: Sequence[MarkedProcess], runner_pids: Mapping[str, int]) -> list[MarkedProcess]:
    """Return the processes in `marked` that belong to no live runner. `runner_pids` has live runners' PIDs by ID."""
    live_pids = set(runner_pids.values())
    runner_start_times = {entry.runner_id: entry.started_at for entry in marked if entry.process.pid in live_pids}

    def is_stray(process: MarkedProcess) -> bool:
        if process.session_id in live_pids:  # Each runner leads a session, so the session's ID is the runner's PID.
            return False
        # A child may run in a separate session, so match it to a runner by the runner ID.
        if process.runner_id in runner_start_times:
            # A child that is older than the live runner was left behind by an earlier runner with the same ID.
            return process.started_at < runner_start_times[process.runner_id]
        # The runner itself is not in `marked`. It has exited, unless it started while `marked` was being collected.
        return process.runner_id not in runner_pids

    return list(filter(is_stray, marked))


def wait_for_keepers(marked: Iterable[MarkedProcess]) -> None:
    """Give the keepers among some processes time to end their servers. Only they can find all of those processes."""
    pids = list[int]()
    for entry in marked:
        with suppress(psutil.Error):
            if server_keeper.__name__ in entry.process.cmdline():
                pids.append(entry.process.pid)
    deadline = time.monotonic() + KEEPER_SECONDS
    while time.monotonic() < deadline and any(map(is_alive, pids)):
        time.sleep(0.02)


def kill_processes(marked: Iterable[MarkedProcess], wait_seconds: float = 0.0) -> None:
    """Send SIGKILL, which also ends a stopped process, and wait up to `wait_seconds`. psutil skips a reused PID."""
    processes = [marked_process.process for marked_process in marked]
    for process in processes:
        with suppress(psutil.Error):
            process.kill()
    deadline = time.monotonic() + wait_seconds
    while time.monotonic() < deadline and any(is_alive(process.pid) for process in processes):
        time.sleep(0.02)
