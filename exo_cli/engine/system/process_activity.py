"""What a process and its descendants do, seen from outside: CPU time, disk I/O, and whether one is suspended."""

from contextlib import suppress
from dataclasses import dataclass

import psutil

from exo_cli.engine.system.resources import is_frozen

_STOPPED_STATUSES = frozenset({psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP})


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


class ProcessSampler:
    """Samples a process and its descendants."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._processes: list[psutil.Process] = []
        self._counters: dict[int, tuple[float, int]] = {}

    def sample(self, *, find_children: bool) -> Activity:
        """Return the activity since the last call. Finding new children reads the whole process table."""
        if find_children or not self._processes:
            with suppress(psutil.Error, OSError):
                root = psutil.Process(self._pid)
                self._processes = [root, *root.children(recursive=True)]
        previous, self._counters = self._counters, {}
        cpu_seconds, is_runnable, has_disk_io, suspension = 0.0, False, False, ""
        for process in self._processes:
            with suppress(psutil.Error, OSError), process.oneshot():
                status, times = process.status(), process.cpu_times()
                cpu, io = self._counters[process.pid] = times.user + times.system, _count_disk_io(process)
                previous_cpu, previous_io = previous.get(process.pid, (0.0, 0))
                cpu_seconds += cpu - previous_cpu
                has_disk_io |= io != previous_io
                # macOS reports every live process as running.
                is_runnable |= status == psutil.STATUS_RUNNING and not psutil.MACOS
                # A tracer or a CPU limiter also stops a process, but lets it run in between.
                if cpu == previous_cpu and not suspension:
                    suspension = self._describe_suspension(process, status)
        return Activity(cpu_seconds, is_runnable or not self._counters, has_disk_io, suspension)

    def _describe_suspension(self, process: psutil.Process, status: str) -> str:
        if not (status in _STOPPED_STATUSES or is_frozen(process.pid)):
            return ""
        name = "its process" if process.pid == self._pid else f"its {process.name()} process"
        return f"{name} is {'stopped by a signal' if status in _STOPPED_STATUSES else 'frozen by its cgroup'}"


def _count_disk_io(process: psutil.Process) -> int:
    """Return a counter that grows with disk I/O: bytes on Linux, and page-ins on macOS."""
    with suppress(psutil.AccessDenied, RuntimeError, ValueError):  # A sandbox's /proc may lack the counters.
        if io_counters := getattr(process, "io_counters", None):
            counters = io_counters()
            return int(counters.read_bytes + counters.write_bytes)
    return int(getattr(process.memory_info(), "pageins", 0))
