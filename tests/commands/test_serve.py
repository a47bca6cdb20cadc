"""`exo serve` as a command: where it listens, what it says, how it ends. What it answers is in tests/serve/."""

import http.client
import json
import os
import re
import signal
import socket
import sys

import pytest

from exo_cli.engine.system.installation import install_command
from tests.support.fake_rpc_server import STARTED, chunks, result, script

READY = {"items": [{"model": "m", "status": "ready"}]}
CHAT = json.dumps({"model": "m", "messages": [{"role": "user", "content": "hi"}], "stream": True})


@pytest.fixture
def serving(start_program):
    """Start it; the process, and the port that it names."""

    def start(listen="127.0.0.1:0", *words):
        process = start_program("serve", "--listen", listen, *words)
        said = process.stderr.readline().decode()
        found = re.fullmatch(r"serving http://(?:127\.0\.0\.1|\[::1\]):(\d+)/v1\n", said)
        assert found, said
        return process, int(found[1])

    return start


def ended(process):
    """Its exit code, and the rest of what it said."""
    _, said = process.communicate(timeout=10)
    return process.returncode, said.decode()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_it_answers_until_a_signal_comes(node, serving, number):
    node(instances=result(READY))
    process, port = serving()
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    connection.request("GET", "/health")
    assert json.load(connection.getresponse()) == {"status": "ready", "models": ["m"]}
    process.send_signal(number)
    assert ended(process) == (0, "stopping\n")
    connection.close()


def test_without_a_node_it_says_so_and_waits_for_one(serving):
    process, _ = serving()
    assert process.stderr.readline().startswith(b"warning: no node is running at unix:")
    process.terminate()
    assert ended(process)[0] == 0


@pytest.mark.skipif(not socket.has_ipv6, reason="not run: needs IPv6")
def test_ipv6(node, serving):
    node(instances=result(READY))
    process, port = serving("[::1]:0")
    connection = http.client.HTTPConnection("::1", port, timeout=10)
    connection.request("GET", "/v1/models")
    assert connection.getresponse().status == 200
    connection.close()
    process.terminate()
    assert ended(process)[0] == 0


def test_a_second_signal_ends_it_at_once(node, serving):
    """Also while a client takes nothing of what it is to be told."""
    node(instances=result(READY), chat=script(STARTED, *chunks(*["x" * 100_000] * 200), ends=None))
    process, port = serving()
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    connection.request("POST", "/v1/chat/completions", CHAT)
    assert connection.getresponse().status == 200
    process.terminate()
    assert process.stderr.readline() == b"stopping\n"
    process.terminate()
    assert ended(process) == (128 + signal.SIGTERM, "")
    connection.close()


def test_a_port_that_is_taken(exo):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        ended = exo("serve", "--listen", f"127.0.0.1:{port}")
    assert ended.code == 11
    holder = f"in use by pid {os.getpid()}" if sys.platform == "linux" else "in use"
    assert ended.err.startswith(f"error: cannot listen on 127.0.0.1:{port}: it is {holder}")
    assert "hint: exo serve --listen 127.0.0.1:0\n" in ended.err


@pytest.mark.parametrize(
    ("words", "says", "hint"),
    [
        (["--listen", "8000"], "'8000' is not HOST:PORT", "exo serve --listen 127.0.0.1:8000"),
        (["--listen", "127.0.0.1:99999"], "is not HOST:PORT", "exo serve --listen 127.0.0.1:8000"),
        (["--listen", "0.0.0.0:8000"], "everybody could ask: that needs keys", "exo serve --api-key-file FILE"),
        (["--api-key-file", "/nowhere"], "cannot read the keys in /nowhere", "ls -l /nowhere"),
        (["--alias", "gpt"], "'gpt' is not NAME=MODEL", "exo serve --alias gpt=smollm2"),
    ],
)
def test_what_it_cannot_begin_with(exo, words, says, hint):
    ended = exo("serve", *words)
    assert ended.code == 2
    assert says in ended.err
    assert f"hint: {hint}\n" in ended.err


def test_an_address_of_another_machine(exo, tmp_path):
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text("k")
    ended = exo("serve", "--listen", "192.0.2.1:8000", "--api-key-file", str(keys))
    assert ended.code == 11
    assert ended.err.startswith("error: cannot listen on 192.0.2.1:8000: ")


@pytest.mark.parametrize("library", ["h11", "prometheus_client"])
def test_without_the_extra(exo, monkeypatch, library):
    monkeypatch.setitem(sys.modules, library, None)
    ended = exo("serve")
    assert ended.code == 1
    assert ended.err == f"error: exo serve needs {library}, which is not there\nhint: {install_command('serve')}\n"
    assert exo("serve", "--help").code == 0


def test_help_names_it_and_its_options(exo):
    assert "--api-key-file" in exo("serve", "-h").out
