"""The embedding and rerank routes over a fake node, whose vector for a text is its numeric value."""

import base64
import struct

import pytest

from tests.serve.client import MODELS
from tests.support.fake_rpc_server import reply_with


def embed(params):
    yield {"type": "started"}
    texts = params["inputs"]
    return {
        "item": {
            "vectors": [base64.b64encode(struct.pack("<f", float(text))).decode() for text in texts],
            "truncated": [index for index, text in enumerate(texts) if text == "200"],
            "usage": {"prompt_tokens": len(texts), "tokens": 0, "first_token_seconds": None},
        }
    }


@pytest.fixture(autouse=True)
def fake(node):
    return node(embed=embed, instances=reply_with(MODELS))


async def test_large_request_is_split_and_merged_in_order(api, fake):
    body = (await api.request("POST", "/v1/embeddings", {"model": "m", "input": [*map(str, range(300))]})).body
    assert [(item["index"], *item["embedding"]) for item in body["data"]] == [(i, i) for i in range(300)]
    assert (body["usage"]["total_tokens"], body["truncated"]) == (300, [200])
    assert sorted(len(request["params"]["inputs"]) for request in fake.requests) == [44, 128, 128]


async def test_rerank_orders_by_logit_even_where_scores_saturate(api):
    body = {"model": "m", "query": "q", "documents": ["0", "50", {"text": "60"}, "-9999"], "top_n": 3}
    results = (await api.request("POST", "/v1/rerank", body)).body["results"]
    assert [(item["index"], item["relevance_score"]) for item in results] == [(2, 1), (1, 1), (0, 0.5)]
    assert results[0]["document"] == {"text": "60"}


async def test_empty_ollama_request_checks_the_model(api):
    assert (await api.request("POST", "/api/embed", {"model": "m:latest"})).body["embeddings"] == []
    assert (await api.request("POST", "/api/embed", {"model": "other"})).status == 404


@pytest.mark.parametrize(
    ("value", "message"),
    [([], "at least 1"), (["1", ""], "input.1"), ([[1, 2]], "token IDs"), ([1], "token IDs"), (["1"] * 2049, "2048")],
)
async def test_invalid_input_is_rejected(api, value, message):
    response = await api.request("POST", "/v1/embeddings", {"model": "m", "input": value})
    assert response.status == 400
    assert message in response.body["error"]["message"]
