"""Commands that meet a node of another version."""

import json

import pytest

from exo_cli import __version__
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.client.version_check import require_same_version
from exo_cli.engine.core.errors import ConflictError
from exo_cli.engine.core.hints import split_hint
from tests.support.fake_rpc_server import HELLO, ON_DEMAND, reply_with

OLD = HELLO | {"version": "0.7.0"}
LOCAL, REMOTE = Endpoint("unix:/s"), Endpoint("lap:7101", "--endpoint")


@pytest.mark.parametrize("command", ["node list", "place m", "models", "chat hi", "events", "runners --watch"])
def test_command_says_to_restart_the_node_and_sends_nothing(exo, node, command):
    server = node()
    server.hello = OLD
    outcome = exo(*command.split())
    assert (outcome.code, outcome.out, server.requests) == (ConflictError.exit_code, "", [])
    error = f"error: the node runs exo 0.7.0, but this program runs {__version__}"
    assert outcome.err.splitlines()[:2] == [error, "hint: exo node restart"]


@pytest.mark.parametrize(
    ("endpoint", "hello", "commands"),
    [
        (LOCAL, OLD | ON_DEMAND, ["exo node stop"]),
        (LOCAL, {"version": "not a version"}, ["exo node restart"]),
        (LOCAL, {"version": "10.0.0"}, ["", "exo node restart"]),
        (REMOTE, OLD, ["exo node restart --endpoint lap:7101"]),
        (REMOTE, {"version": "10.0.0"}, [""]),
    ],
)
def test_hint_suits_the_node(endpoint, hello, commands):
    with pytest.raises(ConflictError) as caught:
        require_same_version(endpoint, hello)
    assert [split_hint(hint)[0] for hint in caught.value.hints] == commands


def test_status_crosses_versions(exo, node):
    node(status=reply_with({"item": {"health": "ok"}})).hello = OLD
    assert json.loads(exo("status", "-o", "json").out)["item"] == {"health": "ok"}


def test_stop_crosses_versions(exo, node):
    server = node(stop=reply_with({}))
    server.hello = OLD
    outcome = exo("node", "stop", "--timeout", "0.01")
    assert "the node is still running" in outcome.err
    assert [request["method"] for request in server.requests] == ["stop"]


def test_restart_crosses_versions(exo, node):
    member = {"node_id": HELLO["node_id"], "name": "fake", "incarnation": 2}
    node(
        instances=reply_with({"items": []}),
        restart_node=reply_with({"node_id": HELLO["node_id"], "incarnation": 1, "pid": HELLO["pid"]}),
        nodes=reply_with({"items": [member]}),
        node=reply_with({"item": member}),
    ).hello = OLD
    outcome = exo("node", "restart")
    assert (outcome.code, outcome.out) == (0, f"restarted {HELLO['node_id']}\n")
    assert "the node runs another installation" in outcome.err
