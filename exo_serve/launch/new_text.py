"""The text of a chat request that no earlier request of a launch has sent, and that no cache could therefore hold."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from exo_cli.api import rpc

_MARKER_TOKENS = 16
"""An upper bound on the tokens that a chat template puts around one message."""


@dataclass(slots=True)
class NewText:
    """What a request adds to the earlier ones.

    Attributes:
        parts: The new lines of each message that has any, and each new tool definition.
        is_countable: Whether `parts` has all that is new, unlike with images, token IDs, a suffix or several prompts.
        history_tokens: The tokens of the request and reply that it continues: 0 if all of it is new, None if unknown.
    """

    model: str | None
    conversation_key: int = 0
    keys: set[int] = field(default_factory=set)
    parts: list[str] = field(default_factory=list)
    is_countable: bool = True
    history_tokens: int | None = None

    @property
    def marker_tokens(self) -> int:
        """An upper bound on the template's tokens around the new parts and before the reply."""
        return _MARKER_TOKENS * (len(self.parts) + 1)

    def is_at_least(self, n_tokens: int, prompt_tokens: int) -> bool:
        """Return whether the size of its prompt shows, without a tokenizer, that the text has at least `n_tokens`."""
        if self.history_tokens is None:
            return n_tokens <= self.marker_tokens
        return n_tokens <= prompt_tokens - self.history_tokens + _MARKER_TOKENS


class SentText:
    """The hashes of the lines that a launch has sent, so that an edited or moved message is not mistaken for new."""

    def __init__(self) -> None:
        self._keys = set[int]()
        self._tokens_by_conversation = dict[int, int]()

    def add(self, choices: Sequence[Mapping[str, Any]]) -> NewText:
        """Record the parameters of a request's `chat` calls, and return what is new in them."""
        request = choices[0]
        new = NewText(request.get("model"))
        has_one_prompt = all(choice["messages"] == request["messages"] for choice in choices)
        if not has_one_prompt or any(choice.get("prompt_token_ids") or choice.get("suffix") for choice in choices):
            new.is_countable = False
        occurrences = Counter[object]()
        tools = [json.dumps(tool, ensure_ascii=False) for tool in request.get("tools") or ()]
        for tool in tools:
            self._add_part(new, "tool", [tool], occurrences)
        follows_new_text = has_new_instructions = False
        for index, message in enumerate(request["messages"]):
            if message["role"] == "assistant" and not follows_new_text:  # It is the reply to an earlier request.
                new.history_tokens = self._tokens_by_conversation.get(new.conversation_key)
            else:
                source = (message["role"], message.get("call_id"))
                follows_new_text = self._add_part(new, source, _list_lines(message), occurrences)
                if follows_new_text and message.get("images"):
                    new.is_countable = False
            new.conversation_key = hash((new.conversation_key, message["content"], message.get("call_id")))
            if index == 0 and message["role"] == "system":
                n_chars = sum(map(len, tools)) + len(message["content"])
                has_new_instructions = sum(map(len, new.parts)) > n_chars / 2
        # No cache holds what another agent has read, such as the user's prompt in a request for a title.
        has_reply = any(message["role"] == "assistant" for message in request["messages"])
        is_new_agent = has_new_instructions and not has_reply
        if is_new_agent or len(new.keys) == occurrences.total():
            new.history_tokens = 0
        self._keys |= new.keys
        return new

    def finish(self, new: NewText, usage: rpc.Usage | None) -> None:
        """Record the size of an answered request. Without `usage`, it has no answer, so its text is new in a retry."""
        if usage is None:
            self._keys -= new.keys
        else:
            self._tokens_by_conversation[new.conversation_key] = usage["prompt_tokens"] + usage["tokens"]

    def _add_part(self, new: NewText, source: object, lines: Sequence[str], occurrences: Counter[object]) -> bool:
        """Add the lines that were never sent, or not this often in one request. Return whether there are any."""
        new_lines = list[str]()
        for line in lines:
            occurrences[source, line] += 1
            key = hash((new.model, source, line, occurrences[source, line]))
            if key not in self._keys:
                new.keys.add(key)
                new_lines.append(line)
        if new_lines:
            new.parts.append("\n".join(new_lines))
        return bool(new_lines)


def _list_lines(message: Mapping[str, Any]) -> list[str]:
    texts = [message["content"], *(call["arguments"] for call in message.get("calls", ()))]
    if reasoning := message.get("reasoning"):
        texts.append(reasoning)
    return "\n".join(texts).split("\n")
