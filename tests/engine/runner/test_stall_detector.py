"""The evidence that tells a stalled runner from a slow one, and the probes that gather it."""

import os
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import psutil
import pytest

from exo_cli.engine.runner.protocol import Pong
from exo_cli.engine.runner.ring_probe import RingProbe
from exo_cli.engine.runner.stall_detector import SAMPLE_SECONDS, StallDetector
from exo_cli.engine.runner.watchdog import Liveness
from exo_cli.engine.system.process_activity import Activity, ProcessSampler
from tests.e2e.cluster import wait_until

IDLE = Liveness(phase=None, is_setting_up=False, n_reports=0, pong=Pong())
PREFILL, DECODE = replace(IDLE, phase="prefilling"), replace(IDLE, phase="decoding")
LOAD = replace(IDLE, phase="loading", is_setting_up=True)
ASLEEP, POLLING, COMPUTING = Activity(), Activity(cpu_seconds=0.004), Activity(cpu_seconds=0.1)
CPU, GPU = {"is_split": False, "computes_on_cpu": True}, {"is_split": False, "computes_on_cpu": False}
SPLIT = {"is_split": True, "computes_on_cpu": True}
DEAD_RING = Pong(awaits_ring=True, unreachable_rank=1)


def mute(liveness):
    return replace(liveness, pong=None)


def find_verdict_times(detector, liveness, activity):
    """Return the seconds until a stall is reported, and until the runner is killed."""
    stalls = {n * SAMPLE_SECONDS: detector.update(liveness, activity) for n in range(1, 100)}
    reported = [seconds for seconds, stall in stalls.items() if stall]
    return next(iter(reported), None), next((seconds for seconds in reported if stalls[seconds].should_kill), None)


CASES = {
    "idle": (CPU, IDLE, ASLEEP, None, None),
    "slow prefill": (CPU, PREFILL, COMPUTING, None, None),
    "native code holds the GIL": (CPU, mute(PREFILL), COMPUTING, None, None),
    "starved of CPU": (CPU, mute(PREFILL), Activity(is_runnable=True), None, None),
    "slow disk": (CPU, mute(LOAD), Activity(has_disk_io=True), None, None),
    "busy GPU": (GPU, mute(PREFILL), ASLEEP, None, None),
    "waits for a slow rank or link": (SPLIT, replace(DECODE, pong=Pong(awaits_ring=True)), POLLING, None, None),
    "stopped": (GPU, mute(PREFILL), Activity(suspension="stopped"), 6, 10),
    "frozen unseen": (GPU, mute(IDLE), ASLEEP, 12, 16),
    "hung server": (GPU, replace(PREFILL, pong=Pong(is_server_silent=True)), COMPUTING, 12, 16),
    "busy server": (CPU, replace(PREFILL, pong=Pong(is_server_silent=True)), Activity(cpu_seconds=1), None, None),
    "hung disk": (CPU, mute(LOAD), ASLEEP, 12, None),
    "deadlock": (CPU, PREFILL, POLLING, 14, None),
    "deadlocked rank": (SPLIT, replace(DECODE, pong=Pong(awaits_ring=False)), POLLING, 14, None),
    "hung GPU": (GPU, DECODE, POLLING, 14, None),
    "black hole": (SPLIT, replace(DECODE, pong=DEAD_RING), COMPUTING, 10, 30),
    "black hole, redialing": (SPLIT, replace(IDLE, pong=Pong(unreachable_rank=1, redials=True)), POLLING, 10, None),
}


@pytest.mark.parametrize(("options", "liveness", "activity", "reported", "killed"), CASES.values(), ids=CASES)
def test_verdict(options, liveness, activity, reported, killed):
    assert find_verdict_times(StallDetector(**options), liveness, activity) == (reported, killed)


@pytest.mark.parametrize(("step_samples", "reported"), [(0, None), (1, 24), (5, 100)])
def test_busy_decode_step_is_judged_by_the_earlier_ones(step_samples, reported):
    detector, busy = StallDetector(**CPU), Activity(cpu_seconds=SAMPLE_SECONDS)
    for n_reports in (*[1] * step_samples, 2):
        assert detector.update(replace(DECODE, n_reports=n_reports), busy) is None
    assert find_verdict_times(detector, replace(DECODE, n_reports=2), COMPUTING) == (None, None)
    assert find_verdict_times(detector, replace(DECODE, n_reports=2), busy) == (reported, None)


def test_reports_are_progress():
    detector = StallDetector(**GPU)
    assert not any(detector.update(replace(DECODE, n_reports=n // 5), ASLEEP) for n in range(100))


def test_lost_node_is_no_stall_and_extends_the_time_for_tcp_to_recover():
    detector, liveness = StallDetector(**SPLIT), replace(DECODE, pong=DEAD_RING)
    assert not any(detector.update(liveness, POLLING, is_group_intact=False) for _ in range(30))
    assert find_verdict_times(detector, liveness, POLLING) == (10 + 30 * SAMPLE_SECONDS, 30 + 30 * SAMPLE_SECONDS)


def test_sampler_finds_a_stopped_child():
    with subprocess.Popen(["sh", "-c", "sleep 60 & wait"]) as parent:
        [child] = wait_until(psutil.Process(parent.pid).children, "the child")
        try:
            wait_until(lambda: child.name() == "sleep", "its program")
            sampler = ProcessSampler(parent.pid)
            assert not sampler.sample(find_children=True).suspension
            child.suspend()
            suspension = wait_until(lambda: sampler.sample(find_children=False).suspension, "the suspension")
        finally:
            child.kill()
    assert suspension == "its sleep process is stopped by a signal"


def test_process_that_cannot_be_read_is_no_stall(monkeypatch):
    def deny(_):
        raise psutil.AccessDenied

    monkeypatch.setattr(psutil.Process, "status", deny)
    activity = ProcessSampler(os.getpid()).sample(find_children=False)
    assert find_verdict_times(StallDetector(**CPU), mute(PREFILL), activity) == (None, None)


def test_sampler_counts_writes_and_survives_missing_counters(monkeypatch):
    written_bytes = [2, 1]

    def read_counters(_):
        if not written_bytes:
            raise RuntimeError("the file was empty")
        return SimpleNamespace(read_bytes=0, write_bytes=written_bytes.pop())

    monkeypatch.setattr(psutil.Process, "io_counters", read_counters, raising=False)
    sampler = ProcessSampler(os.getpid())
    assert all(sampler.sample(find_children=False).has_disk_io for _ in range(2))
    assert not sampler.sample(find_children=False).suspension


@pytest.mark.skipif(sys.platform != "linux", reason="not verified elsewhere")
def test_ring_probe_blames_a_lost_connection_but_not_a_rank_that_does_not_read():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        probe = RingProbe(["127.0.0.1:1", f"127.0.0.1:{listener.getsockname()[1]}"], 0)
        with socket.create_connection(listener.getsockname()) as connection:
            connection.setblocking(False)
            with suppress(BlockingIOError):
                while True:
                    connection.send(bytes(1 << 16))
            probe.find_unreachable_rank()
            wait_until(lambda: probe.find_unreachable_rank() is probe.find_unreachable_rank() is None, "a full window")
        assert probe.find_unreachable_rank() == 1
