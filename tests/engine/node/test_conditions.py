"""Monitors do not take their node down."""

import os

import trio

from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.node.conditions import ConditionBoard, run_monitor


async def test_failed_monitor_is_logged_and_restarted(nursery, autojump_clock, caplog):
    errors, restarted = [RuntimeError("/proc/7/io file was empty")], trio.Event()

    async def monitor():
        if errors:
            raise errors.pop()
        restarted.set()

    nursery.start_soon(run_monitor, monitor)
    await restarted.wait()
    assert "/proc/7/io file was empty" in caplog.text


def test_path_that_is_not_utf8_can_be_sent():
    condition = ConditionBoard("a").build(ConditionKind.LOG_UNWRITABLE, os.fsdecode(b"/home/\xe9"))
    assert Condition.model_validate_json(condition.model_dump_json()).detail == "/home/?"
