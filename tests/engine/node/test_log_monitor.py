"""The log monitor reports a disk that fails or hangs, and its recovery."""

import errno
import threading
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.node import log_monitor
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.log_monitor import LogMonitor


@pytest.fixture
def monitored(nursery, tmp_path, monkeypatch):
    monkeypatch.setattr(log_monitor, "PROBE_INTERVAL_SECONDS", 0.01)
    directory, board = tmp_path / "log", ConditionBoard("a")
    directory.mkdir()
    event_loop = SimpleNamespace(write_error="", write_failed_at=float("-inf"))
    nursery.start_soon(LogMonitor(directory, event_loop, board).run)

    async def wait_for(*problems):
        expected = [f"{problem} ({directory})"[:200] for problem in problems]
        with trio.fail_after(30):
            while [condition.detail for condition in board.conditions] != expected:  # noqa: ASYNC110 - no event
                await trio.sleep(0.002)

    return SimpleNamespace(directory=directory, event_loop=event_loop, wait_for=wait_for)


async def test_a_failed_probe_is_reported_until_one_succeeds(monitored):
    monitored.directory.rmdir()
    await monitored.wait_for("No such file or directory")
    monitored.directory.mkdir()
    await monitored.wait_for()


async def test_a_failed_append_is_reported_while_it_is_recent(monitored):
    monitored.event_loop.write_error, monitored.event_loop.write_failed_at = "Input/output error", trio.current_time()
    await monitored.wait_for("Input/output error")
    monitored.event_loop.write_failed_at -= log_monitor.WRITE_ERROR_SECONDS
    await monitored.wait_for()


async def test_a_hung_disk_is_reported_until_it_responds(monitored, monkeypatch):
    responds = threading.Event()
    monkeypatch.setattr(log_monitor, "probe_directory", lambda *_: "" if responds.wait(30) else "timed out")
    await monitored.wait_for("the disk does not respond")
    responds.set()
    await monitored.wait_for()


@pytest.mark.parametrize(("code", "problem"), [(errno.EMFILE, ""), (errno.ENOSPC, "failed")])
def test_running_out_of_descriptors_is_no_disk_fault(code, problem, tmp_path, monkeypatch):
    def fail(**_):
        raise OSError(code, "failed")

    monkeypatch.setattr(log_monitor.tempfile, "TemporaryFile", fail)
    assert log_monitor.probe_directory(tmp_path, 1) == problem
