"""Stream terminators and error formats for each API, and malformed multipart forms."""

import json

import pytest

from exo_cli.api import BadStateError
from tests.serve.client import MESSAGES
from tests.support.fake_rpc_server import CHAT_RESULT, STARTED, make_chunk_events, reply_with_events
from tests.support.tiers import sample_first

IMAGE_EVENT = {"type": "image", "sequence": 0, "number": 0, "data": "YQ==", "partial": False}
DELETED = BadStateError("instance deleted", code="instance_deleted")
REQUEST_BODIES = {
    "/v1/chat/completions": {"messages": MESSAGES},
    "/v1/completions": {"prompt": "hi"},
    "/v1/responses": {"input": "hi"},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 9},
    "/api/chat": {"messages": MESSAGES},
    "/api/generate": {"prompt": "hi"},
    "/v1/images/generations": {"prompt": "a cat"},
}
# Text expected in the last line of a stream: (on success, on error).
TERMINATORS = {
    "/v1/chat/completions": ("data: [DONE]", "data: [DONE]"),
    "/v1/completions": ("data: [DONE]", "data: [DONE]"),
    "/v1/responses": ('"type":"response.completed"', '"type":"error"'),
    "/v1/messages": ('"type":"message_stop"', '"type":"error"'),
    "/api/chat": ('"done": true', '"error": "instance deleted"'),
    "/api/generate": ('"done": true', '"error": "instance deleted"'),
    "/v1/images/generations": ("data: [DONE]", "data: [DONE]"),
}


@pytest.mark.parametrize("path", sample_first(REQUEST_BODIES))
@pytest.mark.parametrize("is_deleted", sample_first([False, True]))
async def test_stream_ends_with_api_specific_terminator(node, api, path, is_deleted):
    outcome = DELETED if is_deleted else {"item": CHAT_RESULT}
    node(
        chat=reply_with_events(STARTED, *make_chunk_events("a"), outcome=outcome),
        image=reply_with_events(STARTED, IMAGE_EVENT, outcome=outcome),
    )
    response = await api.request("POST", path, {"model": "m", "stream": True, **REQUEST_BODIES[path]})
    assert response.status == 200
    text = response.data.decode()
    assert TERMINATORS[path][is_deleted] in text.strip().splitlines()[-1]
    has_failed_event = "event: response.failed" in text
    assert has_failed_event == (is_deleted and path == "/v1/responses")
    is_also_content = is_deleted and path == "/api/chat"
    assert text.count("instance deleted") == is_deleted + 2 * has_failed_event + is_also_content


@pytest.mark.parametrize("path", REQUEST_BODIES)
async def test_validation_error_uses_api_format(api, path):
    response = await api.request("POST", path, {"model": "m", **REQUEST_BODIES[path], "stream": 1})
    assert response.status == 400
    error = json.loads(response.data)["error"]
    assert (error if path.startswith("/api") else error["message"]) == "stream: should be a valid boolean"


@pytest.mark.parametrize(
    "body", [b"", b"--x\r\n", b"--x\r\n\r\nabc\r\n--x--", b'--x\r\nContent-Disposition: form-data; name="a"\r\n\r\nb']
)
async def test_malformed_multipart_form_returns_400(api, body):
    async with api.connect() as client:
        head = f"POST /v1/images/edits HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n"
        await client.stream.send_all(head.encode() + b"Content-Type: multipart/form-data; boundary=x\r\n\r\n" + body)
        assert b"HTTP/1.1 400 " in await client.stream.receive_some()
