"""Translate a chat request for Chat Completions, or for Ollama's own API."""

import json
import re
from collections.abc import Collection
from itertools import pairwise
from typing import Any

from exo_cli.engine.core.adoption import (
    OLLAMA_LEVELS,
    OPTION_NAMES,
    collect_options,
    find_unsupported_feature,
    has_raw_route,
)
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.chat_template import THINKING_VARIABLES, to_template_messages, with_string_arguments
from exo_cli.engine.inference.text.conversation import Feature, rewrite_conversation
from exo_cli.engine.inference.text.json_schema import build_portable_parameters
from exo_cli.engine.inference.text.reasoning_history import PRESERVING_VALUES
from exo_cli.engine.inference.text.tool_formats import GENERIC_FORMAT
from exo_cli.engine.inference.text.tool_parser import to_openai_tools
from exo_cli.engine.inference.text.tool_prompt import inline_tools
from exo_cli.engine.system.remote_server import RemoteServer
from exo_cli.engine.system.server_probe import CONTINUATION_OPTIONS, OLLAMA_NO_TRUNCATION

OVERFLOW = re.compile(r"context (?:length|size|window)|maximum model length|max_model_len", re.IGNORECASE)
_TOOL_CONSTRAINTS = "the patterns and bounds of tool arguments"
_PRESERVING_VARIABLES = "the template variables that preserve reasoning"
_ASSUMED_FEATURES = frozenset({
    Feature.SYSTEM_PROMPT, Feature.CALLS, Feature.PARALLEL_CALLS, Feature.USER_AFTER_RESULT, Feature.EMPTY_REPLY,
    Feature.REPLY_AFTER_REPLY,
})  # fmt: skip
"""What a server's template is taken to support, since exo cannot try it. A refused one is dropped by its name."""
UNREPORTED_REFUSALS = frozenset({"max_tokens", _PRESERVING_VARIABLES, *(each.name for each in _ASSUMED_FEATURES)})
"""The results of `find_refused_option` that get no warning, because the client loses nothing that it asked for."""


def build_request(
    server: RemoteServer, params: ChatParams, seed: int, dropped: Collection[str] = ()
) -> tuple[str, dict[str, Any]]:
    """Return the route and the body of a streaming request. Raises EngineError if the server cannot answer it.

    `dropped` has the results of `find_refused_option` so far.
    """
    if feature := find_unsupported_feature(server, params):
        raise EngineError(f"a model served by {server.name} does not support {feature}", "unsupported")
    if params.raw and has_raw_route(server) and not params.count_only:
        return _build_raw_request(server, params, _build_options(server, params, seed, dropped))
    return _build_chat_request(server, params, seed, dropped)


def _build_chat_request(
    server: RemoteServer, params: ChatParams, seed: int, dropped: Collection[str]
) -> tuple[str, dict[str, Any]]:
    try:
        schema = json.loads(params.json_schema or "null")
    except ValueError, RecursionError:
        raise EngineError("the schema is not valid JSON", "bad_request") from None
    if schema is True:
        schema = {}
    if params.has_prefill:  # The answer has begun, and llama-server refuses to continue one with reasoning on.
        params = params.model_copy(update={"think": False})
    if "tools" in server.lacks:
        # Nothing could keep the server from calling a disabled tool, so none is listed.
        params = params.model_copy(update={"tools": params.enabled_tools, "kept_tools": ()})
        params = inline_tools(params, lambda: GENERIC_FORMAT, lambda: "")
    messages = _build_messages(server, params, dropped)
    body: dict[str, Any] = {"model": server.model, "messages": messages, "stream": True}
    for tool in to_openai_tools(params.enabled_tools):
        function = tool["function"]
        function["parameters"] = build_portable_parameters(function["parameters"], relax=_TOOL_CONSTRAINTS in dropped)
        body.setdefault("tools", []).append(tool)
    options = _build_options(server, params, seed, dropped)

    if server.kind == "ollama":
        think = options.pop("think", None)
        if "reasoning" in server.lacks:
            think = None
        elif think is False:
            think = "low" if "reasoning_switch" in server.lacks else False
        elif params.reasoning_effort in OLLAMA_LEVELS:
            think = True if "reasoning_effort" in dropped else OLLAMA_LEVELS[params.reasoning_effort]
        body |= {"think": think, "format": schema, **OLLAMA_NO_TRUNCATION}
        return "/api/chat", body | {"options": options | {"num_ctx": server.context_tokens}}
    if params.has_prefill:
        body |= CONTINUATION_OPTIONS
    if schema is not None:
        body["response_format"] = {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}
    if "tools" in body:  # A tool that is chosen by name is the only enabled one.
        body |= {"tool_choice": "required" if params.must_call else "auto", "parallel_tool_calls": params.several_calls}
    return "/v1/chat/completions", body | options | _build_stream_options(server, params)


def _build_raw_request(server: RemoteServer, params: ChatParams, options: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    body = {"model": server.model, "prompt": "".join(message.content for message in params.messages), "stream": True}
    if server.kind == "ollama":
        options["num_ctx"] = server.context_tokens
        return "/api/generate", body | {"raw": True, "options": options, **OLLAMA_NO_TRUNCATION}
    # This route's default limit is 16 tokens.
    return "/v1/completions", body | {"max_tokens": None} | options | _build_stream_options(server, params)


def _build_stream_options(server: RemoteServer, params: ChatParams) -> dict[str, Any]:
    """Return what both of OpenAI's routes need to report their usage, keep accounts apart and run a benchmark."""
    options: dict[str, Any] = {"stream_options": {"include_usage": True}}
    if params.cache_salt and server.kind == "vllm":
        options["cache_salt"] = params.cache_salt
    elif params.cache_salt and server.kind == "llama-server":  # It has no salt, so a guest reuses nothing.
        options["cache_prompt"] = False
    if params.benchmark and server.kind in {"llama-server", "vllm"}:
        options["ignore_eos"] = True
    return options


def find_refused_option(body: dict[str, Any], message: str) -> str | None:
    """Return the option that a server's error blames, if the request can do without it.

    Only the server can count a prompt. If it refuses a token limit, it has room for fewer tokens anyway.
    """
    if (body.get("max_tokens") or 1) > 1 and (OVERFLOW.search(message) or re.search(r"max_\w*tokens", message)):
        return "max_tokens"
    if "reasoning_effort" in body and "effort" in message.lower():
        return "reasoning_effort"
    if isinstance(body.get("think"), str) and "think value" in message:  # Before 0.17.7, only gpt-oss takes a level.
        return "reasoning_effort"
    if "tools" in body and re.search(r"schema|grammar", message, re.IGNORECASE):
        return _TOOL_CONSTRAINTS
    if feature := _find_refused_feature(body.get("messages", []), message):
        return feature.name
    has_preserving_variables = body.get("chat_template_kwargs", {}).keys() >= PRESERVING_VALUES.keys()
    if has_preserving_variables and re.search(r"chat_template|kwargs", message, re.IGNORECASE):
        return _PRESERVING_VARIABLES  # vLLM takes no variables with Mistral's tokenizers.
    return None


def _find_refused_feature(turns: list[dict[str, Any]], error: str) -> Feature | None:
    """Return the feature of a conversation that an error blames. Mistral's models refuse both."""
    replies = [turn for turn in turns if turn["role"] == "assistant"]
    has_empty_reply = any(not reply["content"] and "tool_calls" not in reply for reply in replies)
    if has_empty_reply and re.search(r"content|empty", error, re.IGNORECASE):
        return Feature.EMPTY_REPLY
    roles = [turn["role"] for turn in turns]
    if ("tool", "user") in pairwise(roles) and re.search(r"\broles?\b", error, re.IGNORECASE):
        return Feature.USER_AFTER_RESULT
    return None


def _build_options(server: RemoteServer, params: ChatParams, seed: int, dropped: Collection[str]) -> dict[str, Any]:
    requested = {name: value for name, value in collect_options(params).items() if name not in dropped}
    requested["seed"] = seed
    if params.count_only:  # These APIs count a prompt only by running it.
        requested["max_tokens"] = 1
    elif params.sampling.max_tokens and server.context_tokens and "max_tokens" in requested:
        requested["max_tokens"] = min(params.sampling.max_tokens, server.context_tokens)
    if server.kind == "vllm" and params.sampling.top_k == 0:  # SGLang rejects 0.
        requested["top_k"] = -1
    if params.listed_tools and _PRESERVING_VARIABLES not in dropped:  # A template ignores those that it does not use.
        requested["template_kwargs"] = PRESERVING_VALUES | (params.template_kwargs or {})
    names = OPTION_NAMES[server.kind]
    options: dict[str, Any] = {names[name]: value for name, value in requested.items() if name in names}
    if "enable_thinking" in options:
        switches = dict.fromkeys(THINKING_VARIABLES, options.pop("enable_thinking"))
        options["chat_template_kwargs"] = switches | options.get("chat_template_kwargs", {})
    return options


def _build_messages(server: RemoteServer, params: ChatParams, dropped: Collection[str]) -> list[dict[str, Any]]:
    features = {feature for feature in _ASSUMED_FEATURES if feature.name not in dropped}
    messages = to_template_messages(rewrite_conversation(params.messages, features.__contains__))
    for message in messages:
        reasoning = message.pop("reasoning", None)
        tool_name = message.pop("name", None)
        message.pop("thinking", None)
        if server.kind == "ollama":
            message.pop("reasoning_content", None)
            message.update(thinking=reasoning, tool_name=tool_name)
        elif server.kind == "vllm" and reasoning:
            message["reasoning"] = reasoning
    return messages if server.kind == "ollama" else with_string_arguments(messages)
