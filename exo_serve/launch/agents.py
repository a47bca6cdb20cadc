"""The variables and arguments that point each coding agent at exo, without touching its config files."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

_TIMEOUT_SECONDS = 6 * 3600
"""A home cluster can take very long over one response. The server reports failures, so agents need not guess."""
_TIMEOUT_MS = 1000 * _TIMEOUT_SECONDS
_API_KEY = "exo"  # Agents require one, and must not send the user's real key.
_MAX_OUTPUT_TOKENS = 32_000


@dataclass(frozen=True, slots=True)
class Backend:
    """What an agent talks to. `url` has no `/v1`."""

    url: str
    model: str
    context_tokens: int

    @property
    def output_tokens(self) -> int:
        """The limit on one response. Agents reserve this much of the context when they decide to compact."""
        return min(_MAX_OUTPUT_TOKENS, max(1, self.context_tokens // 4))


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """Environment variables, and arguments that precede the user's."""

    variables: Mapping[str, str] = field(default_factory=dict[str, str])
    arguments: tuple[str, ...] = ()


def _configure_claude(backend: Backend) -> AgentSettings:
    return AgentSettings(
        {
            "ANTHROPIC_BASE_URL": backend.url,
            "ANTHROPIC_AUTH_TOKEN": _API_KEY,
            # Any of these would take precedence.
            "ANTHROPIC_API_KEY": "",
            **{f"CLAUDE_CODE_USE_{provider}": "" for provider in ("BEDROCK", "VERTEX", "FOUNDRY")},
            "ANTHROPIC_MODEL": backend.model,
            **{f"ANTHROPIC_DEFAULT_{tier}_MODEL": backend.model for tier in ("FABLE", "OPUS", "SONNET", "HAIKU")},
            "CLAUDE_CODE_SUBAGENT_MODEL": backend.model,
            "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(backend.context_tokens),
            "CLAUDE_CODE_MAX_OUTPUT_TOKENS": str(backend.output_tokens),
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            "API_TIMEOUT_MS": str(_TIMEOUT_MS),
            "CLAUDE_STREAM_IDLE_TIMEOUT_MS": str(_TIMEOUT_MS),
            "CLAUDE_ASYNC_AGENT_STALL_TIMEOUT_MS": str(_TIMEOUT_MS),
        }
    )


def _configure_codex(backend: Backend) -> AgentSettings:
    settings = {
        "model": backend.model,
        "model_context_window": backend.context_tokens,
        "model_provider": "exo",
        "model_providers.exo.name": "exo",
        "model_providers.exo.base_url": f"{backend.url}/v1",
        "model_providers.exo.wire_api": "responses",
        "model_providers.exo.stream_idle_timeout_ms": _TIMEOUT_MS,
    }
    # Values are TOML, which shares JSON's syntax for strings and integers.
    pairs = (f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in settings.items())
    return AgentSettings(arguments=tuple(argument for pair in pairs for argument in ("-c", pair)))


def _configure_opencode(backend: Backend) -> AgentSettings:
    limit = {"context": backend.context_tokens, "output": backend.output_tokens}
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "name": "exo",
        "options": {"baseURL": f"{backend.url}/v1", "apiKey": _API_KEY, "timeout": _TIMEOUT_MS},
        "models": {backend.model: {"name": backend.model, "tool_call": True, "limit": limit}},
    }
    config = {"model": f"exo/{backend.model}", "small_model": f"exo/{backend.model}", "provider": {"exo": provider}}
    return AgentSettings({"OPENCODE_CONFIG_CONTENT": json.dumps(config)})


def _configure_aider(backend: Backend) -> AgentSettings:
    # Arguments, because aider lets a .env file override the environment.
    options = {
        **dict.fromkeys(("model", "weak-model", "editor-model"), f"openai/{backend.model}"),
        "openai-api-base": f"{backend.url}/v1",
        "openai-api-key": _API_KEY,
        "timeout": _TIMEOUT_SECONDS,
        "max-chat-history-tokens": backend.context_tokens // 4,
    }
    arguments = (f"--{name}={value}" for name, value in options.items())
    return AgentSettings(arguments=(*arguments, "--no-show-model-warnings"))


@dataclass(frozen=True, slots=True)
class Agent:
    """How to configure an agent, and how the user can install it."""

    configure: Callable[[Backend], AgentSettings]
    install_command: str


AGENTS = {
    "claude": Agent(_configure_claude, "npm install -g @anthropic-ai/claude-code"),
    "codex": Agent(_configure_codex, "npm install -g @openai/codex"),
    "opencode": Agent(_configure_opencode, "npm install -g opencode-ai"),
    "aider": Agent(_configure_aider, "pipx install aider-chat"),
}
"""Keyed by the name of the executable."""
