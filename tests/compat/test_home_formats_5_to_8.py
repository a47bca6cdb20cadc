"""A node starts from a home of 0.4.0 to 0.7.0 with its remembered options, and keeps what that release stored."""

import json
import re
import shutil
from contextlib import closing
from http.client import HTTPConnection

import pytest

from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.home.remembered_options import read_options, to_arguments
from tests.compat.fixtures import (
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_8,
    V0_9,
    assert_keeps_values,
    assert_same_logprobs,
    read_fixture,
    run_chat_session,
    run_exo_json,
    top_logprobs,
)
from tests.e2e.cluster import Home, wait_until
from tests.support.fake_chat_server import serve_chat

ONLY_0_5 = pytest.mark.parametrize("release", [V0_5], ids=lambda path: path.name, indirect=True)
SINCE_0_6 = pytest.mark.parametrize("release", [V0_7, V0_6], ids=lambda path: path.name, indirect=True)


def released_events(release, event_type):
    [segment] = (release / "home" / "data" / "log").iterdir()
    events = [json.loads(line).get("event", {}) for line in segment.read_bytes().splitlines()]
    return [event for event in events if event.get("type") == event_type]


def released_shards(release, instance_id):
    instances = {
        event["instance"]["instance_id"]: event["instance"] for event in released_events(release, "InstanceCreated")
    }
    return instances[instance_id]["shards"]


@pytest.fixture(scope="module", params=[V0_7, V0_6, V0_5, V0_4], ids=lambda path: path.name)
def release(request):
    return request.param


@pytest.fixture(scope="module")
def adopted_server():
    with serve_chat() as server:
        yield server


def relocate(home, release, server_url):
    """Point a copy of the home at this run's port, key file and adopted server, and add its second model."""
    shutil.copytree(V0_5 / "home" / "models" / "org--long", home.path / "models" / "org--long")
    key_file = shutil.copyfile(release / "keys", home.path / "keys")
    for file in (key_file, *home.path.glob("data/secret")):
        file.chmod(0o600)  # Git does not store this mode.
    [server_file] = (home.path / "data" / "servers").iterdir()
    changes = {
        home.path / "data" / "options.json": {"listen": home.address, "api_key_file": str(key_file)},
        server_file: {"url": server_url},
    }
    for file, values in changes.items():
        file.write_text(json.dumps(json.loads(file.read_text()) | values))


@pytest.fixture(scope="module")
def home(tmp_path_factory, release, adopted_server):
    root = tmp_path_factory.mktemp("compat")
    shutil.copytree(release / "home", root / "home")
    shutil.copytree(V0_3 / "home" / "models" / "org--wide", root / "home" / "models" / "org--wide")
    with closing(Home(root / "home", root / "scratch", forks=True)) as restored:
        restored.environment |= {"EXO_OFFLINE": "1", "EXO_MODELS_READ_ONLY_DIRS": ""}
        if release in (V0_6, V0_7):
            relocate(restored, release, adopted_server.url)
        # `Home.start` passes --listen, and any option would replace the remembered ones.
        restored.node = restored.spawn("node", "start", EXO_NODE_START_LISTEN=restored.address)
        wait_until(lambda: (restored.show() or {}).get("master_address"), "a master")
        yield restored


@pytest.mark.long
def test_log_ends_with_devices_and_a_condition():
    ids = read_fixture("home.json", V0_4)
    state = run_exo_json("replay", V0_4 / "home")["item"]["state"]
    devices = state["nodes"][ids["peer_id"]]["facts"]["devices"]
    assert [device["max_memory_bytes"] for device in devices] == [6_000_000, 5_000_000]
    [shard], [released] = state["instances"][ids["gpu_id"]]["shards"], released_shards(V0_4, ids["gpu_id"])
    assert_keeps_values(shard, released)
    [condition] = state["conditions"]
    assert (condition["kind"], condition["subject"]) == ("runner_stalled", f"{ids['gpu_id']}-0")


@pytest.mark.long
def test_log_ends_with_speeds_and_a_memory_limit():
    state = run_exo_json("replay", V0_5 / "home")["item"]["state"]
    [limit], [decision] = state["memory_limits"], released_events(V0_5, "RecoveryDecided")
    assert limit.items() >= decision["limits"][0].items()
    samples = [event["timing"].get("speed", {}) for event in released_events(V0_5, "TaskStatusUpdated")]
    *_, last = (sample for sample in samples if "decode" in sample)
    [speed] = [speed for speed in state["speeds"] if speed["basis"] == last["basis"]]
    assert speed["decode"]["samples"][-1] == last["decode"]


@pytest.mark.parametrize(
    ("released_home", "expected"),
    [
        (V0_4 / "peer-home", {"--device=Vulkan0=6MB", "--device=Vulkan1=5MB", "--trust-local-users", "--no-vote"}),
        (V0_5 / "peer-home", {"--serve=0", "--api-key-file=/tmp/exo-050/keys"}),
        (V0_6 / "peer-home", {"--max-memory=61MB", "--name=beta"}),
        (V0_7 / "home", {"--listen=127.0.0.1:11070", "--serve=0", "--api-key-file=/tmp/exo-070/keys"}),
        (
            V0_7 / "peer-home",
            {"--listen=0.0.0.0:11074", "--serve=http://0.0.0.0:8000", "--api-key-file=/tmp/exo-070/keys"},
        ),
        (V0_7 / "solo-home", {"--serve=http://0.0.0.0:11434", "--api-key-file=/tmp/exo-070/keys", "--keep-alive=10m"}),
        (V0_8 / "home", {"--engine=scripted:ok", "--max-memory=2GB", "--serve=0", "--api-key-file=/tmp/exo-080/keys"}),
        (V0_8 / "solo-home", {"--keep-alive=10m", "--save-prefixes=1MB", "--threads=1", "--no-beacon"}),
        (V0_9 / "gpu-home", {"--device=Vulkan0=12MB", "--threads=1", "--name=pc"}),
        (V0_9 / "solo-home", {"--keep-alive=10m", "--save-prefixes=1MB", "--threads=1", "--no-beacon"}),
    ],
)
def test_remembered_options(released_home, expected):
    arguments = to_arguments(read_options(find_paths({"EXO_HOME": str(released_home)})))
    assert expected <= set(arguments)


@pytest.mark.long
@pytest.mark.sweep(2)
def test_node_starts_with_its_remembered_options(home, release):
    node = home.show()
    assert (node["node_id"], node["name"]) == (read_fixture("home.json", release)["node_id"], "alpha")
    own_option = "--threads=1" if release == V0_4 else "--serve=0"
    assert {"--no-beacon", "--interface=lo", "--no-share", own_option} <= set(node["options"].split())


@pytest.mark.long
@pytest.mark.cpu_path
@pytest.mark.sweep(2)
def test_replaced_instance_keeps_its_reservation_and_answer(home, release):
    ids = read_fixture("home.json", release)
    home.wait_for(ids["instance_id"], "ready")
    [instance] = [item for item in home.call("instances")["items"] if item["instance_id"] == ids["instance_id"]]
    [shard] = released_shards(release, ids["instance_id"])
    assert (instance["placement_id"], instance["reserved_bytes"]) == (ids["placement_id"], shard["memory_bytes"])
    [(model, logprobs)] = read_fixture("logprobs.json", release).items()
    assert_same_logprobs(top_logprobs(home, model, "hello")[0], logprobs)


@pytest.mark.long
@pytest.mark.sweep(2)
def test_finished_requests_keep_their_timings(home, release):
    tasks = {task["task_id"]: task for task in home.exo("tasks", "--finished", "-o", "json").ok().items}
    timings = {event["task_id"]: event["timing"] for event in released_events(release, "TaskStatusUpdated")}
    assert timings
    for task_id, timing in list(timings.items())[-10:]:
        timing.pop("speed", None)  # A sample for the planner, which `exo tasks` does not show.
        assert {key: tasks[task_id][key] for key in timing} == timing


@pytest.mark.long
@pytest.mark.parametrize("release", [V0_6, V0_5, V0_4], ids=lambda path: path.name, indirect=True)
def test_last_chat_continues(home, release, tmp_path):
    (home.path / "state" / "last-question.json").unlink(missing_ok=True)  # It would take precedence.
    shutil.copyfile(release / "home/state/last-chat.json", home.path / "state/last-chat.json")  # Chats move it.
    run_chat_session(home, f"/save {tmp_path / 'chat.json'}", "--continue")
    released = read_fixture("home/state/last-chat.json", release)
    assert json.loads((tmp_path / "chat.json").read_text()) == released["messages"]


@pytest.mark.long
@pytest.mark.parametrize("release", [V0_6, V0_5], ids=lambda path: path.name, indirect=True)
def test_last_question_continues_with_its_settings(home, release):
    file = home.path / "state" / "last-question.json"
    shutil.copyfile(release / "home" / "state" / file.name, file)
    home.exo("chat", "--continue", "--history", "And south?").ok()
    saved = home.exo("history", "show", "-o", "json").ok().item
    released = read_fixture("home/state/last-question.json", release)
    assert (saved["messages"][:-2], saved["settings"]) == (released["messages"], released["settings"])


@pytest.mark.long
@ONLY_0_5
def test_new_placement_gets_the_tuned_options(home):
    [event] = released_events(V0_5, "TuningSaved")
    plan = home.exo("place", "org/long", "--nodes", "alpha", "--new", "--dry-run", "-o", "json").ok().item
    assert plan["tuning_note"]
    assert plan.items() >= event["tuning"]["options"].items()


@pytest.mark.long
@ONLY_0_5
def test_remembered_server_shows_the_tagged_preset(home):
    url = wait_until(lambda: home.show()["server"].get("url"), "the HTTP server")
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        connection.request("POST", "/api/show", '{"model": "mine:v2"}', {"Content-Type": "application/json"})
        modelfile = json.load(connection.getresponse())["modelfile"]
    expected = {"PARAMETER seed 7", "PARAMETER stop END", "MESSAGE assistant pong"}
    assert expected <= set(modelfile.replace('"', "").splitlines())


@pytest.mark.long
@SINCE_0_6
def test_saved_placements_keep_their_options(home, release):
    instances = home.call("instances")
    unloaded = {V0_6: {"one", "org/long"}, V0_7: {"org/long"}}[release]
    assert {item["model"] for item in instances["unloaded"]} == unloaded
    assert [item["model"] for item in instances["items"] if item.get("pin")] == ["org/wide"]
    plan = home.call("place", model="org/long", again=True, dry_run=True)["item"]
    assert (plan["context_tokens"], plan["keep_alive_seconds"]) == (384, 5)


@pytest.mark.long
@SINCE_0_6
def test_adopted_server_gets_its_stored_key(home, release, adopted_server):
    home.wait_for(read_fixture("home.json", release)["adopted_id"], "ready")
    assert home.exo("chat", "-m", "pc/adopted", "Hi").ok().out == "from afar\n"
    assert adopted_server.keys["/v1/chat/completions"] == "Bearer not-a-secret-server"


@pytest.mark.long
@SINCE_0_6
def test_owner_and_guest_keep_their_rights(home, release):
    url = wait_until(lambda: home.show()["server"].get("url"), "the HTTP server")
    for key, statuses in read_fixture("key-statuses.json", release).items():
        for path, status in statuses.items():
            with closing(HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
                connection.request("GET", path, headers={"x-api-key": key})
                assert connection.getresponse().status == status, (key, path)


@pytest.mark.long
@SINCE_0_6
def test_batch_recognizes_the_weights_of_its_results(home, release, tmp_path):
    released = release / "batch" / "weights.jsonl"
    out = shutil.copyfile(released, tmp_path / released.name)
    options = "-m", "org/wide", "--max-tokens", 2, "--temperature", 0
    result = home.exo("batch", release / "batch" / "questions.txt", *options, "--out", out).ok()
    assert "4 of 4 rows are already done" in result.err
    assert out.read_bytes() == released.read_bytes()


@pytest.mark.long
@SINCE_0_6
def test_printed_placement_file_changes_nothing(home, release):
    def list_placements():
        reply = home.call("instances")
        return [[(item["instance_id"], item.get("pin")) for item in reply[key]] for key in ("items", "unloaded")]

    home.wait_for(read_fixture("home.json", release)["adopted_id"], "ready")
    text, placements = home.exo("apply", "--export").ok().out, list_placements()
    assert ('as = "pc/adopted"' in text, "unloaded = 1" in text, "not-a-secret" in text) == (True, True, False)
    changes = home.exo("apply", "--prune", "-f", "-", "-o", "json", stdin=text).ok().items
    assert {change["action"] for change in changes} == {"unchanged"}
    assert (home.exo("apply", "--export").ok().out, list_placements()) == (text, placements)


@pytest.mark.long
@pytest.mark.parametrize("release", [V0_7], ids=lambda path: path.name, indirect=True)
def test_printed_placement_file_fills_an_empty_cluster(home, adopted_server, tmp_path):
    text = re.sub('url = ".*"', f'url = "{adopted_server.url}"', home.exo("apply", "--export").ok().out)
    shutil.copytree(home.path / "models", tmp_path / "home" / "models")
    with closing(Home(tmp_path / "home", tmp_path / "scratch", forks=True)) as empty:
        empty.environment["EXO_OFFLINE"] = "1"
        empty.start(name="alpha")
        empty.exo("apply", "-f", "-", stdin=text, seconds=120).ok()
        assert empty.exo("apply", "--export").ok().out == text.replace('node = "alpha"\n', "")
