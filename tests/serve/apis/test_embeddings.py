"""The embedding and rerank routes over a fake node, whose vector for a text is its numeric value."""

import base64
import struct
from pathlib import Path

import pytest

from exo_serve.apis import openai_tokens
from tests.serve.client import MODELS
from tests.support.fake_rpc_server import reply_with


def embed(params):
    yield {"type": "started", "task_id": "t-1"}
    texts = [item if isinstance(item, str) else item.get("text", "-1") for item in params["inputs"]]
    return {
        "item": {
            "vectors": [base64.b64encode(struct.pack("<f", float(text))).decode() for text in texts],
            "truncated": [index for index, text in enumerate(texts) if text == "200"],
            "decoded": [index for index, item in enumerate(params["inputs"]) if "text" in item],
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
    [([], "at least 1"), (["1", ""], "input.1"), ([[1], []], "input.1"), ([-1], "input.0"), (["1"] * 2049, "2048")],
)
async def test_invalid_input_is_rejected(api, value, message):
    response = await api.request("POST", "/v1/embeddings", {"model": "m", "input": value})
    assert response.status == 400
    assert message in response.body["error"]["message"]


async def test_token_ids_have_a_text_only_if_it_encodes_to_them(api, fake):
    cut_in_character = [0xA9, *b"0.", *b"5" * 70]
    inputs = [[*b"12"], [*b"100"], [9999], [0xA9, *b"1"], *[[*b"1", 256]] * 200, cut_in_character]
    body = (await api.request("POST", "/v1/embeddings", {"model": "m", "input": inputs})).body
    assert [item["embedding"][0] for item in body["data"]] == pytest.approx([12, -1, -1, -1, *[100] * 200, 5 / 9])
    assert body["exo_decoded_from_cl100k_base"] == [0, *range(4, 205)]
    assert [len(request["params"]["inputs"]) for request in fake.requests] in ([128, 77], [77, 128])


async def test_token_ids_are_forwarded_without_openai_vocabulary(api, fake, monkeypatch, caplog):
    monkeypatch.setattr(openai_tokens, "_get_encoding", Path("/nonexistent").read_text)
    for _ in range(2):
        await api.request("POST", "/v1/embeddings", {"model": "m", "input": [49]})
    expected = [{"token_ids": [49], "decode_error": "its download failed with FileNotFoundError"}]
    assert [request["params"]["inputs"] for request in fake.requests] == [expected] * 2
    assert caplog.text.count("cannot download cl100k_base") == 1


async def test_offline_server_uses_only_a_cached_vocabulary(api, fake, monkeypatch, tmp_path):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    monkeypatch.setenv("TIKTOKEN_CACHE_DIR", str(tmp_path))
    for _ in range(2):
        await api.request("POST", "/v1/embeddings", {"model": "m", "input": [49]})
        (tmp_path / openai_tokens._CACHE_FILE).touch()
    [missing], [cached] = (request["params"]["inputs"] for request in fake.requests)
    assert "EXO_OFFLINE forbids" in missing["decode_error"]
    assert cached == {"token_ids": [49], "text": "1"}
