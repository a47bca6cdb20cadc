"""The machine as this process may use it: memory and cores, within the limits of its control groups.

Cached files count as free memory: they go when room is needed. Limits count on every level above this process.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

ROOT = Path("/")
# The cached part of what a control group uses, by the version of its files.
_GROUP_FILES = (
    ("memory.max", "memory.current", ("active_file", "inactive_file", "slab_reclaimable")),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")),
)


def memory_bytes(root: Path = ROOT) -> tuple[int, int]:
    """(total, available): of the machine, or of the control group that leaves the least."""
    total, available = _machine_bytes(root)
    for limit, used in _memory_limits(root):
        if limit < total:
            total = limit
        available = min(available, max(0, limit - used))
    return total, available


def cores(root: Path = ROOT) -> int:
    """Cores that this process may use: its affinity, and whole cores of the quota of its control groups."""
    if sys.platform == "linux":
        allowed = len(os.sched_getaffinity(0))
    else:
        allowed = os.cpu_count() or 1
    return max(1, min([allowed, *(int(quota) for quota in _core_quotas(root))]))


def _machine_bytes(root: Path) -> tuple[int, int]:
    found = _lines(root / "proc/meminfo")
    if "MemTotal:" in found and "MemAvailable:" in found:
        return found["MemTotal:"] << 10, found["MemAvailable:"] << 10
    import psutil  # Only where there is no /proc: it takes a while to import.

    memory = psutil.virtual_memory()
    return int(memory.total), int(memory.available)


def _memory_limits(root: Path) -> Iterator[tuple[int, int]]:
    """(limit, used) of each control group with a limit."""
    for folder in _groups(root, "memory"):
        for limit_name, used_name, cached_names in _GROUP_FILES:
            limit, used = _number(folder / limit_name), _number(folder / used_name)
            if limit is not None:
                cached = _lines(folder / "memory.stat")
                yield limit, max(0, (used or 0) - sum(cached.get(name, 0) for name in cached_names))


def _core_quotas(root: Path) -> Iterator[float]:
    for folder in _groups(root, "cpu"):
        with suppress(OSError, ValueError, ZeroDivisionError):
            quota, period = (folder / "cpu.max").read_text().split()
            yield int(quota) / int(period)
        quota_us, period_us = _number(folder / "cpu.cfs_quota_us"), _number(folder / "cpu.cfs_period_us")
        if quota_us and period_us:
            yield quota_us / period_us


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """The folders of this process's control groups, version 1 and 2, up to the highest that can be seen."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        top = root / "sys/fs/cgroup" / controllers if controllers else root / "sys/fs/cgroup"
        # In a container the path is often that of the host, of which only the top is mounted here.
        below = (top / path.lstrip("/")) if ".." not in path else top
        while below != top:
            yield below
            below = below.parent
        yield top


def _number(file: Path) -> int | None:
    try:
        text = file.read_text().strip()
    except OSError:
        return None
    return int(text) if text.isdecimal() else None


def _lines(file: Path) -> dict[str, int]:
    """Lines of a name and a number."""
    found: dict[str, int] = {}
    with suppress(OSError):
        for line in file.read_text().splitlines():
            name, *numbers = line.split()
            if numbers and numbers[0].isdecimal():
                found[name] = int(numbers[0])
    return found
