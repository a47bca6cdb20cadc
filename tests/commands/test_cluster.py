"""Tests for `exo cluster` validation and output that need no real node."""

import math
import socket
import time
from types import SimpleNamespace

import pytest

from exo_cli.commands.cluster import parse_invitation
from exo_cli.engine.core.errors import WaitTimeoutError
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.known_peers import KnownPeers, write_peers
from exo_cli.engine.system.home.paths import HomeLock, find_paths
from tests.support.fake_rpc_server import HELLO, FakeNode, fail_with, reply_with
from tests.support.tiers import sample_first

JOIN_HINT = "hint: exo cluster join k7mr-3xwt@192.168.1.20"


@pytest.fixture
def closed_address():
    """A loopback address whose port was just released."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{sock.getsockname()[1]}"


@pytest.mark.parametrize(
    "args",
    [
        (),
        ("bcdf-ghjk",),
        ("bcdf-ghjk@",),
        ("bcdf-ghj@host",),
        ("bcdf-ghjk@ho st",),
        ("bcdf-ghjk@host:x",),
        ("bcdf-ghjk@host", "--secret-file", "f", "--peer", "host:7101"),
        ("--secret-file", "f"),
        ("bcdf-ghjk@host", "--peer", "host:7101"),
    ],
)
def test_invalid_invitation_is_rejected_without_echoing_join_code(exo, home, args):
    outcome = exo("cluster", "join", *args)
    assert (outcome.code, outcome.out) == (2, "")
    assert outcome.err.splitlines()[-1] == JOIN_HINT
    assert "ghj" not in outcome.err.splitlines()[0]
    assert not find_paths().secret.exists()


def test_join_exits_5_when_pairing_server_is_unreachable(exo, closed_address):
    outcome = exo("cluster", "join", f"k7mr-3xwt@{closed_address}")
    assert outcome.code == 5
    assert (
        outcome.err.splitlines()[0] == f"error: cannot reach a pairing server at {closed_address}: Connection refused"
    )
    assert not find_paths().secret.exists()


@pytest.mark.parametrize(
    ("args", "is_strict", "code"), sample_first([((), False, 0), (("--strict",), True, 0), (("--strict",), False, 11)])
)
def test_init_strict_rejects_existing_non_strict_cluster(exo, args, is_strict, code):
    secret = generate_secret()
    write_secret(find_paths().secret, secret)
    invitation = {"code": "k7mr-3xwt", "addresses": ["127.0.0.1:7100"], "seconds_left": 600, "tries_left": 3}
    responses = {
        "cluster": {"fingerprint": secret.fingerprint}, "status": {"strict": is_strict}, "invite": invitation,
    }  # fmt: skip
    methods = {name: reply_with({"revision": 1, "item": item}) for name, item in responses.items()}
    with FakeNode(find_paths().control_socket, methods):
        outcome = exo("cluster", "init", *args)
    assert outcome.code == code, outcome
    assert (outcome.out == "") == (code != 0)


def test_leave_without_a_cluster_is_a_no_op(exo):
    outcome = exo("cluster", "leave")
    assert (outcome.code, outcome.err) == (0, "this machine is not in a cluster\n")


def leave_with_slow_peers(exo, node, monkeypatch, n_timeouts, **status):
    """Leave as the master of two peers, whose first promotions time out. Return the outcome and the promoted IDs."""
    members = {
        node_id: {"node_id": node_id, "state": "alive", "master": node_id == HELLO["node_id"], "addresses": []}
        for node_id in (HELLO["node_id"], "n-b", "n-c")
    }
    status["voters"] = [HELLO["node_id"]]
    promoted_ids = []

    def promote(params):
        promoted_ids.append(params["node_id"])
        if len(promoted_ids) <= n_timeouts:
            return fail_with(WaitTimeoutError("the transfer remains pending", "exo status"))(params)
        members[params["node_id"]]["master"] = True
        status["voters"] = [params["node_id"]]
        return reply_with({"item": members[params["node_id"]]})(params)

    node(nodes=reply_with({"items": list(members.values())}), status=reply_with({"item": status}), promote=promote)
    monkeypatch.setattr("exo_cli.commands.cluster.stop_node", lambda *_: None)
    clock = SimpleNamespace(**vars(time) | {"monotonic": lambda: 5.0 * len(promoted_ids)})
    monkeypatch.setattr("exo_cli.commands.cluster.time", clock)
    return exo("cluster", "leave", "--yes"), promoted_ids


def test_leave_tries_slow_peers_in_turn(exo, node, monkeypatch):
    outcome, promoted_ids = leave_with_slow_peers(exo, node, monkeypatch, n_timeouts=2)
    assert (outcome.code, promoted_ids, "warning" in outcome.err) == (0, ["n-b", "n-c", "n-b"], False)


@pytest.mark.parametrize(
    ("strict", "code", "message"),
    [(False, 0, "warning: no other node has become the master"), (True, 11, "error: this is the only voter")],
)
def test_leave_reports_a_transfer_that_never_completes(exo, node, monkeypatch, strict, code, message):
    outcome, promoted_ids = leave_with_slow_peers(exo, node, monkeypatch, n_timeouts=math.inf, strict=strict)
    assert (outcome.code, message in outcome.err, len(promoted_ids)) == (code, True, 4)


def test_stopped_member_without_its_secret_gets_no_new_one_and_is_warned_before_leaving(exo):
    paths = find_paths()
    paths.data.mkdir(parents=True, exist_ok=True)
    write_peers(paths.peers, KnownPeers(cluster_id="c-a", addresses={"n-b": "192.0.2.1:7101"}))
    outcome = exo("cluster", "init")
    assert (outcome.code, "its secret is missing" in outcome.err, paths.secret.exists()) == (11, True, False)
    outcome = exo("cluster", "leave")
    assert (outcome.code, "will still expect this one" in outcome.err) == (2, True)
    assert (exo("cluster", "leave", "--yes").code, paths.peers.exists()) == (0, False)


def test_join_rejects_world_readable_secret_file(exo, tmp_path):
    file = tmp_path / "secret"
    file.write_text("x")
    file.chmod(0o644)
    outcome = exo("cluster", "join", "--secret-file", str(file), "--peer", "127.0.0.1:7101")
    assert (outcome.code, outcome.err.splitlines()[-1]) == (4, f"hint: chmod 600 {file}")


def test_invitation_accepts_ipv6_with_or_without_brackets():
    assert parse_invitation("k7mr-3xwt@::1")[1] == [("::1", 7100)]
    assert parse_invitation("k7mr-3xwt@[::1]:7190")[1] == [("::1", 7190)]
    assert parse_invitation("k7mr-3xwt@desk,169.254.0.1:7190")[1] == [("desk", 7100), ("169.254.0.1", 7190)]


def test_join_checks_listen_address_before_using_join_code(exo, closed_address):
    outcome = exo("cluster", "join", f"k7mr-3xwt@{closed_address}", "--listen", "192.0.2.1:7101")
    assert (outcome.code, outcome.out) == (2, "")
    assert outcome.err.startswith("error: cannot listen on 192.0.2.1:7101: ")


@pytest.mark.long
def test_failed_init_leaves_no_secret(exo):
    outcome = exo("cluster", "init", "--listen", "192.0.2.1:7101")
    assert outcome.code == 2
    assert "cannot listen" in outcome.err
    assert not find_paths().secret.exists()


@pytest.mark.long
def test_join_suggests_restart_when_home_is_locked(exo, tmp_path, closed_address):
    file = tmp_path / "secret"
    write_secret(file, generate_secret())
    with HomeLock(find_paths()):
        outcome = exo("cluster", "join", "--secret-file", str(file), "--peer", closed_address)
    assert outcome.code == 11
    assert f"hint: exo node stop && exo node start --detach --reset --peer={closed_address}\n" in outcome.err


def test_rotate_requires_a_cluster_secret(exo):
    outcome = exo("cluster", "rotate")
    assert (outcome.code, outcome.out) == (11, "")
    assert outcome.err.splitlines()[-1] == "hint: exo cluster init"


@pytest.mark.parametrize(("names", "expected"), [(["a"], "on 1 node;"), (["a", "b"], "on 2 nodes;")])
def test_rotate_prints_only_the_fingerprint_to_stdout(exo, node, names, expected):
    write_secret(find_paths().secret, generate_secret())
    node(
        rotate=reply_with(
            {"item": {"fingerprint": "0badcafe", "nodes": names, "unconfirmed": ["c"], "excluded": ["d"]}}
        )
    )
    outcome = exo("cluster", "rotate")
    assert (outcome.code, outcome.out) == (0, "0badcafe\n")
    lines = outcome.err.splitlines()
    assert expected in lines[0]
    assert [line.split()[0] for line in lines[1:]] == ["c", "d"]
