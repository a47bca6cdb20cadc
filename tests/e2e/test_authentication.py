"""Nodes with a secret, as people run them: who has it is of the cluster, and everybody else is told so and counted."""

import socket
from contextlib import ExitStack

import pytest

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import split_address
from exo_cli.engine.net.blocking import BlockingRequester
from exo_cli.engine.net.nng import TransportLimits
from exo_cli.engine.system.cluster_files import generate_secret, write_secret
from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def secret() -> Secret:
    return generate_secret()


@pytest.fixture(scope="module")
def pair(new_home, script, secret):
    """Two nodes of one cluster, each on all interfaces."""
    homes = new_home(), new_home()
    engine = script("rate 200", 'repeat forever token "w{n} "')
    for home in homes:
        write_secret(home.paths.secret, secret)
    first, second = homes
    everywhere = [("--listen", f"0.0.0.0:{home.port}") for home in homes]
    first.start(*everywhere[0], engine=engine, name="first")
    second.start(*everywhere[1], engine=engine, name="second", peer=first)
    wait_until(lambda: [len(home.nodes()) for home in homes] == [2, 2], "two nodes that see each other")
    return homes


@pytest.fixture
def dropped(pair):
    """How often the first node has dropped something for a reason."""
    return lambda why: pair[0].call("status")["item"]["dropped"].get(why, 0)


def test_nodes_with_one_secret_chat_across_and_split_a_model(pair):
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


def test_a_rank_is_reached_where_others_were_told(new_home, pair, secret):
    """By a name, which is not what it can listen on."""
    third = new_home()
    write_secret(third.paths.secret, secret)
    told = third.start("--listen", f"0.0.0.0:{third.port}", "--advertise", "localhost", peer=pair[0])
    assert told["listen"] == f"localhost:{third.port}"
    wait_until(lambda: len(pair[0].nodes()) == 3, "three nodes")
    nodes = [home.show()["node_id"] for home in (pair[0], third)]
    pair[0].exo("place", "wide", "--min-nodes", 2, "--nodes", ",".join(nodes)).ok()
    assert third.exo("chat", "hello", "--max-tokens", 3).ok().out == "w0 w1 w2 \n"
    pair[0].clear()
    third.stop()
    wait_until(lambda: len(pair[0].nodes()) == 2, "two nodes", 20)


@pytest.mark.parametrize("theirs", [None, Secret(bytes(32))])
def test_whoever_has_another_secret_or_none_stays_apart(new_home, pair, dropped, theirs):
    first, stranger = pair[0], new_home()
    if theirs is not None:
        write_secret(stranger.paths.secret, theirs)
    before = dropped("wrong_secret")
    asked = stranger.exo("status", "--endpoint", first.address).failed(
        4, "the secret does not match", first.address, "--endpoint"
    )
    assert asked.err.count("error:") == 1
    assert dropped("wrong_secret") > before
    assert "wrong_secret" in first.exo("status").ok().out

    ended = stranger.exo("node", "start", "--detach", "--listen", stranger.address, "--peer", first.address)
    try:
        assert "secret" in ended.ok().err
        assert len(first.nodes()) == 2
        assert len(stranger.nodes()) == 1
    finally:
        stranger.exo("node", "stop").ok()


def test_messages_that_are_too_much_are_refused_and_counted(pair, dropped, secret):
    asker = BlockingRequester(pair[0].address, secret, TransportLimits())
    nested = b'{"v":1,"body":' + b"[" * 1_000_000 + b"]" * 1_000_000 + b"}"
    counted = dropped("malformed")
    assert b"malformed" in asker.request(nested, 10)
    assert dropped("malformed") == counted + 1
    with pytest.raises(ConnectionError):
        asker.request(bytes((64 << 20) + 1), 20)
    assert dropped("too_large") == 1
    asker.close()
    assert pair[0].exo("status", "--endpoint", pair[0].address).ok().out


def test_a_plain_client_is_turned_away(pair, dropped):
    before = dropped("wrong_secret")
    with socket.create_connection(split_address(pair[0].address), timeout=5) as connection:
        connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert b"SP" not in connection.recv(100)  # how nng greets
    wait_until(lambda: dropped("wrong_secret") > before, "one more that is counted", 5)


def test_silent_connections_take_no_files_away(new_home, secret):
    """More of them than a process may have files at first, as on macOS."""
    home = new_home()
    write_secret(home.paths.secret, secret)
    home.shell(f"ulimit -Sn 256; exec exo node start --detach --listen {home.address}").ok()
    with ExitStack() as silent:
        silent.callback(home.exo, "node", "stop")
        for _ in range(300):
            silent.enter_context(socket.create_connection(split_address(home.address), timeout=5))
        assert home.exo("status", "--endpoint", home.address).ok().out
        assert home.exo("node", "show").ok().out


def test_the_secret_is_in_its_file_alone(pair, secret):
    """Last in this file: by now everything was written that could tell."""
    for home in pair:
        for needle in (secret.key, secret.key.hex().encode(), secret.text.partition("1-")[2].encode()):
            assert {file.name for file in home.files_with(needle)} <= {home.paths.secret.name}
        assert secret.text not in " ".join(map(str, home.node.words)) + home.node.out + home.node.err
