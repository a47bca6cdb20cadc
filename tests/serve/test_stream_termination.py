"""However a stream ends, it ends as its API ends streams; and forms, which no other test sends by hand."""

import json

import pytest

from exo_cli.api import BadStateError
from tests.serve.client import HI
from tests.support.fake_rpc_server import ANSWER, STARTED, chunks, script

PICTURE = {"type": "image", "sequence": 0, "number": 0, "data": "YQ==", "partial": False}
DELETED = BadStateError("i was deleted", code="instance_deleted")
ASKED = {
    "/v1/chat/completions": {"messages": HI},
    "/v1/completions": {"prompt": "hi"},
    "/v1/responses": {"input": "hi"},
    "/v1/messages": {"messages": HI, "max_tokens": 9},
    "/api/chat": {"messages": HI},
    "/api/generate": {"prompt": "hi"},
    "/v1/images/generations": {"prompt": "a cat"},
}
# The path, what stands in the last piece of a stream that ends well, and of one that does not.
ENDINGS = {
    "/v1/chat/completions": ("data: [DONE]", "data: [DONE]"),
    "/v1/completions": ("data: [DONE]", "data: [DONE]"),
    "/v1/responses": ('"type":"response.completed"', '"type":"error"'),
    "/v1/messages": ('"type":"message_stop"', '"type":"error"'),
    "/api/chat": ('"done": true', '"error": "i was deleted"'),
    "/api/generate": ('"done": true', '"error": "i was deleted"'),
    "/v1/images/generations": ("data: [DONE]", "data: [DONE]"),
}


@pytest.mark.parametrize("path", ASKED)
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_every_stream_has_its_end(node, served, path, is_deleted):
    ends = DELETED if is_deleted else {"item": ANSWER}
    node(chat=script(STARTED, *chunks("a"), ends=ends), image=script(STARTED, PICTURE, ends=ends))
    answer = await served.ask("POST", path, {"model": "m", "stream": True, **ASKED[path]})
    assert answer.status == 200
    said = answer.data.decode()
    assert ENDINGS[path][is_deleted] in said.strip().splitlines()[-1]
    assert said.count("i was deleted") == is_deleted


@pytest.mark.parametrize("path", ASKED)
async def test_every_error_is_in_the_words_of_its_api(served, path):
    answer = await served.ask("POST", path, {"model": "m", **ASKED[path], "bogus": 1})
    assert answer.status == 400
    error = json.loads(answer.data)["error"]
    assert (error if path.startswith("/api") else error["message"]) == "bogus: not known here"


@pytest.mark.parametrize(
    "body", [b"", b"--x\r\n", b"--x\r\n\r\nabc\r\n--x--", b'--x\r\nContent-Disposition: form-data; name="a"\r\n\r\nb']
)
async def test_a_form_that_is_none(served, body):
    async with served.connected() as client:
        head = f"POST /v1/images/edits HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n"
        await client.stream.send_all(head.encode() + b"Content-Type: multipart/form-data; boundary=x\r\n\r\n" + body)
        assert b"HTTP/1.1 400 " in await client.stream.receive_some()
