"""Another Unix user tries every socket that a new node and its split model listen on."""

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from exo_cli.engine.system.home.cluster_files import read_secret
from tests.e2e.cluster import PROGRAM, wait_until
from tests.support.ports import free_port
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [pytest.mark.long, pytest.mark.needs("root")]

NOBODY = 65534
TLS_ALERT = "1503"
# Prints what each socket answers to the greetings of nng's plain protocols, of HTTP and of the control socket.
GREET = """
import json, socket, sys

greetings = [b"\\0SP\\0\\0%c\\0\\0" % protocol for protocol in (0x10, 0x21, 0x30)]
answers = []
for kind, address in json.loads(sys.argv[1]):
    for greeting in [*greetings, b"GET / HTTP/1.0\\r\\n\\r\\n", b"{}\\n" * 4]:
        family = socket.AF_UNIX if kind == "unix" else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM if kind == "udp" else socket.SOCK_STREAM) as connection:
            connection.settimeout(0.2)
            try:
                connection.connect(address if kind == "unix" else tuple(address))
                connection.send(greeting)
                answers.append([kind, connection.recv(4096).hex()])
            except OSError as error:
                answers.append([kind, type(error).__name__])
print(json.dumps(answers))
"""


@pytest.fixture
def public_dir():
    """A directory that every user may enter, so that only exo's own file modes protect what is in it."""
    path = Path(tempfile.mkdtemp(prefix="exo-"))
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


@pytest.fixture
def as_nobody(public_dir):
    (home := public_dir / "nobody").mkdir()
    os.chown(home, NOBODY, NOBODY)

    def run(*argv):
        return subprocess.run(
            list(map(str, argv)), user=NOBODY, group=NOBODY, extra_groups=[], cwd=home, capture_output=True, text=True,
            env={"HOME": str(home), "EXO_HOME": str(home / "exo"), "EXO_SKIP_SPEED_PROBE": "1", "EXO_ALLOW_SLEEP": "1"},
            timeout=100, check=False,
        )  # fmt: skip

    try:
        run(PROGRAM, "--version").check_returncode()
    except PermissionError, subprocess.CalledProcessError:
        pytest.skip("not run: other users cannot read this checkout")
    yield run
    run(PROGRAM, "node", "stop")


@pytest.fixture
def pair(new_home, public_dir):
    """The manual's two nodes on one machine, started without any key."""
    homes = new_home(public_dir / "a"), new_home(public_dir / "b")
    for home in homes:
        home.environment["HOME"] = str(public_dir / "owner")
    homes[0].start()
    homes[1].start(peer=homes[0])
    yield homes
    for home in homes:
        home.close()


def list_listeners(homes):
    listeners = set()
    for process in (each for home in homes for each in (psutil.Process(home.pid), *home.children())):
        for each in process.net_connections("all"):
            if each.family == socket.AF_UNIX and each.laddr:
                listeners.add(("unix", each.laddr.replace("@", "\0", each.laddr.startswith("@"))))
            elif each.family != socket.AF_UNIX and not each.raddr:
                listeners.add(("udp" if each.type == socket.SOCK_DGRAM else "tcp", tuple(each.laddr)))
    return sorted(listeners)


def assert_silent(as_nobody, listeners):
    for kind, answer in json.loads(as_nobody(sys.executable, "-c", GREET, json.dumps(listeners)).stdout):
        if kind == "unix":
            assert answer == "PermissionError"
        else:
            assert answer in {"", "TimeoutError", "ConnectionResetError"} or answer.startswith(TLS_ALERT)


def test_other_user_reads_and_writes_nothing(pair, as_nobody, public_dir, tmp_path):
    first, second = pair
    model, chat = write_tiny_model(tmp_path / "tiny", "llama"), ("chat", "--temperature", 0, "--max-tokens", 8, "hello")
    [key_file] = (public_dir / "owner").rglob("user-key")
    assert (as_nobody("cat", key_file).stdout, read_secret(first.paths.secret)) == ("", None)
    assert second.show()["node_id"] in second.exo("node", "list", "--endpoint", first.address).ok().out

    tried = set()
    for strategy, transport in (("pipeline", "tls"), ("tensor", "tls"), ("tensor", "tcp")):
        split = ("--min-nodes", 2, "--strategy", strategy, *(("--transport", "tcp") if transport == "tcp" else ()))
        item = first.exo("place", model, *split, "-o", "json").ok().item
        assert item["encrypted"] is (transport == "tls")
        answer = first.exo(*chat).ok().out
        untried = sorted(set(list_listeners(pair)) - tried)
        tried.update(untried)
        assert_silent(as_nobody, untried)
        for _, (host, port) in (each for each in untried if each[0] == "tcp"):
            refusal = as_nobody(PROGRAM, "node", "stop", "--endpoint", f"{host}:{port}")
            assert (refusal.returncode, refusal.stdout) == (4, ""), refusal.stderr
        assert first.exo(*chat).ok().out == answer
        first.clear()
    kinds = [kind for kind, _ in tried]
    assert (kinds.count("unix"), kinds.count("tcp") >= 8) == (2, True), "three ports a node, and the pipeline's"

    listen = f"127.0.0.1:{free_port()}"
    as_nobody(PROGRAM, "node", "start", "--detach", "--listen", listen, "--peer", first.address).check_returncode()
    wait_until(lambda: "secret mismatch" in as_nobody(PROGRAM, "node", "show", "-o", "json").stdout, "the refusal")
    assert len(first.nodes()) == 2
    assert first.show()["node_id"] not in as_nobody(PROGRAM, "node", "list").stdout
