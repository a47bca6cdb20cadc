"""Answer a request for a prompt's text or tokens, without running the model."""

import json
from collections.abc import Callable
from typing import Protocol

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError, GenerationResult, TextDelta, check_tokens
from exo_cli.engine.inference.text.control_tokens import BREAK
from exo_cli.engine.inference.text.prompt import ModelFormats, prepare_prompt
from exo_cli.engine.inference.text.tokenizer import ModelTokenizer, TextEncoder

MAX_QUERY_CHARACTERS = 1 << 20
"""Tokenizing this much stalls other requests for about a second."""
_DELTA_CHARACTERS = 1 << 15
_MAX_VOCAB_SIZE = 1 << 31  # Token IDs must fit int32.


class QueryTokenizer(Protocol):
    """The part of a tokenizer that answers queries."""

    @property
    def vocab_size(self) -> int | None:
        """The bound of token IDs, if known."""

    @property
    def encode(self) -> TextEncoder:
        """Tokenizes a prompt."""

    @property
    def decode(self) -> Callable[[list[int]], str]:
        """Detokenizes a text."""

    def decode_token(self, token: int) -> str:
        """Decode a token as it appears mid-text."""


def answer_tokenizer_query(
    params: ChatParams, formats: ModelFormats, context_tokens: int, tokenizer: QueryTokenizer | None = None
) -> list[TextDelta | GenerationResult]:
    """Return the outputs that answer `params.tokenizer_query`: a JSON object as text, then the result.

    Omit `tokenizer` if `formats` is a `ModelTokenizer`, which can tokenize too. Raises EngineError for a bad request.
    """
    assert params.tokenizer_query is not None
    form = params.tokenizer_query.form  # "text", "tokens", or "pieces" for the tokens and the text of each.
    prompt, _parser = prepare_prompt(task_id="", params=params, formats=formats)  # Only the parser needs a task ID.
    content = prompt.content  # text or token IDs
    if params.images:
        raise EngineError("cannot tokenize or render a prompt with images", "bad_request")
    if len(content) > MAX_QUERY_CHARACTERS:
        raise EngineError(f"the prompt has more than {MAX_QUERY_CHARACTERS} characters or tokens", "bad_request")

    answer: dict[str, object] = {"context_tokens": context_tokens}
    if isinstance(content, str) and form == "text":  # This needs no tokenizer.
        answer["text"] = content.replace(BREAK, "")  # exo inserts `BREAK` to escape user text like `<|im_end|>`.
    else:
        if tokenizer is None:
            assert isinstance(formats, ModelTokenizer)
            tokenizer = formats
        if isinstance(content, str):
            tokens = tokenizer.encode(content, add_special_tokens=params.tokenizer_query.add_special_tokens)
        else:
            tokens = list(content)
            check_tokens("the prompt", tokens, tokenizer.vocab_size or _MAX_VOCAB_SIZE)
        answer |= _describe_tokens(tokens, form, tokenizer)

    text = json.dumps(answer)
    chunks = (text[start : start + _DELTA_CHARACTERS] for start in range(0, len(text), _DELTA_CHARACTERS))
    deltas = [TextDelta(chunk, tokens=0) for chunk in chunks]
    return [*deltas, GenerationResult("stop", Usage())]


def _describe_tokens(tokens: list[int], form: str, tokenizer: QueryTokenizer) -> dict[str, object]:
    if form == "text":
        return {"text": tokenizer.decode(tokens)}
    if form == "pieces":
        pieces = {token: tokenizer.decode_token(token) for token in set(tokens)}
        return {"tokens": tokens, "pieces": [pieces[token] for token in tokens]}
    return {"tokens": tokens}
