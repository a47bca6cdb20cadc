"""Access control: API keys, CORS and DNS rebinding protection."""

import json
import socket

import pytest

from exo_cli.api import UsageError, is_loopback
from exo_serve.auth import AccessPolicy, read_keys
from tests.serve.client import CHAT_PATH
from tests.support.fake_rpc_server import reply_with

ORIGIN = "https://page.example"
NO_KEY, DENIED = "an API key is required", "authentication_error"


@pytest.fixture(autouse=True)
def _node(node):
    node(instances=reply_with({"items": []}))


async def test_keyless_server_accepts_only_this_machines_names(api):
    loopback = "localhost", "LOCALHOST:80", "127.0.0.1:8000", "127.8.8.8", "[::1]:8000", "docker.for.mac.localhost"
    containers = "host.docker.internal:11434", "gateway.docker.internal", "host.containers.internal"
    for host in (*loopback, *containers):
        assert (await api.request("GET", "/v1/models", host=host)).status == 200, host
    names = "page.example", "127.0.0.1.page.example:80", "host.docker.internal.example", "wiki.internal", "tv.local"
    for host in (*names, "192.168.0.7", "[::2]:80", ":80", ""):
        response = await api.request("GET", "/v1/models", host=host)
        assert (response.status, response.error["code"]) == (403, "foreign_page"), host


async def test_valid_api_key_is_required(context, api):
    context.access_policy = AccessPolicy(keys=("one", "two"))
    for headers in ({"authorization": "Bearer two"}, {"authorization": "bearer one"}, {"x_api_key": "one"}):
        assert (await api.request("GET", "/v1/models", host="anywhere", **headers)).status == 200
    for headers, code in (
        ({}, "no_key"),
        ({"authorization": "Basic one"}, "no_key"),
        ({"authorization": "Bearer"}, "no_key"),
        ({"authorization": "Bearer three"}, "invalid_api_key"),
        ({"authorization": "Bearer \xfc"}, "invalid_api_key"),
    ):
        response = await api.request("GET", "/v1/models", **headers)
        assert (response.status, response.error["code"]) == (401, code)
        assert response.error["type"] == "authentication_error"


async def test_api_key_may_be_non_ascii(context, api):
    """The header carries UTF-8 bytes, and the test client encodes headers as Latin-1."""
    context.access_policy = AccessPolicy(keys=("voil\xe0",))
    sent = "voil\xe0".encode().decode("latin-1")
    assert (await api.request("GET", "/v1/models", x_api_key=sent)).status == 200


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        (CHAT_PATH, {"error": {"message": NO_KEY, "type": DENIED, "param": None, "code": "no_key"}}),
        ("/v1/messages", {"type": "error", "error": {"type": DENIED, "message": NO_KEY}, "request_id": None}),
        ("/api/chat", {"error": NO_KEY}),
    ],
)
async def test_missing_key_error_uses_api_format(context, api, path, expected):
    context.access_policy = AccessPolicy(keys=("one",))
    response = await api.request("POST", path, {})
    assert (response.status, response.body) == (401, expected)


@pytest.mark.parametrize("keys", [(), ("k",)])
async def test_cors_accepts_only_allowed_origins(context, api, keys):
    context.access_policy = AccessPolicy(keys=keys)
    assert (await api.request("GET", "/v1/models", origin=ORIGIN, authorization="Bearer k")).error[
        "code"
    ] == "foreign_page"
    assert (await api.request("OPTIONS", "/v1/models", origin=ORIGIN)).status == 403
    context.access_policy = AccessPolicy(keys=keys, origins=frozenset("*"))
    assert (await api.request("OPTIONS", "/v1/models", origin="http://b\xfccher.example")).status == 204
    for origins in (ORIGIN, "*"):
        context.access_policy = AccessPolicy(keys=keys, origins=frozenset({origins}))
        # Browsers send preflight requests without credentials.
        preflight = await api.request(
            "OPTIONS", "/v1/models", origin=ORIGIN, access_control_request_headers="x-one,x-two"
        )
        assert (preflight.status, preflight.data) == (204, b"")
        assert preflight.headers["access-control-allow-headers"] == "x-one,x-two"
        response = await api.request("GET", "/v1/models", origin=ORIGIN, authorization="Bearer k")
        assert (response.status, response.headers["access-control-allow-origin"]) == (200, ORIGIN)
        rejected = await api.request("GET", "/nowhere", origin=ORIGIN)
        assert rejected.status in {401, 404}
        assert rejected.headers["access-control-allow-origin"] == ORIGIN, "errors need CORS headers too"


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (CHAT_PATH, {"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "URL"}}]}]}),
        ("/v1/responses", {"input": [{"role": "user", "content": [{"type": "input_image", "image_url": "URL"}]}]}),
        (
            "/v1/messages",
            {"max_tokens": 9, "messages": [{"role": "user", "content": [
                {"type": "image", "source": {"type": "url", "url": "URL"}}]}]},
        ),
        ("/api/chat", {"messages": [{"role": "user", "content": "hi", "images": ["URL"]}]}),
        ("/api/generate", {"prompt": "hi", "images": ["URL"]}),
        ("/v1/images/generations", {"prompt": "a cat", "response_format": "url"}),
    ],
)  # fmt: skip
async def test_no_url_in_a_request_is_fetched(api, path, body):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/cat.png"
        response = await api.request("POST", path, json.loads(json.dumps({"model": "m", **body}).replace("URL", url)))
        assert response.status == 400
        with pytest.raises(BlockingIOError):
            listener.accept()


@pytest.mark.parametrize(
    ("text", "mode", "message"),
    [
        (None, 0o600, "cannot read"),
        ("", 0o600, "contains no API keys"),
        ("# none\n\n", 0o600, "contains no API keys"),
        ("key\n", 0o640, "accessible to other users"),
        ("key\n", 0o604, "accessible to other users"),
    ],
)
def test_missing_empty_or_exposed_key_file_is_rejected(tmp_path, text, mode, message):
    path = tmp_path / "keys"
    if text is not None:
        path.write_text(text)
        path.chmod(mode)
    with pytest.raises(UsageError, match=message):
        read_keys(path)


def test_key_file_ignores_comments_and_whitespace(tmp_path):
    path = tmp_path / "keys"
    path.write_text("# mine\n one \n\ntwo  # laptop\nth#ree\n")
    path.chmod(0o600)
    assert read_keys(path) == ("one", "two", "th#ree")


@pytest.mark.parametrize("address", ["127.0.0.1:0", "[::1]:8000", "::1", "localhost:1"])
def test_is_loopback_accepts_loopback_and_rejects_wildcards(address):
    assert is_loopback(address)
    assert not is_loopback("0.0.0.0:8000")
    assert not is_loopback("[::]:8000")
