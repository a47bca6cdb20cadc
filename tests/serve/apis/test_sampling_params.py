"""Sampling parameters across all APIs."""

import pytest

from tests.serve.client import CHAT_PATH, MESSAGES
from tests.support.fake_rpc_server import reply_with_chat
from tests.support.tiers import sample_first

API_REQUESTS = [
    (CHAT_PATH, {"messages": MESSAGES}),
    ("/v1/completions", {"prompt": "hi"}),
    ("/v1/responses", {"input": "hi"}),
    ("/v1/messages", {"messages": MESSAGES, "max_tokens": 9}),
    ("/api/chat", {"messages": MESSAGES, "stream": False}),
]


def make_body(path, fields, top_p):
    """Build a request body with `top_p` and a nonzero temperature."""
    sampling = {"top_p": top_p, "temperature": 0.5}
    return {"model": "m", **fields, **({"options": sampling} if path.startswith("/api/") else sampling)}


@pytest.mark.parametrize(("path", "fields"), API_REQUESTS)
async def test_top_p_zero_selects_greedy_decoding(node, api, path, fields):
    fake = node(chat=reply_with_chat("Hello"))
    for top_p in (0, 0.25):
        assert (await api.request("POST", path, make_body(path, fields, top_p))).status == 200
    greedy, nucleus = (request["params"]["sampling"] for request in fake.requests)
    assert (greedy["temperature"], greedy.get("top_p")) == (0, None)
    assert (nucleus["temperature"], nucleus["top_p"]) == (0.5, 0.25)


@pytest.mark.parametrize(("path", "fields"), sample_first(API_REQUESTS))
@pytest.mark.parametrize("top_p", sample_first([-0.1, 1.1, float("nan")]))
async def test_out_of_range_top_p_is_rejected(api, path, fields, top_p):
    response = await api.request("POST", path, make_body(path, fields, top_p))
    assert response.status == 400
    message = response.body["error"] if path.startswith("/api/") else response.body["error"]["message"]
    assert "top_p: " in message
