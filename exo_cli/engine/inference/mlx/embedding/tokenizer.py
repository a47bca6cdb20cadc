"""Tokenize texts and query-document pairs as sentence-transformers does."""

from pathlib import Path
from typing import NamedTuple

from tokenizers import Tokenizer

from exo_cli.engine.core.models.capabilities import SENTENCE_CONFIG, TRANSFORMER_CONFIG
from exo_cli.engine.core.tasks import EmbeddingParams, TokenInput
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.model_files import load_optional_model_json

_MAX_CHARACTERS_PER_TOKEN = 64
"""Text is cut to this many characters per context token first, which bounds the tokenizer's time and memory."""


class TokenizedInput(NamedTuple):
    """One model input. `type_ids` tell a query from its document."""

    token_ids: list[int]
    type_ids: list[int]
    is_truncated: bool = False
    is_decoded: bool = False


class InputTokenizer:
    """Applies a model's prompt, casing and length limit."""

    def __init__(self, folder: Path, max_tokens: int) -> None:
        try:
            self._tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        except Exception as error:  # tokenizers raises plain Exception.
            raise EngineError(f"cannot load {folder}/tokenizer.json: {error}", "bad_model") from error
        if max_tokens < self._tokenizer.num_special_tokens_to_add(True) + 2:
            raise EngineError(f"a context of {max_tokens} tokens leaves no room for text", "bad_model")
        self._max_tokens = max_tokens
        self._tokenizer.no_padding()
        self._tokenizer.enable_truncation(max_tokens)
        probe = self._tokenizer.encode("a")
        text_positions = [index for index, sequence in enumerate(probe.sequence_ids) if sequence is not None] or [0]
        self._first_ids: list[int] = probe.ids[: text_positions[0]]
        self._last_ids: list[int] = probe.ids[text_positions[-1] + 1 :]
        self._lowercase = bool(load_optional_model_json(folder, TRANSFORMER_CONFIG).get("do_lower_case"))
        config = load_optional_model_json(folder, SENTENCE_CONFIG)
        self._prompts: dict[str, str] = config.get("prompts") or {}
        self._default_prompt_name: str | None = config.get("default_prompt_name")

    def encode(self, params: EmbeddingParams) -> list[TokenizedInput]:
        """Tokenize a request. Raises EngineError for an unknown prompt, or a long input that may not be truncated."""
        prompt = self._get_prompt(params.prompt_name or self._default_prompt_name)
        query, is_query_cut = (None, False) if params.query is None else self._prepare_query(prompt + params.query)
        inputs = list[TokenizedInput]()
        for item in params.inputs:
            if isinstance(item, TokenInput) and self._has_own_ids(item):
                inputs.append(self._accept_ids(list(item.token_ids), params))
                continue
            original = item if isinstance(item, str) else item.text or ""
            text, is_cut = self._prepare(prompt + original if query is None else original)
            encoding = self._tokenizer.encode(text) if query is None else self._tokenizer.encode(query, text)
            is_truncated = is_cut or is_query_cut or bool(encoding.overflowing)
            if is_truncated and not params.truncate:
                message = f"input {original[:40]!r}... exceeds the context length of {self._max_tokens} tokens"
                raise EngineError(message, "context_overflow")
            if not encoding.ids:
                raise EngineError(f"the input {original[:40]!r} has no tokens", "bad_request")
            inputs.append(TokenizedInput(encoding.ids, encoding.type_ids, is_truncated, isinstance(item, TokenInput)))
        return inputs

    def _has_own_ids(self, item: TokenInput) -> bool:
        """Whether token IDs are the model's and not OpenAI's. Raises EngineError if that is unclear."""
        ids, first, last = list(item.token_ids), self._first_ids, self._last_ids
        if first or last:
            is_own = ids[: len(first)] == first and ids[len(ids) - len(last) :] == last
            reason = f"the model's (which start with {first} and end with {last})"
        else:
            head = ids[: self._max_tokens]
            is_own = self._tokenizer.encode(self._tokenizer.decode(head, skip_special_tokens=False)).ids == head
            reason = "the model's"
        hint = "send text (in LangChain: check_embedding_ctx_length=False)"
        if item.decode_error and not (is_own and (first or last)):
            message = f"the token IDs may be from OpenAI's cl100k_base, but {item.decode_error}"
            raise EngineError(f"input: {message}; {hint}", "bad_request")
        if not is_own and item.text is None:
            message = f"the token IDs are not {reason}, and could not be decoded with OpenAI's cl100k_base"
            raise EngineError(f"input: {message}; {hint}", "bad_request")
        if is_own and item.text is not None and not (first or last):
            raise EngineError(f"input: the token IDs may be the model's or OpenAI's; {hint}", "bad_request")
        return is_own

    def _accept_ids(self, ids: list[int], params: EmbeddingParams) -> TokenizedInput:
        """Use the model's own tokens as they are, without a prompt. Truncation keeps the final special tokens."""
        if params.query is not None or params.prompt_name is not None:
            raise EngineError("the model's own token IDs cannot be combined with a query or prompt", "bad_request")
        if is_truncated := len(ids) > self._max_tokens:
            if not params.truncate:
                message = f"an input of {len(ids)} tokens exceeds the context length of {self._max_tokens} tokens"
                raise EngineError(message, "context_overflow")
            ids = ids[: self._max_tokens - len(self._last_ids)] + self._last_ids
        return TokenizedInput(ids, [0] * len(ids), is_truncated)

    def _get_prompt(self, name: str | None) -> str:
        if name is not None and name not in self._prompts:
            available = ", ".join(self._prompts) or "none"
            raise EngineError(f"the model has no prompt named {name!a} (available: {available})", "bad_request")
        return self._prompts[name] if name else ""

    def _prepare(self, text: str) -> tuple[str, bool]:
        """Return the text to tokenize and whether it was cut."""
        head = text[: self._max_tokens * _MAX_CHARACTERS_PER_TOKEN]
        return head.lower() if self._lowercase else head, len(head) < len(text)

    def _prepare_query(self, query: str) -> tuple[str, bool]:
        """Cut a query to the context, because tokenizers pairs each overflowing part with each one of the document."""
        text, is_cut = self._prepare(query)
        encoding = self._tokenizer.encode(text, add_special_tokens=False)
        return (text[: encoding.offsets[-1][1]], True) if encoding.overflowing else (text, is_cut)
