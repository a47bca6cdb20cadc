"""How many threads compute on the CPU, for every engine.

Compute threads wait for each other hundreds of times per token, so one that shares a core or has a slow core delays
all. A runner therefore gets a thread per physical performance core, and busy runners divide those.
"""

from dataclasses import dataclass
from pathlib import Path

from exo_cli.engine.system.machine import macos_memory
from exo_cli.engine.system.machine.resources import (
    ROOT,
    allowed_cpus,
    cgroup_dirs,
    cpu_quota_count,
    read_int,
    read_text,
)

THREAD_VARIABLES = ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "VECLIB_MAXIMUM_THREADS")
_CPU_DIR = "sys/devices/system/cpu"
_MAX_EFFICIENCY_CAPACITY = 0.6
"""Relative to the fastest core. Arm's little cores have up to about half, and its middle cores two thirds or more."""
_MAX_EFFICIENCY_CORES_PER_PERFORMANCE_CORE = 2
"""Beyond this, the efficiency cores together are too large a part of the machine to leave idle."""


@dataclass(slots=True)
class ThreadLimit:
    """The most threads that this process may use now, or None while no other runner is busy. Any thread may set it."""

    count: int | None = None


thread_limit = ThreadLimit()


def default_thread_count(root: Path = ROOT) -> int:
    """Return the threads of a runner that is alone, within this process's affinity mask and cgroup quotas."""
    return _count_threads(allowed_cpus(), root)


def rank_thread_count(threads: int, local_ranks: int, root: Path = ROOT) -> int:
    """Cap `threads` at an equal share of the machine or container, on which `local_ranks` ranks of one model run.

    The share is of the cgroup's cpuset, or else of all online CPUs. The affinity mask is ignored, because pinned nodes
    have already divided the machine.
    """
    if local_ranks == 1:
        return threads
    cpuset_names = "cpuset.cpus.effective", "cpuset.effective_cpus"  # cgroup v2 and v1
    cpuset_files = [cgroup / name for cgroup in cgroup_dirs(root, "cpuset") for name in cpuset_names]
    cpu_sets = map(read_id_list, [*cpuset_files, root / _CPU_DIR / "online"])
    cpus = next((cpu_set for cpu_set in cpu_sets if cpu_set), None)
    machine_threads = _count_threads(cpus, root) if cpus else default_thread_count(root)
    return max(1, min(threads, machine_threads // local_ranks))


def share_threads(threads: int, n_runners: int) -> list[int]:
    """Divide threads among busy runners as evenly as possible. Each gets at least one."""
    return [max(1, (threads + index) // n_runners) for index in reversed(range(n_runners))]


def read_id_list(file: Path) -> frozenset[int]:
    """Read a kernel list of CPUs or NUMA nodes, such as `0-3,8`. A missing or malformed one is empty."""
    ids = set[int]()
    for span in read_text(file).split(","):
        bounds = span.split("-")
        if not all(bound.isdecimal() for bound in bounds):
            return frozenset()
        ids.update(range(int(bounds[0]), int(bounds[-1]) + 1))
    return frozenset(ids)


def _count_threads(cpus: frozenset[int], root: Path) -> int:
    """Count the performance cores, or all cores if efficiency cores dominate, within the cgroup quota."""
    n_cores, n_performance = macos_memory.count_cores() or _count_cores(cpus, root)
    n_efficiency = n_cores - n_performance
    is_mostly_efficiency = n_efficiency > _MAX_EFFICIENCY_CORES_PER_PERFORMANCE_CORE * n_performance
    count = n_cores if is_mostly_efficiency else n_performance
    return max(1, min(count, cpu_quota_count(root) or count))


def _count_cores(cpus: frozenset[int], root: Path) -> tuple[int, int]:
    """Return how many physical cores the logical CPUs belong to, and how many of those are performance cores."""
    # A physical core is identified by the set of its logical CPUs.
    core_of = {cpu: read_id_list(root / _CPU_DIR / f"cpu{cpu}/topology/thread_siblings_list") | {cpu} for cpu in cpus}
    capacities = {cpu: read_int(root / _CPU_DIR / f"cpu{cpu}/cpu_capacity") or 0 for cpu in cpus}
    min_performance_capacity = _MAX_EFFICIENCY_CAPACITY * max(capacities.values())
    intel_efficiency_cpus = read_id_list(root / "sys/devices/cpu_atom/cpus")
    performance_cpus = {cpu for cpu in cpus if capacities[cpu] >= min_performance_capacity} - intel_efficiency_cpus
    performance_cores = {core_of[cpu] for cpu in performance_cpus}
    return len(set(core_of.values())), len(performance_cores)
