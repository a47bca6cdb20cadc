"""Memory and CPUs available to this process, within the limits of its cgroups and their ancestors.

The page cache is reclaimable, so it counts as available memory.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

ROOT = Path("/")
# (limit file, usage file, reclaimable counters in memory.stat) for cgroup v2 and v1.
_CGROUP_MEMORY_FILES = (
    ("memory.max", "memory.current", ("active_file", "inactive_file", "slab_reclaimable")),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")),
)


def memory_bytes(root: Path = ROOT) -> tuple[int, int]:
    """Return (total, available) memory of the host, capped by the tightest cgroup limit."""
    total, available = host_memory_bytes(root)
    for limit, used in _cgroup_memory_limits(root):
        total = min(total, limit)
        available = min(available, max(0, limit - used))
    return total, available


def memory_cgroup_id(root: Path = ROOT) -> int | None:
    """Return the inode of the cgroup with the tightest memory limit, or None if none is below the host's RAM.

    Unlike its path, the inode is the same inside and outside a container.
    """
    host_bytes, _ = host_memory_bytes(root)
    tightest_limit = host_bytes - 1  # The largest limit that counts, since it must be below the host's RAM.
    inode = None
    for directory in cgroup_dirs(root, "memory"):  # From the innermost outward.
        for limit_name, _, _ in _CGROUP_MEMORY_FILES:
            limit = read_int(directory / limit_name)
            if limit is not None and limit <= tightest_limit:  # On a tie, the outer cgroup wins.
                tightest_limit = limit
                inode = directory.stat().st_ino
    return inode


def allowed_cpus() -> frozenset[int]:
    """Return the logical CPUs in this process's affinity mask."""
    if sys.platform == "linux":
        cpus = os.sched_getaffinity(0)
    else:
        cpus = range(os.cpu_count() or 1)
    return frozenset(cpus)


def usable_cpu_count(root: Path = ROOT) -> int:
    """Return the number of whole CPUs allowed by this process's affinity mask and cgroup quotas."""
    allowed = len(allowed_cpus())
    return min(allowed, cpu_quota_count(root) or allowed)


def cpu_quota_count(root: Path = ROOT) -> int | None:
    """Return the whole CPUs of the tightest cgroup quota, but at least one, or None if there is no quota."""
    return min((max(1, int(quota)) for quota in _cgroup_cpu_quotas(root)), default=None)


def is_cpu_throttled(root: Path = ROOT) -> bool:
    """Return whether a cgroup quota allows less than one CPU."""
    return any(0 < quota < 1 for quota in _cgroup_cpu_quotas(root))


def host_memory_bytes(root: Path) -> tuple[int, int]:
    """Return the total and available RAM, whatever a cgroup allows."""
    meminfo = read_stat_file(root / "proc/meminfo")
    if "MemTotal:" in meminfo and "MemAvailable:" in meminfo:
        return meminfo["MemTotal:"] << 10, meminfo["MemAvailable:"] << 10
    import psutil  # slow to import, and only needed without /proc

    from exo_cli.engine.system.machine import macos_memory

    memory = psutil.virtual_memory()
    available = macos_memory.available_bytes()
    if available is None:
        available = int(memory.available)
    return int(memory.total), available


def _cgroup_memory_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield (limit, used) bytes for each cgroup that has a memory limit. Reclaimable caches do not count as used."""
    for directory in cgroup_dirs(root, "memory"):
        for limit_name, used_name, reclaimable_names in _CGROUP_MEMORY_FILES:
            limit = read_int(directory / limit_name)
            used = read_int(directory / used_name)
            if limit is not None:
                counters = read_stat_file(directory / "memory.stat")
                reclaimable = sum(counters.get(name, 0) for name in reclaimable_names)
                yield limit, max(0, (used or 0) - reclaimable)


def _cgroup_cpu_quotas(root: Path) -> Iterator[float]:
    return (quota for quota in map(read_cpu_quota, cgroup_dirs(root, "cpu")) if quota is not None)


def read_cpu_quota(directory: Path) -> float | None:
    """Return the number of CPUs that a cgroup may use, or None if it has no quota."""
    # Try cgroup v2, and fall back to v1. Without a quota, v2 has "max" (a ValueError) and v1 has -1 (read as None).
    with suppress(OSError, ValueError, ZeroDivisionError):
        quota, period = (directory / "cpu.max").read_text().split()
        return int(quota) / int(period)
    quota_us = read_int(directory / "cpu.cfs_quota_us")
    if not quota_us:
        return None
    period_us = read_int(directory / "cpu.cfs_period_us")
    return quota_us / period_us if period_us else None


def is_frozen(pid: int, root: Path = ROOT) -> bool:
    """Return whether a process is suspended by the cgroup freezer, of either v1 or v2."""
    with suppress(OSError):
        if (root / f"proc/{pid}/cgroup").read_bytes() == (root / "proc/self/cgroup").read_bytes():
            return False  # It shares the cgroups of this process, which is running.
    for directory in cgroup_dirs(root, "freezer", pid):
        if read_text(directory / "freezer.state") == "FROZEN":
            return True
        if read_stat_file(directory / "cgroup.events").get("frozen"):
            return True
    return False


def cgroup_dirs(root: Path, controller: str, pid: int | None = None) -> Iterator[Path]:
    """Yield the cgroup directories of process `pid` (default: this one), from its own cgroup up to the mount's root.

    This covers the v1 hierarchy that has `controller`, and the v2 hierarchy, whose line lists no controllers.
    """
    for line in read_text(root / f"proc/{pid or 'self'}/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        is_v2 = controllers == ""
        if not (is_v2 or controller in controllers.split(",")):
            continue
        mount = root / "sys/fs/cgroup" / controllers  # For v2, this is /sys/fs/cgroup itself.
        is_outside_mount = ".." in path  # The cgroup is outside the reader's cgroup namespace.
        directory = mount if is_outside_mount else mount / path.lstrip("/")
        # Not all of these need exist: a container often sees the host's path, but has only the mount's root.
        while directory != mount:
            yield directory
            directory = directory.parent
        yield mount


def read_text(file: Path) -> str:
    """Return the stripped content of a kernel attribute, or an empty string if it cannot be read."""
    try:
        return file.read_text(errors="replace").strip()
    except OSError:
        return ""


def read_int(file: Path) -> int | None:
    """Return the non-negative integer in a file, or None."""
    text = read_text(file)
    return int(text) if text.isdecimal() else None


def read_stat_file(file: Path) -> dict[str, int]:
    """Parse lines of a name and a number. A missing file is empty."""
    values: dict[str, int] = {}
    for line in read_text(file).splitlines():
        name, *numbers = line.split()
        if numbers and numbers[0].isdecimal():
            values[name] = int(numbers[0])
    return values
