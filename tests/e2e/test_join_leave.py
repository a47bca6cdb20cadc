"""Joining a cluster with a join code and leaving it, using two fresh homes on loopback."""

import re
import socket

import pytest

from tests.e2e.cluster import wait_until

JOIN_COMMAND = re.compile(r"exo cluster join ([a-z0-9]{4}-[a-z0-9]{4})@(127\.0\.0\.1(?::[0-9]+)?)\n")


@pytest.fixture
def pair(new_home):
    """Two fresh homes whose detached nodes are stopped on teardown."""
    homes = new_home(), new_home()
    yield homes
    for home in homes:
        if home.show() is not None:
            home.exo("node", "stop").ok()


def init_cluster(home, engine):
    """Run `exo cluster init` and return the join code and pairing address."""
    result = home.exo("cluster", "init", "--listen", home.address, EXO_ENGINE=f"scripted:{engine}").ok()
    return JOIN_COMMAND.fullmatch(result.out).groups()


@pytest.mark.long
def test_node_joins_with_code_serves_chats_and_leaves(pair, script):
    first, second = pair
    engine = script('repeat 3 token "w{n} "')
    code, address = init_cluster(first, engine)
    assert first.paths.secret.stat().st_mode & 0o777 == 0o600
    options = ("--listen", second.address, "-o", "json")
    cluster = second.exo("cluster", "join", f"{code}@{address}", *options, EXO_ENGINE=f"scripted:{engine}").ok().item
    assert len(cluster["nodes"]) == 2
    secret = first.paths.secret.read_text()
    assert second.paths.secret.read_text() == secret

    instance = second.exo("place", "wide", "--min-nodes", 2, "--strategy", "pipeline", "-o", "json").ok().item
    assert instance["status"] == "ready"
    for home in pair:
        assert home.exo("chat", "hello").ok().out == "w0 w1 w2 \n"
    items = [home.exo("cluster", "show", "-o", "json").ok().item for home in pair]
    assert items[0]["fingerprint"] == items[1]["fingerprint"] == cluster["fingerprint"]
    assert [len(item["nodes"]) for item in items] == [2, 2]

    # The second node can also invite. Leaving takes effect immediately and preserves its log.
    assert JOIN_COMMAND.fullmatch(second.exo("cluster", "invite").ok().out)
    for home in pair:
        for credential in (secret.strip(), code):
            assert [file for file in home.find_files_containing(credential.encode()) if file != home.paths.secret] == []
    second.exo("cluster", "leave").failed(2, "hint: exo cluster leave --yes")
    archived_log = second.exo("cluster", "leave", "--yes").ok().out.strip()
    assert not second.paths.secret.exists()
    assert second.exo("replay", archived_log, "--check").ok()
    wait_until(lambda: len(first.nodes()) == 1, "one node")
    assert [event["reason"] for event in first.events("NodeTimedOut")] == ["left"]
    assert [(row["model"], row["node_id"]) for row in first.runners()] == [("wide", None)], "only a pending placement"
    assert first.exo("cluster", "rotate", "-o", "json").ok().item["excluded"] == [], "a departed node is not locked out"
    assert second.exo("cluster", "leave", "--yes").ok().out == ""


@pytest.mark.long
def test_strict_cluster_keeps_quorum_after_master_leaves(pair, script):
    first, second = pair
    init = ("cluster", "init", "--strict", "--listen", first.address)
    code, address = JOIN_COMMAND.fullmatch(first.exo(*init, EXO_ENGINE=f"scripted:{script('echo')}").ok().out).groups()
    engine = f"scripted:{script('echo')}"
    second.exo("cluster", "join", f"{code}@{address}", "--listen", second.address, EXO_ENGINE=engine).ok()
    assert "could not notify any peer" not in first.exo("cluster", "leave", "--yes").ok().err
    wait_until(lambda: len(second.nodes()) == 1, "one node")
    assert [event["reason"] for event in second.events("NodeTimedOut")] == ["left"]
    assert second.exo("place", "m").ok()


@pytest.mark.long
def test_rejected_init_and_join_attempts_do_not_consume_code(pair, script):
    first, second = pair
    code, address = init_cluster(first, script("echo"))
    second_init = first.exo("cluster", "init").ok()
    assert "already" in second_init.err
    new_code, address = JOIN_COMMAND.fullmatch(second_init.out).groups()
    first.exo("cluster", "init", "--strict").failed(11, "created without --strict")
    first.exo("cluster", "init", "--listen", second.address).failed(11, f"already listening on {first.address}")
    new_code, address = JOIN_COMMAND.fullmatch(first.exo("cluster", "invite").ok().out).groups()

    first.exo("cluster", "join", f"{new_code}@{address}").failed(11, "already", "hint: exo cluster leave")
    second.exo("node", "start", "--detach", "--listen", second.address).ok()
    second.exo("cluster", "join", f"{new_code}@{address}").failed(
        11, "a node is already running", "hint: exo node stop"
    )
    second.exo("cluster", "init").failed(11, "without the cluster secret", "hint: exo node stop && exo cluster init")
    assert not second.paths.secret.exists()
    second.exo("cluster", "invite").failed(11, "hint: exo node stop && exo cluster init")
    second.exo("node", "stop").ok()

    second.exo("cluster", "join", f"{code}@{address}").failed(4, "has expired", "hint: exo cluster invite")
    assert first.call("cluster")["item"]["invitation"]["tries_left"] == 3
    wrong_code = new_code[:-1] + ("b" if new_code[-1] != "b" else "c")
    second.exo("cluster", "join", f"{wrong_code}@{address}").failed(4, "incorrect join code (attempts left: 2)")
    second.exo("cluster", "join", "-", "--listen", second.address, stdin=f"{new_code}@{address}\n").ok()
    assert first.call("cluster")["item"] | {"invitation": None, "refused": 2} == first.call("cluster")["item"]
    dropped = first.exo("status", "-o", "json").ok().item["dropped"]
    assert (dropped["expired join code"], dropped["incorrect join code"]) == (1, 1)
    second.exo("cluster", "leave", "--yes").ok()
    second.exo("cluster", "join", f"{new_code}@{address}").failed(4, "was already used")


@pytest.mark.long
def test_node_joins_with_secret_file(pair, script):
    first, second = pair
    init_cluster(first, script("echo"))
    argv = ("cluster", "join", "--secret-file", first.paths.secret, "--peer", first.address)
    item = second.exo(*argv, "--listen", second.address, "-o", "json").ok().item
    assert len(item["nodes"]) == 2


@pytest.mark.long
def test_remote_client_cannot_create_join_code(pair, script):
    first, _ = pair
    init_cluster(first, script("echo"))
    first.exo("cluster", "invite", EXO_ENDPOINT=first.address).failed(4, "on the node's own machine")
    assert first.call("cluster")["item"]["invitation"]["tries_left"] == 3


@pytest.mark.long
@pytest.mark.skipif(not socket.has_ipv6, reason="not run: needs IPv6")
def test_ipv6_join_command_is_shell_quoted(pair, script):
    first, _ = pair
    listen = first.address.replace("127.0.0.1", "[::1]")
    out = first.exo("cluster", "init", "--listen", listen, EXO_ENGINE=f"scripted:{script('echo')}").ok().out
    assert re.fullmatch(r"exo cluster join '[a-z0-9-]{9}@\[::1\](:[0-9]+)?'\n", out)


@pytest.mark.long
def test_master_transfers_leadership_before_leaving(pair, script):
    first, second = pair
    code, address = init_cluster(first, script("echo"))
    second.exo("cluster", "join", f"{code}@{address}", "--listen", second.address).ok()
    first.exo("cluster", "leave", "--yes").ok()
    assert second.record_counts()["SuccessorNamed"] == 1
    assert [node["master"] for node in second.nodes()] == [True]


@pytest.mark.long
def test_code_issued_before_rotation_delivers_new_secret(pair, script):
    first, second = pair
    code, address = init_cluster(first, script("echo"))
    fingerprint = first.exo("cluster", "rotate").ok().out.strip()
    argv = ("cluster", "join", f"{code}@{address}", "--listen", second.address, "-o", "json")
    item = second.exo(*argv).ok().item
    assert (item["fingerprint"], len(item["nodes"])) == (fingerprint, 2)
