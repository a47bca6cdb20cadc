"""Draining and uncordoning nodes while chats are running."""

import signal

import pytest

from tests.e2e.cluster import UNLIMITED_TOKENS, wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def nodes(new_home, script):
    """Two nodes whose models generate tokens slowly and indefinitely."""
    homes = [new_home(), new_home()]
    engine = script("rate 50", 'repeat forever token "w{n} "')
    homes[0].start(engine=engine, name="desk")
    homes[1].start(engine=engine, name="laptop", peer=homes[0])
    return homes


@pytest.fixture(autouse=True)
def _reset_cluster(nodes):
    """Uncordon all nodes and delete all instances after each test."""
    yield
    for home in nodes:
        home.call("uncordon", node_id=home.show()["node_id"])
    nodes[0].clear()


def get_cordon_state(home, name):
    return next(item["cordon"] for item in home.nodes() if item["name"] == name)


def test_drain_migrates_instance_without_interrupting_chat(nodes):
    desk, laptop = nodes
    instance_id = desk.exo("place", "m", "--nodes", "laptop").ok().out.strip()
    chat = laptop.spawn("chat", "hello", "--max-tokens", 200)
    chat.wait_for_output("w3 ")
    result = desk.exo("node", "drain", "laptop")
    assert result.ok().out.startswith("drained n-"), result
    assert chat.wait().ok().out.split() == [f"w{number}" for number in range(200)]
    (instance,) = desk.call("instances")["items"]
    assert instance["instance_id"] != instance_id
    assert instance["nodes"] == [desk.show()["node_id"]]
    assert laptop.runner_processes() == []
    assert get_cordon_state(desk, "laptop") == "drained"
    assert "alive,drained" in desk.exo("node", "list").ok().out
    desk.exo("node", "drain", "laptop").ok()
    desk.exo("place", "m", "--new", "--nodes", "laptop").failed(9, "is cordoned", "exo node uncordon")
    laptop.stop()
    laptop.start(name="laptop", peer=desk)
    assert get_cordon_state(laptop, "laptop") == "drained", "the cordon survives a restart"
    assert desk.exo("node", "uncordon", "laptop").ok().out.startswith("uncordoned n-")
    desk.exo("place", "m", "--new", "--nodes", "laptop").ok()


def test_interrupted_drain_leaves_node_cordoned(nodes):
    desk, laptop = nodes
    desk.exo("place", "m", "--nodes", "laptop").ok()
    chat = laptop.spawn("chat", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w3 ")
    drain = desk.spawn("node", "drain", "laptop")
    wait_until(lambda: get_cordon_state(desk, "laptop"), "a cordon")
    wait_until(lambda: "is cordoned" in drain.err, "the cordon message")
    drain.process.send_signal(signal.SIGINT)
    result = drain.wait()
    assert result.code == -signal.SIGINT, result
    assert "stays cordoned" in result.err
    assert get_cordon_state(desk, "laptop") == "draining"
    desk.exo("node", "drain", "laptop", "--timeout", 0.5).failed(6, "is cordoned but not drained", "m", "--force")
    desk.exo("node", "drain", "laptop", "--timeout", 0, "--force").ok()
    assert laptop.runner_processes() == []
    chat.wait_for_output(f"w{len(chat.out.split()) + 20} ")
    chat.process.terminate()


def test_drain_without_spare_capacity_keeps_instance_running(nodes):
    desk, laptop = nodes
    instance_id = desk.exo("place", "m", "--nodes", "laptop").ok().out.strip()
    desk.exo("node", "drain", "desk").ok()
    desk.exo("node", "drain", "laptop").failed(9, instance_id, "no capacity", "exo node uncordon")
    assert laptop.exo("chat", "hello", "--max-tokens", 2).ok().out == "w0 w1 \n"
    desk.exo("node", "drain", "unknown").failed(3, "node 'unknown' not found")


def test_blocked_drain_offers_an_uncordon_and_a_forced_one_names_its_deletion(nodes):
    desk, _ = nodes
    instance_id = desk.exo("place", "m", "--nodes", "laptop").ok().out.strip()
    desk.exo("node", "drain", "desk").ok()
    assert desk.exo("node", "drain", "laptop").failed(9).err.split("hint: ")[1] == "exo node uncordon desk\n"
    messages = desk.exo("node", "drain", "laptop", "--force", "--timeout", 0.5).ok().err
    assert (f"the drain deleted m ({instance_id})" in messages, "cannot migrate" in messages) == (True, False)
    assert "exo node drain laptop --force deleted it" in desk.exo("replay", "--why", instance_id).out
