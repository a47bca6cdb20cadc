"""A second machine joins with a code, works with the first, and leaves: two homes with nothing in them, on loopback."""

import re
import socket

import pytest

from tests.e2e.cluster import wait_until

LINE = re.compile(r"exo cluster join ([a-z0-9]{4}-[a-z0-9]{4})@(127\.0\.0\.1(?::[0-9]+)?)\n")


@pytest.fixture
def two(new_home):
    """Two homes; whatever node a command started in them is stopped."""
    homes = new_home(), new_home()
    yield homes
    for home in homes:
        if home.show() is not None:
            home.exo("node", "stop").ok()


def begun(home, engine):
    """The code and the place that its first invitation prints."""
    ended = home.exo("cluster", "init", "--listen", home.address, EXO_ENGINE=f"scripted:{engine}").ok()
    return LINE.fullmatch(ended.out).groups()


@pytest.mark.long
def test_a_machine_joins_with_a_code_works_and_leaves(two, script):
    first, second = two
    engine = script('repeat 3 token "w{n} "')
    code, place = begun(first, engine)
    assert first.paths.secret.stat().st_mode & 0o777 == 0o600
    options = ("--listen", second.address, "-o", "json")
    joined = second.exo("cluster", "join", f"{code}@{place}", *options, EXO_ENGINE=f"scripted:{engine}").ok().item
    assert len(joined["nodes"]) == 2
    secret = first.paths.secret.read_text()
    assert second.paths.secret.read_text() == secret

    placed = second.exo("place", "wide", "--min-nodes", 2, "--strategy", "pipeline", "-o", "json").ok().item
    assert placed["status"] == "ready"
    for home in two:
        assert home.exo("chat", "hello").ok().out == "w0 w1 w2 \n"
    items = [home.exo("cluster", "show", "-o", "json").ok().item for home in two]
    assert items[0]["fingerprint"] == items[1]["fingerprint"] == joined["fingerprint"]
    assert [len(item["nodes"]) for item in items] == [2, 2]

    # The second one lets machines in too. And it leaves: nothing waits for it, and nothing is lost.
    assert LINE.fullmatch(second.exo("cluster", "invite").ok().out)
    for home in two:
        for said in (secret.strip(), code):
            assert [file for file in home.files_with(said.encode()) if file != home.paths.secret] == []
    second.exo("cluster", "leave").failed(2, "hint: exo cluster leave --yes")
    kept = second.exo("cluster", "leave", "--yes").ok().out.strip()
    assert not second.paths.secret.exists()
    assert second.exo("replay", kept, "--check").ok()
    wait_until(lambda: len(first.nodes()) == 1, "one node", 2)
    assert first.runners() == []
    assert first.exo("cluster", "rotate", "-o", "json").ok().item["outside"] == [], "who has left is not away"
    assert second.exo("cluster", "leave", "--yes").ok().out == ""


@pytest.mark.long
def test_a_strict_cluster_does_not_wait_for_a_master_that_has_left(two, script):
    first, second = two
    init = ("cluster", "init", "--strict", "--listen", first.address)
    code, place = LINE.fullmatch(first.exo(*init, EXO_ENGINE=f"scripted:{script('echo')}").ok().out).groups()
    engine = f"scripted:{script('echo')}"
    second.exo("cluster", "join", f"{code}@{place}", "--listen", second.address, EXO_ENGINE=engine).ok()
    assert "no other node could be told" not in first.exo("cluster", "leave", "--yes").ok().err
    wait_until(lambda: len(second.nodes()) == 1, "one node", 2)
    assert second.exo("place", "m").ok()


@pytest.mark.long
def test_what_is_refused_before_a_code_is_used_up(two, script):
    first, second = two
    code, place = begun(first, script("echo"))
    again = first.exo("cluster", "init").ok()
    assert "already" in again.err
    newer, place = LINE.fullmatch(again.out).groups()
    first.exo("cluster", "init", "--strict").failed(11, "founded without --strict")
    first.exo("cluster", "init", "--listen", second.address).failed(11, f"listens on {first.address} already")
    newer, place = LINE.fullmatch(first.exo("cluster", "invite").ok().out).groups()

    first.exo("cluster", "join", f"{newer}@{place}").failed(11, "already", "hint: exo cluster leave")
    second.exo("node", "start", "--detach", "--listen", second.address).ok()
    second.exo("cluster", "join", f"{newer}@{place}").failed(11, "a node runs", "hint: exo node stop")
    second.exo("cluster", "init").failed(11, "without the secret", "hint: exo node stop && exo cluster init")
    assert not second.paths.secret.exists()
    second.exo("cluster", "invite").failed(11, "hint: exo node stop && exo cluster init")
    second.exo("node", "stop").ok()

    second.exo("cluster", "join", f"{code}@{place}").failed(4, "too old", "hint: exo cluster invite")
    assert first.call("cluster")["item"]["invitation"]["tries_left"] == 3
    wrong = newer[:-1] + ("b" if newer[-1] != "b" else "c")
    second.exo("cluster", "join", f"{wrong}@{place}").failed(4, "the code is wrong (tries left: 2)")
    second.exo("cluster", "join", "-", "--listen", second.address, stdin=f"{newer}@{place}\n").ok()
    assert first.call("cluster")["item"] | {"invitation": None, "refused": 2} == first.call("cluster")["item"]
    dropped = first.exo("status", "-o", "json").ok().item["dropped"]
    assert (dropped["old code at the door"], dropped["wrong code at the door"]) == (1, 1)
    second.exo("cluster", "leave", "--yes").ok()
    second.exo("cluster", "join", f"{newer}@{place}").failed(4, "was used already")


@pytest.mark.long
def test_a_script_joins_with_the_secret_in_a_file(two, script):
    first, second = two
    begun(first, script("echo"))
    words = ("cluster", "join", "--secret-file", first.paths.secret, "--peer", first.address)
    item = second.exo(*words, "--listen", second.address, "-o", "json").ok().item
    assert len(item["nodes"]) == 2


@pytest.mark.long
def test_nobody_is_given_a_code_over_the_network(two, script):
    first, _ = two
    begun(first, script("echo"))
    first.exo("cluster", "invite", EXO_ENDPOINT=first.address).failed(4, "on its own machine")
    assert first.call("cluster")["item"]["invitation"]["tries_left"] == 3


@pytest.mark.long
@pytest.mark.skipif(not socket.has_ipv6, reason="not run: needs IPv6")
def test_what_is_to_be_typed_is_quoted_for_every_shell(two, script):
    first, _ = two
    listen = first.address.replace("127.0.0.1", "[::1]")
    out = first.exo("cluster", "init", "--listen", listen, EXO_ENGINE=f"scripted:{script('echo')}").ok().out
    assert re.fullmatch(r"exo cluster join '[a-z0-9-]{9}@\[::1\](:[0-9]+)?'\n", out)


@pytest.mark.long
def test_a_master_that_leaves_hands_over_first(two, script):
    first, second = two
    code, place = begun(first, script("echo"))
    second.exo("cluster", "join", f"{code}@{place}", "--listen", second.address).ok()
    first.exo("cluster", "leave", "--yes").ok()
    assert second.record_counts()["SuccessorNamed"] == 1
    assert [node["master"] for node in second.nodes()] == [True]


@pytest.mark.long
def test_a_code_lets_in_with_the_secret_that_came_after_it(two, script):
    first, second = two
    code, place = begun(first, script("echo"))
    fingerprint = first.exo("cluster", "rotate").ok().out.strip()
    words = ("cluster", "join", f"{code}@{place}", "--listen", second.address, "-o", "json")
    item = second.exo(*words).ok().item
    assert (item["fingerprint"], len(item["nodes"])) == (fingerprint, 2)
