"""Render a reply that comes back unchanged as the model generated it, so that it still matches the prefix cache.

A template may write a reply unlike its model: with another header, other spaces in JSON, or a client's added defaults.
An engine therefore reports each reply's *generated text*, which the node returns in `ChatParams.generated_replies`.
That text runs from the prompt's last control token to the control token that ended the reply, or to the end marker of
the only call that its request allowed. It replaces the template's own text of the whole reply, so a reply whose
reasoning the template has dropped stays as it is.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.stable_prompts import digest_message
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.cache_salt import salted_digest
from exo_cli.engine.inference.text.chat_template import ChatTemplate, to_template_messages
from exo_cli.engine.inference.text.control_tokens import BREAK, ControlTokens
from exo_cli.engine.inference.text.conversation import PROBE_QUESTION
from exo_cli.engine.inference.text.output_parser import OutputParser
from exo_cli.engine.inference.text.tool_detection import detect_tool_format

_MAX_OPENING_CHARS = 64
_MAX_CACHED_REPLIES = 4096
_MAX_CACHED_CHARS = 1 << 22
_OTHER_ROLE = re.compile(r"<\|start\|>(?!assistant)")
"""Harmony's parser skips all of a header, so no field of the reply would show that it opens another role's message."""
_NEXT_TEXT, _CONTENT_TEXT, _ARGUMENT_TEXT = f"{BREAK}next", f"{BREAK}content", f"{BREAK}argument"


class ReplyRecorder:
    """Builds the generated text of one response."""

    def __init__(self, opening: str, control_tokens: ControlTokens) -> None:
        """`opening` is the end of the prompt from its last control token on."""
        self._opening = opening
        self._control_tokens = control_tokens

    def join(self, pieces: Sequence[str], parser: OutputParser) -> str:
        """Return the generated text, given that of each token, or "" if the template should render this reply."""
        was_edited = parser.stopped_by or {"repaired", "stray_marker"} & parser.call_issues.keys()
        if was_edited or parser.has_dropped_output:
            return ""
        output = "".join(pieces)
        # A control token that the model has spelled with ordinary tokens must not become one in the next prompt.
        if self._control_tokens.find_all(output) != [piece for piece in pieces if piece in self._control_tokens.tokens]:
            return ""
        return "" if _OTHER_ROLE.search(output) else self._opening + output


def find_opening(prompt: str, control_tokens: ControlTokens) -> str:
    """Return the end of a prompt from its last control token on, or "" if that is far from the end."""
    tail = prompt[-_MAX_OPENING_CHARS:]
    tokens = control_tokens.find_all(tail)
    return tail[tail.rindex(tokens[-1]) :] if tokens else ""


class _Replacement(NamedTuple):
    rendered: str
    generated: str


_replacements = dict[tuple[ChatTemplate, bytes], _Replacement | None]()
"""Finding one takes several renderings, and every later request of its conversation needs it."""


def restore_replies(
    prompt: str,
    params: ChatParams,
    template: ChatTemplate,
    control_tokens: ControlTokens,
    render: Callable[[ChatParams], str],
) -> str:
    """Return `prompt`, which `render` has made of the escaped `params`, with the generated text of its replies."""
    if not params.generated_replies:
        return prompt
    options = params.think, params.reasoning_effort, params.template_kwargs, bool(params.listed_tools)
    pieces = list[str]()
    end = len(prompt)
    # Go backwards, because among equal replies, the earliest are those that the node has forgotten.
    for index in range(len(params.messages) - 1, 0, -1):
        reply = params.messages[index]
        if reply.role != "assistant":
            continue
        digest = digest_message(reply)  # Escaping changes it, so a reply that quotes a control token is not found.
        if not (generated := params.generated_replies.get(digest)):
            continue
        follows_result = params.messages[index - 1].role == "tool"
        key = template, salted_digest(f"{digest}{options}{follows_result}{generated}")
        try:
            replacement = _replacements[key]
        except KeyError:
            render_excerpt = partial(_render_excerpt, params, render, follows_result)
            call_end = detect_tool_format(template).end if reply.calls else ""
            replacement = _find_replacement(reply, generated, call_end, control_tokens, render_excerpt)
            _cache_replacement(key, replacement)
        if replacement and (start := prompt.rfind(replacement.rendered, 0, end)) >= 0:
            pieces += [prompt[start + len(replacement.rendered) : end], replacement.generated]
            end = start
    return "".join([prompt[:end], *reversed(pieces)])


def _cache_replacement(key: tuple[ChatTemplate, bytes], replacement: _Replacement | None) -> None:
    n_chars = sum(len(each.generated) for each in list(_replacements.values()) if each)
    if len(_replacements) >= _MAX_CACHED_REPLIES or n_chars > _MAX_CACHED_CHARS:
        _replacements.clear()
    _replacements[key] = replacement


def _find_replacement(
    reply: ChatMessage,
    generated: str,
    call_end: str,
    control_tokens: ControlTokens,
    render: Callable[[ChatMessage | None], str],
) -> _Replacement | None:
    """Return the template's text of a reply with its generated text, or None if the template's has to stay."""
    endings = [*control_tokens.find_all(generated)[-1:], call_end]
    last_token = next(filter(generated.endswith, endings), "")
    if not last_token:
        return None
    prompt = render(None)
    opening = find_opening(prompt, control_tokens)
    if not opening or not generated.startswith(opening):  # The request's options may have changed since.
        return None
    output = generated.removeprefix(opening)

    def render_output(message: ChatMessage) -> str:
        """Return what the template writes for a message after the prompt, up to the token that ended the reply."""
        text, has_next, _ = render(message).partition(_NEXT_TEXT)
        n_last = output.count(last_token)
        *parts, rest = text[len(prompt) :].split(last_token, n_last)
        if not has_next or not text.startswith(prompt) or len(parts) < n_last:
            return ""
        return text[len(prompt) :].removesuffix(rest)

    rendered = render_output(reply)
    # Whether a first word has a space is up to the tokenizer.
    if not rendered or rendered.lstrip(" ") == output.lstrip(" ") or (reply.reasoning or "").strip() not in rendered:
        return None
    call_ids = [call["id"] for call in to_template_messages([reply])[0].get("tool_calls", ())]
    if any(call_id in rendered and call_id not in output for call_id in call_ids):  # Its result will name that ID.
        return None
    if reply.calls:  # `fit_conversation` may divide a reply.
        marked_call = copy_with(reply.calls[-1], {"arguments": f'{{"key": "{_ARGUMENT_TEXT}"}}'})
        marked_text = _CONTENT_TEXT if reply.content.strip() else ""
        marked = render_output(copy_with(reply, {"content": marked_text, "calls": (*reply.calls[:-1], marked_call)}))
        if _ARGUMENT_TEXT not in marked or marked_text not in marked:
            return None
    return _Replacement(opening + rendered, generated)


def _render_excerpt(
    params: ChatParams, render: Callable[[ChatParams], str], follows_result: bool, reply: ChatMessage | None
) -> str:
    """Render a short conversation with a request's options, and then any `reply` to it. Return "" if that fails."""
    messages = [PROBE_QUESTION]
    if follows_result:
        call = ToolCall(id="probe", name="probe")
        messages.append(ChatMessage(role="assistant", content="", calls=(call,)))
        messages.append(ChatMessage(role="tool", content=PROBE_QUESTION.content, call_id=call.id))
    if reply:
        results = [ChatMessage(role="tool", content=_NEXT_TEXT, call_id=call.id) for call in reply.calls]
        messages += [reply, *(results or [ChatMessage(role="user", content=_NEXT_TEXT)])]
    with suppress(EngineError):
        return render(copy_with(params, {"messages": tuple(messages), "kept_tools": params.listed_tools[:1]}))
    return ""
