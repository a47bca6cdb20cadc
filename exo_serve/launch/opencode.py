"""Settings for opencode."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import cast

from exo_cli.api import JsonObject, UsageError
from exo_serve.launch.settings import TIMEOUT_MS, Agent, AgentSettings, Backend, merge_settings

_CONFIG_VARIABLE = "OPENCODE_CONFIG_CONTENT"
_BUILT_IN_AGENTS = ("build", "plan", "general", "explore", "title", "summary", "compaction")


def _configure(backend: Backend, arguments: Sequence[str], _directory: Path) -> AgentSettings:
    """Point opencode at the backend with an inline config, merged over the user's own."""
    model = {
        "id": backend.model,
        "name": backend.model,
        "tool_call": True,
        "reasoning": backend.can_reason,
        "attachment": backend.has_vision,
        "modalities": {"input": backend.input_modalities, "output": ["text"]},
        "limit": {"context": backend.context_tokens, "output": backend.output_tokens},
    }
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "name": "exo",
        "options": {"baseURL": f"{backend.url}/v1", "apiKey": backend.api_key, "timeout": TIMEOUT_MS},
        "models": {backend.model: model},
    }
    name = f"exo/{backend.model}"
    config = {
        "provider": {"exo": provider},
        "model": name,
        "small_model": name,
        "agent": {agent: {"model": name} for agent in _BUILT_IN_AGENTS},
        # Allow only exo, because a custom agent, a command or a resumed session can name another provider.
        "enabled_providers": ["exo"],
        "disabled_providers": [],
        "share": "disabled",
    }
    merged = merge_settings(_load_inline_config(), config)
    return AgentSettings({_CONFIG_VARIABLE: json.dumps(merged)}, tuple(arguments))


def _load_inline_config() -> JsonObject:
    """Return the config that the user has put in the environment, which may restrict permissions."""
    with suppress(ValueError):
        config = json.loads(os.environ.get(_CONFIG_VARIABLE) or "{}")
        if isinstance(config, dict):
            return cast("JsonObject", config)
    raise UsageError(f"{_CONFIG_VARIABLE} is not a plain JSON object", f"unset {_CONFIG_VARIABLE}")


OPENCODE = Agent(
    "opencode",
    _configure,
    "npm install -g opencode-ai",
    min_context_tokens=16_384,
    managed_files=("etc/opencode/opencode.json*", "Library/Application Support/opencode/opencode.json*"),
    routing_keys="model|small_model|enabled_providers|baseURL",
)
