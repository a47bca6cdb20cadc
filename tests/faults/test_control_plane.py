"""Real nodes that are frozen, killed or lose their log, runners that keep crashing, and commands that race."""

import random
import shutil
import signal
import time
from collections import Counter

import pytest

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.replay import replay
from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, wait_until
from tests.support.tiers import sample

pytestmark = pytest.mark.slow
MAX_RECORDS_PER_CRASH = 17


@pytest.fixture
def start_cluster(new_home, script):
    """Return a function that starts `count` nodes and waits for the cluster to form. The master comes first."""
    engine, homes = script("rate 50", 'repeat forever token "w{n} "'), []

    def start(count):
        for number in range(count):
            home = new_home()
            home.start(engine=engine, name=f"n{number}", peer=homes[0] if homes else None)
            homes.append(home)
        master = wait_for_master(homes)
        return [master, *(home for home in homes if home is not master)]

    yield start
    for home in homes:
        home.close()


def get_status(home):
    return home.call("status")["item"]


def wait_for_master(homes):
    """Wait until all nodes agree on the master, membership and voter count. Return the master's home."""
    n_voters = 3 if len(homes) >= 3 else 1

    def find_master():
        statuses = [get_status(home) for home in homes]
        if len({view["master"] for view in statuses}) > 1 or any(len(view["voters"]) != n_voters for view in statuses):
            return None
        if any(len(home.nodes()) != len(homes) for home in homes):
            return None
        return next((home for home in homes if home.show()["node_id"] == statuses[0]["master"]), None)

    return wait_until(find_master, "agreement on a master")


def test_frozen_node_rejoins_without_the_instance_that_was_deleted_meanwhile(start_cluster):
    master, frozen, other = homes = start_cluster(3)
    node_id = frozen.show()["node_id"]
    instance_id = master.exo("place", "m", "--nodes", node_id).ok().out.strip()
    [runner] = frozen.runner_processes()
    frozen.node.process.send_signal(signal.SIGSTOP)
    try:
        other.call("delete", instance_id=instance_id)
        wait_until(lambda: not master.runners() and not other.runners(), "the removal of stale runners")
        wait_until(lambda: len(master.nodes()) == 2, "the node timeout")
    finally:
        frozen.node.process.send_signal(signal.SIGCONT)
    wait_until(lambda: not filter_alive([runner]), "the runner to exit")
    assert wait_for_master(homes) is master
    assert [home.runners() for home in homes] == [[], [], []]
    assert [home.call("instances")["items"] for home in homes] == [[], [], []]
    master.exo("place", "m", "--nodes", node_id).ok()


def test_commands_are_deduplicated_by_id(start_cluster):
    homes = start_cluster(2)
    params = {"model": "m", "new": True, "command_id": "x-once"}
    placed = {home.call("place", **params)["item"]["instance_id"] for home in (*homes, homes[0])}
    assert len(placed) == 1
    assert {item["instance_id"] for item in homes[0].call("instances")["items"]} == placed


@pytest.mark.parametrize("damage", sample(["empty", "torn"], "empty", rest=pytest.mark.explore))
def test_master_with_damaged_log_rejoins_after_single_election(start_cluster, damage):
    master, other, _ = homes = start_cluster(3)
    old_term = get_status(other)["term"]
    master.kill()
    if damage == "empty":
        shutil.rmtree(master.paths.log)
    else:
        newest = max(master.paths.log.glob("*.log"))
        newest.write_bytes(newest.read_bytes()[:-7])
    wait_until(lambda: get_status(other)["term"] > old_term, "an election")
    master.start(peer=other)
    wait_for_master(homes)
    time.sleep(5)  # Allow time for a spurious second election.
    terms = [record["term"] for record in other.records() if record["event"]["type"] == "TermStarted"]
    assert len([term for term in terms if term > old_term]) == 1, terms


def test_five_crashes_fail_an_instance_until_it_is_restarted(start_cluster):
    [home] = start_cluster(1)
    instance_id = home.exo("place", "m").ok().out.strip()
    n_records = len(home.records())

    def crash_during_a_chat():
        chat = home.spawn("chat", "count", *UNLIMITED_TOKENS)
        chat.wait_for_output("w3 ")
        [runner] = home.runner_processes()
        runner.kill()
        return chat

    for _ in range(4):
        chat = crash_during_a_chat()
        wait_until(lambda chat=chat: "waiting for" in chat.err, "the interruption")
        chat.wait_for_output(f"w{len(chat.out.split()) + 3} ")
        chat.process.terminate()
        chat.wait()
    crash_during_a_chat().wait().failed(7, "SIGKILL")
    wait_until(lambda: get_status(home)["instance_states"] == {"failed": 1}, "the instance to fail")
    assert home.runner_processes() == []
    assert len(home.records()) - n_records <= 5 * MAX_RECORDS_PER_CRASH

    home.call("restart", instance_id=instance_id)
    wait_until(lambda: get_status(home)["instance_states"] == {"ready": 1}, "the restart")
    assert home.exo("chat", "again", "--max-tokens", 2).ok().out == "w0 w1 \n"
    node = home.call("node")
    [runner] = home.kill()
    wait_until(lambda: not filter_alive([runner]), "the runner to exit with its node")
    assert replay(str(home.paths.log), at=node["revision"])["item"]["state_hash"] == node["item"]["state_hash"]


@pytest.mark.explore
@pytest.mark.timeout(900)
def test_chats_racing_keep_alive_expiry_are_not_interrupted(start_cluster):
    """The model runs on a follower, so the master may unload it before learning of a new chat."""
    _, follower = start_cluster(2)
    request = {"model": "m", "messages": [{"role": "user", "content": "hello"}], "sampling": {"max_tokens": 1}}
    rng, outcomes = random.Random(5), Counter()
    for _ in range(60):
        follower.exo("place", "m", "--nodes", follower.show()["node_id"], "--keep-alive", "1s").ok()
        follower.call("chat", **request)
        time.sleep(rng.uniform(0.95, 1.25))
        try:
            outcomes[follower.call("chat", **request)["item"]["finish_reason"]] += 1
        except ExoError as error:
            outcomes[error.code] += 1
    assert outcomes.keys() == {"length", "no_instance"}, "a chat must complete or fail with the retryable no_instance"
