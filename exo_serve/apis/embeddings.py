"""Requests and responses of the embedding APIs (OpenAI, Ollama) and the rerank API (Cohere, Jina).

A request becomes one `embed` RPC per group of inputs, so a large one runs on all replicas of the model.
"""

import math
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Annotated, Any, Literal, Unpack, cast

from pydantic import Field, PrivateAttr, field_validator

from exo_cli.api import JsonObject, decode_vector, rpc, split_inputs
from exo_serve.apis.openai_tokens import decode_openai_tokens
from exo_serve.generation import ChoiceResult, NodeRequest
from exo_serve.validation import RequestModel, drop_none, embedding_params, field_error

MAX_INPUTS = 2048
"""The limit of the OpenAI API."""
Text = Annotated[str, Field(min_length=1)]
TokenIds = Annotated[list[Annotated[int, Field(ge=0, lt=1 << 31)]], Field(min_length=1)]
Count = Annotated[int, Field(ge=1, le=1_000_000)]


@dataclass(frozen=True, slots=True)
class EmbeddingResult:
    """The merged results of a request's `embed` RPCs.

    `vectors` are base64. `truncated` and `decoded` index the inputs that were cut, or decoded from OpenAI's token IDs.
    """

    request_id: str
    vectors: list[str]
    truncated: list[int]
    tokens: int
    seconds: float
    decoded: Sequence[int] = ()
    load_seconds: float = 0.0


def merge_results(request_id: str, results: Sequence[ChoiceResult], seconds: float) -> EmbeddingResult:
    """Concatenate the results of a request's `embed` RPCs in input order."""
    vectors = list[str]()
    truncated = list[int]()
    decoded = list[int]()
    for result in sorted(results, key=lambda result: result.choice):
        first_index = len(vectors)  # Each RPC's indexes count from its own first input.
        truncated += [first_index + index for index in result.item["truncated"]]
        decoded += [first_index + index for index in result.item.get("decoded", ())]
        vectors += result.item["vectors"]
    tokens = sum(result.item["usage"]["prompt_tokens"] for result in results)
    load_seconds = max((result.load_seconds for result in results), default=0.0)
    return EmbeddingResult(request_id, vectors, truncated, tokens, seconds, decoded, load_seconds)


class EmbeddingBody(RequestModel):
    """Base class for the request bodies of these APIs."""

    model: str
    truncate: bool | None = None
    """Cut an input that exceeds the context, instead of refusing it."""

    async def prepare(self) -> None:
        """Do any slow work that `to_node_request` needs."""

    @abstractmethod
    def to_node_request(self, model: str | None) -> NodeRequest:
        """Convert this request to `embed` RPC requests."""

    @abstractmethod
    def build_response(self, result: EmbeddingResult) -> JsonObject:
        """Build the response body."""

    def _build_params(self, **options: Unpack[rpc.EmbeddingRequest]) -> JsonObject:
        if self.truncate is not None:  # Otherwise the option of a batch applies.
            options["truncate"] = self.truncate
        return embedding_params(**options)

    def _build_embed_rpcs(self, texts: str | Sequence[str], **options: Unpack[rpc.EmbeddingRequest]) -> NodeRequest:
        params = self._build_params(**options)
        groups = split_inputs([texts] if isinstance(texts, str) else texts)
        return NodeRequest(rpc.embed, [params | embedding_params(inputs=group) for group in groups])


class EmbeddingRequest(EmbeddingBody):
    """Request body of `POST /v1/embeddings`."""

    input: (
        Text
        | Annotated[list[Text], Field(min_length=1, max_length=MAX_INPUTS)]
        | TokenIds
        | Annotated[list[TokenIds], Field(min_length=1, max_length=MAX_INPUTS)]
    )
    encoding_format: Literal["float", "base64"] = "float"
    dimensions: Count | None = None
    prompt_name: Text | None = None
    user: str | None = None
    _prepared_inputs: list[JsonObject] = PrivateAttr(default_factory=list)

    @field_validator("input", mode="before")
    @classmethod
    def _check_count(cls, value: object) -> object:
        """Reject too many inputs by naming the limit. The union's own error would be that a text is not a token ID."""
        if isinstance(value, list) and len(value) > MAX_INPUTS and not isinstance(value[0], int):
            raise ValueError(f"should have at most {MAX_INPUTS} items")
        return value

    @property
    def token_inputs(self) -> list[list[int]]:
        """The inputs, if they are token IDs."""
        if isinstance(self.input[0], str):
            return []
        return cast("list[list[int]]", [self.input] if isinstance(self.input[0], int) else self.input)

    async def prepare(self) -> None:
        if self.token_inputs:
            self._prepared_inputs = await decode_openai_tokens(self.token_inputs)

    def to_node_request(self, model: str | None) -> NodeRequest:
        """Split the inputs into groups, with one `embed` RPC each."""
        params = self._build_params(model=model, dimensions=self.dimensions, prompt_name=self.prompt_name)
        groups: Sequence[list[str] | list[JsonObject]]
        if self.token_inputs:  # The caller has run `prepare`, which converts token IDs to the node's input format.
            groups = self._split_prepared_token_inputs()
        else:
            texts = [self.input] if isinstance(self.input, str) else cast("list[str]", self.input)
            groups = list(split_inputs(texts))
        return NodeRequest(rpc.embed, [params | embedding_params(inputs=group) for group in groups])

    def _split_prepared_token_inputs(self) -> list[list[JsonObject]]:
        """Split `_prepared_inputs`, which has one entry for each of `token_inputs`, into the groups for the RPCs."""
        # `split_inputs` limits the texts and the characters per group. As a rough measure of an input's size, give it
        # the input's IDs as text, such as "[15, 42]".
        group_sizes = [len(group) for group in split_inputs(map(str, self.token_inputs))]
        remaining_inputs = iter(self._prepared_inputs)
        return [list(islice(remaining_inputs, size)) for size in group_sizes]

    def build_response(self, result: EmbeddingResult) -> JsonObject:
        """Build OpenAI's response from the node's vectors, which are base64.

        Inputs that are token IDs of OpenAI's cl100k_base tokenizer are embedded as the text that they stand for. The
        field `exo_decoded_from_cl100k_base` lists the indexes of those inputs, if there are any.
        """
        vectors = result.vectors if self.encoding_format == "base64" else map(decode_vector, result.vectors)
        return {
            "object": "list",
            "data": [{"object": "embedding", "index": i, "embedding": vector} for i, vector in enumerate(vectors)],
            "model": self.model,
            "usage": {"prompt_tokens": result.tokens, "total_tokens": result.tokens},
            **drop_none(exo_decoded_from_cl100k_base=result.decoded or None),
        }


class _OllamaBody(EmbeddingBody):
    truncate: bool | None = True
    """Cut an input that exceeds the context, as Ollama does."""
    keep_alive: str | float | None = None
    options: dict[str, Any] | None = None

    @property
    def num_ctx(self) -> None:
        """Ask for no context length: an embedding model is placed with its whole context."""

    @property
    def max_input_tokens(self) -> int | None:
        """The `num_ctx` in `options`. Values below 1 select the default. Raises UsageError."""
        tokens = (self.options or {}).get("num_ctx") or 0
        if not isinstance(tokens, int | float) or tokens % 1:
            raise field_error("options.num_ctx", "should be an integer")
        return int(tokens) if tokens > 0 else None

    @field_validator("model")
    @classmethod
    def _remove_default_tag(cls, model: str) -> str:
        return model.removesuffix(":latest")


class OllamaEmbedRequest(_OllamaBody):
    """Request body of `POST /api/embed`. Without input, it only checks that the model is placed."""

    input: str | Annotated[list[str], Field(max_length=MAX_INPUTS)] = ""
    dimensions: Count | None = None

    def to_node_request(self, model: str | None) -> NodeRequest:
        return self._build_embed_rpcs(
            self.input or [], model=model, dimensions=self.dimensions, max_input_tokens=self.max_input_tokens
        )

    def build_response(self, result: EmbeddingResult) -> JsonObject:
        return {
            "model": self.model,
            "embeddings": [decode_vector(vector) for vector in result.vectors],
            "total_duration": round(result.seconds * 1e9),
            "load_duration": round(result.load_seconds * 1e9),
            "prompt_eval_count": result.tokens,
        }


class OllamaEmbeddingsRequest(_OllamaBody):
    """Request body of the older `POST /api/embeddings`."""

    prompt: str = ""

    def to_node_request(self, model: str | None) -> NodeRequest:
        return self._build_embed_rpcs(self.prompt or [], model=model, max_input_tokens=self.max_input_tokens)

    def build_response(self, result: EmbeddingResult) -> JsonObject:
        return {"embedding": decode_vector(result.vectors[0]) if result.vectors else []}


class RerankDocument(RequestModel):
    """A document given as an object."""

    text: str


class RerankRequest(EmbeddingBody):
    """Request body of `POST /v1/rerank`."""

    query: Text
    documents: list[str | RerankDocument] = Field(max_length=MAX_INPUTS)
    top_n: Count | None = None
    return_documents: bool = True

    @property
    def texts(self) -> list[str]:
        return [document if isinstance(document, str) else document.text for document in self.documents]

    def to_node_request(self, model: str | None) -> NodeRequest:
        return self._build_embed_rpcs(self.texts, model=model, query=self.query)

    def build_response(self, result: EmbeddingResult) -> JsonObject:
        """Rank the documents by relevance. The node returns each document's logit as a vector of length one."""
        logits = [decode_vector(vector)[0] for vector in result.vectors]
        texts = self.texts
        ranking = sorted(range(len(logits)), key=lambda index: -logits[index])
        results = list[JsonObject]()
        for index in ranking[: self.top_n]:
            score = (1 + math.tanh(logits[index] / 2)) / 2  # the sigmoid, without overflow
            entry: JsonObject = {"index": index, "relevance_score": score}
            if self.return_documents:
                entry["document"] = {"text": texts[index]}
            results.append(entry)
        usage = {"prompt_tokens": result.tokens, "total_tokens": result.tokens}
        return {"id": result.request_id, "model": self.model, "results": results, "usage": usage}
