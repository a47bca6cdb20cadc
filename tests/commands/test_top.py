"""Tests for `exo top`: piped snapshots and the interactive view."""

import os
import subprocess

import pytest

from exo_cli.engine.core.errors import NotFoundError
from exo_cli.ui.rich_console import RichConsole
from exo_cli.ui.top import TopSnapshot
from exo_cli.ui.top_screen import render_detail_page, render_top
from tests.e2e.cluster import wait_until
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_events
from tests.support.terminal import Terminal
from tests.support.tiers import sample_first

NODES = [
    {
        "node_id": "n-a",
        "name": "desk\x1b[31m",
        "state": "alive",
        "memory_bytes": 8 << 30,
        "memory_available_bytes": 2 << 30,
    }
]
MEMORY = {"resident_bytes": 3 << 30, "cache_bytes": 1 << 30, "prompt_tokens": 200, "cached_tokens": 150}
RUNNERS = [
    {"runner_id": f"i-{name}-0", "instance_id": f"i-{name}", "status": "RunnerReady", "model": f"m{name}",
     "node_id": "n-a", "memory": MEMORY} for name in "xy"
]  # fmt: skip
TASKS = [{"task_id": "t-1", "stage": "decode", "model": "mx", "node_id": "n-a", "node": "desk", "tokens": 9,
          "tokens_per_second": 41.5, "age_seconds": 2.0}]  # fmt: skip
REASONS = [{"runner_id": "i-y-0", "node_id": "n-a", "status": "RunnerReady", "stuck": False,
            "rules": [{"rule": "load", "acts": False, "why": "it is ready"}]}]  # fmt: skip


@pytest.fixture
def cluster(node):
    return node(
        status=reply_with({"item": {"cluster_id": "c-1", "health": "ok"}}),
        nodes=reply_with({"items": NODES}),
        runners=reply_with({"revision": 9, "items": RUNNERS}),
        tasks=reply_with({"items": TASKS, "silent": []}),
        why=reply_with({"items": REASONS}),
        runner_logs=reply_with_events({"type": "line", "text": "loading \x1b[2J"}, outcome={}),
        delete=reply_with({"item": {}}),
        cancel_task=fail_with(NotFoundError("no task 't-1'", "exo tasks")),
        node=reply_with({"item": {"log_dir": os.path.abspath("tests/data/none")}}),  # noqa: PTH100
    )


def test_piped_top_prints_one_snapshot(exo, cluster):
    outcome = exo("top")
    assert outcome.code == 0
    first, *rest = outcome.out.splitlines()
    assert first == "c-1: ok, 1 node, 2 runners, 1 task, 41.5 tokens/s"
    rows = [line.split()[:4] for line in rest if line]
    assert ["n-a", "desk\\x1b[31m", "alive", "6.0"] in rows
    assert ["i-y-0", "RunnerReady", "my", "n-a"] in rows
    assert outcome.out.count("1.0 GiB") == outcome.out.count("75%") == 2
    assert "\x1b" not in outcome.out


def test_top_exits_5_without_a_node(exo):
    assert exo("top").code == 5


def list_request_params(cluster, method):
    return [frame["params"] for frame in cluster.requests if frame.get("method") == method]


@pytest.mark.long
def test_top_keys_select_inspect_and_delete(cluster, program_path):
    terminal = Terminal(program_path, "top")
    try:
        terminal.wait_for_output("\x1b[7mn-a")
        terminal.press("d", "cannot delete a node")
        terminal.press("jj", "\x1b[7mi-y-0")
        terminal.press("l", "loading \\x1b[2J")
        assert list_request_params(cluster, "runner_logs")[0]["runner_id"] == "i-y-0"
        terminal.press("\x1b", "\x1b[7mi-y-0")
        terminal.press("w", "it is ready")
        terminal.press("h", "\x1b[7mi-y-0")
        terminal.press("d", "delete i-y (my) and cancel its requests? [y/N]")
        terminal.press("q", "up/down: select")
        assert list_request_params(cluster, "delete") == []
        terminal.press("d", "[y/N]")
        terminal.press("y", "stopping i-y-0")
        assert [params["instance_id"] for params in list_request_params(cluster, "delete")] == ["i-y"]
        terminal.press("j", "\x1b[7mt-1")
        terminal.press("l", "tasks have no logs")
        terminal.press("d", "cancel t-1? [y/N]")
        terminal.press("y", "no task 't-1'")
        terminal.press("r", "exo replay exited with 3")
        os.write(terminal.master_fd, b"q")
        assert terminal.wait_for_exit() == 0
    finally:
        terminal.close()


def test_delete_confirmation_keeps_target_when_selection_changes(cluster, program_path):
    terminal = Terminal(program_path, "top")
    try:
        terminal.wait_for_output("\x1b[7mn-a")
        terminal.press("jd", "delete i-x (mx) and cancel its requests?")
        cluster.methods["runners"] = reply_with({"revision": 10, "items": RUNNERS[1:]})
        terminal.press("", "1 runner,")
        terminal.press("y", "stopping i-x-0")
        assert [params["instance_id"] for params in list_request_params(cluster, "delete")] == ["i-x"]
    finally:
        terminal.close()


def test_top_reports_lost_node_and_stays_responsive(cluster, program_path):
    terminal = Terminal(program_path, "top")
    try:
        terminal.wait_for_output("\x1b[7mn-a")
        wait_until(lambda: len(list_request_params(cluster, "status")) > 1, "a second poll on a new connection")
        cluster.close()
        terminal.press("", "no node is running")
        terminal.press("j", "\x1b[7mi-x-0")
        os.write(terminal.master_fd, b"q")
        assert terminal.wait_for_exit() == 0
    finally:
        terminal.close()


@pytest.mark.parametrize("lines", sample_first([6, 9, 30]))
def test_selected_row_is_visible_at_any_height(lines):
    snapshot = TopSnapshot(nodes=NODES, runners=RUNNERS * 12, tasks=TASKS, error="lost")
    for selected in (*snapshot.entries[:3], snapshot.entries[-1]):
        screen = render_top(RichConsole(60, color=True), snapshot, selected, lines, "foot")
        assert len(screen) == lines
        assert any(line.startswith("\x1b[7m") for line in screen)


def test_detail_page_shows_connection_error():
    screen = render_detail_page(RichConsole(60, color=False), TopSnapshot(page=["line"] * 50, error="lost"), "logs", 9)
    assert (len(screen), screen[1].endswith("lost"), screen.count("line")) == (9, True, 6)


@pytest.mark.long
def test_top_process_prints_snapshot_without_a_terminal(cluster, program_path):
    outcome = subprocess.run(
        [program_path, "top"], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True
    )
    assert outcome.stdout.startswith("c-1: ok")
