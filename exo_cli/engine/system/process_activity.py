"""What a process and its descendants do, seen from outside: CPU time, disk I/O, suspension, and what they wait for."""

import mmap
import os
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil

from exo_cli.engine.system.machine.resources import ROOT, is_frozen

STALL_VARIABLE = "EXO_STALL_SECONDS"
_STOPPED_STATUSES = frozenset({psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP})
_POLL_SECONDS = 0.5
_MAX_PROBE_SLOWDOWN = 10
_MIN_STARVED_WAIT_SECONDS = 0.05
"""A thread that polls or yields on a busy CPU is also queued most of the time, but each of its waits is short."""
_RSS_FIELD = 21
"""In a thread's `stat`, counted from its state."""


def read_stall_override(environ: Mapping[str, str] = os.environ) -> float | None:
    """Return EXO_STALL_SECONDS if it is a positive number."""
    try:
        seconds = float(environ.get(STALL_VARIABLE, ""))
    except ValueError:
        return None
    return seconds if seconds > 0 else None


@dataclass(frozen=True, slots=True)
class Activity:
    """What a process tree did since the previous sample.

    Attributes:
        is_runnable: A process is running or waiting for a CPU, or may be, because none could be read.
        has_disk_io: A process has read from or written to a disk, which includes paging.
        suspension: Which process is suspended and how, such as "its process is stopped by a signal".
    """

    cpu_seconds: float = 0.0
    is_runnable: bool = False
    has_disk_io: bool = False
    suspension: str = ""


class _ProcessTotals(NamedTuple):
    cpu_seconds: float = 0.0
    disk_io: int = 0


class ProcessSampler:
    """Samples a process and its descendants."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._processes: list[psutil.Process] = []
        self._counters: dict[int, _ProcessTotals] = {}  # By PID.

    def sample(self, *, find_children: bool) -> Activity:
        """Return the activity since the last call. `find_children` rescans the whole process table for descendants."""
        if find_children or not self._processes:
            with suppress(psutil.Error, OSError):
                root = psutil.Process(self._pid)
                self._processes = [root, *root.children(recursive=True)]
        previous_counters = self._counters
        self._counters = {}
        cpu_seconds = 0.0
        is_runnable = False
        has_disk_io = False
        suspension = ""
        for process in self._processes:
            with suppress(psutil.Error, OSError), process.oneshot():
                status = process.status()
                times = process.cpu_times()
                now = _ProcessTotals(cpu_seconds=times.user + times.system, disk_io=_count_disk_io(process))
                before = previous_counters.get(process.pid, _ProcessTotals())
                self._counters[process.pid] = now
                cpu_seconds += now.cpu_seconds - before.cpu_seconds
                has_disk_io |= now.disk_io != before.disk_io
                # macOS reports every live process as running.
                is_runnable |= status == psutil.STATUS_RUNNING and not psutil.MACOS
                # Only a process that used no CPU counts as suspended: tracers and CPU limiters stop one intermittently.
                if now.cpu_seconds == before.cpu_seconds and not suspension:
                    suspension = self._describe_suspension(process, status)
        is_unreadable = not self._counters  # No process could be read, so assume that one may be running.
        return Activity(cpu_seconds, is_runnable or is_unreadable, has_disk_io, suspension)

    def _describe_suspension(self, process: psutil.Process, status: str) -> str:
        """Say how a process is suspended, or return an empty string if it is not."""
        if status in _STOPPED_STATUSES:
            state = "stopped by a signal"
        elif is_frozen(process.pid):
            state = "frozen by its cgroup"
        else:
            return ""
        name = "its process" if process.pid == self._pid else f"its {process.name()} process"
        return f"{name} is {state}"


def _count_disk_io(process: psutil.Process) -> int:
    """Return a counter that grows with disk I/O: bytes on Linux, and page-ins on macOS."""
    with suppress(psutil.AccessDenied, RuntimeError, ValueError):  # A sandbox's /proc may lack the counters.
        if io_counters := getattr(process, "io_counters", None):
            counters = io_counters()
            return int(counters.read_bytes + counters.write_bytes)
    return int(getattr(process.memory_info(), "pageins", 0))


def run_probe(argv: Sequence[str], timeout_seconds: float) -> subprocess.CompletedProcess[str]:
    """Run a short command and capture its output, with a timeout that tolerates a busy machine.

    While the command is working, only its CPU time counts toward `timeout_seconds`; while it is idle, wall time does.
    In any case, it is killed after `_MAX_PROBE_SLOWDOWN` times the timeout.

    Raises:
        OSError: It cannot be started, or has timed out (TimeoutError).
    """
    pipe = subprocess.PIPE
    charged_seconds = 0.0
    with subprocess.Popen(
        argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True, errors="replace", start_new_session=True
    ) as process:
        sampler = ProcessSampler(process.pid)
        deadline = time.monotonic() + _MAX_PROBE_SLOWDOWN * timeout_seconds
        try:
            while charged_seconds < timeout_seconds and time.monotonic() < deadline:
                with suppress(subprocess.TimeoutExpired):  # If it is still running, charge it for this interval below.
                    output, errors = process.communicate(timeout=_POLL_SECONDS)
                    return subprocess.CompletedProcess(argv, process.returncode, output, errors)
                activity = sampler.sample(find_children=True)
                is_working = activity.is_runnable or activity.has_disk_io or activity.cpu_seconds > 0
                charged_seconds += min(activity.cpu_seconds, _POLL_SECONDS) if is_working else _POLL_SECONDS
        finally:
            process.kill()
    raise TimeoutError(f"timed out after {timeout_seconds:.0f} s")


class ThreadUsage(NamedTuple):
    """The resource use and scheduling delay of one thread, or the sum over several.

    Attributes:
        queued_seconds: The time spent in the run queue, over `n_time_slices` waits.
        resident_bytes: The resident set of the process, for its main thread.
        is_blocked: A thread is in an uninterruptible wait, as for a disk.
    """

    cpu_seconds: float = 0.0
    queued_seconds: float = 0.0
    n_time_slices: int = 0
    io_bytes: int = 0
    resident_bytes: int = 0
    is_blocked: bool = False


def read_thread_usage(pid: int, root: Path = ROOT) -> dict[str, ThreadUsage]:
    """Return the totals of each thread of a process and its descendants, by thread ID. Only Linux has them."""
    pids = [pid]
    usage = dict[str, ThreadUsage]()
    with suppress(psutil.Error, OSError):
        pids += [child.pid for child in psutil.Process(pid).children(recursive=True)]
    for process_id in pids:
        with suppress(OSError, ValueError, LookupError):  # A thread may end meanwhile.
            for task in (root / "proc" / str(process_id) / "task").iterdir():
                usage[task.name] = _read_task_usage(task, is_main_thread=task.name == str(process_id))
    return usage


def _read_task_usage(task: Path, *, is_main_thread: bool) -> ThreadUsage:
    """Read the totals of one thread from its directory in /proc."""
    cpu_ns, queued_ns, n_time_slices = map(int, (task / "schedstat").read_text().split())
    io = dict(line.split(": ") for line in (task / "io").read_text().splitlines())
    # Reads from a network file system may show only in `rchar`, and those of a mapped file only in `read_bytes`.
    io_bytes = max(int(io["rchar"]), int(io["read_bytes"])) + int(io["wchar"])
    _, _, after_name = (task / "stat").read_bytes().rpartition(b")")  # The name may contain spaces.
    fields = after_name.split()
    state = fields[0]
    return ThreadUsage(
        cpu_seconds=cpu_ns / 1e9,
        queued_seconds=queued_ns / 1e9,
        n_time_slices=n_time_slices,
        io_bytes=io_bytes,
        resident_bytes=int(fields[_RSS_FIELD]) * mmap.PAGESIZE if is_main_thread else 0,
        is_blocked=state == b"D",
    )


def sum_usage_since(before: Mapping[str, ThreadUsage], now: Mapping[str, ThreadUsage]) -> ThreadUsage:
    """Sum the growth of all threads' counters between two samples. Only long waits for a CPU count as queued time."""
    pairs = [(before.get(thread_id, ThreadUsage()), usage) for thread_id, usage in now.items()]
    return ThreadUsage(
        cpu_seconds=sum(new.cpu_seconds - old.cpu_seconds for old, new in pairs),
        queued_seconds=sum(_count_starved_seconds(old, new) for old, new in pairs),
        n_time_slices=sum(new.n_time_slices - old.n_time_slices for old, new in pairs),
        io_bytes=sum(new.io_bytes - old.io_bytes for old, new in pairs),
        resident_bytes=sum(max(0, new.resident_bytes - old.resident_bytes) for old, new in pairs),
        is_blocked=any(usage.is_blocked for usage in now.values()),
    )


def _count_starved_seconds(old: ThreadUsage, new: ThreadUsage) -> float:
    """Return a thread's run queue time between two samples, or 0 if its average wait was too short to be starvation."""
    seconds = new.queued_seconds - old.queued_seconds
    n_waits = new.n_time_slices - old.n_time_slices
    return seconds if seconds >= n_waits * _MIN_STARVED_WAIT_SECONDS else 0.0
