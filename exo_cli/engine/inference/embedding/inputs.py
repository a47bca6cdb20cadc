"""Turn a request's texts and token IDs into model inputs, whichever tokenizer the engine has."""

from abc import ABC, abstractmethod
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.tasks import EmbeddingParams, GenerationParams, TokenInput
from exo_cli.engine.inference import EngineError, check_tokens

_MAX_CHARACTERS_PER_TOKEN = 64
"""Text is cut to this many characters per context token first, which bounds the tokenizer's time and memory."""


class TokenizedInput(NamedTuple):
    """One model input. `type_ids` tell a query from its document.

    An engine that tokenizes a pair only when it runs it keeps the `query` and `document`. Its IDs give only the length.
    """

    token_ids: list[int]
    type_ids: list[int]
    is_truncated: bool = False
    is_decoded: bool = False
    query: str | None = None
    document: str = ""


def check_request(params: GenerationParams, card: ModelCard, dimensions: int) -> EmbeddingParams:
    """Return the params if a model with vectors of `dimensions` can serve them. Raises EngineError otherwise."""
    if not isinstance(params, EmbeddingParams) or not card.supports(params.capability):
        raise EngineError(f"{card.model_id} does not support {params.capability} requests", "unsupported")
    if (params.dimensions or 0) > dimensions:
        raise EngineError(f"dimensions: the model has {dimensions}, got {params.dimensions}", "bad_request")
    return params


def _describe_text(text: str) -> str:
    return repr(text) if len(text) <= 40 else f"{text[:40]!r}... ({len(text)} characters)"


def _overflow_error(description: str, max_tokens: int) -> EngineError:
    """Return the error for an input that is too long. Ollama's clients match its first words."""
    problem = f"the input length exceeds the context length of {max_tokens} tokens: {description}"
    return EngineError(f'{problem}; split it, or cut it with --truncate or "truncate": true', "context_overflow")


class InputEncoder(ABC):
    """Applies a model's prompt and length limit. Its tokenizer puts `first_ids` and `last_ids` around every text."""

    def __init__(self, max_tokens: int, vocab_size: int, first_ids: list[int], last_ids: list[int]) -> None:
        self._max_tokens = max_tokens
        self._vocab_size = vocab_size
        self._first_ids = first_ids
        self._last_ids = last_ids
        self._prompts: dict[str, str] = {}
        self._default_prompt_name: str | None = None

    def encode(self, params: EmbeddingParams) -> list[TokenizedInput]:
        """Tokenize each input of a request, paired with the query for reranking.

        Raises EngineError for an unknown `prompt_name`, an empty input, or a long input that may not be truncated.
        """
        instruction_prefix = self._get_prompt(params.prompt_name or self._default_prompt_name)
        query: str | None = None
        is_query_cut = False
        if params.query is not None:
            query, is_query_cut = self._prepare_query(instruction_prefix + params.query)
        max_tokens = min(self._max_tokens, params.max_input_tokens or self._max_tokens)
        if params.max_input_tokens and query is not None:
            raise EngineError("max_input_tokens cannot be combined with a query", "bad_request")
        if max_tokens <= len(self._first_ids) + len(self._last_ids):
            message = f"input after truncation exceeds maximum context length of {max_tokens} tokens"
            raise EngineError(message, "context_overflow")
        inputs = list[TokenizedInput]()
        for item in params.inputs:
            if isinstance(item, TokenInput) and self._uses_model_tokenizer(item):
                inputs.append(self._encode_token_ids(list(item.token_ids), params, max_tokens))
                continue
            # Any other token IDs come from OpenAI's tokenizer. They arrive with their decoded text in `item.text`.
            text = item if isinstance(item, str) else (item.text or "")
            encoded = self._encode_document(text, instruction_prefix, query)
            if query is None and len(encoded.token_ids) > max_tokens:
                encoded = self._cut_token_ids(encoded.token_ids, max_tokens)
            is_truncated = encoded.is_truncated or is_query_cut
            if is_truncated and not params.truncate:
                pair = "" if params.query is None else f" with the query {_describe_text(params.query)}"
                raise _overflow_error(_describe_text(text) + pair, max_tokens)
            if not encoded.token_ids:
                raise EngineError(f"the input {text[:40]!r} has no tokens", "bad_request")
            inputs.append(encoded._replace(is_truncated=is_truncated, is_decoded=isinstance(item, TokenInput)))
        check_tokens("input", (max(tokenized.token_ids) for tokenized in inputs), self._vocab_size)
        return inputs

    def _encode_document(self, document: str, prompt: str, query: str | None) -> TokenizedInput:
        """Tokenize a text after the prompt or, for reranking, paired with the query, which already has the prompt."""
        if query is None:
            text, is_cut = self._prepare(prompt + document)
            encoded = self._encode_text(text)
        else:
            text, is_cut = self._prepare(document)
            encoded = self._encode_pair(query, text)
        return encoded._replace(is_truncated=is_cut or encoded.is_truncated)

    @abstractmethod
    def _encode_text(self, text: str) -> TokenizedInput:
        """Tokenize a text with its special tokens, truncated to the context."""

    @abstractmethod
    def _encode_pair(self, query: str, document: str) -> TokenizedInput:
        """Tokenize a pair for reranking, truncated to the context."""

    @abstractmethod
    def _retokenize(self, ids: list[int]) -> list[int]:
        """Decode tokens and tokenize their text again."""

    def _check_room(self, n_text_tokens: int) -> None:
        if n_text_tokens < 2:  # A query and a document need one each.
            raise EngineError(f"a context of {self._max_tokens} tokens leaves no room for text", "bad_model")

    def _uses_model_tokenizer(self, item: TokenInput) -> bool:
        """Return True if token IDs come from the model's tokenizer, and False if from OpenAI's, as LangChain sends.

        Raises EngineError if neither fits, or both may.
        """
        ids = list(item.token_ids)
        first = self._first_ids
        last = self._last_ids
        if first or last:  # The model's special tokens at both ends settle it.
            if ids[: len(first)] == first and ids[len(ids) - len(last) :] == last:
                return True
            fits_model = False
            expected_ids = f"the model's (which start with {first} and end with {last})"
        else:  # Without special tokens, the only sign is that the IDs survive decoding and tokenizing again.
            head = ids[: self._max_tokens]
            fits_model = self._retokenize(head) == head
            expected_ids = "the model's"
        fits_openai = item.text is not None
        hint = "send text (in LangChain: check_embedding_ctx_length=False)"
        if item.decode_error:  # OpenAI's tokenizer was unavailable, so it cannot be ruled out.
            message = f"the token IDs may be from OpenAI's cl100k_base, but {item.decode_error}"
            raise EngineError(f"input: {message}; {hint}", "bad_request")
        if not fits_model and not fits_openai:
            message = f"the token IDs are not {expected_ids}, and could not be decoded with OpenAI's cl100k_base"
            raise EngineError(f"input: {message}; {hint}", "bad_request")
        if fits_model and fits_openai:
            raise EngineError(f"input: the token IDs may be the model's or OpenAI's; {hint}", "bad_request")
        return fits_model

    def _encode_token_ids(self, ids: list[int], params: EmbeddingParams, max_tokens: int) -> TokenizedInput:
        """Build an input from token IDs that the client made with this model's tokenizer, and not with OpenAI's.

        No prompt is added.
        """
        if params.query is not None or params.prompt_name is not None:
            raise EngineError("the model's own token IDs cannot be combined with a query or prompt", "bad_request")
        if len(ids) > max_tokens and not params.truncate:
            raise _overflow_error(f"{len(ids)} token IDs that begin with {ids[:8]}", max_tokens)
        return self._cut_token_ids(ids, max_tokens)

    def _cut_token_ids(self, ids: list[int], max_tokens: int) -> TokenizedInput:
        """Build the input for one text from at most `max_tokens` of its IDs, keeping the final special tokens."""
        is_truncated = len(ids) > max_tokens
        if is_truncated:
            ids = ids[: max_tokens - len(self._last_ids)] + self._last_ids
        return TokenizedInput(token_ids=ids, type_ids=[0] * len(ids), is_truncated=is_truncated)

    def _get_prompt(self, name: str | None) -> str:
        """Return the model's instruction prefix called `name`, or "" for None. Raises EngineError if it is unknown."""
        if name is not None and name not in self._prompts:
            available = ", ".join(self._prompts) or "none"
            raise EngineError(f"the model has no prompt named {name!a} (available: {available})", "bad_request")
        return self._prompts[name] if name else ""

    def _prepare(self, text: str) -> tuple[str, bool]:
        """Return the text to tokenize and whether it was cut."""
        head = text[: self._max_tokens * _MAX_CHARACTERS_PER_TOKEN]
        return head, len(head) < len(text)

    def _prepare_query(self, query: str) -> tuple[str, bool]:
        return self._prepare(query)
