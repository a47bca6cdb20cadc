"""Translate a chat request for Chat Completions, or for Ollama's own API."""

import json
from typing import Any

from exo_cli.engine.core.adoption import OPTION_NAMES, collect_options, find_unsupported_feature
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.system.remote_server import RemoteServer
from exo_cli.engine.system.server_probe import OLLAMA_NO_TRUNCATION


def build_request(server: RemoteServer, params: ChatParams, seed: int) -> tuple[str, dict[str, Any]]:
    """Return the route and the body of a streaming request. Raises EngineError if the server cannot answer it."""
    if feature := find_unsupported_feature(server.kind, params):
        raise EngineError(f"a model adopted from {server.kind} does not support {feature}", "unsupported")
    try:
        messages = _build_messages(params, is_ollama=server.kind == "ollama")
        schema = json.loads(params.json_schema or "null")
    except (ValueError, RecursionError):
        raise EngineError("the schema or a tool call's arguments are not valid JSON", "bad_request") from None
    body: dict[str, Any] = {"model": server.model, "messages": messages, "stream": True}
    if tools := params.enabled_tools:
        fields = {"name", "description", "parameters"}
        body["tools"] = [{"type": "function", "function": tool.model_dump(include=fields)} for tool in tools]

    requested = collect_options(params) | {"seed": seed}
    if params.count_only:  # These APIs count a prompt only by running it.
        requested["max_tokens"] = 1
    names = OPTION_NAMES[server.kind]
    options: dict[str, Any] = {names[name]: value for name, value in requested.items() if name in names}

    if server.kind == "ollama":
        body |= {"think": options.pop("think", None), "format": schema, **OLLAMA_NO_TRUNCATION}
        return "/api/chat", body | {"options": options | {"num_ctx": server.context_tokens}}
    if "enable_thinking" in options:
        switch = {"enable_thinking": options.pop("enable_thinking")}
        options["chat_template_kwargs"] = options.get("chat_template_kwargs", {}) | switch
    if schema is not None:
        body["response_format"] = {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}
    if tools:  # A tool that is chosen by name is the only enabled one.
        body |= {"tool_choice": "required" if params.must_call else "auto", "parallel_tool_calls": params.several_calls}
    return "/v1/chat/completions", body | options | {"stream_options": {"include_usage": True}}


def _build_messages(params: ChatParams, *, is_ollama: bool) -> list[dict[str, Any]]:
    messages = list[dict[str, Any]]()
    tool_names = dict[str, str]()
    for message in params.messages:
        entry: dict[str, Any] = {"role": message.role, "content": message.content}
        if message.role in {"system", "developer"}:
            # Many templates allow only a leading system message, and Ollama's move later ones to the top.
            if len(messages) == 1 and messages[0]["role"] == "system":
                messages[0]["content"] += f"\n\n{message.content}"
                continue
            entry["role"] = "user" if messages else "system"
        if message.reasoning:
            entry["thinking" if is_ollama else "reasoning_content"] = message.reasoning
        for call in message.calls:
            tool_names[call.id] = call.name
            function = {"name": call.name, "arguments": json.loads(call.arguments) if is_ollama else call.arguments}
            entry.setdefault("tool_calls", []).append({"id": call.id, "type": "function", "function": function})
        if message.call_id:
            entry["tool_call_id"] = message.call_id
            if is_ollama:
                entry["tool_name"] = tool_names.get(message.call_id)
        messages.append(entry)
    return messages
