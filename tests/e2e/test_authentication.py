"""Cluster secret authentication: members connect, and other peers are rejected and counted."""

import socket
from contextlib import ExitStack

import psutil
import pytest

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import split_address
from exo_cli.engine.net.blocking import BlockingRequester
from exo_cli.engine.net.nng import TransportLimits
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def secret() -> Secret:
    return generate_secret()


@pytest.fixture(scope="module")
def pair(new_home, script, secret):
    """A two-node cluster listening on all interfaces."""
    homes = new_home(), new_home()
    engine = script("rate 200", 'repeat forever token "w{n} "')
    for home in homes:
        write_secret(home.paths.secret, secret)
    first, second = homes
    listen_options = [("--listen", f"0.0.0.0:{home.port}") for home in homes]
    first.start(*listen_options[0], engine=engine, name="first")
    second.start(*listen_options[1], engine=engine, name="second", peer=first)
    return homes


@pytest.fixture
def count_dropped(pair):
    """Return a function that reads the first node's drop counter for a reason."""
    return lambda reason: pair[0].call("status")["item"]["dropped"].get(reason, 0)


def test_nodes_sharing_secret_forward_chats_and_shard_model(pair):
    first, second = pair
    for home in pair:
        assert not home.show()["listen"].startswith("0.0.0.0")
    instance = first.exo("place", "m", "--nodes", second.show()["node_id"]).ok().out.strip()
    assert first.exo("chat", "hello", "--max-tokens", 3).ok().out == "w0 w1 w2 \n"
    first.delete(instance)
    first.exo("place", "wide", "--min-nodes", 2).ok()
    for home in pair:
        assert home.exo("chat", "hello", "--max-tokens", 3).ok().out == "w0 w1 w2 \n"
        assert home.exo("status", "--endpoint", first.address).ok().out
    first.clear()


def test_rank_is_reached_at_advertised_address(new_home, pair, secret):
    """The advertised hostname differs from the bind address."""
    third = new_home()
    write_secret(third.paths.secret, secret)
    node_info = third.start("--listen", f"0.0.0.0:{third.port}", "--advertise", "localhost", peer=pair[0])
    assert node_info["listen"] == f"localhost:{third.port}"
    wait_until(lambda: len(pair[0].nodes()) == 3, "three nodes")
    nodes = [home.show()["node_id"] for home in (pair[0], third)]
    pair[0].exo("place", "wide", "--min-nodes", 2, "--nodes", ",".join(nodes)).ok()
    assert third.exo("chat", "hello", "--max-tokens", 3).ok().out == "w0 w1 w2 \n"
    pair[0].clear()
    third.stop()
    wait_until(lambda: len(pair[0].nodes()) == 2, "two nodes")


@pytest.mark.parametrize("peer_secret", [None, Secret(bytes(32))])
def test_peer_with_wrong_or_missing_secret_is_rejected(new_home, pair, count_dropped, peer_secret):
    first, outsider = pair[0], new_home()
    if peer_secret is not None:
        write_secret(outsider.paths.secret, peer_secret)
    before = count_dropped("wrong_secret")
    status = outsider.exo("status", "--endpoint", first.address).failed(
        4, "the secret does not match", first.address, "--endpoint"
    )
    assert status.err.count("error:") == 1
    assert count_dropped("wrong_secret") > before
    assert "wrong_secret" in first.exo("status").ok().out

    result = outsider.exo("node", "start", "--detach", "--listen", outsider.address, "--peer", first.address)
    try:
        assert "secret" in result.ok().err
        assert len(first.nodes()) == 2
        assert len(outsider.nodes()) == 1
    finally:
        outsider.exo("node", "stop").ok()


def test_oversized_and_deeply_nested_messages_are_rejected_and_counted(pair, count_dropped, secret):
    requester = BlockingRequester(pair[0].address, secret, TransportLimits())
    nested = b'{"v":1,"body":' + b"[" * 1_000_000 + b"]" * 1_000_000 + b"}"
    before = count_dropped("malformed")
    assert b"malformed" in requester.request(nested, 10)
    assert count_dropped("malformed") == before + 1
    with pytest.raises(ConnectionError):
        requester.request(bytes((64 << 20) + 1), 20)
    assert count_dropped("too_large") == 1
    requester.close()
    assert pair[0].exo("status", "--endpoint", pair[0].address).ok().out


def test_plaintext_client_is_rejected(pair, count_dropped):
    before = count_dropped("wrong_secret")
    with socket.create_connection(split_address(pair[0].address), timeout=60) as connection:
        connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert b"SP" not in connection.recv(100)  # nng handshake header
    wait_until(lambda: count_dropped("wrong_secret") > before, "the drop counter to increase")


def test_idle_connections_do_not_exhaust_file_descriptors(new_home, secret):
    """Open more connections than the default soft limit on macOS allows."""
    home = new_home()
    write_secret(home.paths.secret, secret)
    home.shell(f"ulimit -Sn 256; exec exo node start --detach --listen {home.address}").ok()
    with ExitStack() as stack:
        stack.callback(home.exo, "node", "stop")
        for _ in range(300):
            stack.enter_context(socket.create_connection(split_address(home.address), timeout=60))
        assert home.exo("status", "--endpoint", home.address).ok().out
        assert home.exo("node", "show").ok().out


def test_secret_appears_only_in_secret_file(pair, secret):
    """Runs last, so that it also checks the files written by the other tests."""
    for home in pair:
        for needle in (secret.key, secret.key.hex().encode(), secret.text.partition("1-")[2].encode()):
            assert {file.name for file in home.find_files_containing(needle)} <= {home.paths.secret.name}
        command_lines = [" ".join(process.cmdline()) for process in (psutil.Process(home.pid), *home.children())]
        for text in (secret.text, secret.key.hex()):
            assert text not in "".join([*command_lines, home.node.out, home.node.err])
