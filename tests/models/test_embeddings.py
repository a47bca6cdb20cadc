"""Published embedding and reranking models through the official SDKs, against sentence-transformers' outputs."""

import shutil

import numpy as np
import ollama
import openai
import pytest

from tests.e2e.cluster import PROGRAM
from tests.models.embedding_reference import EMBEDDER, QUERY, RERANKER, TEXTS, load_reference
from tests.models.nodes import Node

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    home = tmp_path_factory.mktemp("node")
    with Node(PROGRAM, home, {}) as node:
        for model in (EMBEDDER, RERANKER):
            node.exo("place", model)
        yield node
    shutil.rmtree(home / "exo" / "models")


@pytest.fixture(scope="module")
def url(node):
    with node.serve() as url:
        yield url


@pytest.fixture
def client(url):
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client:
        yield client


def assert_matches_reference(vectors):
    np.testing.assert_allclose(np.linalg.norm(vectors, axis=1), 1, atol=1e-6)
    assert np.sum(np.multiply(vectors, load_reference(EMBEDDER)), axis=1).min() > 0.999995


@pytest.mark.parametrize("options", [{}, {"encoding_format": "float"}], ids=["base64", "float"])
def test_openai_sdk(client, options):
    with pytest.raises(openai.BadRequestError, match="context length of 256"):
        client.embeddings.create(model=EMBEDDER, input=list(TEXTS), **options)
    response = client.embeddings.create(model=EMBEDDER, input=list(TEXTS), extra_body={"truncate": True}, **options)
    assert_matches_reference([item.embedding for item in response.data])
    assert response.truncated == [len(TEXTS) - 1]


def test_ollama_sdk(url):
    with ollama.Client(url) as client:
        assert_matches_reference(client.embed(f"{EMBEDDER}:latest", list(TEXTS)).embeddings)
        assert_matches_reference([client.embeddings(EMBEDDER, text).embedding for text in TEXTS])
        assert [client.show(model).capabilities for model in (EMBEDDER, RERANKER)] == [["embedding"], ["rerank"]]
        with pytest.raises(ollama.ResponseError, match="context length of 256"):
            client.embed(EMBEDDER, list(TEXTS), truncate=False)


def test_rerank(client):
    body = {"model": RERANKER, "query": QUERY, "documents": TEXTS, "truncate": True}
    results, logits = client.post("/rerank", body=body, cast_to=object)["results"], np.ravel(load_reference(RERANKER))
    order = np.argsort(-logits)
    assert [result["index"] for result in results] == list(order)
    assert [result["relevance_score"] for result in results] == pytest.approx(1 / (1 + np.exp(-logits[order])), 5e-5)


def test_capabilities_are_listed_and_enforced(node, client):
    expected, catalog_names = {EMBEDDER: ["embedding"], RERANKER: ["rerank"]}, {"all-minilm": ["embedding"]}
    assert {item["model"]: item["capabilities"] for item in node.exo("models", "list")} == expected
    assert {model.id: model.exo_capabilities for model in client.models.list()} == expected | catalog_names
    with pytest.raises(openai.BadRequestError, match="does not support text generation, only embeddings"):
        client.post("/completions", body={"model": EMBEDDER, "prompt": "hi"}, cast_to=object)
    with pytest.raises(openai.BadRequestError, match="does not support embeddings, only reranking"):
        client.embeddings.create(model=RERANKER, input="hi")
