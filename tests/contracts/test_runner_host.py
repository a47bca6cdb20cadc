"""Contract tests for `ports.RunnerHost`, run against the process host and its fake."""

import os
import signal
from contextlib import asynccontextmanager

import pytest
import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.runners import RunnerFailed, RunnerShutdown
from exo_cli.engine.core.shards import Instance, Shard
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.runner.protocol import Assign, Cancel, Done, Generate, Load, StatusReport, Step, Stop, Warmup
from exo_cli.engine.runner.supervisor import ProcessHost, ShutdownTimeouts
from tests.engine.runner.child_harness import tokens_of
from tests.support.fakes import FakeRunnerHost

ENDS = ("RunnerFailed", "RunnerShutdown")
ENDLESS = "rate 200\nrepeat forever token word"


class Stage:
    """Uniform control over a real or fake runner host."""

    def __init__(self, kind, folder):
        self.is_real = kind == "processes"
        self.folder = folder
        self.fake = FakeRunnerHost()
        self.engine = "scripted"
        self.host = self.fake
        if self.is_real:
            self.host = ProcessHost(
                folder / "logs", shutdown_timeouts=ShutdownTimeouts(stop_seconds=0.5, terminate_seconds=0.5)
            )
        self.play("token Paris")

    def play(self, script, **fake_options):
        """Set the behavior of new runners: `script` for the real host, `fake_options` for the fake."""
        if self.is_real:
            path = self.folder / "script"
            path.write_text(script)
            self.engine = f"scripted:{path}"
        else:
            self.host = FakeRunnerHost(**fake_options)

    def assign(self):
        card = ModelCard(
            model_id="tiny", n_layers=1, hidden_size=8, n_heads=2, n_kv_heads=1, head_dim=4, vocab_size=16,
            storage_bytes=100, embedding_bytes=10, context_length=64, family="llama",
        )  # fmt: skip
        shard = Shard(runner_id="i-1-0", node_id="a", rank=0, world_size=1, start_layer=0, end_layer=1, n_layers=1)
        instance = Instance(instance_id="i-1", model_card=card, engine=self.engine, context_tokens=64, shards=(shard,))
        return Assign(instance=instance, runner_id="i-1-0", threads=1)

    @asynccontextmanager
    async def running(self, on_report=None):
        observer = Heard(on_report)
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                observer.cancel_run = nursery.cancel_scope.cancel
                nursery.start_soon(self.host.run, self.assign(), observer.start, observer.report)
                await observer.begun.wait()
                yield observer

    def kill(self, heard):
        if self.is_real:
            os.kill(heard.handle.pid, signal.SIGKILL)
        else:
            heard.handle.crash(9)


class Heard:
    """Collects one runner's reports in place of a node."""

    def __init__(self, on_report=None):
        self.reports = []
        self.begun = trio.Event()
        self.changed = trio.Event()
        self.first = on_report

    def start(self, handle):
        self.handle = handle
        self.begun.set()

    async def report(self, report):
        if self.first:
            await self.first(report)
        self.reports.append(report)
        self.changed.set()
        self.changed = trio.Event()

    async def wait(self, condition):
        with trio.fail_after(10):
            while not any(condition(report) for report in self.reports):
                await self.changed.wait()

    async def wait_status(self, name):
        await self.wait(lambda report: isinstance(report, StatusReport) and report.status.type == name)

    @property
    def statuses(self):
        return [report.status.type for report in self.reports if isinstance(report, StatusReport)]

    @property
    def end(self):
        terminal_indexes = [
            index
            for index, report in enumerate(self.reports)
            if isinstance(report, StatusReport) and report.status.type in ENDS
        ]
        assert terminal_indexes == [len(self.reports) - 1], "expected exactly one terminal status, as the last report"
        return self.reports[-1].status

    async def to_ready(self):
        await self.handle.send(Load(model_path="/nowhere"))
        await self.handle.send(Warmup())
        await self.wait_status("RunnerReady")

    async def ask(self, task_id="t"):
        message = ChatMessage(role="user", content="hello")
        await self.handle.send(Generate(task_id=task_id, params=ChatParams(messages=(message,))))


@pytest.fixture(params=["processes", "fake"])
def stage(request, tmp_path):
    return Stage(request.param, tmp_path)


async def test_lifecycle_statuses_are_reported_in_order(stage):
    async with stage.running() as observer:
        await observer.to_ready()
        await observer.handle.stop()
    assert observer.end == RunnerShutdown()
    distinct_statuses = list(dict.fromkeys(observer.statuses))
    assert distinct_statuses == [
        "RunnerIdle", "RunnerLoading", "RunnerLoaded", "RunnerWarmingUp", "RunnerReady",
        "RunnerShuttingDown", "RunnerShutdown",
    ]  # fmt: skip


async def test_each_task_reports_done_exactly_once(stage):
    stage.play('token "The "\ntoken "capital"', words=("The ", "capital"))
    async with stage.running() as observer:
        await observer.to_ready()
        for task_id in ("t1", "t2"):
            await observer.ask(task_id)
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


async def test_a_task_can_be_cancelled(stage):
    stage.play(ENDLESS, words=None, step_seconds=0.005)
    async with stage.running() as observer:
        await observer.to_ready()
        await observer.ask()
        await observer.wait(lambda report: isinstance(report, Step))
        await observer.handle.send(Cancel(task_id="t"))
        await observer.handle.send(Cancel(task_id="unknown-task"))
        await observer.wait(lambda report: isinstance(report, Done))
        await observer.handle.stop()
    assert [report.reason for report in observer.reports if isinstance(report, Done)] == ["cancelled"]


async def test_killed_runner_is_reported_within_one_second(stage):
    stage.play(ENDLESS, words=None, step_seconds=0.005)
    async with stage.running() as observer:
        await observer.to_ready()
        await observer.ask()
        await observer.wait(lambda report: isinstance(report, Step))
        stage.kill(observer)
        start = trio.current_time()
        await observer.wait_status("RunnerFailed")
        assert trio.current_time() - start < 1
    assert isinstance(observer.end, RunnerFailed)
    assert observer.end.error_message == "killed by signal 9 (SIGKILL)"
    assert (observer.end.signal, observer.end.exit_code) == (9, None)
    assert observer.end.phase in ("RunnerReady", "RunnerRunning")
    with pytest.raises(trio.BrokenResourceError):
        await observer.ask("later")
    await observer.handle.stop()


async def test_final_status_includes_runner_error(stage):
    stage.play("on load raise no such weights", failing={"Load": "RuntimeError: no such weights"})
    async with stage.running() as observer:
        await observer.wait_status("RunnerIdle")
        await observer.handle.send(Load(model_path="/nowhere"))
    assert "no such weights" in observer.end.error_message
    assert observer.end.exit_code == 1
    assert observer.end.phase in ("RunnerLoading", "RunnerIdle")


async def test_stop_is_idempotent_with_concurrent_callers(stage):
    async with stage.running() as observer:
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(observer.handle.stop)
        await observer.handle.stop()
    assert observer.end == RunnerShutdown()
    with pytest.raises(trio.BrokenResourceError):
        await observer.handle.send(Warmup())


async def test_stop_command_shuts_down_runner(stage):
    async with stage.running() as observer:
        await observer.wait_status("RunnerIdle")
        await observer.handle.send(Stop())
    assert observer.end == RunnerShutdown()


async def test_runner_that_ignores_stop_is_killed(stage):
    stage.play("block hard", words=None, step_seconds=0.1, ignored=("Stop",))
    async with stage.running() as observer:
        await observer.to_ready()
        await observer.ask()
        if not stage.is_real:
            observer.handle.stop_seconds = 0.2
        await observer.handle.stop()
    assert observer.end == RunnerShutdown()


async def test_slow_consumer_receives_all_tokens(stage):
    stage.play("repeat 50 token x", words=("x",) * 50)

    async def slowly(report):
        await trio.sleep(0.002)

    async with stage.running(slowly) as observer:
        await observer.to_ready()
        await observer.ask()
        await observer.wait(lambda report: isinstance(report, Done))
        await observer.handle.stop()
    assert sum(map(tokens_of, observer.reports)) == 50
    assert observer.end == RunnerShutdown()


async def test_cancellation_kills_runner_without_final_status(stage):
    async with stage.running() as observer:
        await observer.wait_status("RunnerIdle")
        observer.cancel_run()
    assert not set(observer.statuses) & set(ENDS)
    with pytest.raises(trio.BrokenResourceError):
        await observer.handle.send(Warmup())
    await observer.handle.stop()


async def test_spawn_failure_is_reported(stage):
    stage.host = FakeRunnerHost(broken="cannot start /nowhere: No such file or directory")
    if stage.is_real:
        stage.host = ProcessHost(stage.folder, command=["/nowhere"])
    observer = Heard()
    await stage.host.run(stage.assign(), observer.start, observer.report)
    assert observer.end.error_message == "cannot start /nowhere: No such file or directory"
    assert not observer.begun.is_set()
