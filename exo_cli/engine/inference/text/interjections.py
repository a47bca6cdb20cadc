"""Render an *interjection*, the user or system messages directly after a tool result, as part of the current turn.

Many templates would reject it, or start a new turn and drop the reasoning so far. Either changes the prompt's prefix.
Such a template renders the conversation without it, and its own text for a user's message is inserted afterwards.
If it has none, the interjection is appended to the result.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial
from os.path import commonprefix
from typing import NamedTuple

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.control_tokens import BREAK
from exo_cli.engine.inference.text.conversation import MARKER, PROBE_QUESTION, Renderer, join_texts

_PLACE = re.compile(rf"{BREAK}place(\d+)end")
"""Ends the text of a result whose interjection was taken out, and has the index of that."""
_RESULT_MARKER = "exo2marker"
_REPLY_TEXT = f"{BREAK}reply"
_STEP = (
    ChatMessage(role="assistant", content="", reasoning="exo1marker", calls=(ToolCall(id="probe", name="probe"),)),
    ChatMessage(role="tool", content=_RESULT_MARKER, call_id="probe"),
)


class Interjection(NamedTuple):
    """The `text` of a user's message, and what the template writes after a result's last word without and with it."""

    text: str
    before: str
    after: str


def extract_interjections(
    messages: Sequence[ChatMessage], render: Renderer
) -> tuple[list[ChatMessage], list[Interjection]]:
    """Return the messages without the interjections that the template cannot keep in place, and those."""
    groups = list[list[ChatMessage]]()
    for message in messages:
        if groups and groups[-1][0].role == "tool" and message.role not in {"assistant", "tool"}:
            groups[-1].append(message)
        else:
            groups.append([message])

    allows = cache(lambda role: _allows_interjection(role, render))
    render_interjection = cache(partial(_render_interjection, render))  # Agents repeat their reminders.
    kept, interjections = list[ChatMessage](), list[Interjection]()
    reply_text = ""
    for first, *later in groups:
        if first.role == "assistant":
            reply_text = first.content.strip()
        if not later or allows("user"):
            kept.append(first)
            for message in later:
                stays = message.role == "user" or allows("system")
                kept.append(message if stays else copy_with(message, {"role": "user"}))
            continue
        text = join_texts(message.content for message in later)
        result = first.content.rstrip()
        spaces = first.content.removeprefix(result)  # The template may trim them.
        if interjection := render_interjection(text, spaces, has_reply_text=bool(reply_text)):
            content = f"{result}{BREAK}place{len(interjections)}end{spaces}"
            before, after = (
                part.replace(_REPLY_TEXT, reply_text) for part in (interjection.before, interjection.after)
            )
            interjections.append(Interjection(text, before, after))
        else:
            content = join_texts([first.content, text])
        kept.append(copy_with(first, {"content": content}))
    return kept, interjections


def insert_interjections(prompt: str, interjections: Sequence[Interjection]) -> str:
    """Put each interjection into the prompt that was rendered from the other result of `extract_interjections`."""
    if not interjections:
        return prompt
    first, *rest = _PLACE.split(prompt)
    pieces = [first]
    for index, part in zip(rest[::2], rest[1::2], strict=True):
        text, before, after = interjections[int(index)]
        pieces.append(after + part.removeprefix(before) if part.startswith(before) else f"\n\n{text}{part}")
    return "".join(pieces)


def _render_interjection(render: Renderer, text: str, spaces: str, *, has_reply_text: bool) -> Interjection | None:
    """Render a user's message after a result that ends with `spaces`. Return None if the template cannot.

    `_REPLY_TEXT` stands for any text beside the call, which Gemma 4's template writes after the result.
    """
    call, result = _STEP
    call = copy_with(call, {"content": _REPLY_TEXT if has_reply_text else ""})
    messages = [PROBE_QUESTION, call, copy_with(result, {"content": _RESULT_MARKER + spaces})]
    try:
        before = render(messages).partition(_RESULT_MARKER)[2]
        after = render([*messages, ChatMessage(role="user", content=text)]).partition(_RESULT_MARKER)[2]
    except EngineError:
        return None
    if len(after) <= len(before):
        return None
    shared_end = commonprefix([before[::-1], after[::-1]])[::-1]  # noqa: RUF071  # text, not paths
    return Interjection(text, before.removesuffix(shared_end), after.removesuffix(shared_end))


def _allows_interjection(role: str, render: Renderer) -> bool:
    """Whether a message after a tool result stays in place, and does not make the turn drop its reasoning.

    The probe is fixed, so that the answer, and with it the prompt's prefix, does not change as a conversation grows.
    """
    message = copy_with(PROBE_QUESTION, {"role": role, "content": "exo3marker"})
    try:
        before = " ".join(MARKER.findall(render([PROBE_QUESTION, *_STEP, *_STEP])))
    except EngineError:
        return role == "user"  # The template rejects results as such, so they will be user text too.
    with suppress(EngineError):
        # Two steps test the message both in the middle of the conversation and at its end.
        after = " ".join(MARKER.findall(render([PROBE_QUESTION, *_STEP, message, *_STEP, message])))
        return after == before.replace(_RESULT_MARKER, f"{_RESULT_MARKER} {message.content}")
    return False
