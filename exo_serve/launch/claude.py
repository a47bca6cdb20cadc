"""Settings for Claude Code."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import cast

from exo_cli.api import JsonObject, UsageError, decode_text_file
from exo_serve.launch.settings import TIMEOUT_MS, Agent, AgentSettings, Backend, bypass_proxies, merge_settings

PROVIDERS = ("BEDROCK", "VERTEX", "FOUNDRY", "MANTLE", "ANTHROPIC_AWS", "ANTHROPIC_GOOGLE_CLOUD", "GATEWAY")
_MAX_FILE_TOKENS = 25_000  # Claude Code's default.
_MIN_OUTPUT_TOKENS = 8192
_EFFORTS = ("low", "medium", "high", "xhigh")  # Those that a settings file may name.


def _build_routing_env(backend: Backend) -> dict[str, str]:
    return {
        "ANTHROPIC_BASE_URL": backend.url,
        "ANTHROPIC_AUTH_TOKEN": backend.api_key,
        # Clear the variables that would take precedence over that URL and token.
        "ANTHROPIC_API_KEY": "",
        "ANTHROPIC_UNIX_SOCKET": "",
        **{f"CLAUDE_CODE_USE_{provider}": "" for provider in PROVIDERS},
        **bypass_proxies(backend.url),
        "ANTHROPIC_MODEL": backend.model,
        **{f"ANTHROPIC_DEFAULT_{tier}_MODEL": backend.model for tier in ("OPUS", "SONNET", "HAIKU")},
        "ANTHROPIC_DEFAULT_FABLE_MODEL": "",  # The system prompt tells the model named here that it is Claude Fable.
        "ANTHROPIC_SMALL_FAST_MODEL": backend.model,
        "CLAUDE_CODE_SUBAGENT_MODEL": backend.model,
    }


def _build_limits_env(backend: Backend) -> dict[str, str]:
    # Claude Code compacts 13,000 tokens before the space for the response, so it gets less of that than other agents.
    output_tokens = min(backend.output_tokens, max(_MIN_OUTPUT_TOKENS, backend.context_tokens // 8))
    return {
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(backend.context_tokens),
        "CLAUDE_CODE_MAX_OUTPUT_TOKENS": str(output_tokens),
        "CLAUDE_CODE_FILE_READ_MAX_OUTPUT_TOKENS": str(min(_MAX_FILE_TOKENS, backend.context_tokens // 4)),
        **({} if backend.can_reason else {"MAX_THINKING_TOKENS": "0"}),
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        "API_TIMEOUT_MS": str(TIMEOUT_MS),
        "CLAUDE_STREAM_IDLE_TIMEOUT_MS": str(TIMEOUT_MS),
        "CLAUDE_ASYNC_AGENT_STALL_TIMEOUT_MS": str(TIMEOUT_MS),
    }


def _configure(backend: Backend, arguments: Sequence[str], directory: Path) -> AgentSettings:
    """Point Claude Code at the backend with environment variables and a `--settings` file.

    The user's saved settings override the environment. So the variables are repeated in the file, which overrides both.
    """
    routing_env = _build_routing_env(backend)
    limits_env = _build_limits_env(backend)
    # Claude Code reads only the last --settings option, so the user's --settings must be merged into our file.
    user_settings, other_arguments = _extract_settings(arguments)
    if backend.default_effort in _EFFORTS:  # Otherwise it asks for "high".
        user_settings = {"effortLevel": backend.default_effort, **user_settings}
    settings = _build_settings(user_settings, routing_env, limits_env)
    path = directory / "settings.json"
    # The last variable stops every settings file from selecting another provider, such as Bedrock.
    variables = {**routing_env, **limits_env, "CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST": "1"}
    return AgentSettings(variables, ("--settings", str(path), *other_arguments), {path: json.dumps(settings)})


def _build_settings(user_settings: JsonObject, routing_env: dict[str, str], limits_env: dict[str, str]) -> JsonObject:
    """Merge the user's settings with ours. The user may override the limits, but not the routing to the backend."""
    # Disable auto mode, in which a classifier model approves commands, so that Claude Code asks the user.
    defaults: JsonObject = {"env": limits_env, "disableAutoMode": "disable", "permissions": {"deny": []}}
    settings = merge_settings(defaults, user_settings)
    settings = merge_settings(settings, {"env": routing_env})
    settings["permissions"]["deny"] = [*settings["permissions"]["deny"], "WebSearch"]  # It runs on Anthropic's servers.
    return settings


def _extract_settings(arguments: Sequence[str]) -> tuple[JsonObject, list[str]]:
    """Return the content of the user's `--settings`, and the other arguments."""
    settings = JsonObject()
    others = list[str]()
    remaining = iter(arguments)
    for argument in remaining:
        flag, has_value, value = argument.partition("=")
        if flag == "--settings":
            settings = _load_settings(value if has_value else next(remaining, ""))
        elif argument == "--":  # Nothing after it is an option.
            others += [argument, *remaining]
        else:
            others.append(argument)
    return settings, others


def _load_settings(source: str) -> JsonObject:
    """Parse the value of `--settings`: inline JSON or the path of a JSON file. Raises UsageError."""
    is_inline = source.lstrip().startswith("{")
    try:
        settings = json.loads(source if is_inline else decode_text_file(Path(source).read_bytes(), Path(source)))
    except (OSError, ValueError) as error:
        raise UsageError(f"--settings: expected JSON or a JSON file: {error}", "claude --help") from None
    if isinstance(settings, dict):
        permissions = settings.get("permissions", {})
        if isinstance(permissions, dict) and isinstance(permissions.get("deny", []), list):
            return cast("JsonObject", settings)
    raise UsageError("--settings: expected an object, in which permissions.deny is a list", "claude --help")


CLAUDE = Agent(
    "claude",
    _configure,
    "npm install -g @anthropic-ai/claude-code",
    # Its prompt has 12,000 tokens, and it compacts 13,000 tokens before the space for the response.
    min_context_tokens=40_960,
    managed_files=tuple(
        f"{directory}/{name}"
        for directory in ("etc/claude-code", "Library/Application Support/ClaudeCode")
        for name in ("managed-settings.json", "managed-settings.d/*.json")
    ),
    routing_keys=f"ANTHROPIC_BASE_URL|CLAUDE_CODE_USE_(?:{'|'.join(PROVIDERS)})",
)
