"""A node is emptied and taken into use again: models are ready elsewhere first, and open chats go on to their end."""

import signal

import pytest

from tests.e2e.cluster import FOR_EVER, wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def nodes(new_home, script):
    """Two nodes whose placements answer slowly, and for as long as they are let."""
    homes = [new_home(), new_home()]
    engine = script("rate 50", 'repeat forever token "w{n} "')
    homes[0].start(engine=engine, name="desk")
    homes[1].start(engine=engine, name="laptop", peer=homes[0])
    wait_until(lambda: all(len(home.nodes()) == 2 for home in homes), "two nodes")
    return homes


@pytest.fixture(autouse=True)
def _in_use(nodes):
    """Each test begins with an empty cluster whose nodes are all in use."""
    yield
    for home in nodes:
        home.call("uncordon", node_id=home.show()["node_id"])
    nodes[0].clear()


def cordon_of(home, name):
    return next(item["cordon"] for item in home.nodes() if item["name"] == name)


def test_it_moves_away_while_its_chat_goes_on(nodes):
    desk, laptop = nodes
    placed = desk.exo("place", "m", "--nodes", "laptop").ok().out.strip()
    chat = laptop.begin("chat", "hello", "--max-tokens", 200)
    chat.wait_says("w3 ")
    done = desk.exo("node", "drain", "laptop")
    assert done.ok().out.startswith("drained n-"), done
    assert chat.wait().ok().out.split() == [f"w{number}" for number in range(200)]
    (instance,) = desk.call("instances")["items"]
    assert instance["instance_id"] != placed
    assert instance["nodes"] == [desk.show()["node_id"]]
    assert laptop.runner_processes() == []
    assert cordon_of(desk, "laptop") == "drained"
    assert "alive,drained" in desk.exo("node", "list").ok().out
    desk.exo("node", "drain", "laptop").ok()
    desk.exo("place", "m", "--new", "--nodes", "laptop").failed(9, "is cordoned", "exo node uncordon")
    laptop.stop()
    laptop.start(name="laptop", peer=desk)
    assert cordon_of(laptop, "laptop") == "drained", "it is in the log"
    assert desk.exo("node", "uncordon", "laptop").ok().out.startswith("uncordoned n-")
    desk.exo("place", "m", "--new", "--nodes", "laptop").ok()


def test_who_breaks_it_off_leaves_the_node_cordoned(nodes):
    desk, laptop = nodes
    desk.exo("place", "m", "--nodes", "laptop").ok()
    chat = laptop.begin("chat", "hello", *FOR_EVER)
    chat.wait_says("w3 ")
    drain = desk.begin("node", "drain", "laptop")
    wait_until(lambda: cordon_of(desk, "laptop"), "a cordon")
    wait_until(lambda: "is cordoned" in drain.err, "word of it")
    drain.process.send_signal(signal.SIGINT)
    ended = drain.wait()
    assert ended.code == -signal.SIGINT, ended
    assert "stays cordoned" in ended.err
    assert cordon_of(desk, "laptop") == "draining"
    desk.exo("node", "drain", "laptop", "--timeout", 0.5).failed(6, "is cordoned, and not empty yet", "m", "--force")
    desk.exo("node", "drain", "laptop", "--timeout", 0, "--force").ok()
    assert chat.wait().code != 0
    assert laptop.runner_processes() == []


def test_where_there_is_no_other_node_it_stays(nodes):
    desk, laptop = nodes
    placed = desk.exo("place", "m", "--nodes", "laptop").ok().out.strip()
    desk.exo("node", "drain", "desk").ok()
    desk.exo("node", "drain", "laptop").failed(9, placed, "no room", "exo node uncordon")
    assert laptop.exo("chat", "hello", "--max-tokens", 2).ok().out == "w0 w1 \n"
    desk.exo("node", "drain", "nobody").failed(3, "no node")
