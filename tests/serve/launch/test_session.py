"""What a launch's private server does differently."""

import pytest

from exo_serve.launch.session import SessionContext
from tests.support.fake_rpc_server import reply_with_chat

IMAGE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "YQ=="}}
PDF = {"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": "YQ=="}}
LINK = {"type": "image_url", "image_url": {"url": "https://example.com/a.png"}}
ROUTES = [("/v1/messages", "messages"), ("/v1/chat/completions", "messages"), ("/v1/responses", "input")]
TOOLS = {
    "/v1/messages": {"name": "f", "input_schema": {}},
    "/v1/chat/completions": {"type": "function", "function": {"name": "f"}},
    "/v1/responses": {"type": "function", "name": "f"},
}


@pytest.fixture
def context(context):
    return SessionContext(context.node, model="m", placement={})


@pytest.mark.parametrize(("path", "field"), ROUTES)
async def test_script_is_refused_what_the_model_cannot_read(node, api, context, path, field):
    fake = node(chat=reply_with_chat("a"))
    for part in (PDF, LINK):
        response = await api.request("POST", path, {"model": "m", field: [{"role": "user", "content": [part]}]})
        assert response.status == 400
    await api.request("POST", path, {"model": "m", field: [{"role": "user", "content": [IMAGE]}]})
    [message] = fake.requests[0]["params"]["messages"]
    assert [image["optional"] for image in message["images"]] == [False]  # So the node refuses it for a text model.
    assert not context.warnings


@pytest.mark.parametrize(("path", "field"), ROUTES)
@pytest.mark.parametrize("is_known_agent", [True, False])
async def test_agent_is_refused_no_part(node, api, context, path, field, is_known_agent):
    fake = node(chat=reply_with_chat("a"))
    context.is_agent = is_known_agent
    body = {"model": "m", field: [{"role": "user", "content": [PDF, LINK, IMAGE]}]}
    if not is_known_agent:
        body["tools"] = [TOOLS[path]]
    response = await api.request("POST", path, body)
    assert response.status == 200
    [message] = fake.requests[0]["params"]["messages"]
    assert message["content"] == "[non-text document omitted: not supported]\n[image omitted: it was not sent inline]"
    assert [image["optional"] for image in message["images"]] == [True]
    assert context.warnings == [
        "part of a message was replaced with '[non-text document omitted: not supported]'",
        "part of a message was replaced with '[image omitted: it was not sent inline]'",
        "m: images were replaced with a note, because this model reads only text",
    ]


async def test_an_image_for_another_model_is_not_dropped_unnoticed(node, api):
    fake = node(chat=reply_with_chat("a"))
    await api.request("POST", "/v1/messages", {"model": "other", "messages": [{"role": "user", "content": [IMAGE]}]})
    [message] = fake.requests[0]["params"]["messages"]
    assert [image["optional"] for image in message["images"]] == [False]
