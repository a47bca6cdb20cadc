"""`exo cluster` where no node is needed to say no."""

import pytest

from exo_cli.commands.cluster import parse_invitation
from exo_cli.engine.system.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.paths import HomeLock, find_paths
from tests.support.fake_rpc_server import FakeNode, result

EXAMPLE = "hint: exo cluster join k7mr-3xwt@192.168.1.20"


@pytest.mark.parametrize(
    "words",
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
def test_what_is_no_invitation_is_refused_without_its_code(exo, home, words):
    ended = exo("cluster", "join", *words)
    assert (ended.code, ended.out) == (2, "")
    assert ended.err.splitlines()[-1] == EXAMPLE
    assert "ghj" not in ended.err.splitlines()[0]
    assert not find_paths().secret.exists()


def test_nobody_there(exo):
    ended = exo("cluster", "join", "k7mr-3xwt@127.0.0.1:1")
    assert ended.code == 5
    assert ended.err.splitlines()[0] == "error: nobody lets machines in at 127.0.0.1:1: Connection refused"
    assert not find_paths().secret.exists()


@pytest.mark.parametrize(
    ("words", "is_strict", "code"), [((), False, 0), (("--strict",), True, 0), (("--strict",), False, 11)]
)
def test_a_cluster_that_is_not_strict_is_not_taken_for_one(exo, words, is_strict, code):
    secret = generate_secret()
    write_secret(find_paths().secret, secret)
    invited = {"code": "k7mr-3xwt", "address": "127.0.0.1:7100", "seconds_left": 600, "tries_left": 3}
    answers = {
        "cluster": {"fingerprint": secret.fingerprint}, "status": {"strict": is_strict}, "invite": invited,
    }  # fmt: skip
    methods = {name: result({"revision": 1, "item": item}) for name, item in answers.items()}
    with FakeNode(find_paths().control_socket, methods):
        ended = exo("cluster", "init", *words)
    assert ended.code == code, ended
    assert (ended.out == "") == (code != 0)


def test_a_machine_that_belongs_to_none_has_none_to_leave(exo):
    ended = exo("cluster", "leave")
    assert (ended.code, ended.err) == (0, "this machine belongs to no cluster\n")


def test_a_secret_that_others_can_read_is_not_taken(exo, tmp_path):
    file = tmp_path / "secret"
    file.write_text("x")
    file.chmod(0o644)
    ended = exo("cluster", "join", "--secret-file", str(file), "--peer", "127.0.0.1:7101")
    assert (ended.code, ended.err.splitlines()[-1]) == (4, f"hint: chmod 600 {file}")


def test_an_ipv6_address_needs_no_brackets():
    assert parse_invitation("k7mr-3xwt@::1")[1] == ("::1", 7100)
    assert parse_invitation("k7mr-3xwt@[::1]:7190")[1] == ("::1", 7190)


def test_no_code_is_used_up_for_a_node_that_could_not_listen(exo):
    ended = exo("cluster", "join", "k7mr-3xwt@127.0.0.1:1", "--listen", "192.0.2.1:7101")
    assert (ended.code, ended.out) == (2, "")
    assert ended.err.startswith("error: cannot listen on 192.0.2.1:7101: ")


def test_a_cluster_whose_node_does_not_start_leaves_no_secret(exo):
    ended = exo("cluster", "init", "--listen", "192.0.2.1:7101")
    assert ended.code == 2
    assert "cannot listen" in ended.err
    assert not find_paths().secret.exists()


@pytest.mark.long
def test_a_node_that_came_first_can_be_replaced_by_one_of_the_cluster(exo, tmp_path):
    file = tmp_path / "secret"
    write_secret(file, generate_secret())
    with HomeLock(find_paths()):
        ended = exo("cluster", "join", "--secret-file", str(file), "--peer", "127.0.0.1:1")
    assert ended.code == 11
    assert "hint: exo node stop && exo node start --detach --peer=127.0.0.1:1\n" in ended.err


def test_without_a_secret_there_is_none_to_change(exo):
    ended = exo("cluster", "rotate")
    assert (ended.code, ended.out) == (11, "")
    assert ended.err.splitlines()[-1] == "hint: exo cluster init"


@pytest.mark.parametrize(("names", "said"), [(["a"], "on 1 node;"), (["a", "b"], "on 2 nodes;")])
def test_a_new_secret_is_told_of_by_its_fingerprint_alone(exo, node, names, said):
    write_secret(find_paths().secret, generate_secret())
    node(rotate=result({"item": {"fingerprint": "0badcafe", "nodes": names, "late": ["c"], "outside": ["d"]}}))
    ended = exo("cluster", "rotate")
    assert (ended.code, ended.out) == (0, "0badcafe\n")
    lines = ended.err.splitlines()
    assert said in lines[0]
    assert [line.split()[0] for line in lines[1:]] == ["c", "d"]
