"""Without a running node, a command starts one on demand, which stays for later commands and then exits."""

import http.client
import json
import random
import re
import shutil
import signal
import time
from contextlib import closing, suppress
from tempfile import TemporaryDirectory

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
    [node] = filter_by_argument(find_home_processes(home), "--on-demand")
    return result, node.pid


def wait_for_cleanup(home):
    wait_until(lambda: not find_home_processes(home), f"processes in {home.path} to exit")
    assert not home.paths.control_socket.exists()


def test_chat_starts_and_stops_on_demand_node(home):
    home.exo("chat", "hello", "--no-start").failed(5, "no node is running")
    result = home.exo("chat", "hello", "-m", "org/mine", "--max-tokens", 3).ok()
    assert result.out == "w0 w1 w2 \n"
    assert "starting one for this chat" in result.err
    wait_for_cleanup(home)
    assert "org/mine" in home.exo("replay", "--events").ok().out
    assert b"hello" not in b"".join(segment.read_bytes() for segment in home.paths.log.glob("*.log"))
    assert "listening on 127.0.0.1" in home.exo("node", "logs").ok().out
    home.exo("chat", "hello", "-m", "org/mine", "--max-tokens", 3).ok()
    wait_for_cleanup(home)
    replayed = home.exo("replay", "--check", "-o", "json").ok().item
    assert (replayed["incidents"], replayed["state"]["runners"]) == ([], {})


def test_later_commands_share_the_loaded_model_until_node_stop(warm_home):
    home = warm_home
    _, first_pid = chat_briefly(home, "-m", "org/mine")
    second, second_pid = chat_briefly(home, "-m", "org/mine", no_proxy="example.com")
    assert (second_pid, second.err) == (first_pid, "stopped at 1 tokens (--max-tokens)\n")
    temporary = home.exo("status", "-o", "json").ok().item["temporary"]
    assert 200 < temporary["exits_in_seconds"] <= temporary["idle_timeout_seconds"] == 300
    assert "this node exits in" in home.exo("status").ok().out
    assert "minutes from now" in home.exo("ps").ok().out
    assert "--keep-alive is cut short" in chat_briefly(home, "--keep-alive", "1h")[0].err
    home.exo("node", "stop").ok()
    wait_for_cleanup(home)


def test_node_stop_ends_a_node_whose_starter_still_runs(home):
    chat = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w1 ")
    [node] = filter_by_argument(find_home_processes(home), "--on-demand")
    chat.process.send_signal(signal.SIGSTOP)  # It cannot reap the node, which stays a zombie.
    home.exo("node", "stop").ok()
    assert node.status() == psutil.STATUS_ZOMBIE


def test_server_answers_its_owner_and_reaps_its_node(home):
    url = start_server(home)
    [node] = filter_by_argument(find_home_processes(home), "--on-demand")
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
    wait_until(lambda: not filter_by_argument(find_home_processes(home), "--on-demand"), "the node to exit")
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
        assert re.search("the node is in use, so it keeps its earlier settings: .*threads", result.err)
        home.exo("chat", "hello", HF_HUB_OFFLINE="1").failed(11, "started with another HF_HUB_OFFLINE")
    wait_for_cleanup(home)


def test_unused_node_is_replaced_when_its_options_change(warm_home):
    _, first_pid = chat_briefly(warm_home)
    warm_home.exo("config", "set", "node.start.max-memory", "3GiB").ok()
    result, second_pid = chat_briefly(warm_home)
    assert second_pid != first_pid
    assert "for its new settings: max_memory" in result.err


def list_loaded(home):
    return {item["model"]: item["instance_id"] for item in home.exo("ps", "-o", "json").ok().items}


def is_lasting(home):
    return "temporary" not in home.exo("status", "-o", "json").ok().item


@pytest.mark.parametrize("command", [("node", "start", "--detach"), ("place", "org/other")], ids=" ".join)
def test_lasting_command_keeps_the_node_and_its_models(warm_home, command):
    home = warm_home
    _, pid = chat_briefly(home, "-m", "org/mine")
    loaded = list_loaded(home)
    home.exo("place", "org/other", "--context", 10**8).failed(2, "supports at most")
    assert not is_lasting(home)
    home.exo(*command).ok()
    assert (is_lasting(home), home.show()["pid"]) == (True, pid)
    assert loaded.items() <= list_loaded(home).items()
    home.exo("node", "stop").ok()


@pytest.mark.parametrize("command", [("node", "start", "--detach"), ("cluster", "init")], ids=" ".join)
def test_open_chat_goes_on_when_a_node_with_other_options_takes_over(home, monkeypatch, script, command):
    home.environment["EXO_ENGINE"] = f"scripted:{script('token answer')}"
    for name, value in home.environment.items():
        monkeypatch.setenv(name, value)
    with closing(Terminal(home.program, "chat", "-m", "org/mine")) as terminal:
        terminal.wait_for_output(">")
        home.exo(*command, "--listen", home.address, EXO_NODE_START_BEACON="false").ok()
        assert (is_lasting(home), [*list_loaded(home)]) == (True, ["org/mine"])
        terminal.press("hello\r", "answer")
    home.exo("node", "stop").ok()


def test_declared_models_wait_for_a_request_or_a_lasting_node(warm_home):
    home = warm_home
    assert "keeps running" in home.exo("place", "org/mine", "--context", 1234, "--pin").ok().err
    exported = home.exo("apply", "--export").ok().out
    home.exo("node", "stop").ok()
    home.exo("diff", "-f", "-", stdin=exported).ok()
    home.exo("launch", "-m", "org/mine", "--context", 4096, "--", "true").ok()
    home.exo("node", "stop").ok()
    chat_briefly(home, "-m", "org/other")
    assert ([*list_loaded(home)], home.exo("apply", "--export").ok().out) == (["org/other"], exported)
    home.exo("node", "stop").ok()
    home.exo("node", "start", "--detach").ok()
    home.exo("wait", "org/mine").ok()
    [instance] = home.exo("ps", "-o", "json").ok().items
    assert (instance["model"], instance["context_tokens"], instance["pin"]) == ("org/mine", 1234, True)
    home.exo("node", "stop").ok()


def test_member_of_a_cluster_gets_a_separate_log_and_opens_no_port(warm_home):
    home = warm_home
    home.exo("cluster", "init", "--listen", home.address, EXO_NODE_START_BEACON="false").ok()
    home.exo("node", "restart", "--serve", f"127.0.0.1:{free_port()}").ok()
    home.exo("place", "org/mine", "--context", 1234, "--pin").ok()
    home.exo("node", "stop").ok()
    files = (path for path in home.paths.data.rglob("*") if path.is_file() and path.name not in {"lock", "incarnation"})
    stored = {path: path.read_bytes() for path in files}
    home.exo("place", "org/other").failed(5, "hint: exo node start")

    _, pid = chat_briefly(home, "-m", "mine")
    [instance] = home.exo("ps", "-o", "json").ok().items
    assert (instance["model"], instance["context_tokens"]) == ("org/mine", 1234)
    assert {each.laddr.ip for each in psutil.Process(pid).net_connections("inet")} == {"127.0.0.1"}
    assert "server" not in home.exo("status", "-o", "json").ok().item
    home.exo("place", "org/other").failed(5, "hint: exo node start")
    home.exo("node", "stop").ok()
    home.exo("runners", "logs", instance["instance_id"])  # This starts a node, which must keep the log.
    [other_log] = re.findall(r"hint: exo replay (\S+)", home.exo("replay", "--events").ok().err)
    assert other_log == str(home.paths.separate_log)
    assert instance["instance_id"] in home.exo("replay", other_log, "--events").ok().out
    assert {path: path.read_bytes() for path in stored} == stored


@pytest.fixture
def stopped_member(warm_home, script):
    """A cluster's only member, whose log has the declared `org/mine`, and an incident of `org/broken`."""
    home = warm_home
    home.exo("cluster", "init", "--listen", home.address, EXO_NODE_START_BEACON="false").ok()
    home.exo("place", "org/mine", "--context", 1234).ok()
    home.exo("place", "org/broken", "--engine", f"scripted:{script('on load raise tensor 7 is missing')}").failed(7)
    home.exo("node", "stop").ok()
    return home


def test_replay_reads_a_members_cluster_log_first_and_then_the_separate_one(stopped_member):
    home = stopped_member
    questions = [("replay",), ("replay", "--why", "org/broken"), ("replay", "--why", "mine"), ("state", "--at", -1)]
    answers = [home.exo(*question).ok().out for question in questions]
    assert "tensor 7" in answers[0]

    task_id = chat_briefly(home, "-m", "org/other", "-o", "json")[0].item["task_id"]
    home.exo("node", "stop").ok()
    assert [home.exo(*question).ok().out for question in questions] == answers
    for option, subject in [("--why", task_id), ("--why", "org/other"), ("--explain", task_id)]:
        result = home.exo("replay", option, subject).ok()
        assert subject in result.out
        assert str(home.paths.separate_log) in result.err
    home.exo("replay", "--why", "org/unknown").failed(3, f"hint: exo replay {home.paths.log}")


@pytest.mark.parametrize("command", ["stop", "delete"])
def test_separate_node_unloads_what_a_chat_has_loaded_and_keeps_its_declaration(stopped_member, command):
    home = stopped_member
    chat_briefly(home, "-m", "org/other")
    assert "stays declared" not in home.exo(command, "org/other").ok().err
    chat_briefly(home, "-m", "org/mine")
    unloaded = home.exo(command, "org/mine").ok()
    assert not list_loaded(home)
    if command == "delete":
        assert "org/mine stays declared" in unloaded.err
    home.exo("delete", "org/mine").failed(5, "hint: exo node start")  # Only its declaration is left.
    chat_briefly(home, "-m", "org/mine")
    assert [item["context_tokens"] for item in home.exo("ps", "-o", "json").ok().items] == [1234]


def test_machines_that_have_chatted_form_a_cluster_with_the_inviters_models(new_home, script):
    inviter, joiner = new_home(), new_home()
    for home in (inviter, joiner):
        home.environment |= {"EXO_ENGINE": f"scripted:{script('token x')}", "EXO_NODE_START_BEACON": "false"}
    for _ in range(3):  # The joiner's log gets the higher term.
        joiner.exo("chat", "hello", "-m", "org/theirs").ok()
    inviter.exo("place", "org/mine").ok()
    inviter.exo("node", "stop").ok()
    inviter.exo("cluster", "init", "--listen", inviter.address).ok()
    secret = ("--secret-file", inviter.paths.secret, "--peer", inviter.address)
    joiner.exo("cluster", "join", *secret, "--listen", joiner.address).ok()
    assert [*list_loaded(joiner)] == ["org/mine"]
    for home in (joiner, inviter):
        home.exo("node", "stop").ok()


def test_hints_of_a_failed_load_can_be_followed_and_the_next_chat_loads_again(warm_home, script):
    home = warm_home
    file = script("on load raise tensor 7 is missing")
    home.environment["EXO_ENGINE"] = f"scripted:{file}"
    failed = home.exo("chat", "hello", "-m", "org/mine").failed(7)
    [logs] = re.findall(r"hint: exo (runners logs \S+)", failed.err)
    home.exo(*logs.split()).ok()
    assert "tensor 7" in home.exo("replay").ok().out
    file.write_text("token fixed\n")
    assert home.exo("chat", "hello", "-m", "org/mine").ok().out == "fixed\n"
    home.exo("node", "stop").ok()
    home.exo(*logs.split()).ok()
    wait_for_cleanup(home)


def test_leftover_with_other_options_is_not_reused(warm_home):
    home = warm_home
    launch = ("launch", "-m", "org/mine", "--context", 1024, "--", "true")
    home.exo(*launch).ok()
    loaded = list_loaded(home)
    home.exo(*launch).ok()
    assert list_loaded(home) == loaded
    for command in (("chat", "hi", "--max-tokens", 1, "-m"), ("place",)):
        home.exo(*command, "org/mine").ok()
        assert [item["context_tokens"] for item in home.exo("ps", "-o", "json").ok().items] == [8192]
        home.exo("node", "stop").ok()
        if command != ("place",):
            home.exo(*launch).ok()


def test_hand_over_waits_for_the_chats_that_start_meanwhile(warm_home):
    home = warm_home
    chat_briefly(home, "-m", "org/mine")
    start = home.spawn("node", "start", "--detach", "--listen", home.address)
    chats = [home.spawn("chat", "hello", "-m", "org/mine", "--max-tokens", 40) for _ in range(3)]
    for command in (start, *chats):
        command.wait().ok()
    assert is_lasting(home)
    assert "no incidents" in home.exo("replay").ok().out
    home.exo("node", "stop").ok()


def test_model_in_use_is_not_removed_under_other_variables(home, tmp_path):
    del home.environment["EXO_ENGINE"]
    home.exo("models", "import", DATA / "bert", "me/bert").ok()
    start_server(home)
    home.exo("embed", "-m", "me/bert", "a").ok()
    home.exo("models", "rm", "me/bert", "--yes", HF_TOKEN="other").failed(11, "is using the node")
    assert "me/bert" in home.exo("ls").ok().out


def test_node_is_found_whatever_tmpdir_is_and_inherits_no_other_secret(warm_home, tmp_path):
    home = warm_home
    home.environment["EXO_HOME"] = str(home.path / ("long" * 30))  # The socket cannot be in such a home.
    with TemporaryDirectory(dir="/tmp") as first, TemporaryDirectory(dir="/tmp") as second:
        home.exo("chat", "hello", "--max-tokens", 1, TMPDIR=first, SOME_SECRET="x").ok()
        pid = home.exo("node", "show", "-o", "json", TMPDIR=second).ok().item["pid"]
    assert not {"TMPDIR", "SOME_SECRET"} & psutil.Process(pid).environ().keys()
    home.exo("ls", HF_HUB_OFFLINE="1").ok()
    assert home.exo("node", "show", "-o", "json").ok().item["pid"] == pid
    home.exo("node", "stop").ok()


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.sweep(2)
def test_kill_at_any_point_leaves_no_process_after_idle_timeout(home, seed):
    rng = random.Random(seed)
    home.environment[IDLE_TIMEOUT] = "1s"
    chat = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    n_processes = rng.choice((2, 3))
    wait_until(lambda: len(find_home_processes(home)) >= n_processes, "the node or its runner")
    time.sleep(rng.uniform(0, 1))
    if seed % 2:
        filter_by_argument(find_home_processes(home), "--on-demand")[0].kill()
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


def test_concurrent_chats_share_on_demand_node(home):
    endless = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    short = home.spawn("chat", "hello", "--max-tokens", 60)
    assert short.wait().ok().out == "".join(f"w{n} " for n in range(60)) + "\n"
    endless.wait_for_output(f"w{len(endless.out.split()) + 50} ")
    assert len(filter_by_argument(find_home_processes(home), "--on-demand")) == 1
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


def test_runner_exits_when_on_demand_node_is_killed(home):
    chat = home.spawn("chat", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w1 ")
    [node] = filter_by_argument(find_home_processes(home), "--on-demand")
    node.kill()
    chat.wait().failed(5)
    wait_until(lambda: not find_home_processes(home), "all processes to exit")


def test_cluster_join_is_rejected_during_standalone_chat(home, script):
    chat = home.spawn("chat", "hello", EXO_ENGINE=f"scripted:{script('token here', 'block')}")
    chat.wait_for_output("here")
    home.exo("cluster", "join", "k7mr-3xwt@127.0.0.1:1").failed(11, "is using the node", "hint: exo node stop")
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
        wait_until(home.paths.control_socket.exists, "the node")
        terminal.wait_for_output("add --auto-place" if options else "a request loads the model")
        address = re.search(r"http://(\S+)/v1", terminal.output)[1]
        body = {"model": "test/echo", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 2}
        with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
            connection.request("POST", "/v1/chat/completions", json.dumps(body))
            assert connection.getresponse().status == status
    wait_for_cleanup(home)
