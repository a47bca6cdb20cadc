"""Ask a server what it is, which models it has, and how it runs one. All functions raise OSError."""

import fcntl
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import urlencode

from exo_cli.engine.core.adoption import MAX_SLOTS, Feature, ServerKind
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.system.home.paths import Paths, ensure_private_dir
from exo_cli.engine.system.remote_server import MAX_REPLY_BYTES, RemoteServer, StatusError

OLLAMA_NO_TRUNCATION = {"truncate": False, "shift": False}
"""Without these, Ollama drops part of a long conversation in silence. Its OpenAI route does not take them."""
CONTINUATION_OPTIONS = {"continue_final_message": True, "add_generation_prompt": False}
_MIN_OLLAMA_VERSION = (0, 13)
_VLLM_SLOTS = 16
_PROBE_TOKENS = 8
_PROBE_PREFILL = "Well, let me see"
_PROBE_TOOL = {"name": "probe", "description": "Do nothing.", "parameters": {"type": "object", "properties": {}}}
_REASONING_MARKUP = re.compile(r"think[>\]]|_thinking|reasoning[_ ](?:content|effort|steps)|<\|channel", re.IGNORECASE)
_KINDS_BY_OWNER: dict[str, ServerKind] = {"llamacpp": "llama-server", "vllm": "vllm", "sglang": "vllm"}


class NotChatModelError(ConnectionError):
    """The model generates no text."""

    def __init__(self) -> None:
        super().__init__("it is not a chat model")


class ExoServerError(ConnectionError):
    """The server is exo's own, through which requests could go round in a circle."""


def list_models(server: RemoteServer, route: str = "/v1/models") -> dict[str, dict[str, Any]]:
    """Return the entries of a list of models by name, in OpenAI's format or Ollama's."""
    reply = server.call(route)
    try:
        entries = reply["data"] if "data" in reply else reply["models"]
        return {str(entry.get("id") or entry["name"]): entry for entry in entries or ()}
    except AttributeError, KeyError, TypeError:
        raise ConnectionError("the response is not a list of models") from None


def find_model(server: RemoteServer, route: str = "/v1/models") -> dict[str, Any]:
    """Return the model's entry. llama-server would answer for any name, with whichever model it has."""
    entry = list_models(server, route).get(server.model)
    if entry is None:
        raise ConnectionError("it no longer has the model")
    return entry


def identify_server(server: RemoteServer) -> RemoteServer:
    """Recognize a server by the owner of its models, or by a route of its own."""
    owner = str(find_model(server).get("owned_by"))
    if owner == "exo":
        raise ExoServerError("it is an exo server, whose node can join the cluster instead")
    if owner in {"sglang", "llama-swap"}:
        server = server.amend(variant=owner)
    if owner in _KINDS_BY_OWNER:
        return server.amend(kind=_KINDS_BY_OWNER[owner])
    with suppress(ConnectionError):
        list_models(server, "/api/v0/models")
        return server.amend(kind="lm-studio")
    with suppress(ConnectionError):
        list_models(server, "/api/ps")
        return server.amend(kind="ollama")
    return server


def poll_model(server: RemoteServer, *, is_in_use: bool = False) -> RemoteServer:
    """Return `server` with what it now reports about the model, without loading the model or keeping it loaded."""
    with _check_reply():
        if server.kind == "ollama":
            return _poll_ollama(server)
        entry = find_model(server)
        if server.kind == "lm-studio":
            return _poll_lm_studio(server)
        if server.kind != "llama-server":
            server = _set_limits(server, entry.get("max_model_len") or entry.get("context_length"))
        if isinstance(entry.get("status"), dict):  # It swaps models, and counts `/props` as a use of one.
            server = server.amend(is_loaded=entry["status"].get("value") == "loaded")
            if not (server.is_loaded and is_in_use):
                return server
        elif server.variant == "llama-swap":
            return server
        return _read_properties(server) if server.kind == "llama-server" else server


def run_model(server: RemoteServer) -> RemoteServer:
    """Make the model answer, which loads it. Return `server` with all that it reports, and that the answer shows.

    Only Ollama can be asked for a context. It gets `server.context_tokens`, and may grant less.
    """
    request = {"model": server.model, "messages": [{"role": "user", "content": "Hello"}], "stream": False}
    with _check_reply():
        if server.kind == "ollama":
            server = poll_model(server)
            context = {"num_ctx": server.context_tokens} if server.context_tokens else {}
            server.call("/api/chat", {**request, **OLLAMA_NO_TRUNCATION, "options": {"num_predict": 1, **context}})
            n_tokens = list_models(server, "/api/ps").get(server.model, {}).get("context_length")
            return _set_limits(server, n_tokens).amend(is_loaded=True)

        switch = {"chat_template_kwargs": {"enable_thinking": True, "thinking": True}} if server.kind == "vllm" else {}
        max_tokens = 1 if server.kind == "llama-server" else _PROBE_TOKENS  # Its template shows whether it reasons.
        reply = server.call("/v1/chat/completions", {**request, **switch, "max_tokens": max_tokens})
        message = reply["choices"][0]["message"]
        reasons = message.get("reasoning_content") or message.get("reasoning") or "<think>" in str(message)
        features: dict[Feature, object] = {"reasoning": reasons, "tools": True}
        if server.kind == "vllm":
            n_slots = _VLLM_SLOTS
            if server.variant == "sglang":
                settings = _call_if_present(server, "/server_info") or _call_if_present(server, "/get_server_info")
                n_slots = settings.get("max_running_requests") or n_slots
                features["tools"] = settings.get("tool_call_parser", True)
                features["reasoning"] = reasons or settings.get("reasoning_parser")
            else:  # No route tells whether vLLM parses calls.
                offer = {"tools": [{"type": "function", "function": _PROBE_TOOL}], "max_tokens": 1}
                features["tools"] = _call_if_present(server, "/v1/chat/completions", request | offer)
            server = _set_limits(server, None, n_slots)
        server = poll_model(_set_features(server, features), is_in_use=True)
        if server.variant == "llama-swap":  # It may run any server.
            with suppress(StatusError):
                server = _read_properties(server).amend(kind="llama-server")
        continues = server.kind == "vllm" or (server.kind == "llama-server" and _continues_replies(server))
        return server.amend(is_loaded=True, continues=continues or None)


def _continues_replies(server: RemoteServer) -> bool:
    """Return whether llama-server continues a final reply without repeating it. That varies by build and option."""
    messages = [{"role": "user", "content": "Hello"}, {"role": "assistant", "content": _PROBE_PREFILL}]
    body: dict[str, Any] = {"model": server.model, "messages": messages, **CONTINUATION_OPTIONS}
    body["chat_template_kwargs"] = {"enable_thinking": False}
    with suppress(StatusError):
        if not server.call("/apply-template", body).get("prompt", "").endswith(_PROBE_PREFILL):
            return False
        with server.request("/v1/chat/completions", body | {"max_tokens": 1, "stream": True}) as response:
            return _PROBE_PREFILL.encode() not in response.read(MAX_REPLY_BYTES)
    return False


@contextmanager
def take_turn(paths: Paths, server: RemoteServer) -> Iterator[RemoteServer]:
    """Keep this node's other models from evicting one in LM Studio, and yield `server` as it now runs that model.

    LM Studio loads a model by evicting another, even in mid-answer, and perhaps with less context than before.
    Other servers queue such requests themselves.
    """
    if server.kind != "lm-studio":
        yield server
        return
    path = paths.data / "servers" / derive_id("s", server.url)
    ensure_private_dir(path.parent)
    with path.with_suffix(".lock").open("w") as in_use:
        with path.with_suffix(".turnstile").open("w") as turnstile:  # No request may overtake a load that waits.
            fcntl.flock(turnstile, fcntl.LOCK_EX)
            server = poll_model(server)
            if not server.is_loaded:
                fcntl.flock(in_use, fcntl.LOCK_EX)
                server = run_model(server)
            fcntl.flock(in_use, fcntl.LOCK_SH)
        yield server


def _poll_ollama(server: RemoteServer) -> RemoteServer:
    digest = find_model(server, "/api/tags")["digest"]
    if digest != server.digest:
        version = re.findall(r"\d{1,9}", str(server.call("/api/version").get("version")))
        if tuple(map(int, version)) < _MIN_OLLAMA_VERSION:
            raise ConnectionError("Ollama before 0.13 may truncate prompts in silence, so upgrade it")
        model = server.call("/api/show", {"model": server.model})
        capabilities = model["capabilities"]
        if "completion" not in capabilities:
            raise NotChatModelError
        takes_only_levels = model["details"]["family"] in {"gptoss", "gpt-oss"}
        features: dict[Feature, object] = {
            "tools": "tools" in capabilities,
            "reasoning": "thinking" in capabilities,
            "reasoning_switch": not takes_only_levels,
        }
        server = _set_features(server, features)
    return server.amend(digest=digest, is_loaded=server.model in list_models(server, "/api/ps"))


def _poll_lm_studio(server: RemoteServer) -> RemoteServer:
    for model in _call_if_present(server, "/api/v1/models").get("models", ()):
        configs = {instance["id"]: instance["config"] for instance in model["loaded_instances"]}
        if server.model not in {model["key"], *configs}:
            continue
        if model["type"] == "embedding":
            raise NotChatModelError
        if "reasoning" in model.get("capabilities", {}):
            server = _set_features(server, {"reasoning": True})
        config: dict[str, int] = configs.get(server.model) or next(iter(configs.values()), {})
        return _set_limits(server, config.get("context_length"), config.get("parallel")).amend(is_loaded=bool(config))
    entry = find_model(server, "/api/v0/models")  # LM Studio before 0.4 has only this list.
    if entry.get("type") == "embeddings":
        raise NotChatModelError
    return _set_limits(server, entry.get("loaded_context_length")).amend(is_loaded=entry.get("state") != "not-loaded")


def _read_properties(server: RemoteServer) -> RemoteServer:
    properties = server.call(f"/props?{urlencode({'model': server.model})}")
    has_tools = properties.get("chat_template_caps", {}).get("supports_tools", True)
    features: dict[Feature, object] = {
        "tools": has_tools or "chat_template_tool_use" in properties,
        "reasoning": _REASONING_MARKUP.search(properties.get("chat_template", "")),
    }
    n_tokens = properties["default_generation_settings"]["n_ctx"]
    return _set_limits(_set_features(server, features), n_tokens, properties["total_slots"])


def _set_features(server: RemoteServer, features: dict[Feature, object]) -> RemoteServer:
    return server.amend(lacks=tuple(feature for feature, is_present in features.items() if not is_present))


def _set_limits(server: RemoteServer, n_tokens: int | None, n_slots: int | None = None) -> RemoteServer:
    if n_slots and not server.has_fixed_slots:
        server = server.amend(n_slots=min(n_slots, MAX_SLOTS))
    return server.amend(context_tokens=n_tokens or server.context_tokens)


def _call_if_present(server: RemoteServer, route: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
    try:
        return server.call(route, body)
    except StatusError as error:
        if error.status not in {400, 404}:
            raise
        return {}


@contextmanager
def _check_reply() -> Iterator[None]:
    try:
        yield
    except AttributeError, LookupError, TypeError, ValueError:
        raise ConnectionError("its description of the model is invalid") from None
