"""Tests for `exo node start` option validation and `exo node stop`."""

import os
from dataclasses import fields
from pathlib import Path

import pytest
from pydantic import ValidationError

from exo_cli.commands.node.options import MAX_NAME_LENGTH
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.system.node_options import NodeOptions
from tests.support.fake_rpc_server import reply_with
from tests.support.tiers import sample_first

PORT_ERROR = "port must be 1 to 65533 (a node uses three consecutive ports)"
CHAOS_HINT = "exo node start --chaos drop=5%,lose=1%,delay=10ms-200ms,seed=7"
INVALID_OPTIONS = [
    (("--name", "x" * 129), "--name has 129 characters, at most 128 are allowed", "exo node start --name desk"),
    (("--name", ""), "--name is empty", "exo node start --name desk"),
    (("--name", " "), "--name is empty", "exo node start --name desk"),
    (("--name", "a\nb"), "--name contains unprintable characters: 'a\\nb'", "exo node start --name desk"),
    (("--name", "a\x1b[1m"), "--name contains unprintable characters", "exo node start --name desk"),
    (("--engine", "foo"), "unknown engine 'foo' (known: auto, llamacpp, mlx)", "exo node start --engine auto"),
    (("--engine", "scripted:"), "unknown engine 'scripted:'", "exo node start --engine auto"),
    (
        ("--peer", "nonsense"),
        "--peer: invalid address (expected host:port): 'nonsense'",
        "exo node start --peer HOST:7101",
    ),
    (("--peer", "a:0"), f"--peer: {PORT_ERROR}: 'a:0'", "exo node start --peer HOST:7101"),
    (("--listen", "a:65534"), f"--listen: {PORT_ERROR}: 'a:65534'", "exo node start --listen 127.0.0.1:7101"),
    (("--chaos", "drop=5"), "--chaos: drop='5' is not a percentage such as 5%", CHAOS_HINT),
    (("--chaos", "drop=101%"), "--chaos: drop='101%' is not a percentage such as 5%", CHAOS_HINT),
    (
        ("--chaos", "delay=9ms-2ms"),
        "--chaos: delay='9ms-2ms' is not a duration such as 50ms or 2s, or a range",
        CHAOS_HINT,
    ),
    (("--chaos", "seed=x"), "--chaos: seed='x' is not a non-negative integer", CHAOS_HINT),
    (
        ("--chaos", "fire=1%"),
        "--chaos: unknown setting 'fire=1%' (expected one of drop=, lose=, delay=, seed=",
        CHAOS_HINT,
    ),
    (("--chaos", "lose=1%,lose=2%"), "--chaos: lose is set more than once", CHAOS_HINT),
    (("--chaos", ""), "--chaos: unknown setting '' (expected one of drop=", CHAOS_HINT),
    (("--listen", "a:" + "9" * 5000), f"--listen: {PORT_ERROR}", "exo node start --listen 127.0.0.1:7101"),
]


@pytest.mark.parametrize("detach", [(), ("--detach",)])
@pytest.mark.parametrize(("args", "expected", "hint"), sample_first(INVALID_OPTIONS))
def test_start_rejects_invalid_options_before_creating_home(exo, home, detach, args, expected, hint):
    outcome = exo("node", "start", *detach, *args)
    assert (outcome.code, outcome.out) == (2, "")
    error, *hints = outcome.err.splitlines()
    assert error.startswith(f"error: {expected}")
    assert hints == [" ".join(["hint:", hint, *detach])]
    assert not home.exists()


def test_start_validates_engine_from_environment(exo, monkeypatch):
    monkeypatch.setenv("EXO_ENGINE", "foo")
    assert exo("node", "start").code == 2


def test_name_length_limit_matches_node_facts():
    def make_facts(length):
        return NodeFacts(name="x" * length, version="1", memory_bytes=1, memory_available_bytes=1, cores=1)

    assert len(make_facts(MAX_NAME_LENGTH).name) == MAX_NAME_LENGTH
    with pytest.raises(ValidationError):
        make_facts(MAX_NAME_LENGTH + 1)


def test_stop_timeout_suggests_sigkill(exo, node):
    node(stop=reply_with({"pid": os.getpid()}))
    outcome = exo("node", "stop", "--timeout", "0")
    assert outcome.code == 6
    assert outcome.err.splitlines()[-1] == f"hint: kill -9 {os.getpid()}"


def test_detached_node_argv_includes_every_option():
    """The options of an on-demand node are excluded because a detached node never uses them."""
    values = {"peers": ("a:7101", "b:7101"), "keep_alive_seconds": 600, "record": Path("/r"), "name": "a b"}
    switches = {field.name: not field.default for field in fields(NodeOptions) if isinstance(field.default, bool)}
    for name in {field.name for field in fields(NodeOptions)} - {"on_demand", "is_separate", "idle_timeout_seconds"}:
        argv = NodeOptions(**{name: values.get(name, switches.get(name, "x:1"))}).argv
        assert argv, name
    assert NodeOptions().argv == []
    assert NodeOptions(**values).argv == [
        "--name=a b",
        "--record=/r",
        "--keep-alive=600s",
        "--peer=a:7101",
        "--peer=b:7101",
    ]
    assert NodeOptions(keep_alive_seconds=0).argv == ["--keep-alive=forever"]


def test_relative_path_in_an_engine_argument_is_refused(exo):
    outcome = exo("node", "start", "--detach", "--engine", "scripted:./ok")
    assert outcome.code == 2
    assert "the argument of the engine 'scripted' is a relative path: './ok'" in outcome.err
