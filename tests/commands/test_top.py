"""`exo top`: one picture in a pipe; on a terminal one that moves, and keys that do what the list is looked at for."""

import os
import subprocess

import pytest

from exo_cli.engine.core.errors import NotFoundError
from exo_cli.ui.top import TopSnapshot, render_detail_page, render_top
from tests.e2e.cluster import wait_until
from tests.support.fake_rpc_server import error, result, script
from tests.support.terminal import Terminal

NODES = [
    {
        "node_id": "n-a",
        "name": "desk\x1b[31m",
        "state": "alive",
        "memory_bytes": 8 << 30,
        "memory_available_bytes": 2 << 30,
    }
]
RUNNERS = [
    {"runner_id": f"i-{each}-0", "instance_id": f"i-{each}", "status": "RunnerReady", "model": f"m{each}",
     "node_id": "n-a", "memory": {"resident_bytes": 3 << 30}} for each in "xy"
]  # fmt: skip
TASKS = [{"task_id": "t-1", "phase": "writing", "model": "mx", "node_id": "n-a", "node": "desk", "tokens": 9,
          "tokens_per_second": 41.5, "age_seconds": 2.0}]  # fmt: skip
REASONS = [{"runner_id": "i-y-0", "node_id": "n-a", "status": "RunnerReady", "stuck": False,
            "rules": [{"rule": "load", "acts": False, "why": "it is ready"}]}]  # fmt: skip


@pytest.fixture
def cluster(node):
    return node(
        status=result({"item": {"cluster_id": "c-1", "health": "ok"}}),
        nodes=result({"items": NODES}),
        runners=result({"revision": 9, "items": RUNNERS}),
        tasks=result({"items": TASKS, "silent": []}),
        why=result({"items": REASONS}),
        runner_logs=script({"type": "line", "text": "loading \x1b[2J"}, ends={}),
        delete=result({"item": {}}),
        cancel_task=error(NotFoundError("no task 't-1'", "exo tasks")),
        node=result({"item": {"log_dir": os.path.abspath("tests/data/none")}}),  # noqa: PTH100
    )


def test_in_a_pipe_it_is_one_picture(exo, cluster):
    ended = exo("top")
    assert ended.code == 0
    first, *rest = ended.out.splitlines()
    assert first == "c-1: ok, 1 node, 2 runners, 1 task, 41.5 tokens/s"
    words = [line.split()[:4] for line in rest if line]
    assert ["n-a", "desk\\x1b[31m", "alive", "6.0"] in words
    assert ["i-y-0", "RunnerReady", "my", "n-a"] in words
    assert "\x1b" not in ended.out


def test_without_a_node_it_is_5(exo):
    assert exo("top").code == 5


def asked(cluster, method):
    return [frame["params"] for frame in cluster.asked if frame.get("method") == method]


def test_keys_choose_show_and_delete(cluster, program_path):
    terminal = Terminal(program_path, "top")
    try:
        terminal.wait_shows("\x1b[7mn-a")
        terminal.press("d", "a node is not deleted")
        terminal.press("jj", "\x1b[7mi-y-0")
        terminal.press("l", "loading \\x1b[2J")
        assert asked(cluster, "runner_logs")[0]["runner_id"] == "i-y-0"
        terminal.press("\x1b", "\x1b[7mi-y-0")
        terminal.press("w", "it is ready")
        terminal.press("h", "\x1b[7mi-y-0")
        terminal.press("d", "delete i-y (my)? Its chats end [y/N]")
        terminal.press("q", "up/down: choose")
        assert asked(cluster, "delete") == []
        terminal.press("d", "[y/N]")
        terminal.press("y", "i-y-0 ends")
        assert [each["instance_id"] for each in asked(cluster, "delete")] == ["i-y"]
        terminal.press("j", "\x1b[7mt-1")
        terminal.press("l", "a task has no logs")
        terminal.press("d", "end t-1? [y/N]")
        terminal.press("y", "no task 't-1'")
        terminal.press("r", "exo replay ended with 3")
        os.write(terminal.terminal, b"q")
        assert terminal.wait_ends() == 0
    finally:
        terminal.close()


def test_what_is_to_go_is_what_was_asked_about_whatever_is_chosen_by_then(cluster, program_path):
    terminal = Terminal(program_path, "top")
    try:
        terminal.wait_shows("\x1b[7mn-a")
        terminal.press("jd", "delete i-x (mx)?")
        cluster.methods["runners"] = result({"revision": 10, "items": RUNNERS[1:]})
        terminal.press("", "1 runner,")
        terminal.press("y", "i-x-0 ends")
        assert [each["instance_id"] for each in asked(cluster, "delete")] == ["i-x"]
    finally:
        terminal.close()


def test_a_node_that_is_lost_is_said_and_keys_go_on(cluster, program_path):
    terminal = Terminal(program_path, "top")
    try:
        terminal.wait_shows("\x1b[7mn-a")
        wait_until(lambda: len(asked(cluster, "status")) > 1, "a second look, on a connection of its own")
        cluster.close()
        terminal.press("", "no node is running")
        terminal.press("j", "\x1b[7mi-x-0")
        os.write(terminal.terminal, b"q")
        assert terminal.wait_ends() == 0
    finally:
        terminal.close()


@pytest.mark.parametrize("lines", [6, 9, 30])
def test_what_is_chosen_is_on_the_screen_whatever_its_size(lines):
    picture = TopSnapshot(nodes=NODES, runners=RUNNERS * 20, tasks=TASKS, error="lost")
    for chosen in picture.entries:
        drawn = render_top(picture, chosen, 60, lines, "foot")
        assert len(drawn) == lines
        assert any(line.startswith("\x1b[7m") for line in drawn)


def test_a_page_says_too_that_the_node_is_lost():
    drawn = render_detail_page(TopSnapshot(page=["line"] * 50, error="lost"), "logs", 60, 9)
    assert (len(drawn), drawn[1].endswith("lost"), drawn.count("line")) == (9, True, 6)


def test_a_terminal_on_one_side_alone_is_a_pipe(cluster, program_path):
    ended = subprocess.run([program_path, "top"], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True)
    assert ended.stdout.startswith("c-1: ok")
