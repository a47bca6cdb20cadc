"""Runner supervision, tested against misbehaving child processes."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.runner.protocol import Assign, Cancel, Done, Generate, Load, Memory, StatusReport, Step, Stop
from exo_cli.engine.runner.supervisor import (
    WATCHDOG_INTERVAL_SECONDS,
    LineBuffer,
    OverlongLineError,
    ProcessHost,
    RunnerSupervisor,
    ShutdownTimeouts,
    log_path,
)
from exo_cli.engine.runner.watchdog import StallTimeouts
from tests.support.tiers import sample_first

FAKE_CHILD = str(Path(__file__).with_name("fake_child.py"))
SHORT_SHUTDOWN = ShutdownTimeouts(stop_seconds=0.3, terminate_seconds=0.3)
# A healthy child can take up to a second on a loaded machine.
SHORT_STALL = StallTimeouts(decoding=1.0, prefill=1.0, loading=1.0)


def make_assign(runner_id="i-1-0", threads=1):
    card = ModelCard(
        model_id="tiny", n_layers=2, hidden_size=8, n_heads=2, n_kv_heads=1, head_dim=4, vocab_size=16,
        storage_bytes=100, embedding_bytes=10, context_length=64, family="llama",
    )  # fmt: skip
    shard = Shard(runner_id=runner_id, node_id="a", rank=0, world_size=1, start_layer=0, end_layer=2, n_layers=2)
    instance = Instance(instance_id="i-1", model_card=card, context_tokens=64, shards=(shard,))
    return Assign(instance=instance, runner_id=runner_id, threads=threads)


def make_request(task_id, text):
    return Generate(task_id=task_id, params=ChatParams(messages=(ChatMessage(role="user", content=text),)))


def make_host(tmp_path, mode, shutdown_timeouts=SHORT_SHUTDOWN, stall_timeouts=None):
    command = (sys.executable, "-S", "-E", FAKE_CHILD, mode)
    environment = {"OPENBLAS_NUM_THREADS": "64", "CUSTOM": "yes"}
    return ProcessHost(
        tmp_path / "logs",
        environment=lambda: environment,
        command=command,
        shutdown_timeouts=shutdown_timeouts,
        stall_timeouts=stall_timeouts,
    )


class Recorder:
    """Records the supervisor handle and reports of one runner."""

    def __init__(self):
        self.reports = []
        self.handle: RunnerSupervisor | None = None
        self.spawned = trio.Event()
        self.changed = trio.Event()

    def started(self, handle):
        self.handle = handle
        self.spawned.set()

    async def report(self, report):
        self.reports.append(report)
        self.changed.set()
        self.changed = trio.Event()

    @property
    def statuses(self):
        return [report.status.type for report in self.reports if isinstance(report, StatusReport)]

    @property
    def final_status(self):
        terminal_indexes = [
            index
            for index, r in enumerate(self.reports)
            if isinstance(r, StatusReport) and r.status.type in TERMINAL_STATUSES
        ]
        assert terminal_indexes == [len(self.reports) - 1], "expected exactly one terminal status, as the last report"
        return self.reports[-1].status

    async def wait(self, condition):
        with trio.fail_after(60):
            while not any(condition(report) for report in self.reports):
                await self.changed.wait()


TERMINAL_STATUSES = ("RunnerFailed", "RunnerShutdown")


def status_is(name):
    return lambda report: isinstance(report, StatusReport) and report.status.type == name


def is_step(report):
    return isinstance(report, Step)


@asynccontextmanager
async def supervise(host, assign=None):
    recorder = Recorder()

    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host.run, assign or make_assign(), recorder.started, recorder.report)
            await recorder.spawned.wait()
            yield recorder


def is_reaped(pid):
    return not psutil.pid_exists(pid)


def count_open_fds():
    return sum(1 for _ in Path("/dev/fd").iterdir())


async def wait_until_blocked(pid):
    process, used = psutil.Process(pid), None
    with trio.fail_after(60):
        while process.status() != psutil.STATUS_SLEEPING or process.cpu_times() != used:
            used = process.cpu_times()
            await trio.sleep(0.2)


async def test_lifecycle_reports_arrive_in_order(tmp_path):
    async with supervise(make_host(tmp_path, "healthy", ShutdownTimeouts(stop_seconds=60))) as recorder:
        await recorder.handle.send(Load(model_path="/m"))
        await recorder.handle.send(make_request("t1", "count 3"))
        await recorder.wait(lambda r: isinstance(r, Done))
        await recorder.handle.stop()
        assert is_reaped(recorder.handle.pid)
    assert recorder.final_status == RunnerShutdown()
    assert recorder.statuses == ["RunnerIdle", "RunnerLoading", "RunnerLoaded", "RunnerShuttingDown", "RunnerShutdown"]
    assert "".join(r.texts[0].text for r in recorder.reports if is_step(r)) == "0 1 2 "


async def test_kill_during_generation_is_reported_within_one_second(tmp_path, mock_clock):
    """The clock stands still, so the report waits for no timer."""
    async with supervise(make_host(tmp_path, "healthy")) as recorder:
        await recorder.handle.send(make_request("t1", "forever"))
        await recorder.wait(is_step)
        os.kill(recorder.handle.pid, signal.SIGKILL)
    assert recorder.final_status == RunnerFailed(
        error_message="killed by signal 9 (SIGKILL)", phase="RunnerIdle", signal=9, cause=FailureCause.SIGNAL
    )
    assert is_reaped(recorder.handle.pid)
    with pytest.raises(trio.BrokenResourceError):
        await recorder.handle.send(Cancel(task_id="t1"))
    await recorder.handle.stop()


@pytest.mark.parametrize(("mode", "n_signals"), [("ignores_stop", 1), ("ignores_sigterm", 2), ("never_reads", 1)])
async def test_shutdown_time_is_bounded(tmp_path, mock_clock, mode, n_signals):
    async with supervise(make_host(tmp_path, mode)) as recorder:
        await recorder.wait(status_is("RunnerIdle"))
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(recorder.handle.stop)
            for _ in range(n_signals):  # Each follows a wait of 0.3 s.
                await wait_all_tasks_blocked(0.05)
                mock_clock.jump(0.29)
                await wait_all_tasks_blocked(0.05)
                assert not is_reaped(recorder.handle.pid)
                mock_clock.jump(0.02)
        assert is_reaped(recorder.handle.pid)
        await recorder.handle.stop()
    assert recorder.final_status == RunnerShutdown()


async def test_stop_terminates_suspended_process(tmp_path):
    async with supervise(make_host(tmp_path, "healthy")) as recorder:
        await recorder.wait(status_is("RunnerIdle"))
        os.kill(recorder.handle.pid, signal.SIGSTOP)
        await recorder.handle.stop()
    assert recorder.final_status == RunnerShutdown()


async def test_stall_during_decode_kills_runner_and_reports_phase(tmp_path):
    async with supervise(make_host(tmp_path, "healthy", stall_timeouts=StallTimeouts(decoding=1.0))) as recorder:
        await recorder.handle.send(Load(model_path="/m"))
        await recorder.handle.send(make_request("t1", "forever"))
        await recorder.wait(is_step)
        os.kill(recorder.handle.pid, signal.SIGSTOP)
    assert recorder.final_status == RunnerFailed(
        error_message="no progress for 1 s while decoding", phase="RunnerLoaded", signal=9, cause=FailureCause.STALL
    )
    assert is_reaped(recorder.handle.pid)


@pytest.mark.parametrize(
    ("command", "phase"), [(Load(model_path="/m"), "loading"), (make_request("t", "5"), "prefilling")]
)
async def test_unresponsive_runner_times_out(tmp_path, command, phase):
    async with supervise(make_host(tmp_path, "never_reads", stall_timeouts=SHORT_STALL)) as recorder:
        await recorder.handle.send(command)
    assert recorder.final_status.error_message == f"no progress for 1 s while {phase}"


@pytest.mark.long
async def test_idle_runner_does_not_time_out(tmp_path):
    async with supervise(make_host(tmp_path, "healthy", stall_timeouts=SHORT_STALL)) as recorder:
        await recorder.wait(status_is("RunnerIdle"))
        await trio.sleep(3 * WATCHDOG_INTERVAL_SECONDS + 0.6)
        await recorder.handle.stop()
    assert recorder.final_status == RunnerShutdown()


@pytest.mark.long
async def test_slow_report_consumer_does_not_trigger_watchdog(tmp_path):
    recorder, blocked = Recorder(), trio.Event()

    async def report_slowly(report):
        if is_step(report) and not blocked.is_set():
            blocked.set()
            await trio.sleep(2.1)
        await recorder.report(report)

    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                make_host(tmp_path, "healthy", stall_timeouts=SHORT_STALL).run,
                make_assign(),
                recorder.started,
                report_slowly,
            )
            await recorder.spawned.wait()
            await recorder.handle.send(make_request("t1", "forever"))
            await recorder.wait(is_step)
            await recorder.handle.stop()
    assert recorder.final_status == RunnerShutdown()


async def test_system_sleep_does_not_trigger_watchdog(tmp_path, mock_clock):
    mock_clock.rate = 1.0
    recorder = Recorder()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            make_host(tmp_path, "healthy", stall_timeouts=StallTimeouts()).run,
            make_assign(),
            recorder.started,
            recorder.report,
        )
        await recorder.spawned.wait()
        await recorder.handle.send(make_request("t1", "forever"))
        await recorder.wait(is_step)
        os.kill(recorder.handle.pid, signal.SIGSTOP)
        for _ in range(3):
            mock_clock.jump(7200)
            await trio.sleep(WATCHDOG_INTERVAL_SECONDS / 2)
        os.kill(recorder.handle.pid, signal.SIGCONT)
        count = len(recorder.reports)
        await recorder.wait(lambda _: len(recorder.reports) > count + 5)
        await recorder.handle.stop()
    assert recorder.final_status == RunnerShutdown()


@pytest.mark.long
async def test_unkillable_runner_is_still_reported_as_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(RunnerSupervisor, "_kill_process_group", lambda _: None)
    shutdown_timeouts = ShutdownTimeouts(stop_seconds=0.1, terminate_seconds=0.1, kill_seconds=0.2)
    async with supervise(make_host(tmp_path, "ignores_sigterm", shutdown_timeouts, SHORT_STALL)) as recorder:
        await recorder.handle.send(make_request("t1", "forever"))
        await recorder.wait(is_step)
        os.kill(recorder.handle.pid, signal.SIGSTOP)
    assert recorder.final_status.error_message == "no progress for 1 s while decoding"
    assert not is_reaped(recorder.handle.pid)
    os.kill(recorder.handle.pid, signal.SIGKILL)
    await recorder.handle._process.wait()


async def test_shutdown_escalation_continues_after_stop_is_cancelled(tmp_path, mock_clock):
    async with supervise(make_host(tmp_path, "ignores_stop")) as recorder:
        await recorder.wait(status_is("RunnerIdle"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recorder.handle.stop)
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        assert not is_reaped(recorder.handle.pid)
        mock_clock.rate = 1.0
    assert recorder.final_status == RunnerShutdown()


async def test_stop_command_starts_shutdown_escalation(tmp_path):
    async with supervise(make_host(tmp_path, "ignores_stop")) as recorder:
        await recorder.handle.send(Stop())
    assert recorder.final_status == RunnerShutdown()


async def test_output_of_a_crash_stays_in_the_log(tmp_path):
    async with supervise(make_host(tmp_path, "crashes_with_stderr")) as recorder:
        pass
    assert (recorder.final_status.exit_code, recorder.final_status.signal, recorder.final_status.phase) == (
        3,
        None,
        "RunnerLoading",
    )
    assert recorder.final_status.error_message == "exited with code 3: MemoryError; see exo runners logs i-1-0"
    assert recorder.final_status.cause == "host_memory"
    assert b"line 1\x1b" in log_path(tmp_path / "logs", "i-1-0").read_bytes()


@pytest.mark.long
async def test_the_log_is_rotated(tmp_path):
    async with supervise(make_host(tmp_path, "floods_stderr")) as recorder:
        await recorder.wait(status_is("RunnerIdle"))
        await recorder.handle.stop()
    newer, older = (tmp_path / "logs" / name for name in ("i-1-0.log", "i-1-0.log.1"))
    assert sorted(path.name for path in (tmp_path / "logs").iterdir()) == [newer.name, older.name]
    assert max(newer.stat().st_size, older.stat().st_size) <= 1 << 20
    assert newer.read_bytes().splitlines()[-1].startswith(b"029999 ")
    assert newer.stat().st_mode & 0o077 == 0


@pytest.mark.long
async def test_unwritable_log_does_not_fail_runner(tmp_path):
    (tmp_path / "logs").write_text("a file where the folder should be")
    async with supervise(make_host(tmp_path, "floods_stderr")) as recorder:
        await recorder.wait(status_is("RunnerIdle"))
        await recorder.handle.stop()
    assert recorder.final_status == RunnerShutdown()


async def test_slow_report_consumer_applies_backpressure(tmp_path):
    recorder, has_reported, gate = Recorder(), trio.Event(), trio.Event()

    async def report_slowly(report):
        has_reported.set()
        await gate.wait()
        await recorder.report(report)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(make_host(tmp_path, "flood").run, make_assign(), recorder.started, report_slowly)
        await has_reported.wait()
        await wait_until_blocked(recorder.handle.pid)
        # The node can stop the runner without consuming its reports.
        await recorder.handle.stop()
        gate.set()
    assert recorder.final_status == RunnerShutdown()
    numbers = [int(r.texts[0].text) for r in recorder.reports if is_step(r)]
    assert numbers == list(range(len(numbers)))
    assert 0 < len(numbers) < 20000


@pytest.mark.long
async def test_report_flood_loses_no_reports(tmp_path):
    async with supervise(make_host(tmp_path, "flood")) as recorder:
        await recorder.wait(status_is("RunnerIdle"))
        await recorder.handle.stop()
    assert sum(map(is_step, recorder.reports)) == 20000


async def test_cancellation_kills_and_reaps_runner(tmp_path, mock_clock):
    """The clock stands still, so no step of a graceful shutdown can time out."""
    recorder, scope = Recorder(), trio.CancelScope()
    with scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                make_host(tmp_path, "ignores_sigterm", ShutdownTimeouts()).run,
                make_assign(),
                recorder.started,
                recorder.report,
            )
            await recorder.wait(status_is("RunnerIdle"))
            scope.cancel()
    assert is_reaped(recorder.handle.pid)
    await recorder.handle.stop()


async def test_report_callback_error_reaps_runner(tmp_path):
    recorder = Recorder()

    async def raise_error(report):
        raise ZeroDivisionError

    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        await make_host(tmp_path, "healthy").run(make_assign(), recorder.started, raise_error)
    assert is_reaped(recorder.handle.pid)


@pytest.mark.parametrize(
    ("mode", "message"),
    sample_first(
        [
            ("garbage", "invalid report: Invalid JSON: expected value at line 1 column 1"),
            ("overlong", "invalid report: line exceeds 16777216 bytes"),
            ("fails", "no such file"),
            ("fails_and_hangs", "no such file"),
            ("quits", "the runner shut down unexpectedly"),
            ("closes_stdout", "the runner closed its report pipe but did not exit"),
            ("dies_mid_line", "killed by signal 9 (SIGKILL)"),
            ("leaves_orphan", "exited with code 3"),
        ]
    ),
)
async def test_abnormal_exit_is_reported_with_cause(tmp_path, mode, message):
    start = trio.current_time()
    async with supervise(make_host(tmp_path, mode)) as recorder:
        pass
    assert isinstance(recorder.final_status, RunnerFailed)
    assert recorder.final_status.error_message == message
    assert is_reaped(recorder.handle.pid)
    assert trio.current_time() - start < 40, "the supervisor waited for a process that sleeps for 60 s"
    if mode == "fails":
        assert (recorder.final_status.phase, recorder.final_status.exit_code) == ("RunnerIdle", 1)
        assert Memory(resident_bytes=1) in recorder.reports
    if mode == "leaves_orphan":
        assert Memory(resident_bytes=7) in recorder.reports


@pytest.mark.parametrize("is_permanent", [True, None])
async def test_only_a_report_makes_a_failure_permanent(tmp_path, is_permanent):
    report = StatusReport(status=RunnerFailed(is_permanent=True)).model_dump_json() if is_permanent else ""
    command, recorder = ("sh", "-c", 'printf "${0:+%s\\n}" "$0"; exit 12', report), Recorder()
    await ProcessHost(tmp_path, command=command).run(make_assign(), recorder.started, recorder.report)
    assert (recorder.final_status.exit_code, recorder.final_status.is_permanent) == (12, is_permanent)


@pytest.mark.parametrize("command", [("/nowhere/python",), ("/",)])
async def test_spawn_failure_is_reported_without_leaking_fds(tmp_path, command):
    recorder, before = Recorder(), count_open_fds()
    await ProcessHost(tmp_path, command=command).run(make_assign(), recorder.started, recorder.report)
    assert recorder.final_status.error_message.startswith(f"cannot start {command[0]}: ")
    assert recorder.handle is None
    assert count_open_fds() == before


async def test_child_has_own_session_and_no_inherited_fds(tmp_path):
    inheritable = os.dup(0)
    os.set_inheritable(inheritable, True)
    try:
        async with supervise(make_host(tmp_path, "reports_environment"), make_assign(threads=3)) as recorder:
            await recorder.wait(lambda r: isinstance(r, Memory))
            await recorder.handle.stop()
    finally:
        os.close(inheritable)
    facts = json.loads(recorder.reports[0].note)
    assert facts["session"] == facts["pid"] == recorder.handle.pid
    assert facts["fds"] == []
    assert (facts["threads"], facts["custom"]) == ("3", "yes")


async def test_killing_a_runner_that_just_exited_is_not_an_error_on_macos(tmp_path, monkeypatch):
    refused = []

    def kill_zombie(group, number):
        os.kill(group, number)
        refused.append(group)
        raise PermissionError

    monkeypatch.setattr(os, "killpg", kill_zombie)
    with trio.CancelScope() as scope:
        async with supervise(make_host(tmp_path, "healthy")) as recorder:
            scope.cancel()
    assert refused == [recorder.handle.pid]
    assert not psutil.pid_exists(recorder.handle.pid)


@pytest.mark.long
async def test_restarts_leak_no_fds_or_zombies(tmp_path):
    host = make_host(tmp_path, "healthy")

    async def run_once(action):
        async with supervise(host) as recorder:
            if action == "kill":
                os.kill(recorder.handle.pid, signal.SIGKILL)
            else:
                await recorder.handle.stop()

    await run_once("stop")
    before, children = count_open_fds(), set(psutil.Process().children())
    for index in range(25):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_once, "kill")
            nursery.start_soon(run_once, "stop")
        assert count_open_fds() == before, f"after {index}"
    assert set(psutil.Process().children()) <= children, "no zombies"


NODE_SCRIPT = """
import sys, trio
sys.path.insert(0, {tests!r})
from test_supervisor import Recorder, ProcessHost, make_assign, status_is
from pathlib import Path

async def main():
    host = ProcessHost(Path({folder!r}), command={command!r})
    async with trio.open_nursery() as nursery:
        for runner_id in ("i-1-0", "i-2-0"):
            recorder = Recorder()
            nursery.start_soon(host.run, make_assign(runner_id), recorder.started, recorder.report)
            await recorder.wait(status_is("RunnerIdle"))
            print(recorder.handle.pid, flush=True)

trio.run(main)
"""


@pytest.mark.long
def test_runners_exit_when_node_is_killed(tmp_path):
    """No runner inherits another's pipe, so each sees EOF on stdin."""
    command = [sys.executable, "-S", "-E", FAKE_CHILD, "healthy"]
    script = NODE_SCRIPT.format(tests=str(Path(__file__).parent), folder=str(tmp_path), command=command)
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as node:
        pids = [int(node.stdout.readline()) for _ in range(2)]
        node.kill()
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline and any(map(is_running, pids)):
        time.sleep(0.02)
    assert not any(map(is_running, pids))


def is_running(pid):
    """Return whether the process is alive. Zombies count as dead because containers may not reap orphans."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_line_buffer_reassembles_lines_at_any_chunk_size():
    text = b"one\n\ntwo two\nthree"
    for size in range(1, len(text) + 1):
        lines = LineBuffer(7)
        chunks = [text[index : index + size] for index in range(0, len(text), size)]
        assert [line for chunk in chunks for line in lines.feed(chunk)] == [b"one", b"", b"two two"]
    with pytest.raises(OverlongLineError):
        list(lines.feed(b"x" * 8))
