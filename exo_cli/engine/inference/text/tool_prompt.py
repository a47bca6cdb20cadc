"""Supply what a chat template lacks for tool use: the definitions, call IDs in its form, or a whole generic format."""

import json
from collections.abc import Callable, Iterator, Sequence
from itertools import count

from exo_cli.engine.core.tasks import ChatMessage, ChatParams, count_system_messages
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference.text.conversation import inline_tool_message
from exo_cli.engine.inference.text.tool_formats import GENERIC_FORMAT
from exo_cli.engine.inference.text.tool_grammar import requires_tool_grammar
from exo_cli.engine.inference.text.tool_parser import ToolCallFormat, to_openai_tools
from exo_cli.engine.inference.text.tool_results import pair_results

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
_SECTION_INSTRUCTIONS = """\
## Tools
You have access to the following tools:

{tools}

Write tool calls in exactly this format, with a name from above and JSON arguments that follow its parameters:
{format.start}{header}tool_call_arguments{format.call_end}{format.end}
Further calls follow the first one directly, before the last marker."""
"""The layout in which DeepSeek V3.1 expects its tools."""


def select_tool_format(params: ChatParams, model_format: ToolCallFormat) -> ToolCallFormat:
    """Return the format for a request. Constraining an optional call requires a start marker, which Llama lacks."""
    needs_marker = not params.must_call and requires_tool_grammar(params)
    return GENERIC_FORMAT if needs_marker and not model_format.start else model_format


def inline_tools(
    params: ChatParams,
    get_tool_format: Callable[[], ToolCallFormat],
    get_default_system_prompt: Callable[[], str],
) -> ChatParams:
    """Rewrite a request so that its tools, calls and results reach the prompt even if the template ignores them.

    The generic format turns calls and results into plain messages. A system message describes the tools if needed.
    """
    has_tools = params.listed_tools or any(message.calls or message.role == "tool" for message in params.messages)
    if not has_tools:
        return params
    tool_format = select_tool_format(params, get_tool_format())
    tools = params.listed_tools
    messages = pair_results(params.messages)  # The steps below replace the IDs that pair them.
    if tool_format.call_id:  # The model writes call IDs in a form of its own.
        messages = list(_renumber_calls(messages, tool_format))
    if tool_format.is_generic:
        messages = [inline_tool_message(message) for message in messages]
    if not tool_format.needs_tool_prompt:  # The template describes the tools, so it must still receive them.
        return params.model_copy(update={"messages": tuple(messages)})
    if tools:
        position = count_system_messages(messages)
        description = _describe_tools(tools, tool_format)
        if position == 0:  # Our system message would replace the template's own.
            description = f"{get_default_system_prompt()}\n\n{description}".lstrip()
        messages.insert(position, ChatMessage(role="system", content=description))
    return params.model_copy(update={"messages": tuple(messages), "tools": (), "kept_tools": ()})


def _renumber_calls(messages: Sequence[ChatMessage], tool_format: ToolCallFormat) -> Iterator[ChatMessage]:
    """Give calls and their results the IDs that the model would have written, whatever IDs the client has for them."""
    new_ids = dict[str | None, str]()
    indexes = count()
    for message in messages:
        calls = []
        for call in message.calls:
            new_ids[call.id] = tool_format.format_call_id(call, next(indexes))
            calls.append(call.model_copy(update={"id": new_ids[call.id]}))
        call_id = new_ids.get(message.call_id, message.call_id)
        yield message.model_copy(update={"calls": tuple(calls), "call_id": call_id})


def _describe_tools(tools: Sequence[Tool], tool_format: ToolCallFormat) -> str:
    definitions = to_openai_tools(tools)
    if tool_format.is_generic:
        return _INSTRUCTIONS.format(tools="\n".join(json.dumps(tool, ensure_ascii=False) for tool in definitions))
    functions = (definition["function"] for definition in definitions)
    sections = (
        f"### {tool['name']}\nDescription: {tool['description']}\n\n"
        f"Parameters: {json.dumps(tool['parameters'], ensure_ascii=False)}"
        for tool in functions
    )
    header = tool_format.format_header("tool_call_name")
    return _SECTION_INSTRUCTIONS.format(tools="\n\n".join(sections), format=tool_format, header=header)
