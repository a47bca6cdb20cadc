"""Find out what a chat template can render, by rendering conversations with a marker in place of each text.

Templates reject, move or silently drop messages that their authors did not expect, and do not declare which.
"""

import re
from collections.abc import Sequence
from typing import Protocol

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.prefixes import common_prefix_length
from exo_cli.engine.inference.text.control_tokens import BREAK
from exo_cli.engine.inference.text.conversation import PROBE_QUESTION, Feature

PROBE_TEXT, PROBE_NAME, PROBE_REASONING = f"{BREAK}text", f"{BREAK}name", f"{BREAK}reasoning"
_MARKER = re.compile(rf"{BREAK}\d+(?:text|call\d+)x")
_ROLES = {"s": "system", "u": "user", "t": "tool"}


class Renderer(Protocol):
    """Renders messages with a request's options. Raises EngineError if the template rejects them."""

    def __call__(
        self, turns: Sequence[ChatMessage], /, *, add_generation_prompt: bool = True, has_tools: bool = True
    ) -> str: ...


def build_probe(shape: str) -> list[ChatMessage]:
    """Return a conversation with a message for each letter, as `Feature` defines them."""
    messages = list[ChatMessage]()
    unanswered = list[ToolCall]()
    for index, letter in enumerate(shape):
        message = ChatMessage(role="assistant", content="" if letter in "ecp" else PROBE_TEXT)
        fields: dict[str, object] = {"role": _ROLES.get(letter, "assistant")}
        if letter in "cp":
            n_calls = 2 if letter == "p" else 1
            ids = (f"probe{index}-{number}" for number in range(n_calls))
            unanswered = [ToolCall(id=call_id, name=PROBE_NAME, arguments='{"key": "value"}') for call_id in ids]
            fields |= {"calls": tuple(unanswered), "reasoning": PROBE_REASONING}
        elif letter == "t":
            fields["call_id"] = unanswered.pop(0).id
        messages.append(copy_with(message, fields))
    return messages


def supports_feature(render: Renderer, feature: Feature) -> bool:
    """Whether the template renders the feature's conversations whole, and then opens a turn of the assistant.

    They are fixed, so that the answer, and with it the prompt's prefix, does not change as a conversation grows.
    """
    try:
        for messages in map(build_probe, feature.value):
            if find_misplaced(messages, render):
                return False
            if messages[-1].role in {"system", "assistant"} and not render(messages).endswith(_find_opening(render)):
                return False
        return feature is not Feature.GREETING or _opens_greeting(render)
    except EngineError:
        return False


def find_misplaced(messages: Sequence[ChatMessage], render: Renderer) -> set[int]:
    """Return the indexes of the messages whose text or calls the template drops, or renders after a later message.

    The template may put the system prompt anywhere, and drop reasoning. Raises EngineError if it rejects the messages.
    """
    marked = list[ChatMessage]()
    for index, message in enumerate(messages):
        calls = tuple(
            copy_with(call, {"arguments": f'{{"key": "{BREAK}{index}call{number}x"}}'})
            for number, call in enumerate(message.calls)
        )
        marked.append(copy_with(message, {"content": message.content and f"{BREAK}{index}textx", "calls": calls}))
    prompt = render(marked)
    positions = {match[0]: match.start() for match in _MARKER.finditer(prompt)}

    misplaced = set[int]()
    next_start = len(prompt)
    for index, message in reversed(list(enumerate(marked))):
        markers = _MARKER.findall(message.content + "".join(call.arguments for call in message.calls))
        found = [positions[marker] for marker in markers if marker in positions]
        is_system_prompt = index == 0 and message.role == "system"
        if len(found) < len(markers) or (max(found, default=0) > next_start and not is_system_prompt):
            misplaced.add(index)
        next_start = min([next_start, *found])
    return misplaced


def _opens_greeting(render: Renderer) -> bool:
    """Whether a reply that no user precedes gets the assistant's header. DeepSeek's reads as the system prompt."""
    question, reply = build_probe("ua")
    _, before_reply, *_ = render([question, reply, question]).split(PROBE_TEXT)
    header = _find_opening(render)
    while header not in before_reply:  # A new turn may also open the reasoning.
        header = header[:-1]
    return header in render([reply, question]).partition(PROBE_TEXT)[0]


def _find_opening(render: Renderer) -> str:
    """Return the text that opens the assistant's turn: the generation prompt, or else what follows a user's text."""
    prompt = render([PROBE_QUESTION])
    closed = render([PROBE_QUESTION], add_generation_prompt=False)
    generation_prompt = prompt[common_prefix_length(prompt, closed) :]
    return (generation_prompt or prompt).rpartition(PROBE_QUESTION.content)[2]
