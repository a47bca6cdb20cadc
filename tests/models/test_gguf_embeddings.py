"""Published embedding and reranking models as GGUF files on llama.cpp, against sentence-transformers' outputs."""

from pathlib import Path

import numpy as np
import ollama
import openai
import pytest
from huggingface_hub import snapshot_download

from tests.e2e.cluster import PROGRAM
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.embedding_reference import EMBEDDER, QUERY, RERANKER, TEXTS, load_reference
from tests.models.gguf_writer import write_bert_gguf
from tests.models.nodes import Node, track_peak_memory

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
_N_QUERY_TOKENS = 9


@pytest.fixture(scope="module")
def files(model_cache, tmp_path_factory):
    folder, patterns = tmp_path_factory.mktemp("gguf"), ["config.json", "vocab.txt", "model.safetensors"]
    embedder, reranker = (
        Path(snapshot_download(name, cache_dir=model_cache.hub, allow_patterns=patterns))
        for name in (EMBEDDER, RERANKER)
    )
    write_bert_gguf(embedder, folder / "embedder.gguf")
    write_bert_gguf(reranker, folder / "reranker.gguf", n_query_tokens=_N_QUERY_TOKENS)
    return folder


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(PROGRAM, tmp_path_factory.mktemp("node"), require_llamacpp_env()) as node:
        yield node


@pytest.fixture(scope="module")
def url(node):
    with node.serve() as url:
        yield url


@pytest.fixture
def client(url):
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client:
        yield client


def assert_matches_reference(vectors):
    assert np.sum(np.multiply(vectors, load_reference(EMBEDDER)), axis=1).min() > 0.9999


def test_embeddings(node, files, url, client):
    # A GGUF file lacks the model's limit of 256 tokens.
    place = "place", files / "embedder.gguf", "--context", 256
    reserved_bytes = node.exo(*place, "--dry-run")["needed_bytes"]
    node.exo(*place)
    with track_peak_memory([node]) as peaks:
        response = client.embeddings.create(model="embedder", input=list(TEXTS), extra_body={"truncate": True})
    with pytest.raises(openai.BadRequestError, match="context length of 256"):
        client.embeddings.create(model="embedder", input=list(TEXTS))
    assert_matches_reference([item.embedding for item in response.data])
    assert response.truncated == [len(TEXTS) - 1]
    assert peaks[node.id] <= reserved_bytes
    with ollama.Client(url) as other:
        assert_matches_reference(other.embed("embedder", list(TEXTS)).embeddings)
        with pytest.raises(ollama.ResponseError, match="context length of 256"):
            other.embed("embedder", list(TEXTS), truncate=False)


def test_rerank(node, files, client):
    node.exo("place", files / "reranker.gguf")
    # llama.cpp takes a quoted [SEP] for text.
    indexes = [index for index, text in enumerate(TEXTS) if "[SEP]" not in text]
    body = {"model": "reranker", "query": QUERY, "documents": [TEXTS[index] for index in indexes], "truncate": True}
    results = sorted(client.post("/rerank", body=body, cast_to=object)["results"], key=lambda row: row["index"])
    scores = np.array([result["relevance_score"] for result in results])
    np.testing.assert_allclose(np.log(scores / (1 - scores)), np.ravel(load_reference(RERANKER))[indexes], atol=0.03)
