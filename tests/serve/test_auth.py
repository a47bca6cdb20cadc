"""Who may ask: keys, pages of a browser, and names that somebody pointed at this machine."""

import json
import socket

import pytest

from exo_cli.api import UsageError
from exo_serve.auth import AccessPolicy, is_loopback, read_keys
from tests.serve.client import CHAT
from tests.support.fake_rpc_server import result

PAGE = "https://page.example"
NO_KEY, DENIED = "an API key is needed", "authentication_error"


@pytest.fixture(autouse=True)
def _node(node):
    node(instances=result({"items": []}))


async def test_only_names_of_this_machine_without_a_key(served):
    for host in ("localhost", "LOCALHOST:80", "127.0.0.1:8000", "127.8.8.8", "[::1]:8000"):
        assert (await served.ask("GET", "/v1/models", host=host)).status == 200, host
    for host in ("page.example", "127.0.0.1.page.example:80", "192.168.0.7", "[::2]:80", ":80", ""):
        answer = await served.ask("GET", "/v1/models", host=host)
        assert (answer.status, answer.error["code"]) == (403, "foreign_page"), host


async def test_keys(desk, served):
    desk.access_policy = AccessPolicy(keys=("one", "two"))
    for headers in ({"authorization": "Bearer two"}, {"authorization": "bearer one"}, {"x_api_key": "one"}):
        assert (await served.ask("GET", "/v1/models", host="anywhere", **headers)).status == 200
    for headers, code in (
        ({}, "no_key"),
        ({"authorization": "Basic one"}, "no_key"),
        ({"authorization": "Bearer"}, "no_key"),
        ({"authorization": "Bearer three"}, "invalid_api_key"),
        ({"authorization": "Bearer \xfc"}, "invalid_api_key"),
    ):
        answer = await served.ask("GET", "/v1/models", **headers)
        assert (answer.status, answer.error["code"]) == (401, code)
        assert answer.error["type"] == "authentication_error"


async def test_a_key_may_have_any_letters(desk, served):
    """A header has the bytes of the file; the client of these tests writes each as a letter."""
    desk.access_policy = AccessPolicy(keys=("voil\xe0",))
    sent = "voil\xe0".encode().decode("latin-1")
    assert (await served.ask("GET", "/v1/models", x_api_key=sent)).status == 200


@pytest.mark.parametrize(
    ("path", "shape"),
    [
        (CHAT, {"error": {"message": NO_KEY, "type": DENIED, "param": None, "code": "no_key"}}),
        ("/v1/messages", {"type": "error", "error": {"type": DENIED, "message": NO_KEY}}),
        ("/api/chat", {"error": NO_KEY}),
    ],
)
async def test_who_has_no_key_is_told_in_the_words_of_the_api(desk, served, path, shape):
    desk.access_policy = AccessPolicy(keys=("one",))
    answer = await served.ask("POST", path, {})
    assert (answer.status, answer.body) == (401, shape)


@pytest.mark.parametrize("keys", [(), ("k",)])
async def test_pages_ask_only_where_they_are_allowed(desk, served, keys):
    desk.access_policy = AccessPolicy(keys=keys)
    assert (await served.ask("GET", "/v1/models", origin=PAGE, authorization="Bearer k")).error[
        "code"
    ] == "foreign_page"
    assert (await served.ask("OPTIONS", "/v1/models", origin=PAGE)).status == 403
    desk.access_policy = AccessPolicy(keys=keys, origins=frozenset("*"))
    assert (await served.ask("OPTIONS", "/v1/models", origin="http://b\xfccher.example")).status == 204
    for origins in (PAGE, "*"):
        desk.access_policy = AccessPolicy(keys=keys, origins=frozenset({origins}))
        # A browser asks first, and never with a key.
        before = await served.ask("OPTIONS", "/v1/models", origin=PAGE, access_control_request_headers="x-one,x-two")
        assert (before.status, before.data) == (204, b"")
        assert before.headers["access-control-allow-headers"] == "x-one,x-two"
        answer = await served.ask("GET", "/v1/models", origin=PAGE, authorization="Bearer k")
        assert (answer.status, answer.headers["access-control-allow-origin"]) == (200, PAGE)
        refused = await served.ask("GET", "/nowhere", origin=PAGE)
        assert refused.status in {401, 404}
        assert refused.headers["access-control-allow-origin"] == PAGE, "the page has to see what is wrong"


@pytest.mark.parametrize(
    ("path", "asked"),
    [
        (CHAT, {"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "URL"}}]}]}),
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
async def test_no_url_in_a_request_is_fetched(served, path, asked):
    with socket.create_server(("127.0.0.1", 0)) as elsewhere:
        elsewhere.setblocking(False)
        url = f"http://127.0.0.1:{elsewhere.getsockname()[1]}/cat.png"
        answer = await served.ask("POST", path, json.loads(json.dumps({"model": "m", **asked}).replace("URL", url)))
        assert answer.status == 400
        with pytest.raises(BlockingIOError):
            elsewhere.accept()


@pytest.mark.parametrize(
    ("text", "mode", "says"),
    [
        (None, 0o600, "cannot read"),
        ("", 0o600, "holds no key"),
        ("# none\n\n", 0o600, "holds no key"),
        ("key\n", 0o640, "others can read"),
        ("key\n", 0o604, "others can read"),
    ],
)
def test_a_file_without_keys(tmp_path, text, mode, says):
    path = tmp_path / "keys"
    if text is not None:
        path.write_text(text)
        path.chmod(mode)
    with pytest.raises(UsageError, match=says):
        read_keys(path)


def test_a_file_with_keys(tmp_path):
    path = tmp_path / "keys"
    path.write_text("# mine\n one \n\ntwo\n")
    path.chmod(0o600)
    assert read_keys(path) == ("one", "two")


@pytest.mark.parametrize("address", ["127.0.0.1:0", "[::1]:8000", "::1", "localhost:1"])
def test_loopback(address):
    assert is_loopback(address)
    assert not is_loopback("0.0.0.0:8000")
    assert not is_loopback("[::]:8000")
