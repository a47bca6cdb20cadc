"""Without a running node, a command starts a temporary one, which stays for later commands and then exits."""

import http.client
import json
import random
import re
import shutil
import signal
import time
from contextlib import closing, suppress

import psutil
import pytest

from tests.e2e.cluster import UNLIMITED_TOKENS, filter_by_argument, find_home_processes, wait_until
from tests.e2e.http_server import start_server
from tests.models.embedding_reference import DATA
from tests.support.ports import free_port
from tests.support.terminal import Terminal

pytestmark = pytest.mark.long
IDLE_TIMEOUT = "EXO_NODE_START_IDLE_TIMEOUT"


@pytest.fixture
def home(new_home, script):
    """A home with no running node and a scripted default engine."""
    home = new_home()
    file = script("slots 2", "rate 100", 'repeat forever token "w{n} "')
    home.environment["EXO_ENGINE"] = f"scripted:{file}"
    yield home
    for process in find_home_processes(home):
        with suppress(psutil.NoSuchProcess):  # already exited
            process.kill()


@pytest.fixture
def warm_home(home):
    """Like `home`, with the default idle timeout."""
    del home.environment[IDLE_TIMEOUT]
    return home


def chat_briefly(home, *options, **environment):
    """Run a chat, and return its result and the PID of the node that answered."""
    result = home.exo("chat", "hello", "--max-tokens", 1, *options, **environment).ok()
    [node] = filter_by_argument(find_home_processes(home), "--solo")
    return result, node.pid


def wait_for_cleanup(home):
    wait_until(lambda: not find_home_processes(home), f"processes in {home.path} to exit")
    assert not home.paths.control_socket.exists()


def test_chat_starts_and_stops_temporary_node(home):
    home.exo("chat", "hello", "--no-start").failed(5, "no node is running")
    result = home.exo("chat", "hello", "-m", "org/mine", "--max-tokens", 3).ok()
    assert result.out == "w0 w1 w2 \n"
    assert "starting one for this chat" in result.err
    wait_for_cleanup(home)
    assert not home.paths.log.exists() or home.log_bytes() == 0, "a temporary node logs in memory"


def test_later_commands_share_the_loaded_model_until_node_stop(warm_home):
    home = warm_home
    _, first_pid = chat_briefly(home, "-m", "org/mine")
    second, second_pid = chat_briefly(home, "-m", "org/mine", no_proxy="example.com")
    assert (second_pid, second.err) == (first_pid, "stopped at 1 tokens (--max-tokens)\n")
    temporary = home.exo("status", "-o", "json").ok().item["temporary"]
    assert 200 < temporary["exits_in_seconds"] <= temporary["idle_timeout_seconds"] == 300
    assert "this node exits in" in home.exo("status").ok().out
    assert "minutes from now" in home.exo("ps").ok().out
    assert "127.0.0.1:1" not in home.exo("doctor").out
    assert "--keep-alive is cut short" in chat_briefly(home, "--keep-alive", "1h")[0].err
    home.exo("place", "org/other").failed(5, "only a temporary node", "hint: exo node start --detach")
    home.exo("node", "stop").ok()
    wait_for_cleanup(home)


def test_node_stop_ends_a_node_whose_starter_still_runs(home):
    chat = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w1 ")
    [node] = filter_by_argument(find_home_processes(home), "--solo")
    chat.process.send_signal(signal.SIGSTOP)  # It cannot reap the node, which stays a zombie.
    home.exo("node", "stop").ok()
    assert node.status() == psutil.STATUS_ZOMBIE


def test_server_answers_its_owner_and_reaps_its_node(home):
    url = start_server(home)
    [node] = filter_by_argument(find_home_processes(home), "--solo")
    with closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)) as api:
        api.request("GET", "/state")
        assert api.getresponse().status == 200
    home.exo("node", "stop").ok()
    wait_until(lambda: not node.is_running(), "the server to reap its node")


def test_node_leaves_the_first_directory_but_keeps_its_relative_paths(warm_home, tmp_path, monkeypatch):
    (worktree := tmp_path / "worktree").mkdir()
    monkeypatch.chdir(worktree)
    _, first_pid = chat_briefly(warm_home, "-m", "org/mine", HF_HOME="../hub")
    [runner] = filter_by_argument(find_home_processes(warm_home), "exo_cli.engine.runner.child")
    assert psutil.Process(first_pid).cwd() == runner.cwd() == "/"
    assert runner.environ()["HF_HOME"] == str(tmp_path / "hub")
    monkeypatch.chdir(tmp_path)
    worktree.rmdir()
    assert chat_briefly(warm_home, "-m", "org/other", HF_HOME="hub")[1] == first_pid
    assert chat_briefly(warm_home, "-m", "org/other", HF_HOME="../hub")[1] != first_pid


def test_leftover_model_is_no_default(warm_home, tmp_path):
    home = warm_home
    chat_briefly(home, "-m", "org/mine")
    home.exo("delete", "org/mine").ok()
    home.exo("launch", "-m", "org/other", "--", "true").ok()
    rows = tmp_path / "rows.txt"
    rows.write_text("hello\n")
    home.exo("batch", rows, "--out", tmp_path / "out.jsonl", "--max-tokens", 1).failed(2, "-m MODEL is required")
    home.exo("launch", "--", "true").failed(2, "--model is required")
    chat = ("chat", "hello", "--max-tokens", 1, "-o", "json")
    assert home.exo(*chat).ok().item["model"] == "org/mine"


def test_leftover_gives_way_to_its_namesake_and_embeds_nothing_unasked(warm_home, tmp_path):
    home = warm_home
    del home.environment["EXO_ENGINE"]
    instance_ids = set()
    for run in ("run1", "run2"):
        home.exo("embed", "-m", shutil.copytree(DATA / "bert", tmp_path / run / "final"), "a").ok()
        [instance] = home.exo("ps", "-o", "json").ok().items
        instance_ids.add(instance["instance_id"])
    assert len(instance_ids) == 2
    home.exo("embed", "--no-place", "a").failed(3, "all-MiniLM-L6-v2")


def test_node_exits_after_idle_timeout_although_it_is_watched(home):
    home.environment[IDLE_TIMEOUT] = "3s"
    chat_briefly(home)
    watcher = home.spawn("runners", "--watch")
    wait_until(lambda: not filter_by_argument(find_home_processes(home), "--solo"), "the node to exit")
    watcher.wait().failed(5)
    wait_for_cleanup(home)


def test_silent_session_keeps_its_node_and_options(home, monkeypatch):
    for name, value in home.environment.items():
        monkeypatch.setenv(name, value)
    with closing(Terminal(home.program, "chat", "-m", "org/mine")) as terminal:
        terminal.wait_for_output(">")
        _, first_pid = chat_briefly(home)
        result, second_pid = chat_briefly(home, EXO_NODE_START_THREADS="1")
        assert second_pid == first_pid
        assert "the temporary node is in use, so it keeps" in result.err
        home.exo("node", "start", "--detach", "--no-beacon", "--listen", home.address).failed(11, "hint: exo node stop")
    wait_for_cleanup(home)


def test_unused_node_is_replaced_when_its_options_change(warm_home):
    _, first_pid = chat_briefly(warm_home)
    warm_home.exo("config", "set", "node.start.max-memory", "3GiB").ok()
    result, second_pid = chat_briefly(warm_home)
    assert second_pid != first_pid
    assert "outdated" in result.err


@pytest.mark.parametrize("command", [("node", "start", "--detach"), ("cluster", "init")], ids=" ".join)
def test_permanent_node_takes_over(warm_home, command):
    home = warm_home
    chat_briefly(home)
    home.exo(*command, "--listen", home.address, EXO_NODE_START_BEACON="false").ok()
    assert not filter_by_argument(find_home_processes(home), "--solo")
    assert "temporary" not in home.exo("status", "-o", "json").ok().item
    home.exo("node", "stop").ok()


def test_temporary_node_takes_saved_placement_but_opens_no_port_and_stores_nothing(warm_home):
    home = warm_home
    options = ("--serve", f"127.0.0.1:{free_port()}")
    home.exo("node", "start", "--detach", "--no-beacon", "--listen", home.address, *options).ok()
    home.exo("place", "org/mine", "--context", 1234, "--pin").ok()
    home.exo("node", "stop").ok()
    files = (path for path in home.paths.data.rglob("*") if path.is_file() and path.name not in {"lock", "incarnation"})
    stored = {path: path.read_bytes() for path in files}

    _, pid = chat_briefly(home, "-m", "mine")
    [instance] = home.exo("ps", "-o", "json").ok().items
    assert (instance["model"], instance["context_tokens"]) == ("org/mine", 1234)
    assert not psutil.Process(pid).net_connections("inet")
    assert "server" not in home.exo("status", "-o", "json").ok().item
    home.exo("node", "stop").ok()
    assert {path: path.read_bytes() for path in stored} == stored


@pytest.mark.parametrize("seed", range(4))
def test_kill_at_any_point_leaves_no_process_after_idle_timeout(home, seed):
    rng = random.Random(seed)
    home.environment[IDLE_TIMEOUT] = "1s"
    chat = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    n_processes = rng.choice((2, 3))
    wait_until(lambda: len(find_home_processes(home)) >= n_processes, "the node or its runner")
    time.sleep(rng.uniform(0, 1))
    if seed % 2:
        filter_by_argument(find_home_processes(home), "--solo")[0].kill()
    chat.process.kill()
    chat.process.wait()
    wait_until(lambda: not find_home_processes(home), "all processes to exit", 25)
    home.exo("chat", "hello", "--max-tokens", 1).ok()


def test_later_chat_runs_on_a_runner_that_started_with_its_node_and_exits_with_it(home):
    home.exo("chat", "hello", "--max-tokens", 1).ok()
    wait_for_cleanup(home)
    chat = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    wait_until(lambda: filter_by_argument(find_home_processes(home), "--preload=scripted"), "the standby runner")
    [standby] = filter_by_argument(find_home_processes(home), "--preload=scripted")
    chat.wait_for_output("w1 ")
    assert standby.is_running()
    assert len(find_home_processes(home)) == 3
    standby.parent().kill()
    chat.wait().failed(5)
    wait_until(lambda: not find_home_processes(home), "all processes to exit")


def test_concurrent_chats_share_temporary_node(home):
    endless = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    short = home.spawn("chat", "hello", "--max-tokens", 60)
    assert short.wait().ok().out == "".join(f"w{n} " for n in range(60)) + "\n"
    endless.wait_for_output(f"w{len(endless.out.split()) + 50} ")
    assert len(filter_by_argument(find_home_processes(home), "--solo")) == 1
    endless.process.send_signal(signal.SIGINT)
    endless.wait().failed(-signal.SIGINT)
    wait_for_cleanup(home)


def test_killed_chat_leaves_no_processes(home):
    chat = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w1 ")
    assert len(find_home_processes(home)) == 3
    chat.process.kill()
    chat.process.wait()
    wait_for_cleanup(home)


def test_runner_exits_when_temporary_node_is_killed(home):
    chat = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w1 ")
    [node] = filter_by_argument(find_home_processes(home), "--solo")
    node.kill()
    chat.wait().failed(5)
    wait_until(lambda: not find_home_processes(home), "all processes to exit")


def test_cluster_join_is_rejected_during_standalone_chat(home, script):
    chat = home.spawn("chat", "hello", EXO_ENGINE=f"scripted:{script('token here', 'block')}")
    chat.wait_for_output("here")
    home.exo("cluster", "join", "k7mr-3xwt@127.0.0.1:1").failed(11, "is using a temporary node", "hint: exo node stop")
    chat.process.send_signal(signal.SIGINT)
    assert chat.wait().code == -signal.SIGINT


def test_serve_at_a_terminal_loads_models_beside_a_running_node(home, monkeypatch):
    home.start()
    for name, value in home.environment.items():
        monkeypatch.setenv(name, value)
    with closing(Terminal(home.program, "serve", "--listen", "0")) as terminal:
        terminal.wait_for_output("a request loads the model")
        with closing(http.client.HTTPConnection(re.search(r"http://(\S+)/v1", terminal.output)[1], timeout=60)) as api:
            api.request("POST", "/v1/completions", json.dumps({"model": "test/echo", "prompt": "hi", "max_tokens": 2}))
            assert api.getresponse().status == 200


@pytest.mark.parametrize(("options", "status"), [((), 200), (("--allow-origin", "*"), 404)])
def test_serve_at_a_terminal_starts_a_node_and_loads_models_unless_it_is_shared(home, monkeypatch, options, status):
    for name, value in home.environment.items():
        monkeypatch.setenv(name, value)
    with closing(Terminal(home.program, "serve", "--listen", "0", *options)) as terminal:
        wait_until(home.paths.control_socket.exists, "the temporary node")
        terminal.wait_for_output("add --auto-place" if options else "a request loads the model")
        address = re.search(r"http://(\S+)/v1", terminal.output)[1]
        body = {"model": "test/echo", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 2}
        with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
            connection.request("POST", "/v1/chat/completions", json.dumps(body))
            assert connection.getresponse().status == status
    wait_for_cleanup(home)
