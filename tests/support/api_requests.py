"""Send a conversation through one of the three HTTP APIs' conversions, as a client of that API would write it."""

import json

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_serve.apis import anthropic, openai, openai_responses
from exo_serve.validation import parse_body

APIS = ("chat", "responses", "messages")
_FOUND = "found tool: "


def make_search_result(call_id, tool):
    """Return the result of a search that loads a deferred tool. Chat Completions has no such thing."""
    return ChatMessage(role="tool", content=_FOUND + tool.name, call_id=call_id)


def convert_request(api, messages, tools=()):
    """Return the request that a node receives."""
    body_type, write = {
        "chat": (openai.ChatRequest, _write_chat),
        "responses": (openai_responses.ResponseRequest, _write_responses),
        "messages": (anthropic.MessagesRequest, _write_messages),
    }[api]
    body = parse_body(json.dumps({"model": "m", **write(messages, tools)}).encode(), body_type)
    [params] = body.to_node_request("m").choices
    return ChatParams.model_validate({name: value for name, value in params.items() if name != "model"})


def _find_loaded_name(message):
    return message.content.removeprefix(_FOUND) if message.content.startswith(_FOUND) else None


def _split_system(messages):
    return (messages[0].content, messages[1:]) if messages[0].role == "system" else (None, messages)


def _define(tool):
    return {"name": tool.name, "description": tool.description, "parameters": tool.parameters}


def _write_content(message, text_type, image_type):
    """Return a message's text, as a list of parts if images follow it."""
    if not message.images:
        return message.content
    parts = [{"type": text_type, "text": message.content}]
    for image in message.images:
        url = f"data:image/png;base64,{image.data}"
        source = {
            "image_url": {"image_url": {"url": url}},
            "input_image": {"image_url": url},
            "image": {"source": {"type": "base64", "media_type": "image/png", "data": image.data}},
        }[image_type]
        parts.append({"type": image_type, **source})
    return parts


def _write_chat(messages, tools):
    items = [
        {
            "role": message.role,
            "content": _write_content(message, "text", "image_url"),
            "reasoning_content": message.reasoning,
            "tool_call_id": message.call_id,
            "tool_calls": [
                {"id": call.id, "function": {"name": call.name, "arguments": call.arguments}} for call in message.calls
            ],
        }
        for message in messages
    ]
    return {"messages": items, "tools": [{"type": "function", "function": _define(tool)} for tool in tools]}


def _write_responses(messages, tools):
    system, messages = _split_system(messages)
    definitions = {tool.name: {"type": "function", **_define(tool)} for tool in tools}
    items = []
    for message in messages:
        content = _write_content(message, "input_text", "input_image")
        if message.reasoning:
            items.append({"type": "reasoning", "content": [{"type": "reasoning_text", "text": message.reasoning}]})
        if message.role == "tool":
            items.append({"type": "function_call_output", "call_id": message.call_id, "output": content})
        elif message.content:
            items.append({"role": message.role, "content": content})
        if name := _find_loaded_name(message):
            items.append({"type": "additional_tools", "tools": [definitions[name]]})
        items += [
            {"type": "function_call", "call_id": call.id, "name": call.name, "arguments": call.arguments}
            for call in message.calls
        ]
    listed = [definitions[tool.name] for tool in tools if not tool.deferred]
    return {"instructions": system, "input": items, "tools": listed}


def _write_blocks(message):
    if message.role == "tool":
        name = _find_loaded_name(message)
        content = [{"type": "tool_reference", "tool_name": name}] if name else _write_content(message, "text", "image")
        return [{"type": "tool_result", "tool_use_id": message.call_id, "content": content}]
    blocks = [{"type": "thinking", "thinking": message.reasoning}] if message.reasoning else []
    if message.images:
        blocks += _write_content(message, "text", "image")
    elif message.content:
        blocks.append({"type": "text", "text": message.content})
    return blocks + [
        {"type": "tool_use", "id": call.id, "name": call.name, "input": json.loads(call.arguments)}
        for call in message.calls
    ]


def _write_messages(messages, tools):
    system, messages = _split_system(messages)
    items = []
    previous_role = None
    for message in messages:
        role = "user" if message.role == "tool" else message.role
        if previous_role == "tool" and role == "user":  # Results and the text after them share a message.
            items[-1]["content"] += _write_blocks(message)
        else:
            items.append({"role": role, "content": _write_blocks(message)})
        previous_role = message.role
    definitions = [
        {
            "name": tool.name,
            "description": tool.description,
            "input_schema": tool.parameters,
            "defer_loading": tool.deferred,
        }
        for tool in tools
    ]
    return {"system": system, "messages": items, "tools": definitions}
