"""Benchmark how long real faults keep users waiting: until a diagnosis, in silence, and in the middle of an answer.

The nodes run in network namespaces, so this needs Linux, root, `nft`, `tc` and `zsh`.
"""

import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench.measure import Measurement
from tests.e2e.cluster import RunningCommand, wait_until
from tests.e2e.namespaces import create_lan
from tests.e2e.shaping import Cable, limit_rate
from tests.faults import lan
from tests.faults.diagnosis import find_times
from tests.faults.impairments import HOST_FAULTS, LINK_FAULTS, check_fault

FAULT_NAMES = (
    "full-disk",
    "memory-pressure",
    "stopped-runner-mid-answer",
    "mtu-black-hole",
    "refused-connections",
    "packet-loss",
    "slow-link",
)
MAX_WAIT_SECONDS, MAX_PAUSE_SECONDS = 30.0, 3.0
FAULT_SECONDS, OUTAGE_SECONDS = 20.0, 20.0


def measure_longest_pause(story: RunningCommand, min_seconds: float = 0.0) -> float:
    """Watch an answer for at least `min_seconds` and until it has made progress, and then interrupt it."""
    started_at = grown_at = time.monotonic()
    n_chars = len(story.out)
    last_char, pause = n_chars + lan.PROGRESS_CHARS, 0.0
    while n_chars < last_char or grown_at < started_at + min_seconds:
        time.sleep(0.02)
        now = time.monotonic()
        pause = max(pause, now - grown_at)
        assert story.process.poll() is None, story.wait()
        assert pause < 10 * MAX_WAIT_SECONDS, "the answer does not continue"
        if len(story.out) > n_chars:
            n_chars, grown_at = len(story.out), now
    lan.interrupt(story)
    return pause


def measure_migration(root: Path, cache: Path) -> float:
    """Return the part of an answer's pause that is neither the detection of a lost node nor the next load."""
    with create_lan(root, "desk", "lap", "mini", cache=cache) as (desk, lap, mini):
        lan.form_cluster(desk, lap, mini)
        lan.place_split(desk, "--strategy", "pipeline")
        victim = next(machine for machine in (lap, mini) if lan.list_runners(machine))
        story = lan.start_story(desk)
        lan.power_off(victim)
        lost_at = time.time()  # noqa: TID251 - compared with log timestamps
        pause = measure_longest_pause(story)
        return pause - (find_times(desk.records(), "RunnerReady")[-1] - lost_at)


def measure_router_outage(root: Path, cache: Path) -> float:
    """Return the longest pause of an answer whose ring is on a cable, while the LAN drops every packet."""
    with create_lan(root, "desk", "lap", cache=cache) as (desk, lap):
        Cable(desk, lap)
        for machine in (desk, lap):
            limit_rate(machine, 50)
        lan.form_cluster(desk, lap)
        desk.exo("cluster", "topology", "--measure").ok()
        wait_until(lambda: [link["state"] for link in desk.call("topology")["items"]] == ["up"] * 4, "both links")
        lan.place_split(desk, "--strategy", "pipeline", "--nodes", "desk,lap")
        story = lan.start_story(lap)
        lap.set_connected(False)
        return measure_longest_pause(story, OUTAGE_SECONDS)


def run() -> Iterator[Measurement]:
    """Measure each fault on a new cluster."""

    def limit(what: str, seconds: float, bar: float) -> Measurement:
        return Measurement(what, seconds, bar, at_least=False, unit="s")

    with tempfile.TemporaryDirectory() as directory:
        root, cache = Path(directory), Path(directory, "cache")
        yield limit("migration: pause beyond detection and load", measure_migration(root, cache), MAX_PAUSE_SECONDS)
        yield limit("router outage: longest pause", measure_router_outage(root, cache), MAX_PAUSE_SECONDS)
        for name in FAULT_NAMES:
            delays = check_fault(root, cache, (HOST_FAULTS | LINK_FAULTS)[name], FAULT_SECONDS)
            yield limit(f"{name}: diagnosis", delays.diagnosis_seconds, MAX_WAIT_SECONDS)
            yield limit(f"{name}: longest silence", delays.longest_silence_seconds, MAX_WAIT_SECONDS)
