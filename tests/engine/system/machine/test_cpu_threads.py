"""The thread policy and NUMA interleaving, on fake sysfs trees."""

import ctypes
import mmap
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from exo_cli.engine.system.machine import macos_memory, numa
from exo_cli.engine.system.machine.cpu_threads import default_thread_count, rank_thread_count, share_threads

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="not run: needs Linux")


def per_cpu(name, values):
    return {f"sys/devices/system/cpu/cpu{cpu}/{name}": value for cpu, value in enumerate(values)}


def smt(n_cores):
    """Siblings are numbered after all cores, as on AMD and on servers."""
    return per_cpu("topology/thread_siblings_list", [f"{core},{core + n_cores}" for core in range(n_cores)] * 2)


def intel_hybrid(n_performance, n_efficiency):
    atoms = range(2 * n_performance, 2 * n_performance + n_efficiency)
    siblings = [*(f"{cpu & -2}-{cpu | 1}" for cpu in range(atoms.start)), *atoms]
    return per_cpu("topology/thread_siblings_list", siblings) | {"sys/devices/cpu_atom/cpus": f"{atoms[0]}-{atoms[-1]}"}


def cgroup(name, text):
    return {"proc/self/cgroup": "0::/", f"sys/fs/cgroup/{name}": text}


TWO_SOCKETS = smt(32) | {
    "sys/devices/system/cpu/online": "0-63",
    "sys/devices/system/node/has_memory": "0-2",
    "sys/devices/system/node/node0/cpulist": "0-15,32-47",
    "sys/devices/system/node/node1/cpulist": "16-31,48-63",
    "sys/devices/system/node/node2/cpulist": "",  # A memory expander.
}
SECOND_SOCKET = [*range(16, 32), *range(48, 64)]


@pytest.fixture
def make_machine(tmp_path, monkeypatch):
    def make(files, cpus):
        monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: set(cpus))
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")
        return tmp_path

    return make


@pytest.mark.parametrize(
    ("files", "cpus", "threads"),
    [
        pytest.param(smt(8), range(16), 8, id="smt"),
        pytest.param(smt(8), [0, 8, 1], 2, id="affinity"),
        pytest.param(intel_hybrid(8, 16), range(32), 8, id="8P+16E"),
        pytest.param(intel_hybrid(2, 8), range(12), 10, id="2P+8E"),
        pytest.param(intel_hybrid(8, 16), range(16, 20), 4, id="pinned to E-cores"),
        pytest.param(TWO_SOCKETS, range(64), 32, id="two sockets"),
        pytest.param(TWO_SOCKETS, SECOND_SOCKET, 16, id="one of two sockets"),
        pytest.param(per_cpu("cpu_capacity", [414] * 4 + [1024] * 4), range(8), 4, id="big.LITTLE"),
        pytest.param(per_cpu("cpu_capacity", [280] * 4 + [855] * 3 + [1024]), range(8), 4, id="three classes"),
        pytest.param(smt(8) | cgroup("cpu.max", "350000 100000"), range(16), 3, id="quota"),
        pytest.param(smt(8) | cgroup("cpu.max", "1200000 100000"), range(16), 8, id="quota above the cores"),
        pytest.param(smt(8) | cgroup("cpu.max", "40000 100000"), range(16), 1, id="quota below one CPU"),
        pytest.param({}, range(6), 6, id="no sysfs"),
        pytest.param(per_cpu("topology/thread_siblings_list", ["x-", ""]), range(2), 2, id="malformed"),
    ],
)
def test_default_is_a_thread_per_performance_core(make_machine, files, cpus, threads):
    assert default_thread_count(make_machine(files, cpus)) == threads


@pytest.mark.parametrize(("performance", "threads"), [(10, 10), (None, 14)])
def test_macos_reports_its_own_cores(tmp_path, monkeypatch, performance, threads):
    sysctls = {b"hw.physicalcpu": 14, b"hw.perflevel0.physicalcpu": performance}
    monkeypatch.setattr(macos_memory, "_read_integer_sysctl", sysctls.get)
    assert default_thread_count(tmp_path) == threads


@pytest.mark.parametrize(
    ("files", "cpus", "threads"),
    [
        (TWO_SOCKETS, range(64), 16),
        (TWO_SOCKETS, SECOND_SOCKET, 16),
        (TWO_SOCKETS | cgroup("cpuset.cpus.effective", "0-3"), range(4), 2),
        ({}, range(1), 1),
    ],
)
def test_two_ranks_divide_a_machine_once(make_machine, files, cpus, threads):
    root = make_machine(files, cpus)
    assert rank_thread_count(default_thread_count(root), 2, root) == threads
    assert rank_thread_count(40, 1, root) == 40


def test_shares_leave_no_thread_idle_and_no_runner_without():
    assert share_threads(8, 3) == [3, 3, 2]
    assert share_threads(2, 3) == [1, 1, 1]


@pytest.mark.parametrize(("cpus", "nodes"), [(range(64), [0, 1]), (SECOND_SOCKET, [1])])
def test_numa_nodes_are_those_of_the_allowed_cpus(make_machine, cpus, nodes):
    assert numa.list_numa_nodes(make_machine(TWO_SOCKETS, cpus)) == nodes


@pytest.mark.parametrize(("cpus", "policy"), [(range(64), "interleave"), (SECOND_SOCKET, "default")])
def test_kernel_interleaves_memory_or_the_log_says_why_not(make_machine, capfd, cpus, policy):
    """The kernel drops the nodes that this machine lacks. A policy belongs to one thread."""
    root, maps = make_machine(TWO_SOCKETS, cpus), Path("/proc/thread-self/numa_maps")
    if not maps.exists():
        pytest.skip("not run: needs a kernel with NUMA")

    def allocate():
        numa.interleave_memory(root)
        memory = mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE)
        memory[0] = 1
        numa.spread_pages([ctypes.addressof(ctypes.c_char.from_buffer(memory))])
        return maps.read_text().split()[1]

    with ThreadPoolExecutor(1) as executor:
        actual = executor.submit(allocate).result()
    is_refused = "note: memory is not interleaved across 2 NUMA nodes: " in capfd.readouterr().err  # as in Docker
    assert actual.startswith("default" if is_refused else policy)
