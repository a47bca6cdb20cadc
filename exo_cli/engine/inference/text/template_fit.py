"""Fit a conversation to a chat template, so that the prompt satisfies the rules in `conversation.py`, or fail.

Two kinds of text are left out of the messages and inserted into the rendered prompt, because no rewrite of the
messages would keep the prompt's prefix:

- An *interjection*, a user's message directly after a tool result, if the template would start a new turn there and
  drop the reasoning so far or, as Mistral's, move the list of tools.
- The text beside a call, if the template drops it or, as Gemma 4's, writes it after the result and ends the turn.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from os.path import commonprefix
from typing import NamedTuple

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.control_tokens import BREAK
from exo_cli.engine.inference.text.conversation import (
    ASSISTANT_BRIDGE,
    PROBE_QUESTION,
    Feature,
    Supports,
    rewrite_conversation,
)
from exo_cli.engine.inference.text.template_probes import (
    PROBE_NAME,
    PROBE_REASONING,
    PROBE_TEXT,
    Renderer,
    build_probe,
    find_misplaced,
    supports_feature,
)

_PLACE = re.compile(rf"{BREAK}place(\d+)end")
_CANNOT_RENDER = "the model's chat template would drop or reorder some of these messages"


class _Insertion(NamedTuple):
    """The `text` that replaces a place marker, together with the template's text `before` and `after` that."""

    text: str
    before: str = ""
    after: str = ""


@dataclass
class FittedConversation:
    """The messages to render, and the texts to insert at the place markers in them."""

    messages: list[ChatMessage]
    insertions: list[_Insertion] = field(default_factory=list)

    def add_place(self, insertion: _Insertion) -> str:
        """Return the marker at which `insertion` will be made."""
        self.insertions.append(insertion)
        return f"{BREAK}place{len(self.insertions) - 1}end"

    def complete(self, prompt: str) -> str:
        """Make the insertions in the prompt that was rendered from the messages. Raises EngineError if one fails."""
        pending = dict(enumerate(self.insertions))
        first, *rest = _PLACE.split(prompt)
        pieces = [first]
        for index, part in zip(rest[::2], rest[1::2], strict=True):
            text, before, after = pending.pop(int(index), _Insertion(""))  # A result may repeat a call's marked name.
            if not pieces[-1].endswith(before) or not part.startswith(after):
                raise EngineError(_CANNOT_RENDER, "bad_request")
            pieces[-1] = pieces[-1].removesuffix(before)
            pieces.append(text + part.removeprefix(after))
        if pending:
            raise EngineError(_CANNOT_RENDER, "bad_request")
        return "".join(pieces)


def fit_conversation(messages: Sequence[ChatMessage], render: Renderer, *, prefill: bool = False) -> FittedConversation:
    """Change a conversation as little as the template needs. With `prefill`, it still ends in the assistant's message.

    Raises:
        EngineError: The template rejects the conversation, or loses a part of it, in every form.
    """
    if [message.role for message in messages] == ["user"]:
        return FittedConversation(list(messages))

    @cache
    def supports(feature: Feature) -> bool:
        if feature is Feature.SYSTEM_AFTER_RESULT and not all(_keeps_reasoning(render, role) for role in "su"):
            return False
        return supports_feature(render, feature)

    # A template can pass a probe and still fail: Mistral Nemo's drops the system prompt unless a user speaks last.
    for assumed in (supports, lambda feature: feature is not Feature.SYSTEM_PROMPT and supports(feature)):
        with suppress(EngineError):
            return _fit(messages, render, assumed, prefill=prefill)
    return _fit(messages, render, lambda _: False, prefill=prefill)


def _fit(messages: Sequence[ChatMessage], render: Renderer, supports: Supports, *, prefill: bool) -> FittedConversation:
    fitted = FittedConversation(rewrite_conversation(messages, supports, prefill=prefill))
    _extract_interjections(fitted, render)
    render = partial(render, add_generation_prompt=not prefill)
    if misplaced := find_misplaced(fitted.messages, render):
        _move_texts_before_calls(fitted, misplaced, render)
        if find_misplaced(fitted.messages, render):
            raise EngineError(_CANNOT_RENDER, "bad_request")
    if fitted.insertions:
        fitted.complete(render(fitted.messages))  # If this fails, another form is tried.
    return fitted


def _extract_interjections(fitted: FittedConversation, render: Renderer) -> None:
    """Replace each interjection and its bridge with a place at the end of its result, if it would change the prefix."""
    keeps_reasoning = cache(partial(_keeps_reasoning, render, "u"))
    moves_tools = cache(partial(_moves_tools, render))
    render_interjection = cache(partial(_render_interjection, render))  # Agents repeat their reminders.
    kept = fitted.messages[:1]
    for message in fitted.messages[1:]:
        has_bridge = kept[-1] is ASSISTANT_BRIDGE and moves_tools()
        if has_bridge:
            kept.pop()
        elif message.role != "user" or kept[-1].role != "tool" or keeps_reasoning():
            kept.append(message)
            continue
        result = kept[-1]
        words = result.content.rstrip()
        spaces = result.content.removeprefix(words)  # The template may trim them.
        if has_bridge:  # The tools stay where they were. Mistral Nemo's template writes the call's ID after a result.
            without_tools = partial(render, has_tools=False)
            insertion = _render_interjection(without_tools, (ASSISTANT_BRIDGE, message), spaces, result.call_id or "")
        else:
            insertion = render_interjection((message,), spaces)
        kept[-1] = copy_with(result, {"content": words + fitted.add_place(insertion) + spaces})
    fitted.messages = kept


def _moves_tools(render: Renderer) -> bool:
    """Whether the text before a result changes once a second question follows."""
    first, second = (render([PROBE_QUESTION, *build_probe(shape)]) for shape in ("ct", "ctauct"))
    return not second.startswith(first.partition(PROBE_TEXT)[0])


def _keeps_reasoning(render: Renderer, letter: str) -> bool:
    """Whether a turn keeps its reasoning if a message, given by its letter in `Feature`, follows each result."""
    try:
        without, with_message = (render(build_probe(shape)) for shape in ("uctct", f"uct{letter}ct{letter}"))
    except EngineError:
        return False
    return with_message.count(PROBE_REASONING) >= without.count(PROBE_REASONING)


def _render_interjection(
    render: Renderer, interjection: tuple[ChatMessage, ...], spaces: str, call_id: str = "probe"
) -> _Insertion:
    """Return what the template writes differently after a result's last word if these messages follow."""
    _, reply = build_probe("uc")
    reply = copy_with(reply, {"calls": (copy_with(reply.calls[0], {"id": call_id}),)})
    messages = [PROBE_QUESTION, reply, ChatMessage(role="tool", content=PROBE_TEXT + spaces, call_id=call_id)]
    without = render(messages).partition(PROBE_TEXT)[2]
    with_text = render([*messages, *interjection]).partition(PROBE_TEXT)[2]
    shared_end = commonprefix([without[::-1], with_text[::-1]])[::-1]  # noqa: RUF071  # text, not paths
    return _Insertion(with_text.removesuffix(shared_end), after=without.removesuffix(shared_end))


def _move_texts_before_calls(fitted: FittedConversation, indexes: set[int], render: Renderer) -> None:
    """Put the text of each of these replies directly before its first call, or else into a message of its own.

    gpt-oss's template drops such a text only in a finished turn. In the current one, a message of its own would drop
    the reasoning before it, so the other replies stay as they are.
    """
    call_start = _find_call_start(render)
    messages = list[ChatMessage]()
    for index, message in enumerate(fitted.messages):
        if index not in indexes or not message.calls:
            messages.append(message)
            continue
        text = message.content.strip()
        first_call, *other_calls = message.calls
        if text and call_start:
            place = fitted.add_place(_Insertion(text + call_start, before=call_start))
            first_call = copy_with(first_call, {"name": place + first_call.name})
        elif text:
            messages.append(ChatMessage(role="assistant", content=message.content))
        messages.append(copy_with(message, {"content": "", "calls": (first_call, *other_calls)}))
    fitted.messages = messages


def _find_call_start(render: Renderer) -> str:
    """Return what the template writes between the place of a reply's text and the name of its first call.

    Return "" if no text can go there: text and calls have different headers, a call is bare JSON, which must be
    the whole reply, or that start depends on the call's ID or reasoning.
    """
    _, answer, call, result = build_probe("uact")
    plain_call = copy_with(call, {"reasoning": None})
    other_call = copy_with(call, {"calls": (copy_with(call.calls[0], {"id": "other"}),)})

    def render_header(end: str, *messages: ChatMessage) -> str:
        return render([PROBE_QUESTION, *messages]).partition(PROBE_QUESTION.content)[2].partition(end)[0]

    text_header = render_header(PROBE_TEXT, answer)
    call_header = render_header(PROBE_NAME, plain_call, result)
    call_start = call_header.removeprefix(text_header)
    if not call_header.startswith(text_header) or call_start.startswith("{"):
        return ""
    other_header = render_header(PROBE_NAME, other_call, copy_with(result, {"call_id": "other"}))
    return call_start if other_header.endswith(call_start) else ""
