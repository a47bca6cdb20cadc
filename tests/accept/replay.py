"""Replay acceptance tests: shrinking, fuzzing and deterministic reruns."""

import json
import random
import subprocess
import sys
import time

import pytest
import zstandard

from bench.replay import LONG_LOG_EVENTS, measure_memory_scaling
from bench.synthetic_logs import generate_events, write_segments
from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.events import InstanceDeleted, RunnerStatusUpdated
from exo_cli.engine.core.runners import RunnerShutdown
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.debug_modes import rerun_recording, shrink_log
from tests.e2e.cluster import wait_until
from tests.engine.replay.test_upstream_recordings import RECORDINGS, encode_frames, load_events
from tests.sim.scenario import run

SHRINK_EVENTS = 300_000
FUZZ_CASES, SEEDS, CHATS = 3000, range(100, 130), 200
MEMORY_LIMIT_BYTES = 700 << 20


@pytest.mark.release_only
def test_memory_does_not_grow_with_the_log(tmp_path, assert_thresholds):
    write_segments(tmp_path / "long", generate_events(LONG_LOG_EVENTS))
    assert_thresholds(list(measure_memory_scaling(tmp_path)))


def test_long_log_shrinks_to_few_events(tmp_path, record_metric):
    """The log is from a busy cluster, with one runner's shutdown event removed."""
    events, deleted, stale_runner_id = [], set(), None
    for event in generate_events(SHRINK_EVENTS):
        if isinstance(event, InstanceDeleted):
            deleted.add(event.instance_id)
        is_shutdown = isinstance(event, RunnerStatusUpdated) and isinstance(event.runner_status, RunnerShutdown)
        if stale_runner_id is None and len(events) > SHRINK_EVENTS // 2 and is_shutdown:
            instance_id, _, rank = event.runner_id.rpartition("-")
            if instance_id in deleted and rank == "0":
                stale_runner_id = event.runner_id
                continue
        events.append(event)
    log = write_segments(tmp_path / "log", events)
    [expected] = replay(str(log), check=True)["item"]["findings"]
    assert expected["id"] == stale_runner_id
    start = time.monotonic()
    finding, minimal, _test = shrink_log(str(log), f"{expected['kind']}:{stale_runner_id}")
    seconds = time.monotonic() - start
    record_metric(f"{SHRINK_EVENTS:,} events shrunk", f"{len(minimal)} events in {seconds:.1f} s", "12 events")
    assert finding.id == stale_runner_id
    assert len(minimal) <= 12


def test_replay_rejects_fuzzed_logs_without_crashing(tmp_path, record_metric):
    """Mutate native and upstream logs at random, then replay a decompression bomb under a memory limit."""
    native_log = b"".join(
        path.read_bytes()
        for path in write_segments(tmp_path / "own", generate_events(300), LogLimits(1 << 20)).iterdir()
    )
    corpus = [
        native_log,
        zstandard.compress(native_log),
        encode_frames(load_events("late-status.bin")),
        json.dumps(load_events("clean.bin")).encode(),
        (RECORDINGS / "node-lost.bin.zst").read_bytes(),
    ]
    errors, path = list[str](), tmp_path / "log"
    for seed in range(FUZZ_CASES):
        rng = random.Random(seed)
        raw = bytearray(rng.choice(corpus))
        for _ in range(rng.randint(1, 6)):
            start, size = rng.randrange(len(raw)), rng.randrange(60)
            raw[start : start + rng.choice([0, size])] = rng.randbytes(rng.choice([0, 1, size]))
            raw = raw or bytearray(b"x")
        path.write_bytes(raw)
        try:
            replay(str(path), check=True, skip_bad=bool(seed % 2))
        except (BadDataError, NotFoundError) as error:
            errors.append(error.message)
    assert [message for message in errors if "\n" in message] == []
    record_metric("mutated logs", f"{len(errors)} of {FUZZ_CASES} rejected, no other error", "exit 12, no traceback")
    limited_script = (
        "import resource, sys; from exo_cli.engine.replay import replay\n"
        f"resource.setrlimit(resource.RLIMIT_AS, ({MEMORY_LIMIT_BYTES}, {MEMORY_LIMIT_BYTES}))\nreplay(sys.argv[1])"
    )
    path.write_bytes(zstandard.compress(bytes(1 << 31)))
    bomb = subprocess.run([sys.executable, "-c", limited_script, path], capture_output=True, text=True, check=False)
    assert "BadDataError" in bomb.stderr, bomb.stderr
    assert "MemoryError" not in bomb.stderr


def test_simulator_recordings_rerun_identically(tmp_path, record_metric):
    inputs = 0
    for seed in SEEDS:
        (directory := tmp_path / str(seed)).mkdir()
        run(seed, directory)
        for file in directory.iterdir():
            report = rerun_recording(str(file))
            assert report["exit_code"] == 0, (seed, report["item"])
            inputs += report["item"]["inputs"]
    record_metric("simulated nodes rerun", f"{inputs:,} inputs of {len(SEEDS)} seeds, no difference", "none")


def test_busy_node_recording_reruns_identically(new_home, script, record_metric):
    home = new_home()
    file = home.path / "recording"
    home.start("--record", file, engine=script('token "a"'))
    home.exo("place", "tiny").ok()
    size = file.stat().st_size
    for number in range(CHATS):
        home.exo("chat", f"number {number}").ok()
    wait_until(lambda: home.record_counts()["TaskDeleted"] == CHATS, "a TaskDeleted event per chat")
    bytes_per_chat = (file.stat().st_size - size) / CHATS
    home.stop()
    start = time.monotonic()
    report = rerun_recording(str(file))
    rate = report["item"]["inputs"] / (time.monotonic() - start)
    assert report["exit_code"] == 0, report["item"]
    record_metric("recording of a chat (ticks included)", f"{bytes_per_chat / 1024:.1f} KiB")
    record_metric("inputs rerun", f"{rate:,.0f} a second")


def test_node_log_has_no_findings_after_crashes_and_restarts(new_home, script, record_metric):
    """The log spans several segments of chats, runner kills, node kills and restarts."""
    home = new_home()
    engine = script('repeat 20 token "w{n} "')
    home.start(engine=engine)
    home.exo("place", "tiny").ok()
    for number in range(30):
        home.exo("chat", "count").ok()
        if number % 10 == 4:  # five consecutive crashes would fail the instance
            [process] = home.runner_processes()
            process.kill()
            wait_until(lambda old=process: home.runner_processes() not in ([], [old]), "another process", 30)
            wait_until(lambda: [runner["status"] for runner in home.runners()] == ["RunnerReady"], "a ready runner", 60)
        if number % 10 == 9:
            home.kill() if number % 20 == 9 else home.stop()
            home.start(engine=engine)
            wait_until(lambda: [runner["status"] for runner in home.runners()] == ["RunnerReady"], "a ready runner", 60)
    home.clear()
    home.stop()
    report = replay(str(home.path), check=True, strict=True)
    record_metric("node log after crashes and restarts", f"{report['item']['events']} records, no findings", "none")
    assert (report["item"]["findings"], report["exit_code"]) == ([], 0)
