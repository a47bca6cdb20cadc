"""Kernel counters of memory reclaim and CPU throttling, for the machine and for the cgroups of given processes."""

import mmap
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from exo_cli.engine.system.resources import ROOT, cgroup_dirs, read_cpu_quota, read_int, read_stat_file

_VMSTAT_COUNTER = re.compile(r"^(pageoutrun|allocstall|pgmajfault|pswpin|workingset_refault)\w* (\d+)$", re.MULTILINE)
_STALL_TOTAL = re.compile(r"^some .*total=(\d+)$", re.MULTILINE)
MACHINE = "the machine"


@dataclass(frozen=True, slots=True)
class PagingCounters:
    """Cumulative counters of the machine or of one cgroup.

    Attributes:
        reclaims: How often memory ran out in this scope itself, as opposed to in a cgroup below it.
        refaulted_bytes: Memory that was read again soon after its eviction.
        stall_seconds: The time that tasks waited for memory, if the kernel has pressure stall information.
    """

    reclaims: int
    major_faults: int
    refaulted_bytes: int
    swapped_in_bytes: int
    stall_seconds: float | None


@dataclass(frozen=True, slots=True)
class CpuQuota:
    """A cgroup's limit in CPUs, and the counts of periods in which it ran and in which it was throttled."""

    cpus: float
    n_periods: int
    n_throttled: int


def read_paging(pids: Iterable[int], root: Path = ROOT) -> dict[str, PagingCounters]:
    """Return the counters of `MACHINE` and, by path, of each cgroup of the processes that has reached its limit."""
    counters = dict(_read_machine_paging(root))
    for directory in _list_cgroups(pids, "memory", root):
        events = read_stat_file(directory / "memory.events")
        failures = (read_int(directory / name) or 0 for name in ("memory.failcnt", "memory.memsw.failcnt"))
        if reclaims := events.get("max", 0) + events.get("high", 0) + sum(failures):
            stat = read_stat_file(directory / "memory.stat")
            stat |= {name.removeprefix("total_"): value for name, value in stat.items() if name.startswith("total_")}
            # Old cgroup v1 counts no refaults, so assume a page for each major fault.
            refaults = [value for name, value in stat.items() if name.startswith("workingset_refault")]
            major_faults = stat.get("pgmajfault", 0)
            counters[str(directory)] = PagingCounters(
                reclaims,
                major_faults,
                (sum(refaults) if refaults else major_faults) * mmap.PAGESIZE,
                stat.get("workingset_refault_anon", 0) * mmap.PAGESIZE,
                _read_stall_seconds(directory / "memory.pressure"),
            )
    return counters


def read_cpu_quotas(pids: Iterable[int], root: Path = ROOT) -> dict[str, CpuQuota]:
    """Return the quotas that apply to the processes, by the path of their cgroup."""
    quotas: dict[str, CpuQuota] = {}
    for directory in _list_cgroups(pids, "cpu", root):
        if (cpus := read_cpu_quota(directory)) is not None:
            stat = read_stat_file(directory / "cpu.stat")
            quotas[str(directory)] = CpuQuota(cpus, stat.get("nr_periods", 0), stat.get("nr_throttled", 0))
    return quotas


def _list_cgroups(pids: Iterable[int], controller: str, root: Path) -> set[Path]:
    return {directory for pid in pids for directory in cgroup_dirs(root, controller, pid)}


def _read_machine_paging(root: Path) -> Iterator[tuple[str, PagingCounters]]:
    try:
        text = (root / "proc/vmstat").read_text()
    except OSError:
        return
    totals = dict.fromkeys(("pageoutrun", "allocstall", "pgmajfault", "pswpin", "workingset_refault"), 0)
    for name, value in _VMSTAT_COUNTER.findall(text):
        totals[name] += int(value)
    yield (
        MACHINE,
        PagingCounters(
            totals["pageoutrun"] + totals["allocstall"],
            totals["pgmajfault"],
            totals["workingset_refault"] * mmap.PAGESIZE,
            totals["pswpin"] * mmap.PAGESIZE,
            _read_stall_seconds(root / "proc/pressure/memory"),
        ),
    )


def _read_stall_seconds(file: Path) -> float | None:
    with suppress(OSError):
        if match := _STALL_TOTAL.search(file.read_text()):
            return int(match[1]) / 1e6
    return None
