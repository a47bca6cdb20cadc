"""Tests for `exo serve` startup, options and shutdown. The HTTP API is tested in tests/serve/."""

import http.client
import json
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from exo_cli.api import Host
from exo_cli.engine.system.software.installation import install_command
from tests.support.fake_rpc_server import STARTED, make_chunk_events, reply_with, reply_with_events

READY = {"items": [{"model": "m", "status": "ready"}]}
CHAT = json.dumps({"model": "m", "messages": [{"role": "user", "content": "hi"}], "stream": True})


@pytest.fixture
def start_server(start_program):
    """Return a function that starts `exo serve` and returns its process and port."""

    def start(listen="127.0.0.1:0", *args):
        process = start_program("serve", "--no-start", "--no-auto-place", "--listen", listen, *args)
        line = process.stderr.readline().decode()
        match = re.fullmatch(r"serving http://(?:127\.0\.0\.1|\[::1\]):(\d+)/v1\n", line)
        assert match, line
        return process, int(match[1])

    return start


def wait_for_exit(process):
    """Return the exit code and remaining stderr of the process."""
    _, stderr = process.communicate(timeout=60)
    return process.returncode, stderr.decode()


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGHUP])
def test_serve_stops_cleanly_on_signal(node, start_server, signum):
    node(instances=reply_with(READY))
    process, port = start_server()
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("GET", "/health")
    assert json.load(connection.getresponse()) == {"status": "ready", "models": ["m"]}
    process.send_signal(signum)
    assert wait_for_exit(process) == (0, "stopping\n")
    connection.close()


def test_serve_warns_and_keeps_running_without_a_node(start_server):
    process, _ = start_server()
    assert process.stderr.readline().startswith(b"warning: no node is running at unix:")
    process.terminate()
    assert wait_for_exit(process)[0] == 0


@pytest.mark.skipif(not socket.has_ipv6, reason="not run: needs IPv6")
def test_serve_listens_on_ipv6(node, start_server):
    node(instances=reply_with(READY))
    process, port = start_server("[::1]:0")
    connection = http.client.HTTPConnection("::1", port, timeout=60)
    connection.request("GET", "/v1/models")
    assert connection.getresponse().status == 200
    connection.close()
    process.terminate()
    assert wait_for_exit(process)[0] == 0


@pytest.mark.long
def test_second_signal_forces_exit_despite_stalled_client(node, start_server):
    larger_than_socket_buffers = "x" * 20_000_000
    node(
        instances=reply_with(READY),
        chat=reply_with_events(STARTED, *make_chunk_events(larger_than_socket_buffers), outcome=None),
    )
    process, port = start_server()
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("POST", "/v1/chat/completions", CHAT)
        response = connection.getresponse()
        assert response.status == 200
        # Until the server has begun to send the chunk, one signal ends the response.
        assert response.read(10_000).endswith(b"xxx")
        process.terminate()
        assert process.stderr.readline() == b"stopping\n"
        process.terminate()
        assert wait_for_exit(process) == (128 + signal.SIGTERM, "")


def test_serve_exits_11_when_port_is_in_use(exo):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        outcome = exo("serve", "--no-start", "--listen", f"127.0.0.1:{port}")
    assert outcome.code == 11
    holder = f"in use by pid {os.getpid()}" if sys.platform == "linux" else "in use"
    assert outcome.err.startswith(f"error: cannot listen on 127.0.0.1:{port}: port is {holder}")
    assert "hint: exo serve --listen 127.0.0.1:0 --no-start\n" in outcome.err


@pytest.mark.parametrize(
    ("args", "expected", "hint"),
    [
        (["--listen", "localhost"], "'localhost': expected PORT, https://", "exo serve --listen 127.0.0.1:8000"),
        (["--listen", "127.0.0.1:99999"], "expected PORT, https://", "exo serve --listen 127.0.0.1:8000"),
        (
            ["--listen", "http://0.0.0.0:8000"],
            "non-loopback address http://0.0.0.0:8000 requires API keys",
            "exo serve --api-key-file FILE --listen http://0.0.0.0:8000",
        ),
        (["--listen", "[::]:8000"], "needs https:// or http://", "exo serve --listen 'https://[::]:8000'"),
        (["--listen", "https://8000", "--tls-cert", "/nowhere"], "cannot load the TLS certificate", "ls -l /nowhere"),
        (["--api-key-file", "/nowhere"], "cannot read API key file /nowhere", "ls -l /nowhere"),
        (["--alias", "gpt"], "'gpt': expected NAME=MODEL", "exo serve --alias gpt=smollm2"),
    ],
)
def test_serve_rejects_invalid_options(exo, args, expected, hint):
    outcome = exo("serve", *args)
    assert outcome.code == 2
    assert expected in outcome.err
    assert f"hint: {hint}\n" in outcome.err


def test_serve_exits_11_for_non_local_listen_address(exo, tmp_path):
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text("k")
    outcome = exo("serve", "--no-start", "--listen", "http://192.0.2.1:8000", "--api-key-file", str(keys))
    assert outcome.code == 11
    assert outcome.err.startswith("error: cannot listen on 192.0.2.1:8000: ")


def test_only_an_address_that_is_already_in_a_config_file_may_omit_its_scheme(exo, monkeypatch):
    for key in ("serve.listen", "node.start.serve"):
        assert f"hint: exo config set {key} https://0.0.0.0:8000\n" in exo("config", "set", key, "0.0.0.0:8000").err
    Path(exo("config", "set", "serve.listen", "8000").out.strip()).write_text('serve.listen = "0.0.0.0:8000"')
    assert "http://0.0.0.0:8000 requires API keys" in exo("serve").err
    monkeypatch.setenv("EXO_SERVE_LISTEN", "0.0.0.0:8000")
    assert "needs https:// or http://" in exo("serve").err


@pytest.mark.long
def test_https_server_says_how_to_trust_it(start_program):
    process = start_program("serve", "--no-start", "--listen", "https://127.0.0.1:0")
    url = process.stderr.readline().decode().removeprefix("serving ").removesuffix("v1\n")
    variable, _, file = process.stderr.readline().decode().split()[1].partition("=")
    assert url.startswith("https://")
    assert subprocess.check_output(["curl", "-sS", url], env={variable: file}) == b"exo is running\n"
    process.terminate()
    assert wait_for_exit(process)[0] == 0


@pytest.mark.parametrize(
    ("options", "has_service", "starts_node", "auto_place"),
    [
        ((), False, True, True),
        ((), True, False, True),
        (("--start", "--no-auto-place"), True, True, False),
        (("--allow-origin", "*"), False, True, False),
    ],
)
def test_defaults_in_a_script(exo, monkeypatch, options, has_service, starts_node, auto_place):
    started, contexts = [], []
    monkeypatch.setattr("exo_cli.engine.client.service.find_service", lambda _paths: object() if has_service else None)
    monkeypatch.setattr(Host, "connect_and_set_up", lambda _host, purpose: nullcontext(started.append(purpose)))
    monkeypatch.setattr("exo_serve.server.run_server", lambda _host, _listen, context, _hints: contexts.append(context))
    assert exo("serve", *options).code == 0
    assert (bool(started), contexts[0].auto_place) == (starts_node, auto_place)


def test_server_without_keys_generates_one_for_its_owner(exo, monkeypatch):
    contexts = []
    monkeypatch.setattr("exo_serve.server.run_server", lambda _host, _listen, context, _hints: contexts.append(context))
    assert (exo("serve", "--no-start").code, exo("serve", "--no-start").code) == (0, 0)
    first, second = contexts
    assert first.access_policy.owner_key_file.read_text().strip() == first.access_policy.owner_key
    assert first.access_policy == second.access_policy, "the key and the salt outlast a restart"


@pytest.mark.parametrize("library", ["h11", "hypercorn", "prometheus_client", "python_multipart", "starlette"])
def test_missing_serve_dependency_prints_install_command(exo, monkeypatch, library):
    monkeypatch.setitem(sys.modules, library, None)
    outcome = exo("serve")
    assert outcome.code == 1
    assert (
        outcome.err
        == f"error: exo serve requires {library}, which is not installed\nhint: {install_command('serve')}\n"
    )
    assert exo("serve", "--help").code == 0


def test_serve_help_lists_options(exo):
    assert "--api-key-file" in exo("serve", "-h").out
