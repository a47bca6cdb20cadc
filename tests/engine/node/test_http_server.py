"""Supervising the HTTP server. A shell stands in for it; `tests/e2e/test_node_server.py` runs the real one."""

import os
import signal

import psutil
import trio

from exo_cli.engine.node import http_server


async def test_killed_server_is_restarted_and_stops_with_its_supervisor(monkeypatch):
    monkeypatch.setattr(http_server, "MIN_RETRY_SECONDS", 0.01)
    supervisor = http_server.ServerSupervisor(["sh", "-c", """echo '{"url": "u"}'; exec cat"""])

    async def wait_for_server(previous_pid=None):
        while supervisor.item.get("pid") in (None, previous_pid):  # noqa: ASYNC110 - it has no event
            await trio.sleep(0.01)
        return supervisor.item["pid"]

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervisor.run)
            os.kill(first := await wait_for_server(), signal.SIGKILL)
            second = await wait_for_server(first)
            assert supervisor.item == {"url": "u", "state": "running", "pid": second}
            nursery.cancel_scope.cancel()
    assert not psutil.pid_exists(second)
