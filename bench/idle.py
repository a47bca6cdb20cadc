"""Benchmark an idle two-node cluster with SmolLM2-135M split over it: CPU time, wake-ups and traffic.

The nodes run with default options in network namespaces, so this needs Linux and root.
"""

import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from bench.measure import Measurement
from tests.e2e.cluster import PROGRAM, wait_until
from tests.e2e.namespaces import Machine, create_lan
from tests.engine.inference import smollm

SETTLE_SECONDS, MEASURE_SECONDS = 20.0, 60.0
MAX_RATIO = 2.0
_TIMEOUT_SECONDS = 600.0


@contextmanager
def start_cluster(program: Path) -> Iterator[list[Machine]]:
    """Yield two machines that run `program` and have answered one request with a split model."""
    with tempfile.TemporaryDirectory() as root, create_lan(Path(root), "desk", "lap", cache=Path(root, "cache")) as lan:
        for machine in lan:
            machine.program = program
        lan[0].exo("cluster", "init").ok()
        lan[0].exo("node", "stop").ok()
        lan[1].paths.secret.parent.mkdir(parents=True, exist_ok=True)
        lan[1].paths.secret.touch(mode=0o600)
        lan[1].paths.secret.write_bytes(lan[0].paths.secret.read_bytes())
        for machine in lan:
            machine.node = machine.spawn("node", "start", "--name", machine.name)
            wait_until(machine.show, f"the node on {machine.name}")
        wait_until(lambda: len(lan[0].nodes()) == len(lan), "both nodes")
        lan[0].exo("place", "smollm2", "--min-nodes", 2, "--context", 2048, seconds=_TIMEOUT_SECONDS).ok()
        lan[0].exo("chat", smollm.QUESTION, "--max-tokens", 4, seconds=_TIMEOUT_SECONDS).ok()
        yield lan


def read_counters(machines: list[Machine]) -> Counter[tuple[str, str]]:
    """Return the totals so far by label and unit. A wake-up is a voluntary context switch of any thread."""
    counters = Counter[tuple[str, str]]()
    for machine in machines:
        node = psutil.Process(machine.pid)
        for role, process in (("nodes", node), *(("runners", child) for child in node.children(recursive=True))):
            with suppress(psutil.NoSuchProcess):
                counters[f"CPU time of the {role}", "ms/s"] += round(1000 * sum(process.cpu_times()[:4]))
                for thread in process.threads():
                    with suppress(psutil.NoSuchProcess):
                        switches = psutil.Process(thread.id).num_ctx_switches().voluntary
                        counters[f"wake-ups of the {role}", "1/s"] += switches
        devices = Path(f"/proc/{machine.pid}/net/dev").read_text()
        n_bytes, n_packets = devices.partition("eth0:")[2].split()[8:10]
        counters["traffic", "B/s"] += int(n_bytes)
        counters["packets", "1/s"] += int(n_packets)
    return counters


def measure_rates(machines: list[Machine]) -> dict[tuple[str, str], float]:
    """Return each counter's rate on both machines together, once the cluster has settled."""
    time.sleep(SETTLE_SECONDS)
    before, started_at = read_counters(machines), time.monotonic()
    time.sleep(MEASURE_SECONDS)
    after, seconds = read_counters(machines), time.monotonic() - started_at
    return {key: (after[key] - before[key]) / seconds for key in after}


def run(baseline: Path | None = None) -> Iterator[Measurement]:
    """Measure this version, and then the `baseline` executable, whose CPU time and traffic it may at most double."""
    totals = []
    for prefix, program in (("", PROGRAM), *([("baseline: ", baseline)] if baseline else [])):
        with start_cluster(program) as machines:
            rates = measure_rates(machines)
        yield from (Measurement(prefix + what, rate, unit=unit) for (what, unit), rate in rates.items())
        cpu_time = sum(rate for (_, unit), rate in rates.items() if unit == "ms/s")
        totals.append({"CPU time": cpu_time, "traffic": rates["traffic", "B/s"]})
    for what in totals[0] if baseline else ():
        yield Measurement(f"{what} / baseline", totals[0][what] / totals[1][what], MAX_RATIO, at_least=False)
