"""Benchmark replay: throughput, scaling with runner count, memory at a million events, and the cost of queries."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from datetime import timedelta
from itertools import count
from pathlib import Path

from bench.measure import Measurement, median_ratio, relative_spread, time_interleaved
from bench.synthetic_logs import START_TIME, generate_events, make_instance, write_segments
from exo_cli.engine.core.events import By, Event, InstanceCreated, NodeJoined, Record, RunnerStatusUpdated, TermStarted
from exo_cli.engine.core.protocol.log_format import decode_line, encode_record
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.runners import (
    RunnerConnecting,
    RunnerIdle,
    RunnerLoading,
    RunnerReady,
    RunnerRunning,
    RunnerStatus,
)
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.replay import replay

EVENTS = 100_000
LONG_LOG_EVENTS, SHORT_LOG_EVENTS = 1_000_000, 10_000
QUERIED_LOG_EVENTS = 300_000
SINGLE_SEGMENT = LogLimits(segment_bytes=1 << 40)
STARTUP_STATUSES: tuple[RunnerStatus, ...] = (
    RunnerIdle(),
    RunnerConnecting(),
    RunnerLoading(layers_loaded=5, total_layers=15),
)
# On Linux a child inherits its parent's maxrss, so read VmHWM instead.
PEAK_RSS_SCRIPT = """
import resource, sys
from pathlib import Path
from exo_cli.engine.replay import replay
replay(sys.argv[1])
if sys.platform == "darwin":
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
else:
    print(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])
"""


def generate_runner_events(n_runners: int) -> Iterator[Event]:
    """Yield events for two-runner instances that start up, then alternate between running and ready forever."""
    yield TermStarted(master="n-0", cluster_id="c-bench")
    for number in range(2):
        facts = NodeFacts(name="n", version="1", memory_bytes=1 << 34, memory_available_bytes=1 << 33, cores=8)
        yield NodeJoined(node_id=f"n-{number}", facts=facts, incarnation=1)
    instances = [make_instance(f"i-{number:012}", ["n-0", "n-1"]) for number in range(n_runners // 2)]
    for instance in instances:
        yield InstanceCreated(instance=instance)
    runner_ids = [runner_id for instance in instances for runner_id in instance.runner_ids]
    for step in count():
        status = (
            STARTUP_STATUSES[step] if step < len(STARTUP_STATUSES) else (RunnerRunning() if step % 2 else RunnerReady())
        )
        for runner_id in runner_ids:
            yield RunnerStatusUpdated(runner_id=runner_id, runner_status=status, attempt=1)


def make_records(n_runners: int, n_events: int) -> list[Record]:
    """Build runner status records, round-tripped through the log encoding."""
    by, records = By(node="n-0"), list[Record]()
    for index, event in zip(range(n_events), generate_runner_events(n_runners), strict=False):
        at = START_TIME + timedelta(milliseconds=50 * index)
        line = encode_record(Record(index=index, term=1, at=at, by=by, cause=index - 1 if index else None, event=event))
        record = decode_line(line)
        assert isinstance(record, Record)
        records.append(record)
    return records


def decode_records(path: Path) -> None:
    """Parse each log record with pydantic without applying it, as the baseline for replay."""
    decode = Record.model_validate_json
    with path.open("rb") as file:
        for line in file:
            if line.startswith(b'{"index"'):
                decode(line[:-19] + b"}")


def replay_with_checks(path: Path) -> None:
    result = replay(str(path), check=True)
    assert result["exit_code"] == 0, "the benchmark log must pass all checks"


def measure_peak_rss(path: Path) -> int:
    """Return the peak RSS, in bytes, of a process that replays the log."""
    process = subprocess.run(
        [sys.executable, "-c", PEAK_RSS_SCRIPT, str(path)], check=True, capture_output=True, text=True
    )
    return int(process.stdout) * (1 if sys.platform == "darwin" else 1024)


def measure_replay_throughput(directory: Path) -> Iterator[Measurement]:
    [path] = write_segments(directory / "one", generate_events(EVENTS), SINGLE_SEGMENT).iterdir()
    work = {
        "baseline": lambda: decode_records(path),
        "plain": lambda: replay(str(path)),
        "checked": lambda: replay_with_checks(path),
    }
    timings = time_interleaved(work)
    noise = relative_spread(timings["baseline"])
    yield Measurement("replay / decoding alone", median_ratio(timings["baseline"], timings["plain"]), 0.5, spread=noise)
    yield Measurement(
        "replay --check / decoding alone", median_ratio(timings["baseline"], timings["checked"]), 0.3, spread=noise
    )
    yield Measurement("replay, events/s", EVENTS / min(timings["plain"]), unit="1/s")
    yield Measurement("replay --check, events/s", EVENTS / min(timings["checked"]), unit="1/s")


def measure_runner_scaling() -> Iterator[Measurement]:
    """Compare the per-event fold cost with 10 and 10,000 runners, excluding decoding."""
    for check, name in ((False, "fold an event"), (True, "fold and check an event")):
        work = {}
        for n_runners in (10, 10_000):
            records = make_records(n_runners, 3 * n_runners + 40_000)
            fold = LogFold(check=check)
            for record in records[:-20_000]:
                fold.feed(record)
            work[str(n_runners)] = _RepeatedFold(fold, records[-20_000:])
        timings = time_interleaved(work, rounds=7)
        noise = relative_spread(timings["10"])
        yield Measurement(
            f"{name}, 10,000 runners / 10",
            median_ratio(timings["10000"], timings["10"]),
            2,
            at_least=False,
            spread=noise,
        )


class _RepeatedFold:
    """Feeds the same records to a fold on each call, rewinding only the log index."""

    def __init__(self, fold: LogFold, records: list[Record]) -> None:
        self.fold = fold
        self.records = records

    def __call__(self) -> None:
        self.fold.state.index = self.records[0].index - 1
        for record in self.records:
            self.fold.feed(record)


def measure_memory_scaling(directory: Path) -> Iterator[Measurement]:
    small = measure_peak_rss(write_segments(directory / "short", generate_events(SHORT_LOG_EVENTS)))
    large = measure_peak_rss(directory / "long")
    yield Measurement("replay memory, 1 M events / 10 k", large / small, 1.2, at_least=False)
    yield Measurement("replay memory, 1 M events", large / 2**20, unit="MiB")


def measure_queries(directory: Path) -> Iterator[Measurement]:
    """Compare the CPU time of queries on 300,000 records with that of a replay without an index."""
    log_dir = write_segments(directory / "queried", generate_events(QUERIED_LOG_EVENTS))

    def time_query(home: str, *args: str) -> float:
        command = [sys.executable, "-m", "exo_cli", "replay", str(log_dir), *args]
        before = os.times()
        subprocess.run(command, check=True, capture_output=True, env={**os.environ, "EXO_HOME": str(directory / home)})
        after = os.times()
        return after.children_user + after.children_system - before.children_user - before.children_system

    replay_seconds = time_query("first")
    yield Measurement("first replay of 300,000 records, CPU", replay_seconds, unit="s")
    yield Measurement("first --why / first replay", time_query("second", "--why", "tiny") / replay_seconds, 1.2, False)
    since = START_TIME + timedelta(milliseconds=200 * QUERIED_LOG_EVENTS) - timedelta(minutes=10)
    queries = {
        "--why": ("--why", "tiny"),
        "--at": ("--at", str(QUERIED_LOG_EVENTS // 2)),
        "--from 10 minutes before the end": ("--from", since.isoformat()),
    }
    for name, args in queries.items():
        yield Measurement(f"later {name} / first replay", time_query("first", *args) / replay_seconds, 0.35, False)


def run() -> list[Measurement]:
    """Run all replay benchmarks."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        write_segments(directory / "long", generate_events(LONG_LOG_EVENTS))
        return [
            *measure_replay_throughput(directory),
            *measure_runner_scaling(),
            *measure_memory_scaling(directory),
            *measure_queries(directory),
        ]
