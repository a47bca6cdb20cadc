"""How tokens are to be chosen, asked in the words of every API."""

import pytest

from tests.serve.client import CHAT, HI
from tests.support.fake_rpc_server import answers

ALL = [
    (CHAT, {"messages": HI}),
    ("/v1/completions", {"prompt": "hi"}),
    ("/v1/responses", {"input": "hi"}),
    ("/v1/messages", {"messages": HI, "max_tokens": 9}),
    ("/api/chat", {"messages": HI, "stream": False}),
]


def asking(path, fields, top_p):
    """Beside a temperature, which means nothing where only one token is left."""
    chosen = {"top_p": top_p, "temperature": 0.5}
    return {"model": "m", **fields, **({"options": chosen} if path.startswith("/api/") else chosen)}


@pytest.mark.parametrize(("path", "fields"), ALL)
async def test_a_share_of_nothing_leaves_the_likeliest_token(node, served, path, fields):
    fake = node(chat=answers("Hello"))
    for top_p in (0, 0.25):
        assert (await served.ask("POST", path, asking(path, fields, top_p))).status == 200
    none, some = (asked["params"]["sampling"] for asked in fake.asked)
    assert (none["temperature"], none.get("top_p")) == (0, None)
    assert (some["temperature"], some["top_p"]) == (0.5, 0.25)


@pytest.mark.parametrize(("path", "fields"), ALL)
@pytest.mark.parametrize("top_p", [-0.1, 1.1, float("nan")])
async def test_a_share_that_is_none_is_refused(served, path, fields, top_p):
    answer = await served.ask("POST", path, asking(path, fields, top_p))
    assert answer.status == 400
    says = answer.body["error"] if path.startswith("/api/") else answer.body["error"]["message"]
    assert "top_p: " in says
