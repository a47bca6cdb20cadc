"""Rotating the secret of a running cluster."""

import signal

import pytest

from exo_cli.engine.system.cluster_files import generate_secret, read_secret, write_secret
from tests.e2e.cluster import FOR_EVER, alive, wait_until

pytestmark = pytest.mark.long


@pytest.fixture
def three(new_home, script):
    """A three-node cluster with a shared secret."""
    engine, secret = script("rate 50", 'repeat forever token "w{n} "'), generate_secret()
    homes = [new_home() for _ in range(3)]
    for number, home in enumerate(homes):
        write_secret(home.paths.secret, secret)
        home.start(engine=engine, name=f"n{number}", **({"peer": homes[0]} if number else {}))
    wait_until(lambda: all(len(home.nodes()) == 3 for home in homes), "three connected nodes", 20)
    return homes


def fingerprints(homes):
    return {home.call("cluster")["item"]["fingerprint"] for home in homes}


def are_one(homes):
    """Return whether all nodes share one secret and see each other as alive."""
    states = [[node["state"] for node in home.nodes()] for home in homes]
    return len(fingerprints(homes)) == 1 and states == [["alive"] * len(homes)] * len(homes)


def test_rotation_preserves_chats_and_revokes_old_secret(new_home, three):
    old, outsider = read_secret(three[0].paths.secret), new_home()
    write_secret(outsider.paths.secret, old)
    assert outsider.exo("status", "--endpoint", three[1].address).ok().out
    for model in ("near", "far"):
        three[0].exo("place", model, "--nodes", three[2].show()["node_id"]).ok()
    runners = three[2].runner_processes()
    chats = [
        three[0].begin("chat", "-m", "near", "hello", *FOR_EVER),
        three[0].begin("chat", "-m", "far", "hello", "--endpoint", three[1].address, *FOR_EVER),
    ]
    for chat in chats:
        chat.wait_says("w3 ")

    term = three[0].show()["term"]
    fingerprint = three[1].exo("cluster", "rotate").ok().out.strip()
    assert fingerprints(three) == {fingerprint} != {old.fingerprint}
    for chat in chats:
        token_count = len(chat.out.split())
        wait_until(lambda chat=chat, token_count=token_count: len(chat.out.split()) > token_count + 20, "more tokens")
        tokens = chat.out.split()[:-1]
        assert tokens == [f"w{number}" for number in range(len(tokens))]
    assert len(alive(runners)) == 2
    assert are_one(three)
    assert three[0].show()["term"] == term, "rotation triggers no election"

    before = three[1].call("status")["item"]["dropped"].get("wrong_secret", 0)
    outsider.exo("status", "--endpoint", three[1].address).failed(4, "the secret does not match")
    assert three[1].call("status")["item"]["dropped"]["wrong_secret"] > before
    for home in three:
        new = read_secret(home.paths.secret)
        assert (new.fingerprint, home.paths.secret.stat().st_mode & 0o777) == (fingerprint, 0o600)
        assert home.files_with(new.text.encode()) == [home.paths.secret]
        assert home.files_with(old.text.encode()) == []
        assert new.text not in home.node.out + home.node.err
    for chat in chats:
        chat.process.send_signal(signal.SIGINT)
        chat.wait()


def test_interrupted_rotation_completes_without_coordinator(three):
    """One node activates the new secret while the coordinator is gone and another node is down."""
    secret = generate_secret()
    for home in three:
        home.call("keep_secret", secret=secret.text, by="n-gone")
    three[2].kill()
    three[0].call("take_secret", fingerprint=secret.fingerprint)
    wait_until(lambda: fingerprints(three[:2]) == {secret.fingerprint}, "both live nodes to switch", 15)
    three[2].start(name="n2")
    wait_until(lambda: are_one(three), "three nodes with the new secret", 30)
    assert fingerprints(three) == {secret.fingerprint}


def test_locking_out_unreachable_node_requires_confirmation(three):
    before = fingerprints(three)
    three[2].kill()
    wait_until(lambda: "suspect" in {node["state"] for node in three[0].nodes()}, "a suspect node")
    three[0].exo("cluster", "rotate").failed(11, "n2 (", "hint: exo cluster rotate --yes")
    wait_until(lambda: len(three[0].nodes()) == 2, "the dead node to time out", 30)
    three[1].exo("cluster", "rotate").failed(11, "n2 (", "leave and rejoin")
    assert fingerprints(three[:2]) == before
    item = three[0].exo("cluster", "rotate", "--yes", "-o", "json").ok().item
    assert ([name[:2] for name in item["outside"]], item["late"], len(item["nodes"])) == (["n2"], [], 2)
    assert fingerprints(three[:2]) == {item["fingerprint"]}
    for home in three[:2]:
        assert home.exo("cluster", "rotate", "-o", "json").ok().item["outside"] == [], "already confirmed"
    three[2].exo("node", "start", "--detach", "--listen", three[2].address).ok()
    try:
        wait_until(lambda: "exo cluster leave" in (three[2].show()["alone"] or ""), "the rejoin hint", 30)
    finally:
        three[2].exo("node", "stop").ok()
