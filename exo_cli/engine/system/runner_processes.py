"""The runner processes of a home, as the operating system lists them.

A runner and its children carry their home and runner ID in an environment variable. Unlike a PID file, that needs no
writable disk and cannot name an unrelated process.
"""

import os
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf

import psutil

from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.system.home.paths import Paths

HOME_ID_ENV, RUNNER_ID_ENV = "EXO_RUNNER_HOME_ID", "EXO_RUNNER_ID"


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
    """Return the ID that marks a home's runners, or None if no node has run in it.

    It includes the lock's inode, so whoever holds the lock knows that no other live node uses the ID. A copy of the
    home has another inode, and a new home that reuses the inode has another node ID.
    """
    try:
        return f"{paths.node_id.read_text('ascii').strip()}:{(lock := paths.lock.stat()).st_dev}:{lock.st_ino}"
    except (OSError, ValueError):
        return None


def list_marked_processes(home_id: str | None) -> list[MarkedProcess]:
    """Return the live processes that runners of a home have started or are. This reads every process's environment."""
    marked: list[MarkedProcess] = []
    for pid in psutil.pids() if home_id else ():
        with suppress(Exception):  # Any program may be read here, and psutil does not wrap every error.
            process = psutil.Process(pid)
            environment = process.environ()
            if environment.get(HOME_ID_ENV) == home_id and pid != os.getpid():
                runner_id, resident_bytes = environment.get(RUNNER_ID_ENV, ""), process.memory_info().rss
                marked.append(MarkedProcess(process, runner_id, os.getsid(pid), process.create_time(), resident_bytes))
    return marked


def find_strays(marked: Sequence[MarkedProcess], runner_pids: Mapping[str, int]) -> list[MarkedProcess]:
    """Return the processes that belong to none of the live runners.

    An engine may start a helper in a session of its own. One that is older than its runner is an earlier attempt's.
    """
    sessions = set(runner_pids.values())
    started_at = dict.fromkeys(runner_pids, -inf)
    started_at |= {each.runner_id: each.started_at for each in marked if each.process.pid in sessions}
    return [
        each
        for each in marked
        if each.session_id not in sessions and each.started_at < started_at.get(each.runner_id, inf)
    ]


def kill_processes(marked: Iterable[MarkedProcess], wait_seconds: float = 0.0) -> None:
    """Send SIGKILL, which also ends a stopped process, and wait for the exits. psutil refuses to hit a reused PID."""
    processes = [each.process for each in marked]
    for process in processes:
        with suppress(psutil.Error):
            process.kill()
    deadline = time.monotonic() + wait_seconds
    while time.monotonic() < deadline and any(map(_is_running, processes)):
        time.sleep(0.02)


def _is_running(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False
