"""A real server with 512 MiB of address space and 1,024 descriptors keeps answering beside a guest's loads."""

import json
import resource
import socket
import sys
from contextlib import ExitStack, suppress

import httpx
import pytest

from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT_PATH, MESSAGES

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")]
MIB = 1 << 20


@pytest.fixture(scope="module")
def server(homes_root):
    home = Home(homes_root / "loads", homes_root / "loads-scratch", homes_root / "cache", forks=False)
    script, endless, keys = (homes_root / name for name in ("loads.txt", "endless.txt", "keys"))
    script.write_text("token hi\n")
    endless.write_text(f"slots 2\nrepeat forever token {'x' * 4000}\n")
    keys.touch(0o600)
    keys.write_text("owner\nguest:visitor\n")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        stack.callback(home.close)
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        home.start(engine=script)
        home.call("place", model="m")
        home.call("place", model="endless", engine=f"scripted:{endless}")
        command = home.spawn_shell(f"ulimit -v {512 << 10} -n 1024; exec exo serve --listen 0 --api-key-file {keys}")
        url = wait_until(lambda: command.err.partition("serving ")[2].partition("/v1\n")[0], "the server address", 60)
        yield stack.enter_context(httpx.Client(base_url=url, timeout=60, trust_env=False)), command


def build_request(messages, *, key=b"visitor", model=b"m", missing_bytes=0):
    body = b'{"model": "%s", "stream": true, "messages": %s}' % (model, messages)
    head = b"POST /v1/chat/completions HTTP/1.1\r\nHost: h\r\nX-Api-Key: %s\r\nContent-Length: %d\r\n\r\n"
    return head % (key, len(body) + missing_bytes) + body


def repeat(item, count):
    return b"[" + (item + b",") * count + item + b"]"


def build_prompt(text):
    return build_request(b'[{"role": "user", "content": "%s"}], "n": 8' % text)


LOADS = {
    "oversized body": (1, lambda: build_request(b" " * 17 * MIB), 413),
    "wrong key": (1, lambda: build_request(b" " * 15 * MIB, key=b"wrong"), 401),
    "deep nesting": (1, lambda: build_request(b"[" * 100_000), 400),
    "five million arrays": (1, lambda: build_request(repeat(b"[]", 5_000_000)), 400),
    "invalid messages": (1, lambda: build_request(repeat(b"[]", 490_000)), 400),
    "many messages": (1, lambda: build_request(repeat(b'{"role": "user", "content": "a"}', 49_000)), 200),
    "wide text for many choices": (1, lambda: build_prompt("\xe9".encode() * 7 * MIB + "\N{PEAR}".encode()), 400),
    "two million token IDs": (
        1,
        lambda: build_request(b'null, "prompt": ' + repeat(repeat(b"54321", 9900), 199)).replace(b"/chat", b""),
        200,
    ),
    "two million numbers as messages": (1, lambda: build_request(repeat(b"54321.5", 1_990_000)), 400),
    "900 idle connections": (900, bytes, None),
    "1050 idle connections": (1050, bytes, None),
    "unfinished headers": (1050, lambda: b"GET / HTTP/1.1\r\nName: " + b"x" * 60_000, None),
    "unfinished small uploads": (1050, lambda: build_request(b"[]", missing_bytes=1), None),
    "unfinished large uploads": (64, lambda: build_request(b" " * (16 * MIB - 99), missing_bytes=1), None),
    "unread streams": (2, lambda: build_request(json.dumps(MESSAGES).encode(), model=b"endless"), 200),
}


@pytest.mark.parametrize("name", LOADS)
def test_server_answers_beside_a_load(server, name):
    client, command = server
    n_connections, build, status = LOADS[name]
    data = build()
    with ExitStack() as stack:
        for _ in range(n_connections):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", client.base_url.port), 60))
            with suppress(ConnectionError):  # The server may refuse the rest.
                connection.sendall(data)
            if status:
                assert connection.recv(12) == b"HTTP/1.1 %d" % status
        for key in ("owner", "visitor"):
            headers = {"x-api-key": key, "connection": "close"}
            response = client.post(CHAT_PATH, json={"model": "m", "messages": MESSAGES}, headers=headers)
            assert response.json()["choices"][0]["message"]["content"] == "hi"
    assert "Error" not in command.err
