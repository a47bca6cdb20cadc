"""Rotating the secret of a running cluster."""

import signal

import pytest

from exo_cli.engine.system.home.cluster_files import generate_secret, read_secret, write_secret
from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, wait_until

pytestmark = pytest.mark.long


@pytest.fixture
def nodes(new_home, script):
    """A three-node cluster with a shared secret."""
    engine, secret = script("rate 50", 'repeat forever token "w{n} "'), generate_secret()
    homes = [new_home() for _ in range(3)]
    for number, home in enumerate(homes):
        write_secret(home.paths.secret, secret)
        home.start(engine=engine, name=f"n{number}", **({"peer": homes[0]} if number else {}))
    wait_until(lambda: all(len(home.nodes()) == 3 for home in homes), "three connected nodes")
    return homes


def get_fingerprints(homes):
    return {home.call("cluster")["item"]["fingerprint"] for home in homes}


def is_converged(homes):
    """Return whether all nodes share one secret and see each other as alive."""
    states = [[node["state"] for node in home.nodes()] for home in homes]
    return len(get_fingerprints(homes)) == 1 and states == [["alive"] * len(homes)] * len(homes)


def test_rotation_preserves_chats_and_revokes_old_secret(new_home, nodes):
    old, outsider = read_secret(nodes[0].paths.secret), new_home()
    write_secret(outsider.paths.secret, old)
    assert outsider.exo("status", "--endpoint", nodes[1].address).ok().out
    for model in ("near", "far"):
        nodes[0].exo("place", model, "--nodes", nodes[2].show()["node_id"]).ok()
    runners = nodes[2].runner_processes()
    chats = [
        nodes[0].spawn("chat", "-m", "near", "hello", *UNLIMITED_TOKENS),
        nodes[0].spawn("chat", "-m", "far", "hello", "--endpoint", nodes[1].address, *UNLIMITED_TOKENS),
    ]
    for chat in chats:
        chat.wait_for_output("w3 ")

    term = nodes[0].show()["term"]
    fingerprint = nodes[1].exo("cluster", "rotate").ok().out.strip()
    assert get_fingerprints(nodes) == {fingerprint} != {old.fingerprint}
    for chat in chats:
        token_count = len(chat.out.split())
        wait_until(lambda chat=chat, token_count=token_count: len(chat.out.split()) > token_count + 20, "more tokens")
        tokens = chat.out.split()[:-1]
        assert tokens == [f"w{number}" for number in range(len(tokens))]
    assert len(filter_alive(runners)) == 2
    assert is_converged(nodes)
    assert nodes[0].show()["term"] == term, "rotation triggers no election"

    before = nodes[1].call("status")["item"]["dropped"].get("wrong_secret", 0)
    outsider.exo("status", "--endpoint", nodes[1].address).failed(4, "the secret does not match")
    assert nodes[1].call("status")["item"]["dropped"]["wrong_secret"] > before
    for home in nodes:
        new = read_secret(home.paths.secret)
        assert (new.fingerprint, home.paths.secret.stat().st_mode & 0o777) == (fingerprint, 0o600)
        assert home.find_files_containing(new.text.encode()) == [home.paths.secret]
        assert home.find_files_containing(old.text.encode()) == []
        assert new.text not in home.node.out + home.node.err
    for chat in chats:
        chat.process.send_signal(signal.SIGINT)
        chat.wait()


def test_interrupted_rotation_completes_without_coordinator(nodes):
    """One node activates the new secret while the coordinator is gone and another node is down."""
    secret = generate_secret()
    for home in nodes:
        home.call("keep_secret", secret=secret.text, by="n-gone")
    nodes[2].kill()
    nodes[0].call("take_secret", fingerprint=secret.fingerprint)
    wait_until(lambda: get_fingerprints(nodes[:2]) == {secret.fingerprint}, "both live nodes to switch")
    nodes[2].start(name="n2")
    wait_until(lambda: is_converged(nodes), "three nodes with the new secret")
    assert get_fingerprints(nodes) == {secret.fingerprint}


def test_locking_out_unreachable_node_requires_confirmation(nodes):
    before = get_fingerprints(nodes)
    nodes[2].kill()
    wait_until(lambda: "suspect" in {node["state"] for node in nodes[0].nodes()}, "a suspect node")
    nodes[0].exo("cluster", "rotate").failed(11, "n2 (", "hint: exo cluster rotate --yes")
    wait_until(lambda: len(nodes[0].nodes()) == 2, "the dead node to time out")
    nodes[1].exo("cluster", "rotate").failed(11, "n2 (", "leave and rejoin")
    assert get_fingerprints(nodes[:2]) == before
    item = nodes[0].exo("cluster", "rotate", "--yes", "-o", "json").ok().item
    assert ([name[:2] for name in item["excluded"]], item["unconfirmed"], len(item["nodes"])) == (["n2"], [], 2)
    assert get_fingerprints(nodes[:2]) == {item["fingerprint"]}
    for home in nodes[:2]:
        assert home.exo("cluster", "rotate", "-o", "json").ok().item["excluded"] == [], "already confirmed"
    nodes[2].exo("node", "start", "--detach", "--listen", nodes[2].address).ok()
    try:
        wait_until(lambda: "exo cluster leave" in (nodes[2].show()["isolation_warning"] or ""), "the rejoin hint")
    finally:
        nodes[2].exo("node", "stop").ok()
