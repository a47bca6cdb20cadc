"""Supervising the HTTP server. A shell stands in for it; `tests/e2e/test_node_server.py` runs the real one."""

import os
import signal

import psutil
import pytest
import trio

from exo_cli.engine.node import http_server
from exo_cli.engine.node.conditions import ConditionBoard
from tests.support.ports import free_port


async def test_killed_server_is_restarted_and_stops_with_its_supervisor(monkeypatch):
    monkeypatch.setattr(http_server, "MIN_RETRY_SECONDS", 0.01)
    url = f"http://127.0.0.1:{free_port()}"
    argv = ["sh", "-c", f"""echo '{{"url": "{url}"}}'; exec cat"""]
    supervisor = http_server.ServerSupervisor(argv, ConditionBoard("a"))

    async def wait_for_server(previous_pid=None):
        while supervisor.item.get("pid") in (None, previous_pid):  # noqa: ASYNC110 - it has no event
            await trio.sleep(0.01)
        return supervisor.item["pid"]

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervisor.run)
            os.kill(first := await wait_for_server(), signal.SIGKILL)
            second = await wait_for_server(first)
            assert supervisor.item == {"url": url, "state": "running", "pid": second}
            nursery.cancel_scope.cancel()
    assert not psutil.pid_exists(second)


@pytest.mark.parametrize(
    ("script", "limit", "detail"),
    [
        ("echo a prompt >&2; exit 3", "PROBE_SECONDS", "it exited with code 3"),
        ("exec cat", "SERVER_START_TIMEOUT_SECONDS", "it did not answer, and was killed"),
        ("""echo '{"url": "http://127.0.0.1:PORT"}'; exec cat""", "PROBE_SECONDS", "it did not answer, and was killed"),
    ],
)
async def test_server_that_gives_no_answer_is_a_condition(monkeypatch, nursery, script, limit, detail):
    monkeypatch.setattr(http_server, limit, 0.01)
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    argv, board = ["sh", "-c", script.replace("PORT", str(listener.socket.getsockname()[1]))], ConditionBoard("a")
    supervisor = http_server.ServerSupervisor(argv, board)
    nursery.start_soon(supervisor.run)
    with trio.fail_after(60), listener.socket:
        while "error" not in supervisor.item:  # noqa: ASYNC110 - it has no event
            await trio.sleep(0.01)
    assert [(each.kind, each.detail) for each in board.conditions] == [("server_down", detail)]
