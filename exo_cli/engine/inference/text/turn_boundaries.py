"""Predict where later prompts will diverge from this one, by rendering continuations with the chat template."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from os.path import commonprefix

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.prompt import ModelFormats, prepare_prompt

_USER, _ASSISTANT = ChatMessage(role="user", content="\u2063"), ChatMessage(role="assistant", content="\u2063")
"""Real messages do not start with this invisible character."""


def find_turn_boundaries(
    params: ChatParams, formats: ModelFormats, encode: Callable[[str], Sequence[int]], n_tokens: int
) -> list[int]:
    """Return up to three ascending token positions at which later prompts are likely to diverge from this one.

    They are the end of the system prompt and tools, the end of the part that survives another user turn (templates drop
    earlier reasoning), and the start of the generation suffix. Each leaves at least one of `n_tokens` after it.
    """
    if params.raw:
        return [n_tokens - 1]
    # The token before a boundary may merge with different text after it.
    positions = {n_tokens - len(encode(tail)) - 1 for tail in _diverging_tails(params, formats)}
    return sorted(positions)


def _diverging_tails(params: ChatParams, formats: ModelFormats) -> Iterator[str]:
    """Yield the suffix of the prompt that each of three likely later prompts does not share with it."""

    def render(*messages: ChatMessage) -> str:
        prompt, _parser = prepare_prompt("", params.model_copy(update={"messages": messages}), formats)
        return str(prompt.content)

    text = render(*params.messages)
    system = takewhile(lambda message: message.role in ("system", "developer"), params.messages)
    new_conversation = (*system, _USER)
    with_response = (*params.messages, _ASSISTANT)
    with_next_user_turn = (*with_response, _USER)
    for messages in (new_conversation, with_next_user_turn, with_response):
        tail = ""
        with suppress(EngineError):  # A template may reject a continuation.
            shared = commonprefix((text, render(*messages)))  # noqa: RUF071  # text, not paths
            tail = text[len(shared) :]
        yield tail
