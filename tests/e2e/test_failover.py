"""Master failover does not interrupt runners or chats."""

import signal

import pytest

from tests.e2e.cluster import FOR_EVER, alive, wait_until

pytestmark = pytest.mark.long
TAKEN_OVER_SECONDS = 15.0


@pytest.fixture
def nodes(new_home, script):
    """Factory that starts `count` nodes and waits for the voter set to converge."""
    engine = script("rate 50", 'repeat forever token "w{n} "')

    def start(count):
        homes = [new_home() for _ in range(count)]
        for number, home in enumerate(homes):
            home.start(engine=engine, name=f"n{number}", **({"peer": homes[0]} if number else {}))
        voters = 3 if count >= 3 else 1
        wait_until(lambda: all(len(cluster(home)["voters"]) == voters for home in homes), "voters", 20)
        wait_until(lambda: all(len(home.nodes()) == count for home in homes), "nodes", 20)
        return homes

    return start


def cluster(home):
    return home.call("status")["item"]


def follow_one(homes, besides=()):
    """Return the master that all `homes` follow, or None if they disagree or the master is in `exclude`."""
    masters = {cluster(home)["master"] for home in homes}
    matches = [home for home in homes if home.show()["node_id"] in masters and home not in besides]
    return matches[0] if len(masters) == 1 and matches else None


def instances(home):
    return {item["instance_id"] for item in home.call("instances")["items"]}


def words(chat):
    return chat.out.split()


def test_master_election_does_not_interrupt_chat(nodes):
    homes = nodes(3)
    instance_id = homes[0].exo("place", "m", "--nodes", homes[2].show()["node_id"]).ok().out.strip()
    (runner,) = homes[2].runner_processes()
    chat = homes[2].begin("chat", "hello", *FOR_EVER)
    chat.wait_says("w3 ")
    homes[0].kill()
    master = wait_until(lambda: follow_one(homes[1:]), "another master")
    instance = master.exo("place", "other", "--new", "-o", "json").ok().item
    assert instance["status"] == "ready", "placement avoids the dead node"
    token_count = len(words(chat))
    wait_until(lambda: len(words(chat)) > token_count + 5, "more tokens")
    assert words(chat)[:-1] == [f"w{number}" for number in range(len(words(chat)) - 1)]
    assert alive([runner]) == [runner]
    homes[0].start(name="n0")
    assert wait_until(lambda: follow_one(homes), "agreement on the master") is master
    states = {item["instance_id"]: item["status"] for item in homes[0].call("instances")["items"]}
    assert states[instance_id] == "ready"
    chat.process.send_signal(signal.SIGINT)
    chat.wait()


def test_survivor_of_two_nodes_becomes_master(nodes):
    first, second = nodes(2)
    second.exo("place", "m", "--nodes", second.show()["node_id"]).ok()
    first.kill()
    assert second.exo("chat", "hello", "--max-tokens", 2).ok().out == "w0 w1 \n", "chats need no master"
    wait_until(lambda: follow_one([second]), "failover", TAKEN_OVER_SECONDS)
    assert second.exo("place", "other").ok().out.startswith("i-")
    first.start(name="n0")
    assert wait_until(lambda: follow_one([first, second]), "agreement on the master") is second


def test_minority_takes_over_and_state_converges_when_majority_resumes(nodes):
    homes = nodes(3)
    for home in homes[:2]:
        home.node.process.send_signal(signal.SIGSTOP)
    try:
        survivor = homes[2]
        wait_until(lambda: follow_one([survivor]), "failover", TAKEN_OVER_SECONDS)
        instance_id = survivor.exo("place", "alone").ok().out.strip()
    finally:
        for home in homes[:2]:
            home.node.process.send_signal(signal.SIGCONT)
    wait_until(lambda: follow_one(homes), "one master", 30)
    wait_until(lambda: len({frozenset(instances(home)) for home in homes}) == 1, "the instance lists to converge")
    if instance_id not in instances(survivor):
        assert instance_id in survivor.node.err, "a lost acknowledged write is reported"
