"""What no node can be started with is refused before anything is begun, in the background as in the foreground."""

import os
from dataclasses import fields
from pathlib import Path

import pytest
from pydantic import ValidationError

from exo_cli.commands.node import MAX_NAME_LENGTH
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.options import NodeOptions
from tests.support.fake_rpc_server import result

PORTS = "not a port from 1 to 65533 (a node uses three in a row)"
CHAOS = "exo node start --chaos drop=5%,lose=1%,delay=10ms-200ms,seed=7"
REFUSED = [
    (("--name", "x" * 129), "--name has 129 characters, at most 128 are allowed", "exo node start --name desk"),
    (("--name", ""), "--name is empty", "exo node start --name desk"),
    (("--name", " "), "--name is empty", "exo node start --name desk"),
    (("--name", "a\nb"), "--name has characters that cannot be shown: 'a\\nb'", "exo node start --name desk"),
    (("--name", "a\x1b[1m"), "--name has characters that cannot be shown", "exo node start --name desk"),
    (("--engine", "foo"), "there is no engine 'foo' (known: auto, llamacpp, mlx)", "exo node start --engine auto"),
    (("--engine", "scripted:"), "there is no engine 'scripted:'", "exo node start --engine auto"),
    (("--peer", "nonsense"), "--peer: not an address (host:port): 'nonsense'", "exo node start --peer HOST:7101"),
    (("--peer", "a:0"), f"--peer: {PORTS}: 'a:0'", "exo node start --peer HOST:7101"),
    (("--listen", "a:65534"), f"--listen: {PORTS}: 'a:65534'", "exo node start --listen 127.0.0.1:7101"),
    (("--chaos", "drop=5"), "--chaos: drop='5' is not a share like 5%", CHAOS),
    (("--chaos", "drop=101%"), "--chaos: drop='101%' is not a share like 5%", CHAOS),
    (("--chaos", "delay=9ms-2ms"), "--chaos: delay='9ms-2ms' is not a time like 50ms or 2s, or a range", CHAOS),
    (("--chaos", "seed=x"), "--chaos: seed='x' is not a whole number", CHAOS),
    (("--chaos", "fire=1%"), "--chaos: 'fire=1%' is none of drop=, lose=, delay=, seed=", CHAOS),
    (("--chaos", "lose=1%,lose=2%"), "--chaos: lose is there twice", CHAOS),
    (("--chaos", ""), "--chaos: '' is none of drop=", CHAOS),
    (("--listen", "a:" + "9" * 5000), f"--listen: {PORTS}", "exo node start --listen 127.0.0.1:7101"),
]


@pytest.mark.parametrize("detach", [(), ("--detach",)])
@pytest.mark.parametrize(("words", "said", "hint"), REFUSED)
def test_what_no_node_can_be_started_with(exo, home, detach, words, said, hint):
    ended = exo("node", "start", *detach, *words)
    assert (ended.code, ended.out) == (2, "")
    error, *hints = ended.err.splitlines()
    assert error.startswith(f"error: {said}")
    assert hints == [f"hint: {hint}"]
    assert not home.exists()


def test_an_engine_of_the_environment_is_judged_too(exo, monkeypatch):
    monkeypatch.setenv("EXO_ENGINE", "foo")
    assert exo("node", "start").code == 2


def test_a_name_may_be_as_long_as_the_facts_of_a_node_allow():
    def facts(characters):
        return NodeFacts(name="x" * characters, version="1", memory_bytes=1, memory_available_bytes=1, cores=1)

    assert len(facts(MAX_NAME_LENGTH).name) == MAX_NAME_LENGTH
    with pytest.raises(ValidationError):
        facts(MAX_NAME_LENGTH + 1)


def test_a_node_that_does_not_end_is_ended_by_what_does_end_it(exo, node):
    node(stop=result({"pid": os.getpid()}))
    ended = exo("node", "stop", "--timeout", "0")
    assert ended.code == 6
    assert ended.err.splitlines()[-1] == f"hint: kill -9 {os.getpid()}"


def test_a_node_in_the_background_is_started_with_all_that_was_said():
    """Each option changes the words, but for the one that nobody gives a node of this kind."""
    other = {"peers": ("a:7101", "b:7101"), "keep_alive_seconds": 600, "record": Path("/r"), "name": "a b"}
    switches = {each.name: not each.default for each in fields(NodeOptions) if isinstance(each.default, bool)}
    for name in {each.name for each in fields(NodeOptions)} - {"solo"}:
        told = NodeOptions(**{name: other.get(name, switches.get(name, "x:1"))}).argv
        assert told, name
    assert NodeOptions().argv == []
    assert NodeOptions(**other).argv == [
        "--name=a b",
        "--record=/r",
        "--keep-alive=600s",
        "--peer=a:7101",
        "--peer=b:7101",
    ]
    assert NodeOptions(keep_alive_seconds=0).argv == ["--keep-alive=forever"]
