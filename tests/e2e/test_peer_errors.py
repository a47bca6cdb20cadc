"""Error reporting for bad peer addresses and for duplicate node IDs from cloned homes."""

import os
import shutil
import signal

import pytest

from tests.e2e.cluster import filter_alive, find_home_processes, wait_until
from tests.support.ports import free_port

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def master(new_home, script):
    home = new_home()
    home.start(engine=script('repeat 3 token "w{n} "'), name="first")
    return home


def clone_home(master, new_home):
    """Create a home with a copy of another node's data directory, including its node ID."""
    clone = new_home()
    shutil.copytree(master.paths.data, clone.paths.data)
    return clone


def test_clone_joining_original_exits_and_both_report_conflict(master, new_home):
    clone = clone_home(master, new_home)
    node = clone.spawn("node", "start", "--listen", clone.address, "--peer", master.address)
    node.wait().failed(11, f"is in use at {master.address}", "hint: EXO_HOME=")
    wait_until(lambda: f"rejected the node at {clone.address}" in master.node.err, "the rejection warning")
    assert [item["state"] for item in master.nodes()] == ["alive"]


def test_clone_of_two_node_master_exits(master, new_home):
    second = new_home()
    second.start(peer=master)
    clone = clone_home(master, new_home)
    # Without --peer, the clone finds the second node in its log.
    clone.spawn("node", "start", "--listen", clone.address).wait().failed(11, f"is in use at {master.address}")
    assert master.show()["phase"] == "master"
    second.stop()


def test_clone_replaces_suspended_original(master, new_home, script):
    original = new_home()
    node_id = original.start(engine=script("echo"), peer=master)["node_id"]
    master.exo("place", "m", "--nodes", node_id, "--no-reschedule").ok()
    (runner,) = original.runner_processes()
    os.kill(original.pid, signal.SIGSTOP)
    try:
        wait_until(lambda: len(master.nodes()) == 1, "the original to time out")
        clone = clone_home(original, new_home)
        clone.start(peer=master)
    finally:
        os.kill(original.pid, signal.SIGCONT)
    original.node.wait().failed(11, f"is in use at {clone.address}", "hint: EXO_HOME=")
    assert filter_alive([runner]) == []
    assert {item["state"] for item in master.nodes()} == {"alive"}
    clone.stop()


def test_unreachable_peer_is_reported_and_retried(new_home):
    home, port = new_home(), free_port()
    node = home.spawn("node", "start", "--listen", home.address, "--peer", f"127.0.0.1:{port}")
    wait_until(lambda: f"peer 127.0.0.1:{port}: " in node.err, "a warning")
    item = wait_until(home.show, "the node to respond")
    assert (item["phase"], list(item["peer_errors"])) == ("seeking", [f"127.0.0.1:{port}"])
    assert [entry["state"] for entry in home.nodes()] == ["seeking"]
    home.exo("chat", "hello").failed(5, "not found a master", f"127.0.0.1:{port}", "hint: exo node show")
    home.exo("place", "smollm2").failed(5, "not found a master", f"127.0.0.1:{port}")
    # The peer starts late.
    late_peer = new_home()
    late_peer.port = port
    late_peer.start()
    wait_until(lambda: home.show()["phase"] == "following", "the node to join")
    assert home.show()["peer_errors"] == {}


def test_node_cannot_be_its_own_peer(new_home):
    home = new_home()
    result = home.exo("node", "start", "--listen", home.address, "--peer", home.address)
    result.failed(2, f"--peer {home.address} is this node's own address")
    by_name = home.spawn("node", "start", "--listen", home.address, "--peer", f"localhost:{home.port}")
    wait_until(lambda: "this is the node's own address" in by_name.err, "a warning")


def test_detached_start_reports_peer_errors(master, new_home):
    clone = clone_home(master, new_home)
    argv = ("node", "start", "--detach", "--listen", clone.address, "--peer", master.address)
    clone.exo(*argv).failed(11, f"is in use at {master.address}")
    # Without --peer, the clone contacts its previous address.
    clone.exo(*argv[:-2]).failed(11, f"is in use at {master.address}")
    isolated, port = new_home(), free_port()
    result = isolated.exo("node", "start", "-d", "--listen", isolated.address, "--peer", f"127.0.0.1:{port}").ok()
    assert f"warning: peer 127.0.0.1:{port}: " in result.err
    isolated.exo("node", "stop").ok()


def test_joining_another_cluster_warns_about_stopped_instances(master, new_home, script):
    home = new_home()
    home.start(engine=script('token "w"'))
    instance = home.place("m", script('token "w"'))
    home.stop()
    home.start(peer=master)
    wait_until(lambda: f"which stops {instance}" in home.node.err, "a warning")
    assert instance not in {runner["instance_id"] for runner in home.runners()}
    home.stop()


def test_interrupted_detached_start_leaves_no_process(new_home):
    home = new_home()
    launcher = home.spawn("node", "start", "--detach", "--listen", home.address)
    log = home.paths.state / "node.log"
    wait_until(log.exists, "the node to start")
    launcher.process.send_signal(signal.SIGINT)
    assert launcher.wait().code == -signal.SIGINT
    wait_until(lambda: not find_home_processes(home), "all processes to exit")
