"""Without a running node, `exo chat` starts a temporary one and cleans it up."""

import http.client
import json
import re
import signal
from contextlib import closing, suppress

import psutil
import pytest

from tests.e2e.cluster import UNLIMITED_TOKENS, filter_by_argument, find_home_processes, wait_until
from tests.support.terminal import Terminal

pytestmark = pytest.mark.long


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


def wait_for_cleanup(home):
    wait_until(lambda: not find_home_processes(home), f"processes in {home.path} to exit")
    assert not home.paths.control_socket.exists()


def test_chat_starts_and_stops_temporary_node(home):
    home.exo("chat", "hello", "--no-start").failed(5, "no node is running")
    result = home.exo("chat", "hello", "-m", "org/mine", "--max-tokens", 3).ok()
    assert result.out == "w0 w1 w2 \n"
    assert "starting one for this chat" in result.err
    assert "loaded between chats: exo node start --detach" in result.err.splitlines()[-1]
    wait_for_cleanup(home)
    assert not home.paths.log.exists() or home.log_bytes() == 0, "a temporary node logs in memory"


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
    home.exo("cluster", "join", "k7mr-3xwt@127.0.0.1:1").failed(
        11, "a chat, batch or server is running its own node", "hint: exo node stop"
    )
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
