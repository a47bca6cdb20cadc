"""Detect the format in which a chat template renders tool calls."""

import json
import re
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, lru_cache, partial

from exo_cli.engine.core.models.tool_syntax import TO_FUNCTIONS
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.tool_formats import GENERIC_FORMAT, TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import (
    PYTHON_TAG,
    ToolCallFormat,
    ToolCallParser,
)

_PROBE_TOOL = Tool(
    name="probe_tool",
    description="Probe description",
    parameters={
        "type": "object",
        "properties": {
            "city": {"type": "string", "description": "A city"},
            "days": {"type": "integer", "description": "A duration"},
        },
        "required": ["city"],
    },
)
_PROBE_ARGUMENTS = {"city": "San Jose", "days": 3}
_PROBE_CALL = ToolCall(id="probe0001", name=_PROBE_TOOL.name, arguments=json.dumps(_PROBE_ARGUMENTS))
_PROBE_QUESTION = ChatMessage(role="user", content="Probe question")


@lru_cache(1)
def detect_tool_format(template: ChatTemplate) -> ToolCallFormat:
    """Return the format in which a chat template renders tool calls, or else the generic `<tool_call>` JSON format.

    Detection renders a made-up *probe* tool and a call to it. If the result has `needs_tool_prompt` set, as
    `GENERIC_FORMAT` does, exo describes the tools to the model in a system prompt of its own.
    """
    try:
        prompt = template.render([_PROBE_QUESTION], [_PROBE_TOOL], normalize=False)
    except EngineError:
        return GENERIC_FORMAT
    _, _, generation_prompt = prompt.partition(_PROBE_QUESTION.content)
    template_lists_tools = _PROBE_TOOL.name in prompt
    tool_format = _find_format_that_parses_probe_call(template, generation_prompt)
    if tool_format and template_lists_tools:
        return tool_format
    # exo has a system prompt for DeepSeek-style formats, which are the formats that have a `call_start` marker.
    if tool_format and tool_format.call_start:
        return replace(tool_format, needs_tool_prompt=True)
    # SmolLM3's template does not render calls, but it lists the tools and asks for calls in the generic format.
    asks_for_generic_calls = GENERIC_FORMAT.start in prompt and '"arguments"' in prompt
    if template_lists_tools and asks_for_generic_calls:
        return replace(GENERIC_FORMAT, needs_tool_prompt=False)
    return GENERIC_FORMAT


def _find_format_that_parses_probe_call(template: ChatTemplate, generation_prompt: str) -> ToolCallFormat | None:
    """Render a probe call with the template, and return the first format that parses it back, if any."""
    render_turn = cache(partial(_render_probe_turn, template))  # Most formats share a call ID.
    for tool_format in TOOL_FORMATS.values():
        call_id = tool_format.format_call_id(_PROBE_CALL, 0)
        turn = render_turn(call_id).removeprefix(generation_prompt)
        if any(_is_probe_call(text + tool_format.end, tool_format) for text in _find_calls(turn, tool_format)):
            return tool_format
    return None


def _is_probe_call(text: str, tool_format: ToolCallFormat) -> bool:
    """Whether `text` parses as the probe call in `tool_format`, without any repair of its syntax."""
    calls = ToolCallParser("probe", tool_format, [_PROBE_TOOL]).parse(text)
    # Converting a quoted number to the schema's type counts as a repair, so count repairs without the schema.
    untyped_parser = ToolCallParser("probe", tool_format, [Tool(name=_PROBE_TOOL.name)])
    untyped_parser.parse(text)
    decoded_calls = [(call.name, json.loads(call.arguments)) for call in calls]
    return decoded_calls == [(_PROBE_TOOL.name, _PROBE_ARGUMENTS)] and not untyped_parser.issues["repaired"]


def _render_probe_turn(template: ChatTemplate, call_id: str) -> str:
    """Render a probe tool call and return the assistant's turn, or "" if the template fails or omits the result."""
    call = _PROBE_CALL.model_copy(update={"id": call_id})
    call_message = ChatMessage(role="assistant", content="", reasoning="Probe reasoning", calls=(call,))
    result_message = ChatMessage(role="tool", content="Probe result", call_id=call_id)
    try:
        conversation = template.render([_PROBE_QUESTION, call_message, result_message], [_PROBE_TOOL], normalize=False)
    except EngineError:
        return ""
    _, _, after_question = conversation.partition(_PROBE_QUESTION.content)
    turn, rendered_result, _ = after_question.partition(result_message.content)
    return turn if rendered_result else ""


def _find_calls(turn: str, tool_format: ToolCallFormat) -> Iterator[str]:
    """Yield the parts of a rendered assistant turn that could be a call in `tool_format`."""
    # Harmony's start marker is `<|channel|>commentary to=functions.`, but its template renders `to=functions.` first.
    start_marker = TO_FUNCTIONS if tool_format is TOOL_FORMATS["harmony"] else tool_format.start
    if not start_marker:  # The call opens the turn, after Llama's optional `<|python_tag|>`.
        text = turn.lstrip().removeprefix(PYTHON_TAG)
    elif start_marker in turn:
        _, _, text = turn.rpartition(start_marker)
    else:
        return
    if tool_format.end:
        yield text.partition(tool_format.end)[0]
    else:  # Without an end marker, any closing bracket may end the call.
        yield from (text[: match.end()] for match in re.finditer(r"[}\]]", text))
