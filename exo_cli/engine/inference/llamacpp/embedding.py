"""Serve a GGUF embedding or reranking model. exo forms the batches, and the server runs one at a time."""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any

import numpy as np

from exo_cli.engine.core.tasks import GenerationParams
from exo_cli.engine.inference import Cancelled, EngineError, EngineOutput, OperationCancelledError
from exo_cli.engine.inference.embedding.inputs import InputEncoder, TokenizedInput, check_request
from exo_cli.engine.inference.embedding.scheduler import Array, EmbeddingRequest, EmbeddingScheduler
from exo_cli.engine.inference.health_check import build_minimal_embedding, run_request
from exo_cli.engine.inference.llamacpp.backend import Backend
from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.inference.llamacpp.engine import LlamaCppEngine
from exo_cli.engine.inference.llamacpp.slot_files import SlotFiles

_BATCH_TOKENS = 1024
_MAX_SEPARATOR_TOKENS = 4
"""The most tokens that llama.cpp puts around two texts without a template."""
_TEMPLATE_MARGIN_TOKENS = 4
"""A reranker's template joins the texts before they are tokenized, which can add a token at each of their ends."""
_MIN_PROBABILITY = 1e-7


class LlamaCppEmbeddingEngine(LlamaCppEngine):
    """Implements `Engine` for `EmbeddingParams`. Vectors are always normalized, since GGUF files do not say."""

    _encoder: InputEncoder
    _scheduler: EmbeddingScheduler
    _dimensions: int

    @property
    def max_concurrent_requests(self) -> int:
        return EmbeddingScheduler.MAX_REQUESTS

    @property
    def _server(self) -> Backend:
        assert self._backend is not None, "a runner loads its model before it uses it"
        return self._backend

    def warmup(self, cancelled: Cancelled) -> None:
        card = self._config.instance.model_card
        is_reranker = card.supports("rerank")
        has_cache = bool(card.gguf_layout and card.gguf_layout.has_cache)
        # If the model has a KV cache, the server keeps one position of it free for output.
        max_tokens = self._context_tokens - 1 if has_cache else self._context_tokens
        try:
            self._encoder = _ServerInputEncoder(self._server, max_tokens, is_reranker=is_reranker)
            inputs = self._encoder.encode(build_minimal_embedding(is_reranker=is_reranker))
            self._dimensions = self._forward(inputs).shape[1]  # Run one batch to learn the vector size.
        except ConnectionError as error:
            raise self._server.explain(error) from error
        if cancelled():
            raise OperationCancelledError("warm-up")
        self._scheduler = EmbeddingScheduler(self._forward, _BATCH_TOKENS, normalize=not is_reranker)
        self.check_health(cancelled)

    def check_health(self, cancelled: Cancelled) -> None:
        is_reranker = self._config.instance.model_card.supports("rerank")
        run_request(self, build_minimal_embedding(is_reranker=is_reranker), cancelled)

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        card = self._config.instance.model_card
        params = check_request(params, card, self._dimensions)
        try:
            inputs = self._encoder.encode(params)
        except ConnectionError as error:
            raise self._server.explain(error) from error
        self._scheduler.add_request(task_id, EmbeddingRequest(inputs, cancelled, params.dimensions, params.cache_salt))

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        self._mapped_files.check()
        try:
            yield from self._scheduler.step()
        except ConnectionError as error:
            raise self._server.explain(error) from error

    def _forward(self, inputs: Sequence[TokenizedInput]) -> Array:
        """Return a row per input: its vector, or the logit of its relevance."""
        slot_files = SlotFiles(self._server.client, self._server.folder)
        for slot in range(self._plan.n_slots):  # Some builds reuse a causal model's last input, of whichever account.
            slot_files.erase(slot)
        if inputs[0].query is None:  # Only reranking has queries.
            body = {"input": [item.token_ids for item in inputs]}
            return _read_column(_call(self._server.client, "/v1/embeddings", body)["data"], "embedding")
        scores = []
        for query, group in groupby(inputs, key=lambda item: item.query):
            documents = [item.document for item in group]
            scores.append(self._rerank(query or "", documents))
        return np.concatenate(scores)

    def _rerank(self, query: str, documents: Sequence[str]) -> Array:
        """Return each document's relevance to `query`, as a column of logits."""
        response = _call(self._server.client, "/rerank", {"query": query, "documents": documents})
        scores = _read_column(response["results"], "relevance_score")[:, None]
        if not self._config.instance.model_card.family.startswith("qwen3"):
            return scores
        # For Qwen3, llama.cpp returns softmax probabilities, so convert them back.
        probs = np.clip(scores, _MIN_PROBABILITY, 1 - _MIN_PROBABILITY)
        logits: Array = np.log(probs / (1 - probs))
        return logits


class _ServerInputEncoder(InputEncoder):
    """Tokenizes with the server. Its route for reranking takes only text, so a pair is truncated as text."""

    def __init__(self, backend: Backend, max_tokens: int, *, is_reranker: bool) -> None:
        """Probe the server for the tokens that it adds to an input. `_room` is what remains for the text."""
        self._client = client = backend.client
        first_ids, last_ids = backend.added_tokens
        super().__init__(max_tokens, backend.metadata.vocab_size, first_ids, last_ids)
        if is_reranker:  # An input is a query and a document. Send a sample pair, and subtract both texts' tokens.
            usage = _call(client, "/rerank", {"query": "a", "documents": ["a"]})["usage"]
            self._n_added_tokens: int = usage["prompt_tokens"] - 2 * len(client.tokenize("a"))
        else:
            self._n_added_tokens = len(first_ids) + len(last_ids)
        self._room = self._max_tokens - self._n_added_tokens
        # More added tokens than plain separators would need mean that the server puts the pair into a prompt template.
        # A text can take an extra token where it joins the template, so leave a margin.
        if self._n_added_tokens > _MAX_SEPARATOR_TOKENS:
            self._room -= _TEMPLATE_MARGIN_TOKENS
        self._check_room(self._room)

    def _encode_text(self, text: str) -> TokenizedInput:
        ids = self._client.tokenize(text)
        kept = [*self._first_ids, *ids[: self._room], *self._last_ids]
        return TokenizedInput(kept, [], is_truncated=len(ids) > self._room)

    def _encode_pair(self, query: str, document: str) -> TokenizedInput:
        """Fit a query and a document into the context. The longer is cut first, as in sentence-transformers."""
        n_query = self._count_tokens(query)
        n_document = self._count_tokens(document)
        is_truncated = n_query + n_document > self._room
        if is_truncated:
            max_query_tokens = max(self._room // 2, self._room - n_document)  # Half, or more if the document is short.
            query = self._truncate(query, max_query_tokens)
            n_query = self._count_tokens(query)
            document = self._truncate(document, self._room - n_query)
            n_document = self._count_tokens(document)
        # The server gets the texts, so only the number of token IDs matters.
        placeholders = [0] * (self._n_added_tokens + n_query + n_document)
        return TokenizedInput(placeholders, [], is_truncated, query=query, document=document)

    def _retokenize(self, ids: list[int]) -> list[int]:
        if max(ids) >= self._vocab_size:
            return []
        return self._client.tokenize(b"".join(self._client.token_bytes(ids)).decode(errors="replace"))

    def _count_tokens(self, text: str) -> int:
        return len(_call(self._client, "/tokenize", {"content": text, "parse_special": False})["tokens"])

    def _truncate(self, text: str, max_tokens: int) -> str:
        """Truncate `text` to at most `max_tokens` tokens, by a binary search over its length."""
        if self._count_tokens(text) <= max_tokens:
            return text
        lengths = range(len(text))
        first_too_long = bisect_right(lengths, max_tokens, lo=1, key=lambda length: self._count_tokens(text[:length]))
        return text[: first_too_long - 1]


def _call(client: ServerClient, route: str, body: Mapping[str, object]) -> dict[str, Any]:
    if "error" in (response := client.call(route, body)):
        raise EngineError(f"llama.cpp: {response['error'].get('message')}")
    return response


def _read_column(rows: Sequence[Mapping[str, Any]], key: str) -> Array:
    """Return a value of each row, in the order of the inputs. The server writes null for what is not finite."""
    return np.array([row[key] for row in sorted(rows, key=lambda row: row["index"])], np.float64)
