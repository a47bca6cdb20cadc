"""Compiling CUDA kernels is noticed, reported, and not taken for a stall. A copy of libm stands in for NVRTC."""

import ctypes
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import trio
import trio.testing

from exo_cli.engine.core.errors import WaitTimeoutError
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.runners import RunnerRunning, RunnerWarmingUp, is_compiling
from exo_cli.engine.rpc.handlers.self_test import trials
from exo_cli.engine.runner import json_job
from exo_cli.engine.runner.protocol import Generate, Pong, StatusReport, Warmup
from exo_cli.engine.runner.stall_detector import SAMPLE_SECONDS, StallDetector
from exo_cli.engine.runner.watchdog import StallTimeouts, Watchdog
from exo_cli.engine.system.gpu.kernel_compiler import MAX_COMPILE_SECONDS, CompilerMonitor
from exo_cli.engine.system.process_activity import Activity
from tests.e2e.cluster import wait_until
from tests.engine.rpc.test_wait_notices import FakeNode, list_notices
from tests.engine.runner.test_stall_detector import DECODE, GPU, find_verdict_times
from tests.engine.runner.test_supervisor import make_host, status_is, supervise
from tests.engine.runner.test_watchdog import make_step, tick_until_stall
from tests.support.builders import make_instance, make_state

COMPILING = Pong(is_compiling=True)
NOTICE = "compiling GPU kernels on a for the first time, which can take minutes"


def set_status(state, runner_id, status):
    state.runners[runner_id] = replace(state.runners[runner_id], status=status)


@pytest.mark.skipif(not Path("/proc/self/pagemap").exists(), reason="not run: this system has no page map")
def test_monitor_sees_exactly_the_intervals_in_which_the_compiler_ran(tmp_path):
    libm = next(each.path for each in psutil.Process().memory_maps() if Path(each.path).name.startswith("libm."))
    compiler = ctypes.CDLL(str(shutil.copy(libm, tmp_path / "libnvrtc.so.13")))
    compiler.cbrt.restype = ctypes.c_double
    monitor = CompilerMonitor()
    for runs in (False, True, True, False, False, True, False):
        if runs:
            assert compiler.cbrt(ctypes.c_double(27)) == pytest.approx(3)
        assert monitor.poll() == runs


@pytest.mark.parametrize(
    ("pongs", "is_group_compiling", "expected"),
    [
        ([COMPILING, COMPILING], False, (20, "no progress for 20 s while compiling GPU kernels")),
        ([], True, (20, "no progress for 20 s while compiling GPU kernels")),
        ([COMPILING, COMPILING, Pong()], False, (3, "no progress for 3 s while decoding")),
        ([COMPILING, make_step("t"), COMPILING], False, (3, "no progress for 3 s while decoding")),
    ],
)
def test_watchdog_gives_a_compiling_group_its_own_limit(pongs, is_group_compiling, expected):
    watchdog = Watchdog(StallTimeouts(decoding=3, compiling=20))
    watchdog.is_group_compiling = is_group_compiling
    watchdog.on_command(Generate(task_id="t"))
    for report in (make_step("t"), *pongs):
        watchdog.on_report(report)
    assert tick_until_stall(watchdog) == expected


def test_decode_step_that_compiles_is_no_stall():
    detector, busy = StallDetector(**GPU), Activity(cpu_seconds=SAMPLE_SECONDS)
    for n_reports in (1, 2):
        detector.update(replace(DECODE, n_reports=n_reports), busy)
    assert find_verdict_times(detector, replace(DECODE, n_reports=2, pong=COMPILING), busy) == (None, None)
    assert find_verdict_times(detector, replace(DECODE, n_reports=2), busy) == (24, None)


async def test_status_follows_the_pongs(tmp_path):
    async with supervise(make_host(tmp_path, "compiles")) as recorder:
        await recorder.handle.send(Warmup())
        await recorder.wait(status_is("RunnerWarmingUp"))
        while "RunnerReady" not in recorder.statuses:
            recorder.handle.ping()
            await trio.sleep(0.01)
        await recorder.handle.stop()
    statuses = [report.status for report in recorder.reports if isinstance(report, StatusReport)]
    assert [is_compiling(status) for status in statuses if isinstance(status, RunnerWarmingUp)] == [False, True, False]


async def test_placement_and_request_say_what_they_wait_for(autojump_clock):
    instance = make_instance(node_ids=("b", "a"))
    state = make_state(nodes="ab", instances=[instance], runners={"i-0": "WarmingUp", "i-1": "WarmingUp"})
    set_status(state, "i-1", RunnerWarmingUp(is_compiling=True))
    assert instance_status(state, instance) == ("loading", NOTICE)
    node = FakeNode("Ready", [20])
    set_status(node.state, "i-0", RunnerRunning(is_compiling=True))
    assert await list_notices(node) == [f"{NOTICE} (15 s)"]


@pytest.mark.parametrize("compiles", [False, True])
async def test_self_test_reports_compiling_and_does_not_count_it(autojump_clock, monkeypatch, compiles):
    state = make_state(instances=[make_instance()], runners={"i-0": "WarmingUp"})
    set_status(state, "i-0", RunnerWarmingUp(is_compiling=compiles))
    events = []

    async def emit(event):
        events.append(event)

    for name in ("InstanceHandlers", "GenerationHandlers"):
        monkeypatch.setattr(trials, name, id)
    runner = trials.TrialRunner(SimpleNamespace(state=state), Path(), {}, emit)
    with pytest.raises(WaitTimeoutError):
        await runner._run_step("i", trio.sleep_forever)
    assert trio.current_time() == 300 + compiles * MAX_COMPILE_SECONDS
    assert ["compiling GPU kernels" in event["text"] for event in events] == [True] * compiles


@pytest.mark.parametrize(("n_reports", "expected_seconds"), [(0, 100), (500, 600), (5000, 100 + MAX_COMPILE_SECONDS)])
async def test_job_is_not_charged_for_compiling(mock_clock, monkeypatch, tmp_path, n_reports, expected_seconds):
    ready = tmp_path / "ready"
    program = f"import os, time; os.write(1, b'compiling\\n' * {n_reports}); os.mkdir({str(ready)!r}); time.sleep(60)"
    monkeypatch.setattr(json_job, "RUNNER_ARGV", (sys.executable, "-S", "-c", program))

    async def start_clock():
        await trio.to_thread.run_sync(wait_until, ready.exists, "the job's output")
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.autojump_threshold = 0.05

    async with trio.open_nursery() as nursery:
        nursery.start_soon(start_clock)
        with pytest.raises(TimeoutError):
            await json_job.run_json_job([], {}, 100)
    assert expected_seconds <= trio.current_time() <= expected_seconds + json_job._TERMINATE_SECONDS
