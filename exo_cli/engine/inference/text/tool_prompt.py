"""The generic tool prompt, for models whose chat template has no known tool call format."""

import json
from collections.abc import Callable, Sequence

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference.text.tool_formats import GENERIC_FORMAT
from exo_cli.engine.inference.text.tool_grammar import requires_tool_grammar
from exo_cli.engine.inference.text.tool_parser import ToolCallFormat, to_openai_tools

_INSTRUCTIONS = """\
You have access to the following tools:
<tools>
{tools}
</tools>

To call a tool, reply in exactly this format, including the <tool_call> tags:
<tool_call>
{{"name": "tool_name", "arguments": {{"argument": "value"}}}}
</tool_call>
The result will be sent to you in the next message. If no tool is needed, answer in plain text."""


def select_tool_format(params: ChatParams, model_format: ToolCallFormat) -> ToolCallFormat:
    """Return the format for a request. Constraining an optional call requires a start marker, which Llama lacks."""
    needs_marker = not params.must_call and requires_tool_grammar(params)
    return GENERIC_FORMAT if needs_marker and not model_format.start else model_format


def inline_tools(params: ChatParams, get_tool_format: Callable[[], ToolCallFormat]) -> ChatParams:
    """Return the request to render. The generic format turns tools, calls and results into plain messages."""
    has_tools = params.enabled_tools or any(message.calls or message.role == "tool" for message in params.messages)
    if not has_tools or not select_tool_format(params, get_tool_format()).is_generic:
        return params
    messages = [_inline_message(message) for message in params.messages]
    if params.enabled_tools:
        turns = (index for index, message in enumerate(messages) if message.role not in {"system", "developer"})
        messages.insert(next(turns, len(messages)), _describe_tools(params.enabled_tools))
    return params.model_copy(update={"messages": tuple(messages), "tools": ()})


def _describe_tools(tools: Sequence[Tool]) -> ChatMessage:
    lines = (json.dumps(tool, ensure_ascii=False) for tool in to_openai_tools(tools))
    return ChatMessage(role="system", content=_INSTRUCTIONS.format(tools="\n".join(lines)))


def _inline_message(message: ChatMessage) -> ChatMessage:
    if message.role == "tool":
        return ChatMessage(role="user", content=f"<tool_response>\n{message.content}\n</tool_response>")
    calls = [
        f"{GENERIC_FORMAT.start}\n{GENERIC_FORMAT.format_header(call.name)} {call.arguments}}}\n{GENERIC_FORMAT.end}"
        for call in message.calls
    ]
    return message.model_copy(update={"content": "\n".join(filter(None, [message.content, *calls])), "calls": ()})
