"""Contract tests for `ports.RunnerHost`, run against the process host and its fake."""

import os
import signal
from contextlib import asynccontextmanager

import pytest
import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.runner.protocol import Assign, Cancel, Done, Generate, Load, StatusReport, Step, Stop, Warmup
from exo_cli.engine.runner.supervisor import ProcessHost, ShutdownTimeouts
from tests.engine.runner.child_harness import count_tokens
from tests.support.fakes import FakeRunnerHost

TERMINAL_STATUSES = ("RunnerFailed", "RunnerShutdown")
ENDLESS_SCRIPT = "rate 200\nrepeat forever token word"


class HostHarness:
    """Uniform control over a real or fake runner host."""

    def __init__(self, kind, directory):
        self.is_real = kind == "processes"
        self.directory = directory
        self.fake = FakeRunnerHost()
        self.engine = "scripted"
        self.host = self.fake
        if self.is_real:
            self.host = ProcessHost(
                directory / "logs", shutdown_timeouts=ShutdownTimeouts(stop_seconds=0.5, terminate_seconds=0.5)
            )
        self.configure("token Paris")

    def configure(self, script, **fake_options):
        """Set the behavior of new runners: `script` for the real host, `fake_options` for the fake."""
        if self.is_real:
            path = self.directory / "script"
            path.write_text(script)
            self.engine = f"scripted:{path}"
        else:
            self.host = FakeRunnerHost(**fake_options)

    def make_assign(self):
        card = ModelCard(
            model_id="tiny", n_layers=1, hidden_size=8, n_heads=2, n_kv_heads=1, head_dim=4, vocab_size=16,
            storage_bytes=100, embedding_bytes=10, context_length=64, family="llama",
        )  # fmt: skip
        shard = Shard(runner_id="i-1-0", node_id="a", rank=0, world_size=1, start_layer=0, end_layer=1, n_layers=1)
        instance = Instance(instance_id="i-1", model_card=card, engine=self.engine, context_tokens=64, shards=(shard,))
        return Assign(instance=instance, runner_id="i-1-0", threads=1)

    @asynccontextmanager
    async def start_runner(self, on_report=None):
        observer = RunnerObserver(on_report)
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                observer.cancel_run = nursery.cancel_scope.cancel
                nursery.start_soon(self.host.run, self.make_assign(), observer.on_start, observer.on_report)
                await observer.started.wait()
                yield observer

    def kill(self, observer):
        if self.is_real:
            os.kill(observer.handle.pid, signal.SIGKILL)
        else:
            observer.handle.crash(9)


class RunnerObserver:
    """Collects one runner's reports in place of a node."""

    def __init__(self, on_report=None):
        self.reports = []
        self.started = trio.Event()
        self.changed = trio.Event()
        self.report_hook = on_report

    def on_start(self, handle):
        self.handle = handle
        self.started.set()

    async def on_report(self, report):
        if self.report_hook:
            await self.report_hook(report)
        self.reports.append(report)
        self.changed.set()
        self.changed = trio.Event()

    async def wait(self, condition):
        with trio.fail_after(60):
            while not any(condition(report) for report in self.reports):
                await self.changed.wait()

    async def wait_status(self, name):
        await self.wait(lambda report: isinstance(report, StatusReport) and report.status.type == name)

    @property
    def statuses(self):
        return [report.status.type for report in self.reports if isinstance(report, StatusReport)]

    @property
    def final_status(self):
        terminal_indexes = [
            index
            for index, report in enumerate(self.reports)
            if isinstance(report, StatusReport) and report.status.type in TERMINAL_STATUSES
        ]
        assert terminal_indexes == [len(self.reports) - 1], "expected exactly one terminal status, as the last report"
        return self.reports[-1].status

    async def make_ready(self):
        await self.handle.send(Load(model_path="/nowhere"))
        await self.handle.send(Warmup())
        await self.wait_status("RunnerReady")

    async def generate(self, task_id="t"):
        message = ChatMessage(role="user", content="hello")
        await self.handle.send(Generate(task_id=task_id, params=ChatParams(messages=(message,))))


@pytest.fixture(params=[pytest.param("processes", marks=pytest.mark.long), "fake"])
def harness(request, tmp_path):
    return HostHarness(request.param, tmp_path)


async def test_lifecycle_statuses_are_reported_in_order(harness):
    async with harness.start_runner() as observer:
        await observer.make_ready()
        await observer.handle.stop()
    assert observer.final_status == RunnerShutdown()
    distinct_statuses = list(dict.fromkeys(observer.statuses))
    assert distinct_statuses == [
        "RunnerIdle", "RunnerLoading", "RunnerLoaded", "RunnerWarmingUp", "RunnerReady",
        "RunnerShuttingDown", "RunnerShutdown",
    ]  # fmt: skip


async def test_each_task_reports_done_exactly_once(harness):
    harness.configure('token "The "\ntoken "capital"', words=("The ", "capital"))
    async with harness.start_runner() as observer:
        await observer.make_ready()
        for task_id in ("t1", "t2"):
            await observer.generate(task_id)
        await observer.wait(lambda report: isinstance(report, Done) and report.task_id == "t2")
        await observer.handle.stop()
    for task_id in ("t1", "t2"):
        steps = [
            text
            for report in observer.reports
            if isinstance(report, Step)
            for text in report.texts
            if text.task_id == task_id
        ]
        assert "".join(step.text for step in steps) == "The capital"
        (done,) = [report for report in observer.reports if isinstance(report, Done) and report.task_id == task_id]
        assert (done.reason, done.usage.tokens) == ("stop", 2)


async def test_a_task_can_be_cancelled(harness):
    harness.configure(ENDLESS_SCRIPT, words=None, step_seconds=0.005)
    async with harness.start_runner() as observer:
        await observer.make_ready()
        await observer.generate()
        await observer.wait(lambda report: isinstance(report, Step))
        await observer.handle.send(Cancel(task_id="t"))
        await observer.handle.send(Cancel(task_id="unknown-task"))
        await observer.wait(lambda report: isinstance(report, Done))
        await observer.handle.stop()
    assert [report.reason for report in observer.reports if isinstance(report, Done)] == ["cancelled"]


async def test_killed_runner_is_reported_as_failed(harness):
    harness.configure(ENDLESS_SCRIPT, words=None, step_seconds=0.005)
    async with harness.start_runner() as observer:
        await observer.make_ready()
        await observer.generate()
        await observer.wait(lambda report: isinstance(report, Step))
        harness.kill(observer)
        await observer.wait_status("RunnerFailed")
    assert isinstance(observer.final_status, RunnerFailed)
    assert observer.final_status.error_message == "killed by signal 9 (SIGKILL)"
    assert (observer.final_status.signal, observer.final_status.exit_code) == (9, None)
    assert observer.final_status.phase in ("RunnerReady", "RunnerRunning")
    with pytest.raises(trio.BrokenResourceError):
        await observer.generate("later")
    await observer.handle.stop()


async def test_final_status_includes_runner_error(harness):
    harness.configure("on load raise no such weights", failing={"Load": "RuntimeError: no such weights"})
    async with harness.start_runner() as observer:
        await observer.wait_status("RunnerIdle")
        await observer.handle.send(Load(model_path="/nowhere"))
    assert "no such weights" in observer.final_status.error_message
    assert observer.final_status.exit_code == 1
    assert observer.final_status.phase in ("RunnerLoading", "RunnerIdle")


async def test_stop_is_idempotent_with_concurrent_callers(harness):
    async with harness.start_runner() as observer:
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(observer.handle.stop)
        await observer.handle.stop()
    assert observer.final_status == RunnerShutdown()
    with pytest.raises(trio.BrokenResourceError):
        await observer.handle.send(Warmup())


async def test_stop_command_shuts_down_runner(harness):
    async with harness.start_runner() as observer:
        await observer.wait_status("RunnerIdle")
        await observer.handle.send(Stop())
    assert observer.final_status == RunnerShutdown()


async def test_runner_that_ignores_stop_is_killed(harness):
    harness.configure("block hard", words=None, step_seconds=0.1, ignored=("Stop",))
    async with harness.start_runner() as observer:
        await observer.make_ready()
        await observer.generate()
        if not harness.is_real:
            observer.handle.stop_seconds = 0.2
        await observer.handle.stop()
    assert observer.final_status == RunnerShutdown()


async def test_slow_consumer_receives_all_tokens(harness):
    harness.configure("repeat 50 token x", words=("x",) * 50)

    async def delay_report(report):
        await trio.sleep(0.002)

    async with harness.start_runner(delay_report) as observer:
        await observer.make_ready()
        await observer.generate()
        await observer.wait(lambda report: isinstance(report, Done))
        await observer.handle.stop()
    assert sum(map(count_tokens, observer.reports)) == 50
    assert observer.final_status == RunnerShutdown()


async def test_cancellation_kills_runner_without_final_status(harness):
    async with harness.start_runner() as observer:
        await observer.wait_status("RunnerIdle")
        observer.cancel_run()
    assert not set(observer.statuses) & set(TERMINAL_STATUSES)
    with pytest.raises(trio.BrokenResourceError):
        await observer.handle.send(Warmup())
    await observer.handle.stop()


async def test_spawn_failure_is_reported(harness):
    harness.host = FakeRunnerHost(spawn_error="cannot start /nowhere: No such file or directory")
    if harness.is_real:
        harness.host = ProcessHost(harness.directory, command=["/nowhere"])
    observer = RunnerObserver()
    await harness.host.run(harness.make_assign(), observer.on_start, observer.on_report)
    assert observer.final_status.error_message == "cannot start /nowhere: No such file or directory"
    assert not observer.started.is_set()
