"""A two-node cluster: shared state, request forwarding, and recovery of either node."""

import pytest

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.images import MAX_IMAGE_CHARS
from exo_cli.engine.dataplane.streams import READER_TIMEOUT_SECONDS
from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, give_user_key, wait_until

CANCEL_SECONDS = READER_TIMEOUT_SECONDS - 2
"""A lost cancellation takes longer: the stream then ends only because nobody reads it."""


@pytest.fixture(scope="module")
def pair(new_home, script):
    """A master and a follower."""
    first, second = new_home(), new_home()
    engine = script("rate 200", 'repeat forever token "w{n} "')
    first.start(engine=engine, name="first")
    second.start(engine=engine, name="second", peer=first)
    wait_until(lambda: is_converged(first, second), "two connected nodes")
    return first, second


def is_converged(*homes):
    """Return whether all nodes see the full membership and the same master."""
    node_lists = [home.nodes() for home in homes]
    masters = {item["node_id"] for items in node_lists for item in items if item["master"]}
    return all(len(items) == len(homes) for items in node_lists) and len(masters) == 1


@pytest.fixture(autouse=True)
def _delete_instances(pair):
    yield
    if pair[0].show() is not None:
        pair[0].clear()
    wait_until(lambda: [home.runners() for home in pair if home.show()] in ([[]], [[], []]), "no runners anywhere")


def get_node_ids(pair):
    return [home.show()["node_id"] for home in pair]


def test_nodes_agree_on_membership_and_master(pair):
    node_lists = [home.exo("node", "list", "-o", "json").ok().items for home in pair]
    first_id, second_id = get_node_ids(pair)
    for items in node_lists:
        assert {item["node_id"]: (item["name"], item["master"]) for item in items} == {
            first_id: ("first", True),
            second_id: ("second", False),
        }
    assert [item["voter"] for item in node_lists[0]].count(True) == 1


def test_sharded_model_serves_chats_from_either_node(pair):
    first, second = pair
    instance = second.exo("place", "wide", "--min-nodes", 2, "--strategy", "pipeline", "-o", "json").ok().item
    assert instance["status"] == "ready"
    runners = [home.exo("runners", "-o", "json").ok().items for home in pair]
    assert runners[0][0]["since"] == runners[1][0]["since"]
    assert [item["memory"]["cache_bytes"] for item in first.call("runners", remote_memory=True)["items"]] == [0, 0]
    ranks = {item["rank"]: (item["node_id"], item["layers"], item["world_size"]) for item in runners[1]}
    assert {node for node, _, _ in ranks.values()} == set(get_node_ids(pair))
    assert [layers for _, layers, _ in (ranks[0], ranks[1])] == [[0, 2], [2, 4]]
    assert {size for _, _, size in ranks.values()} == {2}
    for home in pair:
        assert home.exo("chat", "hello", "--max-tokens", 3).ok().out == "w0 w1 w2 \n"
    # Both ranks must have closed their streams.
    for home in pair:
        home.wait_idle()
    processes = first.runner_processes() + second.runner_processes()
    assert len(processes) == 2
    first.exo("delete", instance["instance_id"]).ok()
    assert filter_alive(processes) == []
    for home in pair:
        wait_until(lambda home=home: home.runners() == [], "the runners to be removed")


@pytest.mark.long
def test_instance_can_be_used_and_deleted_from_other_node(pair):
    for local, remote in (pair, pair[::-1]):
        instance = local.exo("place", "m", "--nodes", remote.show()["node_id"]).ok().out.strip()
        assert [len(home.runner_processes()) for home in (local, remote)] == [0, 1]
        assert local.exo("chat", "hello", "--max-tokens", 3).ok().out == "w0 w1 w2 \n"
        chat = local.spawn("chat", "hello", *UNLIMITED_TOKENS)
        chat.wait_for_output("w5 ")
        local.call("delete", instance_id=instance)
        assert chat.wait().failed(7, "was deleted").out.startswith("w0 w1 ")
        wait_until(lambda remote=remote: not remote.runner_processes(), "the runner to exit")


@pytest.mark.long
def test_sharded_instance_streams_images_through_either_node(pair, script, isolated_home):
    """Uses TCP endpoints and the maximum image size."""
    give_user_key(isolated_home)
    image = "A" * MAX_IMAGE_CHARS
    pair[0].place("painter", script("echo", "image TEFTVA==", "block"), min_nodes=2)
    for home in pair:
        with Client(Endpoint(home.address, "--endpoint")) as client:
            events = list(client.stream("image", prompt="a cat", image=image, n=2))
            assert [event["type"] for event in events] == ["started", "image", "image"]
            assert [event["data"] for event in events[1:]] == [image, "TEFTVA=="]
            stream = client.stream("image", prompt="a cat", n=2)
            assert [next(stream)["type"] for _ in range(2)] == ["started", "image"]
            stream.close()
        home.wait_idle(CANCEL_SECONDS)


@pytest.mark.long
def test_broken_pipe_cancels_chat_on_remote_runner(pair):
    first, second = pair
    first.exo("place", "m", "--nodes", get_node_ids(pair)[1]).ok()
    assert first.shell("exo chat 'count forever' | head -c 20").code == 0
    second.wait_idle(CANCEL_SECONDS)


@pytest.mark.long
def test_task_can_be_listed_and_cancelled_from_other_node(pair):
    first, second = pair
    first.exo("place", "m", "--nodes", get_node_ids(pair)[1]).ok()
    chat = first.spawn("chat", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w5 ")
    for home in pair:
        (task,) = home.exo("tasks", "-o", "json").ok().items
        assert (task["stage"], task["model"], task["node"]) == ("decode", "m", "second")
        assert task["tokens"] > 5
    table = first.exo("tasks").ok().out
    assert "hello" not in table
    assert first.exo("tasks", "show", task["task_id"][:6], "-o", "json").ok().item["tokens_per_second"] > 0
    first.exo("tasks", "cancel", "t-unknown").failed(3, "task 't-unknown' not found")
    assert first.exo("tasks", "cancel", task["task_id"]).ok().out == ""
    chat.wait().failed(7, "cancelled")
    assert second.exo("tasks", "-o", "json").ok().items == []


@pytest.mark.long
def test_killed_follower_times_out_and_rejoins(pair):
    first, second = pair
    ids = get_node_ids(pair)
    local_id = first.place("m", get_default_script(first), nodes=[ids[0]])
    sharded_id = first.exo("place", "wide", "--min-nodes", 2).ok().out.strip()
    chat = first.spawn("chat", "hello", "-m", "wide", *UNLIMITED_TOKENS)
    chat.wait_for_output("w5 ")
    second.spawn("chat", "hello", "-m", "m", *UNLIMITED_TOKENS).wait_for_output("w5 ")
    children = second.kill()
    wait_until(lambda: not filter_alive(children), "child processes to exit")
    with first.fast_forward():
        wait_until(lambda: len(first.nodes()) == 1, "the follower to time out")
    wait_until(
        lambda: {runner["instance_id"] for runner in first.runners() if runner["status"]} == {local_id},
        "instance deletion",
    )
    deletions = [event for event in first.events("InstanceDeleted") if event["instance_id"] == sharded_id]
    assert [event["reason"] for event in deletions] == ["node_lost"]
    wait_until(lambda: "paused for up to" in chat.err, "the chat to pause")
    assert len(first.runner_processes()) == 2
    first.delete(sharded_id)
    assert chat.wait().failed(7, "was deleted").out.startswith("w0 w1 ")
    wait_until(lambda: len(first.runner_processes()) == 1, "the sharded runner to exit")
    first.exo("chat", "-m", "wide", "--no-place", "hi").failed(3)
    # The request forwarded by the dead node is cancelled.
    with first.fast_forward():
        first.wait_idle()
    assert first.exo("chat", "hello", "--max-tokens", 1).ok().out == "w0 \n"

    second.start(name="second", peer=first)
    wait_until(lambda: is_converged(first, second), "two nodes again")
    assert get_node_ids(pair) == ids
    assert second.exo("chat", "hello", "--max-tokens", 1).ok().out == "w0 \n"


def get_default_script(home):
    """Return the path of the engine script that the node was started with."""
    assert home.node is not None
    return home.node.argv[home.node.argv.index("--engine") + 1].removeprefix("scripted:")


@pytest.mark.long
def test_master_restart_restores_instances_without_interrupting_chats(pair, script):
    first, second = pair
    ids = get_node_ids(pair)
    steady = script("rate 40", 'repeat 160 token "w{n} "')
    instance = first.place("m", get_default_script(first), nodes=[ids[0]])
    other = first.place("steady", steady, nodes=[ids[1]])
    wait_until(lambda: len({home.show()["state_hash"] for home in pair}) == 1, "matching state hashes")
    engine = get_default_script(first)
    active_chat = second.spawn("chat", "hello", "-m", "steady")
    active_chat.wait_for_output("w3 ")
    first.kill()
    # Neither running chats nor new chats need a master.
    assert second.exo("chat", "hello", "-m", "steady", "--max-tokens", 2).ok().out == "w0 w1 \n"
    assert active_chat.wait().ok().out == "".join(f"w{n} " for n in range(160)) + "\n"

    first.start(engine=engine, name="first", peer=second)
    wait_until(lambda: is_converged(first, second), "two nodes again")
    assert get_node_ids(pair) == ids
    second.wait_for(instance, "ready")
    assert second.exo("chat", "hello", "-m", "m", "--max-tokens", 1).ok().out == "w0 \n"
    assert {runner["instance_id"] for runner in first.runners()} == {instance, other}
    wait_until(lambda: len({home.show()["state_hash"] for home in pair}) == 1, "matching state hashes")
    # Tasks that ran during the outage are logged afterwards, exactly once.
    task_ids = [event["task_id"] for event in first.events("TaskDeleted")]
    assert len(task_ids) == len(set(task_ids))
    wait_until(lambda: count_logged_tasks(first, other) >= 2, "both tasks in the log")


def count_logged_tasks(home, instance_id):
    """Count an instance's TaskCreated records in a node's log."""
    return sum(event["task"]["instance_id"] == instance_id for event in home.events("TaskCreated"))
