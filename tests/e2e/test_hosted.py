"""Hosted servers, with real nodes and a stand-in server."""

import random
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
import pytest

from exo_cli.engine.core.errors import ExitCode, ExoError
from exo_cli.engine.store.catalogue import list_model_ids
from tests.e2e.cluster import filter_by_argument, is_alive, wait_until
from tests.e2e.namespaces import create_lan
from tests.support.hosting import count_to, declare, find_stand_ins, stand_in_command
from tests.support.server_contract import chat, say

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def node(new_home):
    home = new_home()
    home.start()
    return home


@pytest.fixture
def home(node):
    yield node
    reply = node.call("instances")
    for model in {item["model"] for item in (*reply["items"], *reply.get("unloaded", ()))}:
        node.exo("delete", model, "--yes").ok()
    node.paths.servers_file.unlink(missing_ok=True)
    assert find_stand_ins(node) == ([], [])


def list_engines(home):
    return sorted(item["engine"] for item in home.call("instances")["items"])


def stream_count(home, model, last, on_text=lambda _: None, **params):
    """Return the text and the final item of an answer. `on_text` gets the text so far."""
    text = ""
    with home.client() as client:
        stream = client.stream("chat", model=model, messages=[say("user", f"Count to {last}")], place=True, **params)
        try:
            while True:
                if (event := next(stream))["type"] == "chunk":
                    text += event["text"]
                    on_text(text)
        except StopIteration as end:
            return text, end.value["item"]


def kill_once(list_victims):
    """Return an `on_text` that kills some processes once an answer is under way."""
    victims = []

    def on_text(text):
        if not victims and len(text.split()) >= 5:
            victims.extend(list_victims())
            for process in victims:
                process.kill()

    return on_text


def test_chat_starts_a_server_whose_command_and_key_stay_private(home):
    declare(home, one={"command": stand_in_command(home, "sesame"), "api-key": "open-up"})
    assert home.exo("chat", "-m", "one", "Count to 4").ok().out.strip() == count_to(4).strip()
    [item] = home.call("instances")["items"]
    assert (item["engine"], item["context_tokens"]) == ("hosted:one", 4096)
    assert home.call("model_info", model="one")["item"]["reserved_bytes"] >= 64 << 20
    assert "starting with the key KEY" in home.exo("runners", "logs", "one").ok().out
    for secret in (b"sesame", b"open-up"):
        assert home.find_files_containing(secret) == [home.paths.servers_file]
    home.exo("stop", "one").ok()
    wait_until(lambda: find_stand_ins(home) == ([], []), "the server's exit")


def test_place_and_apply_declare_it_like_any_model(home, tmp_path):
    declare(home, one={"command": stand_in_command(home)})
    placed = home.exo("place", "one", "-o", "json").ok().item
    assert placed["context_tokens"] == 4096
    assert home.exo("place", "one", "--pin", "-o", "json").ok().item["instance_id"] == placed["instance_id"]
    file = tmp_path / "models.toml"
    file.write_text("[models.one]\npin = true")
    home.exo("diff", "-f", file).ok()
    file.write_text("[models.one]")
    home.exo("apply", "-f", file).ok()
    assert [item["instance_id"] for item in home.call("instances")["items"]] == [placed["instance_id"]]
    home.exo("place", "one", "--engine", "hosted", "--kv-bits", 8).failed(ExitCode.USAGE, "--kv-bits does not apply")
    home.exo("place", "one", "--engine", "hosted:sh -c reboot").failed(ExitCode.NOT_FOUND, "servers.toml")
    home.exo("status", "--check").ok()
    home.exo("replay", "--check").ok()


def test_request_for_more_context_gets_what_the_server_has(home):
    declare(home, one={"command": stand_in_command(home)})
    for _ in range(2):
        assert stream_count(home, "one", 3, placement={"context_tokens": 65536})[0] == count_to(3)
    assert len(find_stand_ins(home)[0]) == 1


def test_launch_tells_the_agent_the_servers_context(home, tmp_path):
    declare(home, one={"command": stand_in_command(home)})
    home.exo("launch", "claude", "-m", "one", "--print").failed(ExitCode.USAGE, "unknown until its server runs")
    agent = tmp_path / "claude"
    agent.write_text("#!/bin/sh\necho $CLAUDE_CODE_MAX_CONTEXT_TOKENS")
    agent.chmod(0o700)
    path = f"{tmp_path}:{home.environment['PATH']}"
    home.exo("launch", "claude", "-m", "one", PATH=path).failed(ExitCode.USAGE, "4096 tokens of context")
    home.exo("delete", "one", "--yes").ok()
    declare(home, one={"command": stand_in_command(home, "context=50000")})
    assert home.exo("launch", "claude", "-m", "one", PATH=path).ok().out == "50000\n"


def test_servers_take_turns_and_the_next_waits_for_one_that_ignores_sigterm(new_home):
    home = new_home()
    home.start("--max-memory", "1GB")
    declare(
        home,
        first={"command": stand_in_command(home, "stubborn"), "ram": None},
        second={"command": stand_in_command(home), "ram": None},
    )
    stream_count(home, "first", 1)
    [old], _ = find_stand_ins(home)
    with ThreadPoolExecutor() as pool:
        answer = pool.submit(stream_count, home, "second", 2)
        wait_until(lambda: {*find_stand_ins(home)[0]} - {old}, "the second server", 120)
        assert not is_alive(old)
        assert answer.result()[0] == count_to(2)
    assert list_engines(home) == ["hosted:second"]


@pytest.mark.parametrize(
    ("command", "message", "output"),
    [
        ("no-such-server --port ${PORT}", "is not found", "no-such-server: no such program"),
        ("sh -c 'echo bad flag; exit 3' ${PORT}", "exited with code 3", "bad flag"),
        ("echo ${PORT} ${env.EXO_UNSET}", "needs a variable", "EXO_UNSET"),
    ],
    ids=["missing", "exits", "variable"],
)
def test_bad_command_gets_one_error_and_leaves_other_models(home, script, command, message, output):
    other_id = home.place("other", script("echo"))
    declare(home, bad={"command": command})
    result = home.exo("place", "bad").failed(ExitCode.BAD_STATE, message, "exo runners logs")
    assert result.err.count("error:") == 1
    assert output in home.exo("runners", "logs", "bad").ok().out
    [runner_id] = [each["runner_id"] for each in home.runners() if each["model"] == "bad"]
    assert output in home.exo("replay", "--explain", runner_id).out
    assert home.exo("chat", "-m", other_id, "fine").ok().out == "fine\n"


def test_load_waits_only_while_it_shows_progress(new_home):
    home = new_home()
    home.environment["EXO_STALL_SECONDS"] = "16"
    home.start()
    declare(
        home, slow={"command": stand_in_command(home, "load=18")}, sick={"command": stand_in_command(home, "unhealthy")}
    )
    slow = home.spawn("place", "slow")
    home.exo("place", "sick").failed(ExitCode.BAD_STATE, "never became healthy")
    slow.wait().ok()
    assert [len(processes) for processes in find_stand_ins(home)] == [1, 1]


@pytest.mark.needs("root")
def test_server_that_listens_on_the_network_is_stopped(homes_root, cache):
    with create_lan(homes_root, "pc", cache=cache) as [pc]:
        pc.start()
        declare(pc, one={"command": stand_in_command(pc, "host=0.0.0.0")})
        pc.exo("place", "one").failed(ExitCode.BAD_STATE, "listens on the network")
        assert find_stand_ins(pc) == ([], [])


def test_entry_that_changes_its_model_never_answers_for_the_former_one(home):
    command = stand_in_command(home)
    declare(home, first={"command": command, "as": "one"})
    home.exo("place", "one").ok()
    home.exo("stop", "one").ok()
    declare(home, renamed={"command": command, "as": "one"})
    instance_id = stream_count(home, "one", 2)[1]["instance_id"]
    declare(home, renamed={"command": command, "as": "two"})
    home.exo("runners", "restart", instance_id)
    with pytest.raises(ExoError, match="no longer declared as one"):
        stream_count(home, "one", 2)


def test_server_is_a_replica_of_a_catalog_model(home):
    declare(home, one={"command": stand_in_command(home), "as": "qwen3-4b"})
    home.exo("place", "qwen3-4b").ok()
    [hosted] = home.call("instances")["items"]
    assert hosted["model"] in list_model_ids("qwen3-4b")
    assert stream_count(home, "qwen3-4b", 2)[0] == count_to(2)


def test_invalid_file_is_named_and_leaves_other_models(home):
    declare(home, one={"command": stand_in_command(home)})
    home.exo("place", "one").ok()
    home.paths.servers_file.write_text("[servers.two]\nas = 'two'\ncmd = 1")
    home.exo("place", "smollm2", "--dry-run").ok()
    home.exo("place", "two").failed(ExitCode.BAD_DATA, "servers.toml: servers.two")
    assert stream_count(home, "one", 2)[0] == count_to(2)


@pytest.mark.parametrize("victim", ["server", "worker", "runner"])
def test_answer_continues_after_a_kill(home, victim):
    declare(home, one={"command": stand_in_command(home, "pace=0.05")})
    victims = {
        "server": lambda: find_stand_ins(home)[0],
        "worker": lambda: find_stand_ins(home)[1],
        "runner": home.runner_processes,
    }
    text, item = stream_count(home, "one", 99, kill_once(victims[victim]), sampling={"max_tokens": 40})
    assert (text, item["finish_reason"]) == (count_to(40), "length")
    assert (item["usage"]["prompt_tokens"], item["usage"]["tokens"]) == (3, 40)
    assert wait_until(lambda: home.events("RecoveryDecided"), "a restart")
    assert [len(processes) for processes in find_stand_ins(home)] == [1, 1]


def test_answer_that_no_replica_can_continue_ends_with_an_error_to_retry(home):
    declare(home, one={"command": stand_in_command(home, "plain", "pace=0.05")})
    with pytest.raises(ExoError, match="no replica can continue") as caught:
        stream_count(home, "one", 99, kill_once(lambda: find_stand_ins(home)[0]))
    assert caught.value.exit_code == ExitCode.BAD_STATE  # HTTP 503
    assert stream_count(home, "one", 2)[0] == count_to(2)


def test_native_replica_continues_an_answer(home, script):
    declare(home, one={"command": stand_in_command(home, "plain", "pace=0.05")})
    home.exo("place", "one").ok()

    def add_replica_and_list_server():
        home.exo("place", "one", "--new", "--engine", f"scripted:{script('echo')}").ok()
        return find_stand_ins(home)[0]

    text, item = stream_count(home, "one", 999, kill_once(add_replica_and_list_server))
    [native] = (each for each in home.call("instances")["items"] if each["engine"] != "hosted:one")
    assert text.startswith(count_to(5))
    assert item["instance_id"] == native["instance_id"]
    engines = list_engines(home)
    home.exo("place", "one", "--pin").ok()
    assert list_engines(home) == engines


def test_hosted_replica_never_has_the_options_of_a_native_one(home, script):
    declare(home, one={"command": stand_in_command(home)})
    home.exo("place", "one", "--engine", f"scripted:{script('echo')}", "--context", "512").ok()
    home.exo("place", "one", "--new", "--engine", "hosted").ok()
    home.exo("place", "one", "--context", "1024").ok()
    exported = home.exo("apply", "--export").ok().out
    assert exported.count("context") == 1, exported
    assert "hosted:one" in list_engines(home)


def test_spread_starts_the_server_that_the_other_node_declares(new_home, tmp_path):
    mac, pc = new_home(), new_home()
    declare(mac, here={"command": stand_in_command(mac, "pace=0.02"), "as": "one"})
    declare(pc, there={"command": stand_in_command(pc), "as": "one"})
    mac.start(name="mac")
    pc.start(name="pc", peer=mac)
    mac.exo("place", "one", "--nodes", "mac").ok()
    rows = "Count to 50\n" * 10_000
    job = mac.spawn("batch", "-", "--out", tmp_path / "out.jsonl", "-m", "one", "--spread", stdin=rows)
    wait_until(lambda: list_engines(mac) == ["hosted:here", "hosted:there"], "a replica on each node", 120)
    job.process.send_signal(signal.SIGINT)
    job.wait()


def test_race_keeps_the_faster_server_for_later_requests(home):
    slow = {"command": stand_in_command(home, "pace=0.03"), "as": "one"}
    declare(home, slow=slow, fast={"command": stand_in_command(home), "as": "one"})
    home.exo("place", "one").ok()
    rows = home.exo("bench", "one", "--runs", 1, "--output-tokens", 8, "-o", "json").ok().items
    assert [(row["test"], row["output_tokens"]) for row in rows][:2] == [("prefill", 1), ("decode", 8)]
    rows = home.exo("bench", "one", "--tune", "--output-tokens", 12, "-o", "json", seconds=300).ok().items
    [chosen] = (row for row in rows if row["is_chosen"])
    assert chosen["options"] == "--engine hosted:fast"
    assert [item["instance_id"] for item in home.call("instances")["items"]] == [chosen["instance_id"]]
    for command in (("stop", "one"), ("delete", "one", "--yes")):
        home.exo(*command).ok()
        stream_count(home, "one", 1)
        assert list_engines(home) == ["hosted:fast"]
    home.exo("replay", "--check").ok()


def kill_repeatedly(home, n_kills, seed):
    """Kill a part of a serving node, and check that its stream ends and that only one server is left."""
    generator = random.Random(seed)
    victims = {
        "server": lambda: find_stand_ins(home)[0],
        "worker": lambda: find_stand_ins(home)[1],
        "runner": home.runner_processes,
        "node": lambda: [psutil.Process(home.pid)],
    }
    home.start()
    declare(home, one={"command": stand_in_command(home, "pace=0.02")})
    names = [*victims] * (n_kills // len(victims))
    generator.shuffle(names)
    for name in names:
        stream_count(home, "one", 1)
        before = [*home.children()]
        assert len(filter_by_argument(before, "exo_cli.engine.system.server_keeper")) == 1
        with suppress(ExoError):
            assert stream_count(home, "one", 30, kill_once(victims[name]))[0] == count_to(30)
            assert name != "node"
        wait_until(lambda before=before: not any(map(is_alive, before)), f"the processes after a kill of the {name}")
        if name == "node":
            home.node.process.wait()
            home.start()
        home.exo("delete", "one", "--yes").ok()
        assert (find_stand_ins(home), home.runners()) == (([], []), [])
    home.exo("replay", "--check").ok()


def test_next_node_lets_the_keeper_finish(new_home):
    home = new_home()
    home.start()
    declare(home, one={"command": stand_in_command(home), "stop": "sleep 5"})
    stream_count(home, "one", 1)
    processes = home.kill()
    home.start()
    assert not any(map(is_alive, processes))


def test_kills_leave_nothing(new_home):
    kill_repeatedly(new_home(), 4, seed=0)


@pytest.mark.slow
def test_hundred_kills_leave_nothing(new_home):
    kill_repeatedly(new_home(), 100, seed=1)


@pytest.mark.slow
def test_two_agents_on_two_nodes_survive_ten_kills(new_home):
    """No step fails, even without the retries that coding agents make."""
    homes = mac, pc = new_home(), new_home()
    for home in homes:
        declare(home, one={"command": stand_in_command(home, "pace=0.02"), "parallel": 1})
    mac.start(name="mac")
    pc.start(name="pc", peer=mac)
    for name in ("mac", "pc"):
        mac.exo("place", "one", "--new", "--engine", "hosted", "--nodes", name).ok()
    n_kills = 0

    def run_agent(number):
        messages, instance_ids = [say("system", f"You are agent {'ab'[number]}.")], set()
        while n_kills < 10:
            messages = [*messages[:1], *messages[1:][-20:], say("user", "Count to 50")]
            answer = chat(mac, "one", {"messages": messages, "sampling": {"max_tokens": 60}, "place": True})
            assert answer.text == count_to(50)
            messages.append(say("assistant", answer.text))
            instance_ids.add(answer.item["instance_id"])
        return instance_ids

    with ThreadPoolExecutor() as pool:
        agents = [pool.submit(run_agent, number) for number in range(2)]
        try:
            while n_kills < 10 and not any(agent.done() for agent in agents):
                home = homes[n_kills % 2]
                wait_until(lambda: [each["status"] for each in mac.call("instances")["items"]] == ["ready"] * 2, "both")
                n_tasks = len(mac.events("TaskCreated"))
                wait_until(lambda n_tasks=n_tasks: len(mac.events("TaskCreated")) > n_tasks + 6, "some steps")
                [victim] = [*find_stand_ins(home), home.runner_processes()][n_kills % 3]
                victim.kill()
                wait_until(
                    lambda: any(each["status"] != "ready" for each in mac.call("instances")["items"]), "the loss"
                )
                n_kills += 1
        finally:
            n_kills = 10
        assert len(set().union(*(agent.result() for agent in agents))) == 2
    mac.exo("replay", "--check").ok()
