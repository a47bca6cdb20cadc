"""Memory and CPU detection, including page cache and nested cgroup limits."""

import os
import sys
from types import SimpleNamespace

import psutil
import pytest

from exo_cli.engine.system.machine.resources import memory_bytes, usable_cpu_count

GB = 1 << 30
MEMINFO = f"""MemTotal:       {64 << 20} kB
MemFree:        {1 << 20} kB
MemAvailable:   {32 << 20} kB
Cached:         {31 << 20} kB
HugePages_Total:       0
"""


@pytest.fixture(autouse=True)
def eight_cores(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: set(range(8)), raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 8)


def make_fake_root(tmp_path, groups="", **files):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text(MEMINFO)
    if groups:
        (tmp_path / "proc/self/cgroup").write_text(groups)
    for name, text in files.items():
        path = tmp_path / "sys/fs/cgroup" / name.replace("__", "/").replace("_DOT_", ".")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    return tmp_path


def test_page_cache_counts_as_available_memory(tmp_path):
    root = make_fake_root(tmp_path)
    assert memory_bytes(root) == (64 * GB, 32 * GB)
    assert usable_cpu_count(root) == 8


def test_cgroup_v2_ancestor_limits_apply(tmp_path):
    root = make_fake_root(
        tmp_path,
        "0::/a/b",
        a__b__memory_DOT_max="max",
        a__memory_DOT_max=8 * GB,
        a__memory_DOT_current=7 * GB,
        a__memory_DOT_stat=f"anon {GB}\ninactive_file {2 * GB}\nactive_file {3 * GB}\nslab_reclaimable {GB}",
        a__b__cpu_DOT_max="max 100000",
        a__cpu_DOT_max="250000 100000",
    )
    assert memory_bytes(root) == (8 * GB, 7 * GB)
    assert usable_cpu_count(root) == 2


def test_cgroup_v1_limits_apply(tmp_path):
    root = make_fake_root(
        tmp_path,
        "5:memory:/x\n4:cpu,cpuacct:/x\n0::/",
        memory__x__memory_DOT_limit_in_bytes=4 * GB,
        memory__x__memory_DOT_usage_in_bytes=3 * GB,
        memory__x__memory_DOT_stat=f"total_inactive_file {GB}\ntotal_active_file {GB}",
        memory__memory_DOT_limit_in_bytes=9223372036854771712,
        **{"cpu,cpuacct__cpu_DOT_cfs_quota_us": 50000, "cpu,cpuacct__cpu_DOT_cfs_period_us": 100000},
    )
    assert memory_bytes(root) == (4 * GB, 3 * GB)
    assert usable_cpu_count(root) == 1


def test_unmounted_cgroup_path_uses_root_limits(tmp_path):
    root = make_fake_root(tmp_path, "0::/../../kubepods/x", memory_DOT_max=GB, memory_DOT_current=0, cpu_DOT_max="-1 0")
    assert memory_bytes(root) == (GB, GB)
    assert usable_cpu_count(root) == 8


def test_limits_above_hardware_capacity_are_ignored(tmp_path):
    root = make_fake_root(
        tmp_path, "0::/", memory_DOT_max=128 * GB, memory_DOT_current=GB, cpu_DOT_max="6400000 100000"
    )
    assert memory_bytes(root) == (64 * GB, 32 * GB)
    assert usable_cpu_count(root) == 8


def test_memory_falls_back_to_psutil_without_procfs(tmp_path, monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=16 * GB, available=9 * GB))
    monkeypatch.setattr("exo_cli.engine.system.machine.macos_memory._libsystem", lambda: None)
    assert memory_bytes(tmp_path) == (16 * GB, 9 * GB)


def test_host_resources_are_in_valid_range():
    total, available = memory_bytes()
    assert 0 < available <= total
    assert 1 <= usable_cpu_count() <= 8


@pytest.mark.skipif(sys.platform != "linux", reason="other platforms use psutil directly")
def test_host_memory_does_not_exceed_psutil_values():
    reference = psutil.virtual_memory()
    assert memory_bytes()[0] <= reference.total
    assert memory_bytes()[1] <= reference.available + (256 << 20)
