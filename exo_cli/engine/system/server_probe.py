"""Ask a server what it is, which models it has, and with what context it runs one. All functions raise OSError."""

import re
from contextlib import suppress
from typing import Any
from urllib.parse import urlencode

from exo_cli.engine.core.adoption import ServerKind
from exo_cli.engine.system.remote_server import RemoteServer

OLLAMA_NO_TRUNCATION = {"truncate": False, "shift": False}
"""Without these, Ollama drops part of a long conversation in silence. Its OpenAI route does not take them."""
_MIN_OLLAMA_VERSION = (0, 13)
_VLLM_SLOTS = 16


def list_models(server: RemoteServer, route: str = "/v1/models") -> dict[str, dict[str, Any]]:
    """Return the entries of a list of models by name, in OpenAI's format or Ollama's."""
    reply = server.call(route)
    try:
        entries = reply["data"] if "data" in reply else reply["models"]
        return {str(entry.get("id") or entry["name"]): entry for entry in entries or ()}
    except (AttributeError, KeyError, TypeError):
        raise ConnectionError("the response is not a list of models") from None


def find_model(server: RemoteServer) -> dict[str, Any]:
    """Return the model's entry. llama-server would answer for any name, with whichever model it has."""
    entry = list_models(server).get(server.model)
    if entry is None:
        raise ConnectionError("it no longer has the model")
    return entry


def detect_kind(server: RemoteServer) -> ServerKind:
    """Recognize a server by the owner of its models, or by a route of its own."""
    owner = find_model(server).get("owned_by")
    if owner == "exo":  # Requests could go round in a circle.
        raise ConnectionError("it is an exo server, whose node can join the cluster instead")
    if owner == "llamacpp":
        return "llama-server"
    if owner == "vllm":
        return "vllm"
    with suppress(ConnectionError):
        list_models(server, "/api/v0/models")
        return "lm-studio"
    with suppress(ConnectionError):
        list_models(server, "/api/ps")
        return "ollama"
    return "openai"


def read_limits(server: RemoteServer) -> RemoteServer:
    """Make the model generate a token, which loads it. Return `server` with the context and slots that it reports.

    Only Ollama can be asked for a context. It gets `server.context_tokens`, and may grant less.
    """
    entry = find_model(server)
    request = {"model": server.model, "messages": [{"role": "user", "content": "Hello"}], "stream": False}
    if server.kind == "ollama":
        version = re.findall(r"\d{1,9}", str(server.call("/api/version").get("version")))
        if tuple(map(int, version)) < _MIN_OLLAMA_VERSION:
            raise ConnectionError("Ollama before 0.13 may truncate prompts in silence, so upgrade it")
        context = {"num_ctx": server.context_tokens} if server.context_tokens else {}
        server.call("/api/chat", {**request, **OLLAMA_NO_TRUNCATION, "options": {"num_predict": 1, **context}})
    else:
        server.call("/v1/chat/completions", {**request, "max_tokens": 1})

    n_slots = 1
    try:
        match server.kind:
            case "ollama":
                n_tokens = list_models(server, "/api/ps").get(server.model, {}).get("context_length")
            case "lm-studio":
                n_tokens = list_models(server, "/api/v0/models")[server.model].get("loaded_context_length")
            case "llama-server":
                properties = server.call(f"/props?{urlencode({'model': server.model})}")
                n_tokens, n_slots = properties["default_generation_settings"]["n_ctx"], properties["total_slots"]
            case "vllm":
                n_tokens, n_slots = entry["max_model_len"], _VLLM_SLOTS
            case "openai":
                n_tokens = entry.get("max_model_len")
        return RemoteServer.model_validate(server.model_dump() | {"context_tokens": n_tokens, "n_slots": n_slots})
    except (KeyError, TypeError, ValueError):
        raise ConnectionError("it reports an invalid context length") from None
