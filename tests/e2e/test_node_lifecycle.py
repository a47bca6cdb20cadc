"""Single-node lifecycle: place, chat, delete and stop, with the output formats that scripts rely on."""

import json
import re
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, wait_until
from tests.e2e.log_growth import count_own_bytes

CANARY = "xylophone-canary-4711"
MAX_LOG_BYTES_PER_CHAT = 1800


@pytest.fixture(scope="module")
def home(new_home, script):
    """A node whose default engine generates two tokens."""
    home = new_home()
    home.start(engine=script("token Hello", 'token " there"'), name="first")
    return home


@pytest.fixture(autouse=True)
def _delete_instances(home):
    yield
    if home.show() is not None:
        home.clear()


@pytest.fixture(scope="module")
def scripts(script):
    """Engine scripts by name."""
    return {
        "echo": script("echo"),
        "long": script('repeat 200 token "w{n} "'),
        "endless": script("rate 200", 'repeat forever token "w{n} "'),
        "slow": script("rate 100", 'repeat 15 token "w{n} "'),
    }


def test_place_chat_delete_and_replay(home):
    show_result = home.exo("node", "show", "-o", "json").ok()
    assert {"kind", "schema", "revision", "item"} == json.loads(show_result.out).keys()
    node = show_result.item
    assert node["name"] == "first"
    assert node["master"] is True
    assert node["voter"] is True
    assert node["listen"] == home.address
    assert home.paths.control_socket.parent.stat().st_mode & 0o777 == 0o700
    assert node["log_dir"] == str(home.paths.log)
    assert {"node_id", "state", "addresses", "memory_bytes", "endpoint", "term", "index", "state_hash"} <= node.keys()

    place_result = home.exo("place", "smollm2", "-o", "json").ok()
    assert json.loads(place_result.out)["kind"] == "Instance"
    instance = place_result.item
    assert (instance["model"], instance["status"], instance["changed"]) == ("smollm2", "ready", "created")
    assert instance["replicated"] is False, "there is no other node"
    assert instance["runners"] == [f"{instance['instance_id']}-0"]
    repeat_result = home.exo("place", "smollm2").ok()
    assert repeat_result.out == f"{instance['instance_id']}\n"
    assert len(home.children()) == 1

    list_result = home.exo("runners", "-o", "json").ok()
    document = json.loads(list_result.out)
    assert (document["kind"], document["schema"]) == ("RunnerList", 1)
    [runner] = document["items"]
    assert runner["status"] == "RunnerReady"
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", runner.pop("since"))
    expected = {
        "runner_id": instance["runners"][0],
        "instance_id": instance["instance_id"],
        "node_id": node["node_id"],
        "model": "smollm2",
        "strategy": "pipeline",
        "rank": 0,
        "world_size": 1,
        "layers": [0, 4],
        "error": None,
    }
    assert expected.items() <= runner.items()

    result = home.exo("chat", "Say hello", "--max-tokens", 16).ok()
    assert result.out == "Hello there\n"
    assert home.exo("chat", "Say hello", "--max-tokens", 1).ok().out == "Hello\n"
    response = home.exo("chat", "Say hello", "-o", "json").ok().item
    assert response["text"] == "Hello there"
    assert response["finish_reason"] == "stop"
    assert response["usage"]["tokens"] == 2

    [listed_node] = home.exo("node", "list", "-o", "json").ok().items
    assert listed_node["node_id"] == node["node_id"]
    assert {"name", "master", "voter", "state", "addresses", "memory_bytes"} <= listed_node.keys()

    processes = home.children()
    delete_result = home.exo("delete", instance["instance_id"]).ok()
    assert delete_result.out == f"deleted {instance['instance_id']}\n"
    assert home.exo("runners", "-o", "json").ok().items == []
    assert filter_alive(processes) == []

    live = home.show()
    replay = home.exo("replay", home.paths.log, "-o", "json").ok()
    assert json.loads(replay.out)["kind"] == "Replay"
    assert replay.item["state_hash"] == live["state_hash"]
    assert replay.item["last_index"] == json.loads(replay.out)["revision"] == live["index"]
    assert replay.item["findings"] == []
    assert replay.item["torn_tail"] is None
    assert replay.item["state"]["instances"] == {}
    assert replay.item["state"]["runners"] == {}


def test_chat_places_model_on_demand(home):
    home.exo("chat", "-m", "another", "--no-place", "hello").failed(3, "another is not placed", "exo place another")
    result = home.exo("chat", "-m", "another", "hello").ok()
    assert result.out == "Hello there\n"
    assert "another: on " in result.err
    assert [runner["model"] for runner in home.runners()] == ["another"]
    home.clear()
    assert home.exo("chat", "hello").ok().out == "Hello there\n", "defaults to the last used model"
    assert [runner["model"] for runner in home.runners()] == ["another"]


@pytest.mark.long
def test_missing_unreachable_and_ambiguous_targets_have_distinct_exit_codes(home, scripts):
    home.exo("chat", "hello", "--no-place").failed(3, "hint: exo place ")
    home.exo("delete", "i-nosuchthing").failed(3, "instance 'i-nosuchthing' not found")
    home.exo("chat", "hello", "--endpoint", "127.0.0.1:9").failed(5, "127.0.0.1:9", "--endpoint")
    home.exo("runners", EXO_ENDPOINT="127.0.0.1:9").failed(5, "EXO_ENDPOINT")
    ids = [home.place("twin", scripts["echo"]), home.place("twin", scripts["echo"])]
    home.exo("delete", "i-").failed(2, "ambiguous", *ids)
    assert {runner["instance_id"] for runner in home.runners()} == set(ids)
    home.exo("delete", *ids).ok()


@pytest.mark.long
def test_commands_work_over_tcp_endpoint(home, scripts):
    instance = home.place("echo", scripts["echo"])
    home.path.joinpath("elsewhere").mkdir()
    remote_env = {"EXO_HOME": str(home.path / "elsewhere"), "EXO_ENDPOINT": home.address}
    assert [item["instance_id"] for item in home.exo("runners", "-o", "json", **remote_env).ok().items] == [instance]
    assert home.exo("chat", "one two three", **remote_env).ok().out == "one two three\n"
    second = home.exo("place", "other", "--endpoint", home.address, EXO_HOME=remote_env["EXO_HOME"]).ok().out.strip()
    assert home.exo(
        "chat", "hi", "-m", "other", "--endpoint", home.address, EXO_HOME=remote_env["EXO_HOME"]
    ).ok().out == ("Hello there\n")
    home.exo("delete", instance, second, **remote_env).ok()
    assert home.runners() == []


def test_chat_log_records_are_small_and_omit_prompt(home, scripts):
    instance = home.place("long", scripts["long"])
    echo = home.place("echo", scripts["echo"])
    before = count_own_bytes(home)
    result = home.exo("chat", "-m", "long", f"Tell me of the {CANARY}. " + "Filler text. " * 100, "-o", "json").ok()
    assert result.item["usage"]["tokens"] == 200
    wait_until(lambda: count_own_bytes(home) > before, "the task to be logged")
    assert count_own_bytes(home) - before <= MAX_LOG_BYTES_PER_CHAT
    assert CANARY in home.exo("chat", "-m", "echo", f"Say {CANARY}", "--system", f"You are {CANARY}").ok().out
    assert home.find_files_containing(CANARY.encode()) == []
    home.delete(instance, echo)


@pytest.mark.long
def test_long_chat_has_bounded_log_growth(home, scripts):
    instance = home.place("slow", scripts["endless"])
    before = count_own_bytes(home)
    home.exo("chat", "-m", "slow", "hello", "--max-tokens", 300).ok()
    wait_until(lambda: home.call("node")["item"]["index"] and home.record_counts()["TaskDeleted"], "TaskDeleted")
    wait_until(lambda: home.records()[-1]["event"].get("runner_status", {}).get("type") == "RunnerReady", "idle again")
    assert count_own_bytes(home) - before <= MAX_LOG_BYTES_PER_CHAT
    home.delete(instance)


@pytest.mark.long
def test_eight_concurrent_chats_complete(home, scripts):
    instance = home.place("slow", scripts["slow"])
    home.wait_idle()

    def run_chat(number):
        with home.client() as client:
            stream = client.stream("chat", messages=[{"role": "user", "content": f"number {number}"}])
            text = ""
            while True:
                try:
                    text += next(stream).get("text", "")
                except StopIteration as end:
                    return text, end.value["item"]["finish_reason"]

    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(run_chat, range(8)))
    assert responses == [("".join(f"w{n} " for n in range(15)), "stop")] * 8
    home.wait_idle()
    home.delete(instance)


@pytest.mark.long
def test_sigint_and_broken_pipe_cancel_chat_and_free_runner(home, scripts):
    instance = home.place("endless", scripts["endless"])
    counts = home.record_counts()
    chat = home.spawn("chat", "count forever", *UNLIMITED_TOKENS)
    chat.wait_for_output("w9 ")
    chat.process.send_signal(signal.SIGINT)
    result = chat.wait()
    assert result.code == -signal.SIGINT
    assert result.out.startswith("w0 w1 w2 ")
    assert "Traceback" not in result.err
    home.wait_idle()
    wait_until(lambda: home.record_counts()["TaskDeleted"] > counts["TaskDeleted"], "TaskDeleted")
    [cancel_event] = [
        record["event"] for record in home.records()[-8:]
        if record["event"]["type"] == "TaskStatusUpdated" and record["event"]["task_status"] == "Cancelled"
    ]  # fmt: skip
    assert cancel_event["finish_reason"] == "cancelled"

    # The reader closes the pipe.
    piped = home.shell("exo chat 'count forever' | head -c 20; code=${PIPESTATUS[0]}; echo; echo $code").ok()
    assert piped.out.splitlines()[0] == "w0 w1 w2 w3 w4 w5 w6 w7 "[:20]
    assert piped.out.splitlines()[1] == "141"
    assert "Traceback" not in piped.err
    home.wait_idle()
    # The runner is free to serve the next request.
    assert home.exo("chat", "again", "--max-tokens", 3).ok().out == "w0 w1 w2 \n"
    home.delete(instance)


def test_sigint_cancels_chat_over_tcp_endpoint(home, scripts):
    home.place("endless", scripts["endless"])
    chat = home.spawn("chat", "count forever", "--endpoint", home.address, *UNLIMITED_TOKENS)
    chat.wait_for_output("w9 ")
    chat.process.send_signal(signal.SIGINT)
    result = chat.wait()
    assert result.code == -signal.SIGINT
    assert "Traceback" not in result.err
    home.wait_idle()


def test_node_stop_fails_active_chats_with_reason(home, scripts):
    home.place("endless", scripts["endless"])
    chat = home.spawn("chat", "count forever", *UNLIMITED_TOKENS)
    chat.wait_for_output("w9 ")
    processes = home.children()
    assert len(processes) == 1
    assert home.stop().code == 0
    result = chat.wait().failed(7, "is stopping")
    assert result.out.startswith("w0 w1 ")
    assert filter_alive(processes) == []
    assert not home.paths.control_socket.exists()
    home.exo("runners").failed(5, "no node is running")
