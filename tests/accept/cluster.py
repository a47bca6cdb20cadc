"""Cluster acceptance tests: suspended nodes, damaged logs and idle cost."""

import json
import os
import shutil
import signal
import time

import psutil
import pytest

from exo_cli.engine.core.consensus.master import SETTLE_SECONDS
from tests.e2e.cluster import filter_alive, wait_until
from tests.e2e.log_growth import list_own_records

ASLEEP_SECONDS = 120
IDLE_SECONDS = 600
MAX_IDLE_RECORDS = 12


@pytest.fixture
def engine(script):
    return script("rate 50", 'repeat forever token "w{n} "')


@pytest.fixture
def start_cluster(new_home, engine):
    """Return a function that starts `count` nodes and waits for the cluster to form."""

    def start(count):
        homes = [new_home() for _ in range(count)]
        for number, home in enumerate(homes):
            home.start(engine=engine, name=f"n{number}", **({"peer": homes[0]} if number else {}))
        wait_for_master(homes)
        return homes

    return start


def get_status(home):
    return home.call("status")["item"]


def wait_for_master(homes, seconds=30.0):
    """Wait until all nodes agree on the master, membership and voter count. Return the master's home."""
    n_voters = 3 if len(homes) >= 3 else 1

    def find_master():
        statuses = [get_status(home) for home in homes]
        if len({view["master"] for view in statuses}) > 1 or any(len(view["voters"]) != n_voters for view in statuses):
            return None
        if any(len(home.nodes()) != len(homes) for home in homes):
            return None
        return next((home for home in homes if home.show()["node_id"] == statuses[0]["master"]), None)

    return wait_until(find_master, "agreement on a master", seconds)


@pytest.mark.release_only
def test_node_rejoins_after_two_minute_suspension(start_cluster):
    homes = start_cluster(2)
    master = wait_for_master(homes)
    (asleep,) = (home for home in homes if home is not master)
    node_id = asleep.show()["node_id"]
    os.kill(asleep.pid, signal.SIGSTOP)
    try:
        wait_until(lambda: len(master.nodes()) == 1, "the node timeout", 30)
        time.sleep(ASLEEP_SECONDS)
    finally:
        os.kill(asleep.pid, signal.SIGCONT)
    assert wait_for_master(homes) is master
    master.exo("place", "m", "--nodes", node_id).ok()


@pytest.mark.release_only
def test_repeatedly_killed_node_is_listed_once(start_cluster):
    homes = start_cluster(2)
    master = wait_for_master(homes)
    (other,) = (home for home in homes if home is not master)
    node_id = other.show()["node_id"]
    for _ in range(5):
        other.kill()
        other.start(peer=master)
        assert [item["node_id"] for item in master.nodes()].count(node_id) == 1
    wait_for_master(homes)
    assert len(master.nodes()) == 2


def test_instance_deleted_while_node_is_frozen_stays_deleted(start_cluster):
    homes = start_cluster(3)
    master = wait_for_master(homes)
    frozen, other = (home for home in homes if home is not master)
    instance_id = master.exo("place", "m", "--nodes", frozen.show()["node_id"]).ok().out.strip()
    (runner,) = frozen.runner_processes()
    os.kill(frozen.pid, signal.SIGSTOP)
    try:
        other.call("delete", instance_id=instance_id)
        wait_until(lambda: not master.runners() and not other.runners(), "removal of stale runners", SETTLE_SECONDS + 5)
    finally:
        os.kill(frozen.pid, signal.SIGCONT)
    wait_until(lambda: not filter_alive([runner]), "runner exit", 20)
    wait_for_master(homes)
    assert [home.runners() for home in homes] == [[], [], []]
    assert instance_id not in {item["instance_id"] for home in homes for item in home.call("instances")["items"]}


def test_commands_are_deduplicated_by_id(start_cluster):
    homes = start_cluster(2)
    params = {"model": "m", "new": True, "command_id": "x-once"}
    placed = {str(home.call("place", **params)["item"]["instance_id"]) for home in (*homes, homes[0])}
    assert len(placed) == 1
    assert {item["instance_id"] for item in homes[0].call("instances")["items"]} == placed


@pytest.mark.release_only
def test_idle_cluster_uses_little_log_space(start_cluster, record_metric):
    """CPU time depends on the machine, so `python -m bench idle --baseline EXO` judges it."""
    homes = start_cluster(3)
    time.sleep(15)  # let startup reports finish
    processes = [psutil.Process(home.pid) for home in homes]
    before = [
        (sum(process.cpu_times()[:2]), len(list_own_records(home)))
        for process, home in zip(processes, homes, strict=True)
    ]
    time.sleep(IDLE_SECONDS)
    cpu_usage, counts = [], []
    for process, home, (cpu_seconds, n_records) in zip(processes, homes, before, strict=True):
        cpu_usage.append((sum(process.cpu_times()[:2]) - cpu_seconds) / IDLE_SECONDS)
        counts.append(len(list_own_records(home)) - n_records)
    record_metric("three idle nodes, CPU per node", ", ".join(f"{100 * usage:.2f} %" for usage in cpu_usage), "1 %")
    record_metric(f"records per node in {IDLE_SECONDS} s", ", ".join(map(str, counts)), "a handful")
    assert max(counts) <= MAX_IDLE_RECORDS, list_own_records(homes[0])[-counts[0] :]


@pytest.mark.parametrize("damage", ["empty", "torn"])
def test_master_with_damaged_log_rejoins_after_single_election(start_cluster, damage):
    homes = start_cluster(3)
    master = wait_for_master(homes)
    others = [home for home in homes if home is not master]
    before = get_status(others[0])["term"]
    master.kill()
    newest = max(master.paths.log.glob("*.log"))
    if damage == "empty":
        shutil.rmtree(master.paths.log)
    else:
        newest.write_bytes(newest.read_bytes()[:-7])
    wait_until(lambda: get_status(others[0])["term"] > before, "an election", 15)
    master.start(peer=others[0])
    wait_for_master(homes)
    time.sleep(5)  # allow time for a spurious second election
    terms = [record["term"] for record in others[0].records() if record["event"]["type"] == "TermStarted"]
    assert len([term for term in terms if term > before]) == 1, json.dumps(terms)
