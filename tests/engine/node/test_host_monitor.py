"""Memory pressure and CPU throttling, from the counters of a fake /proc and /sys."""

import os
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.node import host_monitor
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.host_monitor import CLEAR_SAMPLES, RAISE_SAMPLES, SAMPLE_SECONDS, HostMonitor
from tests.support.tiers import sample_first

V1, V2, PSI = "sys/fs/cgroup/memory/app/memory", "sys/fs/cgroup/app/memory", "proc/pressure/memory"
FAULTS = {"pgmajfault": 1000, "workingset_refault_file": 30_000}
RECLAIM = {"allocstall_normal": 9}


class Host:
    """Counters that grow by a given rate in each sample."""

    def __init__(self, root, status=None, command=None):
        self._root, self._totals, self.board = root, {}, ConditionBoard("a")
        for process in ("self", os.getpid()):
            self.write(f"proc/{process}/cgroup", "4:memory:/app\n0::/app\n")
        runner = SimpleNamespace(status_name=status, pending_command=command, shard=SimpleNamespace(offload=None))
        runner.instance = SimpleNamespace(model_card=SimpleNamespace(gguf_layout=None, path="/nas/m.gguf"))
        runners = [(runner, SimpleNamespace(pid=os.getpid()))] if status else []
        self._monitor = HostMonitor(self.board, lambda: runners, root)

    def write(self, name, text):
        (self._root / name).parent.mkdir(parents=True, exist_ok=True)
        (self._root / name).write_text(text)

    def run(self, rates, n_samples=RAISE_SAMPLES + 1):
        for _ in range(n_samples):
            for name, counters in rates.items():
                totals = self._totals.setdefault(name, {})
                totals |= {key: totals.get(key, 0) + int(rate * SAMPLE_SECONDS) for key, rate in counters.items()}
                lines = (f"{key}{'' if key.endswith('=') else ' '}{value}\n" for key, value in totals.items())
                self.write(name, "".join(lines))
            self._monitor.check(SAMPLE_SECONDS)
        return [condition.kind for condition in self.board.conditions]


def stalled(share):
    return {"some avg10=0.00 total=": share * 1e6}


MEMORY_CASES = {
    "machine thrashes": ({"proc/vmstat": FAULTS | RECLAIM, PSI: stalled(0.3)}, None, True),
    "another container thrashes": ({"proc/vmstat": FAULTS, PSI: stalled(0.9)}, None, False),
    "paging that delays nobody": ({"proc/vmstat": FAULTS | RECLAIM, PSI: stalled(0.02)}, None, False),
    "download": ({"proc/vmstat": RECLAIM | {"workingset_refault_file": 30_000}, PSI: stalled(0.2)}, None, False),
    "load": ({"proc/vmstat": FAULTS | RECLAIM, PSI: stalled(0.9)}, "RunnerLoading", False),
    "load that swaps": ({"proc/vmstat": FAULTS | RECLAIM | {"pswpin": 900}, PSI: stalled(0.9)}, "RunnerLoading", True),
    "v1 thrashes": ({f"{V1}.failcnt": {"": 9}, f"{V1}.stat": FAULTS}, "RunnerReady", True),
    "v1 is full": ({f"{V1}.failcnt": {"": 9}, f"{V1}.stat": {"workingset_refault_file": 30_000}}, None, False),
    "v2 sibling is throttled": ({f"{V2}.events": {"high": 9}, f"{V2}.pressure": stalled(0.8)}, None, False),
    "v2 is throttled": ({f"{V2}.events.local": {"high": 9}, f"{V2}.pressure": stalled(0.8)}, None, True),
}


@pytest.mark.parametrize(("rates", "status", "is_short"), MEMORY_CASES.values(), ids=MEMORY_CASES)
def test_memory_pressure(tmp_path, rates, status, is_short):
    assert Host(tmp_path, status).run(rates) == [ConditionKind.MEMORY_PRESSURE] * is_short


def test_bursts_neither_raise_nor_clear(tmp_path):
    host, rates = Host(tmp_path), MEMORY_CASES["machine thrashes"][0]
    assert not any((host.run(rates, RAISE_SAMPLES - 1), host.run({}, 1), host.run(rates, RAISE_SAMPLES - 1)))
    assert all((host.run(rates, 1), host.run({}, CLEAR_SAMPLES - 1), host.run(rates, 1)))
    assert not host.run({}, CLEAR_SAMPLES)


@pytest.mark.parametrize(
    ("initial_cpus", "cpus", "n_throttled", "status", "is_starved"),
    [
        (2, 2, 10, "RunnerRunning", False),
        (8, 2, 10, "RunnerRunning", False),
        (8, 1, 10, "RunnerRunning", True),
        (1, 0.2, 0, None, False),
        (1, 0.2, 10, None, True),
        (1, 0.2, 0, "RunnerReady", True),
    ],
)
def test_cpu_throttling_lasts_as_long_as_the_quota(
    tmp_path, monkeypatch, initial_cpus, cpus, n_throttled, status, is_starved
):
    monkeypatch.setattr(host_monitor, "usable_cpu_count", lambda _root: initial_cpus)
    host, expected = Host(tmp_path, status), [ConditionKind.CPU_THROTTLED] * is_starved
    host.write("sys/fs/cgroup/app/cpu.max", f"{int(cpus * 1000)} 1000")
    assert host.run({"sys/fs/cgroup/app/cpu.stat": {"nr_periods": 10, "nr_throttled": n_throttled}}) == expected
    assert host.run({}, CLEAR_SAMPLES) == expected
    host.write("sys/fs/cgroup/app/cpu.max", "max 1000")
    assert not host.run({}, CLEAR_SAMPLES)


STARVED = "a runner is starved by other programs, and gets 0.2% of one CPU"
CRAWLS = "it reads 64 KiB/s while loading /nas/m.gguf"
WAIT_CASES = {
    "starved": ("RunnerRunning", None, "R", {"queued": 0.99}, STARVED),
    "shares the CPU": ("RunnerRunning", None, "R", {"cpu": 0.2, "queued": 0.8}, ""),
    "yields while it waits for a rank": ("RunnerRunning", None, "R", {"queued": 0.99, "slices": 300}, ""),
    "waits for a GPU": ("RunnerRunning", None, "S", {"queued": 0.01}, ""),
    "disk crawls": ("RunnerLoading", None, "D", {"read": 65_536}, CRAWLS),
    "node reads the header": ("RunnerIdle", "LoadModel", "D", {"read": 65_536}, CRAWLS),
    "hard disk": ("RunnerLoading", None, "D", {"read": 20 << 20}, ""),
    "mapped from FUSE": ("RunnerLoading", None, "D", {"pages": 5000}, ""),
    "compiles for a GPU": ("RunnerWarmingUp", None, "D", {"cpu": 0.5}, ""),
    "download is flushed": ("RunnerIdle", None, "D", {}, ""),
    "load sleeps": ("RunnerLoading", None, "S", {}, ""),
    "pages experts": ("RunnerRunning", None, "D", {"read": 65_536}, ""),
}


@pytest.mark.parametrize(
    ("status", "command", "state", "rates", "expected"), sample_first(WAIT_CASES.values()), ids=WAIT_CASES
)
def test_runner_that_waits_for_a_cpu_or_a_disk(tmp_path, status, command, state, rates, expected):
    host, task = Host(tmp_path, status, command), f"proc/{os.getpid()}/task/{os.getpid()}"
    rates = {"cpu": 0.002, "queued": 0, "slices": 1, "read": 0, "pages": 0} | rates
    for number in range(RAISE_SAMPLES + 1):
        total = SimpleNamespace(**{name: rate * number * SAMPLE_SECONDS for name, rate in rates.items()})
        host.write(f"{task}/stat", f"7 (a) b) {state} {'0 ' * 20}{total.pages:.0f} 0")
        host.write(f"{task}/schedstat", f"{total.cpu * 1e9:.0f} {total.queued * 1e9:.0f} {total.slices:.0f}")
        host.write(f"{task}/io", f"rchar: 0\nwchar: 0\nread_bytes: {total.read:.0f}\n")
        host.run({}, 1)
    assert "".join(condition.detail for condition in host.board.conditions) == expected
