"""Host faults for chosen processes. Each injector moves them into a new child cgroup, and undoes that on exit.

Descendants move too, and later children inherit the cgroup. A node in a network namespace can read its limits only if
its `Machine.sees_cgroups` was set before it started. The test is skipped if no cgroup can be created.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import psutil
import pytest

_MOUNT = Path("/sys/fs/cgroup")
_IDS = count()
_PERIOD_MICROSECONDS = 100_000
_THRASHER = """
import mmap, select, sys
sys.stdin.readline()
with open(sys.argv[1], "rb") as file:
    pages = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
pages.madvise(mmap.MADV_RANDOM)
pages.madvise(mmap.MADV_NOHUGEPAGE)
step, is_warm = 500 * mmap.PAGESIZE, False
while True:
    for start in range(0, len(pages), step):
        pages[start : start + step : mmap.PAGESIZE]
        if select.select([sys.stdin], [], [], 0.1 if is_warm else 0)[0]:
            sys.exit()
    is_warm = True
"""
"""Cycles through a mapped file at 5,000 pages a second, which costs little CPU. It exits when stdin closes."""


def _find_cgroup(pid: int, controller: str) -> Path:
    paths = dict(line.split(":", 2)[1:] for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    names = next((names for names in paths if controller in names.split(",")), "")
    return _MOUNT / names / paths[names].lstrip("/")


def _move(pid: int, cgroup: Path) -> None:
    with suppress(ProcessLookupError):
        (cgroup / "cgroup.procs").write_text(str(pid))


def _is_v2(cgroup: Path) -> bool:
    return (cgroup / "cgroup.controllers").exists()


@contextmanager
def child_cgroup(controller: str, pids: Iterable[int]) -> Iterator[Path]:
    """Yield the directory of a new cgroup, below the caller's own, that holds the processes and their descendants."""
    try:
        parent = _find_cgroup(os.getpid(), controller)
        (cgroup := parent / f"exo-test-{os.getpid()}-{next(_IDS)}").mkdir()
    except (OSError, KeyError) as error:
        pytest.skip(f"not run: needs a writable {controller} cgroup ({error})")
    try:
        if _is_v2(cgroup) and controller not in ("freezer", *(cgroup / "cgroup.controllers").read_text().split()):
            pytest.skip(f"not run: the {controller} controller is not delegated to {parent}")
        for process in map(psutil.Process, pids):
            for member in (process, *process.children(recursive=True)):
                _move(member.pid, cgroup)
        yield cgroup
    finally:
        _remove(cgroup)


def _remove(cgroup: Path) -> None:
    for _ in range(100):  # A member may fork or still be exiting.
        for pid in (cgroup / "cgroup.procs").read_text().split():
            _move(int(pid), cgroup.parent)
        with suppress(OSError):
            cgroup.rmdir()
            return
        time.sleep(0.05)
    cgroup.rmdir()


@contextmanager
def cpu_quota(pids: Iterable[int], cpus: float) -> Iterator[Path]:
    """Limit the processes to `cpus` CPUs in total, at least 0.01."""
    with child_cgroup("cpu", pids) as cgroup:
        quota = round(cpus * _PERIOD_MICROSECONDS)
        if _is_v2(cgroup):
            (cgroup / "cpu.max").write_text(f"{quota} {_PERIOD_MICROSECONDS}")
        else:
            (cgroup / "cpu.cfs_period_us").write_text(str(_PERIOD_MICROSECONDS))
            (cgroup / "cpu.cfs_quota_us").write_text(str(quota))
        yield cgroup


@contextmanager
def memory_limit(pids: Iterable[int], limit_bytes: int) -> Iterator[Path]:
    """Limit what the processes allocate from now on. Their present pages stay charged to the old cgroup."""
    with child_cgroup("memory", pids) as cgroup:
        (cgroup / ("memory.max" if _is_v2(cgroup) else "memory.limit_in_bytes")).write_text(str(limit_bytes))
        yield cgroup


@contextmanager
def memory_pressure(pids: Iterable[int], directory: Path, limit_bytes: int = 128 << 20) -> Iterator[Path]:
    """Make the processes share a memory limit with a program that thrashes. The rest of the machine is unaffected.

    The program maps a sparse file in `directory`, which must not be a tmpfs. A runner that starts meanwhile has to fit
    in the limit too.
    """
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        file.truncate(limit_bytes * 3 // 2)
        with (
            subprocess.Popen([sys.executable, "-c", _THRASHER, file.name], stdin=subprocess.PIPE) as thrasher,
            memory_limit([*pids, thrasher.pid], limit_bytes) as cgroup,
        ):
            thrasher.stdin.write(b"\n")
            thrasher.stdin.flush()
            try:
                yield cgroup
            finally:
                thrasher.kill()
                thrasher.wait()


@contextmanager
def frozen(pids: Iterable[int]) -> Iterator[Path]:
    """Freeze the processes, as `docker pause` does. With cgroup v1, even SIGKILL takes effect only afterwards."""
    with child_cgroup("freezer", pids) as cgroup:
        name, freeze, thaw = ("cgroup.freeze", "1", "0") if _is_v2(cgroup) else ("freezer.state", "FROZEN", "THAWED")
        (cgroup / name).write_text(freeze)
        try:
            yield cgroup
        finally:
            (cgroup / name).write_text(thaw)
