"""Master failover does not interrupt runners or chats."""

import signal

import pytest

from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, wait_until

pytestmark = pytest.mark.long


@pytest.fixture
def start_cluster(new_home, script):
    """Factory that starts `count` nodes and waits for the voter set to converge."""
    engine = script("rate 50", 'repeat forever token "w{n} "')

    def start(count):
        homes = [new_home() for _ in range(count)]
        for number, home in enumerate(homes):
            home.start(engine=engine, name=f"n{number}", **({"peer": homes[0]} if number else {}))
        voters = 3 if count >= 3 else 1
        wait_until(lambda: all(len(get_status(home)["voters"]) == voters for home in homes), "voters")
        wait_until(lambda: all(len(home.nodes()) == count for home in homes), "nodes")
        return homes

    return start


def get_status(home):
    return home.call("status")["item"]


def find_agreed_master(homes, exclude=()):
    """Return the master that all `homes` follow, or None if they disagree or the master is in `exclude`."""
    masters = {get_status(home)["master"] for home in homes}
    matches = [home for home in homes if home.show()["node_id"] in masters and home not in exclude]
    return matches[0] if len(masters) == 1 and matches else None


def get_placement_ids(home):
    return {item["placement_id"] for item in home.call("instances")["items"]}


def read_tokens(chat):
    return chat.out.split()


def test_master_election_does_not_interrupt_chat(start_cluster):
    homes = start_cluster(3)
    instance_id = homes[0].exo("place", "m", "--nodes", homes[2].show()["node_id"]).ok().out.strip()
    (runner,) = homes[2].runner_processes()
    chat = homes[2].spawn("chat", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w3 ")
    homes[0].kill()
    master = wait_until(lambda: find_agreed_master(homes[1:]), "another master")
    instance = master.exo("place", "other", "--new", "-o", "json").ok().item
    assert instance["status"] == "ready", "placement avoids the dead node"
    token_count = len(read_tokens(chat))
    wait_until(lambda: len(read_tokens(chat)) > token_count + 5, "more tokens")
    assert read_tokens(chat)[:-1] == [f"w{number}" for number in range(len(read_tokens(chat)) - 1)]
    assert filter_alive([runner]) == [runner]
    homes[0].start(name="n0")
    assert wait_until(lambda: find_agreed_master(homes), "agreement on the master") is master
    states = {item["instance_id"]: item["status"] for item in homes[0].call("instances")["items"]}
    assert states[instance_id] == "ready"
    chat.process.send_signal(signal.SIGINT)
    chat.wait()


def test_survivor_of_two_nodes_becomes_master(start_cluster):
    first, second = start_cluster(2)
    second.exo("place", "m", "--nodes", second.show()["node_id"]).ok()
    first.kill()
    assert second.exo("chat", "hello", "--max-tokens", 2).ok().out == "w0 w1 \n", "chats need no master"
    with second.fast_forward():
        wait_until(lambda: find_agreed_master([second]), "failover")
    assert second.exo("place", "other").ok().out.startswith("i-")
    first.start(name="n0")
    assert wait_until(lambda: find_agreed_master([first, second]), "agreement on the master") is second


def test_minority_takes_over_and_state_converges_when_majority_resumes(start_cluster):
    homes = start_cluster(3)
    for home in homes[:2]:
        home.node.process.send_signal(signal.SIGSTOP)
    try:
        survivor = homes[2]
        with survivor.fast_forward():
            wait_until(lambda: find_agreed_master([survivor]), "failover")
        placement_id = survivor.exo("place", "alone").ok().out.strip()
    finally:
        for home in homes[:2]:
            home.node.process.send_signal(signal.SIGCONT)
    wait_until(lambda: find_agreed_master(homes), "one master")
    # If the majority wins, it restores the placement under a new instance ID.
    wait_until(lambda: all(get_placement_ids(home) == {placement_id} for home in homes), "the placement everywhere")
