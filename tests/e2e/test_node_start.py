"""Node startup: long paths, conflicts, detaching and log recovery."""

import re
import signal
import socket

import pytest

from tests.e2e.cluster import filter_alive, wait_until

pytestmark = pytest.mark.long


def test_node_runs_with_150_character_home_path(new_home, script, homes_root):
    home = new_home(name="x" * (149 - len(str(homes_root))))
    assert len(str(home.path)) == 150
    home.start(engine=script("echo"))
    home.exo("place", "m").ok()
    assert home.exo("chat", "how are you").ok().out == "how are you\n"
    children = home.children()
    home.stop()
    assert filter_alive(children) == []


def test_start_reports_home_and_port_conflicts(new_home, script):
    home, other = new_home(), new_home()
    home.start()
    second = home.exo("node", "start").failed(11, str(home.pid))
    assert re.search(rf"\b{home.pid}\b", second.err)
    assert home.show() is not None

    conflict = other.exo("node", "start", "--listen", home.address).failed(11, f"port {home.port}", f"pid {home.pid}")
    assert "hint: exo node start --listen" in conflict.err
    # A conflict on any of the node's three ports is reported.
    with socket.create_server(("127.0.0.1", other.port + 1)):
        other.exo("node", "start", "--listen", other.address).failed(11, f"port {other.port + 1}")
    other.exo("node", "start", "--listen", "nonsense").failed(2, "nonsense")
    other.start()
    assert home.stop().code == 0
    assert other.stop().code == 0


def test_detached_node_runs_until_stopped(new_home, script):
    home = new_home()
    result = home.exo("node", "start", "--detach", "--listen", home.address, EXO_ENGINE=f"scripted:{script('echo')}")
    node_id, pid = result.ok().out.split()
    node_info = home.exo("node", "show", "-o", "json").ok().item
    assert (node_info["node_id"], str(node_info["pid"])) == (node_id, pid)
    home.exo("place", "m").ok()
    assert home.exo("chat", "a b").ok().out == "a b\n"
    home.exo("node", "start", "--detach").failed(11, pid)
    home.exo("node", "stop").ok()
    home.exo("node", "stop").failed(5, "no node is running")


def test_start_repairs_torn_log_and_rejects_corrupt_log(new_home):
    home = new_home()
    home.start()
    assert home.stop().code == 0
    [segment] = home.paths.log.glob("*.log")
    original = segment.read_bytes()
    record_offset = original.index(b'{"index":1,')

    segment.write_bytes(original[: record_offset + 20])
    home.start()
    assert f"byte {record_offset}" in home.node.err, home.node.err
    assert home.stop().code == 0
    assert home.exo("replay", segment, "-o", "json").ok().item["torn_tail"] is None

    corrupted = bytearray(segment.read_bytes())
    corrupted[record_offset + 30] ^= 1
    segment.write_bytes(corrupted)
    home.exo("node", "start", "--listen", home.address).failed(12, "record 1", str(record_offset), "exo replay", "mv ")
    home.exo("replay", segment).failed(12, "record 1", str(record_offset))
    assert segment.read_bytes() == corrupted

    # Moving the log aside, as the hint suggests, lets the node start.
    home.paths.log.rename(home.paths.log.with_name("log.damaged"))
    assert home.start()["phase"] == "master"


def test_restarted_node_does_not_wait_for_itself(new_home):
    home = new_home()
    for _ in range(2):
        home.start()
        assert home.show()["uncontacted_seeds"] == []
        home.stop()


def test_unresponsive_peer_is_reported(new_home):
    first, second = new_home(), new_home()
    first.start()
    second.start(peer=first)
    first.node.process.send_signal(signal.SIGSTOP)
    try:
        with second.fast_forward():
            peer_errors = wait_until(lambda: second.show()["peer_errors"], "a peer error")
    finally:
        first.node.process.send_signal(signal.SIGCONT)
    assert peer_errors == {first.address: "no response"}
