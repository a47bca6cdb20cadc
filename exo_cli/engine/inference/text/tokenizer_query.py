"""Answer a request for a prompt's text or tokens, without running the model."""

import json

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError, GenerationResult, TextDelta, check_tokens
from exo_cli.engine.inference.text.control_tokens import BREAK
from exo_cli.engine.inference.text.prompt import ModelFormats, prepare_prompt
from exo_cli.engine.inference.text.tokenizer import ModelTokenizer

MAX_QUERY_CHARACTERS = 1 << 20
"""Tokenizing this much stalls other requests for about a second."""
_DELTA_CHARACTERS = 1 << 15


def answer_tokenizer_query(
    params: ChatParams, formats: ModelFormats, context_tokens: int
) -> list[TextDelta | GenerationResult]:
    """Return the outputs that answer `params.tokenizer_query`: a JSON object as text, then the result.

    Raises:
        EngineError: The request is invalid, or needs tokens and `formats` is not a `ModelTokenizer`.
    """
    assert params.tokenizer_query is not None
    form, content = params.tokenizer_query.form, prepare_prompt("", params, formats)[0].content
    if params.images:
        raise EngineError("cannot tokenize or render a prompt with images", "bad_request")
    if len(content) > MAX_QUERY_CHARACTERS:
        raise EngineError(f"the prompt has more than {MAX_QUERY_CHARACTERS} characters or tokens", "bad_request")
    answer: dict[str, object] = {"context_tokens": context_tokens}
    if isinstance(content, str) and form == "text":
        answer["text"] = content.replace(BREAK, "")
    elif not isinstance(formats, ModelTokenizer):
        raise EngineError("this engine does not expose its tokenizer", "unsupported")
    else:
        if isinstance(content, str):
            tokens = formats.encode(content, add_special_tokens=params.tokenizer_query.add_special_tokens)
        else:
            check_tokens("the prompt", tokens := list(content), formats.vocab_size or 1 << 31)
        answer |= {"text": formats.decode(tokens)} if form == "text" else {"tokens": tokens}
        if form == "pieces":
            pieces = {token: formats.decode_token(token) for token in set(tokens)}
            answer["pieces"] = [pieces[token] for token in tokens]
    text = json.dumps(answer)
    deltas = [TextDelta(text[start : start + _DELTA_CHARACTERS], 0) for start in range(0, len(text), _DELTA_CHARACTERS)]
    return [*deltas, GenerationResult("stop", Usage())]
