"""A node starts from a 0.4.0 home with its remembered options, and keeps its reservations, timings and last chat."""

import json
import shutil
from contextlib import closing

import pytest

from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.home.remembered_options import read_options, to_arguments
from tests.compat.fixtures import (
    V0_3,
    V0_4,
    assert_same_logprobs,
    read_fixture,
    run_chat_session,
    run_exo_json,
    top_logprobs,
)
from tests.e2e.cluster import Home, wait_until

IDS = read_fixture("home.json", V0_4)


def released_events(event_type):
    [segment] = (V0_4 / "home" / "data" / "log").iterdir()
    events = [json.loads(line).get("event", {}) for line in segment.read_bytes().splitlines()]
    return [event for event in events if event.get("type") == event_type]


def released_shards(instance_id):
    instances = {event["instance"]["instance_id"]: event["instance"] for event in released_events("InstanceCreated")}
    return instances[instance_id]["shards"]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    root = tmp_path_factory.mktemp("compat")
    shutil.copytree(V0_4 / "home", root / "home")
    shutil.copytree(V0_3 / "home" / "models" / "org--wide", root / "home" / "models" / "org--wide")
    with closing(Home(root / "home", root / "scratch")) as restored:
        restored.environment |= {"EXO_OFFLINE": "1", "EXO_MODELS_READ_ONLY_DIRS": ""}
        # `Home.start` passes --listen, and any option would replace the remembered ones.
        restored.node = restored.spawn("node", "start", EXO_NODE_START_LISTEN=restored.address)
        wait_until(lambda: (restored.show() or {}).get("master_address"), "a master")
        yield restored


def test_log_ends_with_devices_and_a_condition():
    state = run_exo_json("replay", V0_4 / "home")["item"]["state"]
    devices = state["nodes"][IDS["peer_id"]]["facts"]["devices"]
    assert [device["max_memory_bytes"] for device in devices] == [6_000_000, 5_000_000]
    [shard], [released] = state["instances"][IDS["gpu_id"]]["shards"], released_shards(IDS["gpu_id"])
    assert (shard["devices"], shard["offload"]) == (released["devices"], released["offload"])
    [condition] = state["conditions"]
    assert (condition["kind"], condition["subject"]) == ("runner_stalled", f"{IDS['gpu_id']}-0")


def test_remembered_devices():
    arguments = to_arguments(read_options(find_paths({"EXO_HOME": str(V0_4 / "peer-home")})))
    assert {"--device=Vulkan0=6MB", "--device=Vulkan1=5MB", "--trust-local-users", "--no-vote"} <= set(arguments)


@pytest.mark.long
def test_node_starts_with_its_remembered_options(home):
    node = home.show()
    assert (node["node_id"], node["name"]) == (IDS["node_id"], "alpha")
    assert {"--no-beacon", "--interface=lo", "--no-share", "--threads=1"} <= set(node["options"].split())


@pytest.mark.long
@pytest.mark.cpu_path
def test_rescheduled_instance_keeps_its_reservation_and_answer(home):
    home.wait_for(IDS["instance_id"], "ready")
    [instance] = [item for item in home.call("instances")["items"] if item["instance_id"] == IDS["instance_id"]]
    [shard] = released_shards(IDS["instance_id"])
    assert (instance["placement_id"], instance["reserved_bytes"]) == (IDS["placement_id"], shard["memory_bytes"])
    assert_same_logprobs(top_logprobs(home, "org/wide", "hello")[0], read_fixture("logprobs.json", V0_4)["org/wide"])


@pytest.mark.long
def test_finished_requests_keep_their_timings(home):
    tasks = {task["task_id"]: task for task in home.exo("tasks", "--finished", "-o", "json").ok().items}
    timings = {event["task_id"]: event["timing"] for event in released_events("TaskStatusUpdated")}
    assert timings
    for task_id, timing in timings.items():
        assert {key: tasks[task_id][key] for key in timing} == timing


@pytest.mark.long
def test_last_chat_continues(home, tmp_path):
    run_chat_session(home, f"/save {tmp_path / 'chat.json'}", "--continue")
    released = read_fixture("home/state/last-chat.json", V0_4)
    assert json.loads((tmp_path / "chat.json").read_text()) == released["messages"]
