"""A cluster that keeps its word, in the long forms: masters killed again and again, nodes that sleep, a long past."""

import json
import os
import shutil
import signal
import statistics
import time

import psutil
import pytest

import bench.cluster
from exo_cli.engine.core.consensus.master import SETTLE_SECONDS
from tests.e2e.cluster import FOR_EVER, alive, wait_until

ROUNDS = 20
NEW_MASTER_SECONDS = 3.0
FIRST_TOKEN_SECONDS = 0.05
ASLEEP_SECONDS = 120
IDLE_SECONDS = 600
RECORDS_OF_IDLE_NODES = 12


def test_the_bars(hold):
    hold(bench.cluster.run())


@pytest.fixture
def engine(script):
    return script("rate 50", 'repeat forever token "w{n} "')


@pytest.fixture
def nodes(new_home, engine):
    """A function that starts so many nodes, and waits until they have agreed on who votes."""

    def start(how_many):
        homes = [new_home() for _ in range(how_many)]
        for number, home in enumerate(homes):
            home.start(engine=engine, name=f"n{number}", **({"peer": homes[0]} if number else {}))
        settle(homes)
        return homes

    return start


def status(home):
    return home.call("status")["item"]


def settle(homes, seconds=30.0):
    """Until all follow one master, know each other, and so many of them vote; that master's home."""
    votes = 3 if len(homes) >= 3 else 1

    def master():
        seen = [status(home) for home in homes]
        if len({each["master"] for each in seen}) > 1 or any(len(each["voters"]) != votes for each in seen):
            return None
        if any(len(home.nodes()) != len(homes) for home in homes):
            return None
        return next((home for home in homes if home.show()["node_id"] == seen[0]["master"]), None)

    return wait_until(master, "one master for all", seconds)


def words(chat):
    return len(chat.out.split())


def end(chat):
    chat.process.send_signal(signal.SIGINT)
    chat.wait()


def ready_in(home):
    return {item["instance_id"] for item in home.call("instances")["items"] if item["status"] == "ready"}


def places_of_runners(home):
    return sorted((item["runner_id"], item["node_id"], item["status"]) for item in home.runners())


def test_a_master_is_killed_twenty_times(nodes, engine, figure):
    """A chat goes on, the runner that answers it too, and whoever was killed comes back as a follower."""
    homes, taken = nodes(3), []
    for _ in range(ROUNDS):
        master = settle(homes)
        busy, other = (home for home in homes if home is not master)
        instance_id = busy.exo("place", "m", "--new", "--nodes", busy.show()["node_id"]).ok().out.strip()
        runner = busy.runner_processes()[-1]
        chat = busy.begin("chat", "hello", *FOR_EVER)
        chat.wait_says("w3 ")
        gone = master.show()["node_id"]
        master.kill()
        began = time.monotonic()
        wait_until(lambda gone=gone, busy=busy: status(busy)["master"] not in {gone, None, ""}, "another master", 15)
        taken.append(time.monotonic() - began)
        said = words(chat)
        wait_until(lambda chat=chat, said=said: words(chat) > said + 10, "more words")
        assert chat.out.split()[:-1] == [f"w{number}" for number in range(words(chat) - 1)]
        assert alive([runner]) == [runner]
        assert instance_id in ready_in(busy)
        wait_until(lambda busy=busy, other=other: places_of_runners(busy) == places_of_runners(other), "one list")
        end(chat)
        master.start(engine=engine, peer=busy)
        assert settle(homes) is not master
        busy.delete(instance_id)
    worst = sorted(taken)[-2]
    figure("another master after a kill", f"p50 {statistics.median(taken):.2f} s, p95 {worst:.2f} s", "p95 3 s")
    assert worst <= NEW_MASTER_SECONDS


def test_chats_begin_as_soon_without_a_master(nodes, figure):
    first, second = nodes(2)
    instance_id = second.exo("place", "m", "--nodes", second.show()["node_id"]).ok().out.strip()

    def seconds_to_a_word():
        messages = [{"role": "user", "content": "hello"}]
        with second.client() as client:
            began = time.perf_counter()
            asked = client.stream("chat", instance_id=instance_id, messages=messages, sampling={"max_tokens": 1})
            next(event for event in asked if event["type"] == "chunk" and event["text"])
            taken = time.perf_counter() - began
            for _ in asked:
                pass
        return taken

    seconds_to_a_word()
    with_one = statistics.median(seconds_to_a_word() for _ in range(ROUNDS))
    first.kill()
    without = [seconds_to_a_word() for _ in range(ROUNDS)]
    assert status(second)["master"] != second.show()["node_id"], "it has not taken over yet"
    figure("first token without a master", f"{1e3 * (max(without) - with_one):.1f} ms later at worst", "50 ms")
    assert max(without) <= with_one + FIRST_TOKEN_SECONDS


def test_a_node_that_slept_for_two_minutes_is_back_by_itself(nodes):
    homes = nodes(2)
    master = settle(homes)
    (asleep,) = (home for home in homes if home is not master)
    node_id = asleep.show()["node_id"]
    os.kill(asleep.pid, signal.SIGSTOP)
    try:
        wait_until(lambda: len(master.nodes()) == 1, "it is missed", 30)
        time.sleep(ASLEEP_SECONDS)  # this is what is tested
    finally:
        os.kill(asleep.pid, signal.SIGCONT)
    assert settle(homes) is master
    master.exo("place", "m", "--nodes", node_id).ok()


def test_a_node_that_is_killed_five_times_is_known_once(nodes):
    homes = nodes(2)
    master = settle(homes)
    (other,) = (home for home in homes if home is not master)
    node_id = other.show()["node_id"]
    for _ in range(5):
        other.kill()
        other.start(peer=master)
        assert [item["node_id"] for item in master.nodes()].count(node_id) == 1
    settle(homes)
    assert len(master.nodes()) == 2


def test_what_is_deleted_while_its_node_is_frozen_stays_deleted(nodes):
    homes = nodes(3)
    master = settle(homes)
    frozen, other = (home for home in homes if home is not master)
    instance_id = master.exo("place", "m", "--nodes", frozen.show()["node_id"]).ok().out.strip()
    (runner,) = frozen.runner_processes()
    os.kill(frozen.pid, signal.SIGSTOP)
    try:
        other.call("delete", instance_id=instance_id)
        wait_until(lambda: not master.runners() and not other.runners(), "nothing stale anywhere", SETTLE_SECONDS + 5)
    finally:
        os.kill(frozen.pid, signal.SIGCONT)
    wait_until(lambda: not alive([runner]), "the runner is ended", 20)
    settle(homes)
    assert [home.runners() for home in homes] == [[], [], []]
    assert instance_id not in {item["instance_id"] for home in homes for item in home.call("instances")["items"]}


def test_a_wish_with_one_id_is_done_once(nodes):
    homes = nodes(2)
    asked = {"model": "m", "new": True, "command_id": "x-once"}
    placed = {str(home.call("place", **asked)["item"]["instance_id"]) for home in (*homes, homes[0])}
    assert len(placed) == 1
    assert {item["instance_id"] for item in homes[0].call("instances")["items"]} == placed


def test_three_idle_nodes_do_next_to_nothing(nodes, figure):
    homes = nodes(3)
    time.sleep(15)  # what a node tells of itself once it has settled
    processes = [psutil.Process(home.pid) for home in homes]
    before = [(sum(each.cpu_times()[:2]), len(home.records())) for each, home in zip(processes, homes, strict=True)]
    time.sleep(IDLE_SECONDS)
    shares, counts = [], []
    for process, home, (busy, records) in zip(processes, homes, before, strict=True):
        shares.append((sum(process.cpu_times()[:2]) - busy) / IDLE_SECONDS)
        counts.append(len(home.records()) - records)
    figure("three idle nodes, CPU of each", ", ".join(f"{100 * each:.2f} %" for each in shares), "1 %")
    figure(f"records of each in {IDLE_SECONDS} s", ", ".join(map(str, counts)), "a handful")
    assert max(counts) <= RECORDS_OF_IDLE_NODES
    assert max(shares) < 0.01


@pytest.mark.parametrize("damage", ["empty", "torn"])
def test_a_master_whose_log_is_damaged_comes_back_and_one_election_is_held(nodes, damage):
    homes = nodes(3)
    master = settle(homes)
    others = [home for home in homes if home is not master]
    before = status(others[0])["term"]
    master.kill()
    newest = max(master.paths.log.glob("*.log"))
    if damage == "empty":
        shutil.rmtree(master.paths.log)
    else:
        newest.write_bytes(newest.read_bytes()[:-7])
    wait_until(lambda: status(others[0])["term"] > before, "an election", 15)
    master.start(peer=others[0])
    settle(homes)
    time.sleep(5)  # in which nobody stands again
    terms = [record["term"] for record in others[0].records() if record["event"]["type"] == "TermStarted"]
    assert len([term for term in terms if term > before]) == 1, json.dumps(terms)
