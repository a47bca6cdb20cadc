"""Settings for aider."""

import json
from collections.abc import Sequence
from pathlib import Path

from exo_serve.launch.settings import TIMEOUT_SECONDS, Agent, AgentSettings, Backend, bypass_proxies

_MIN_DIFF_PARAMETERS = 10**10
"""Smaller models often get aider's search-and-replace format wrong, so they rewrite whole files."""


def _configure(backend: Backend, arguments: Sequence[str], directory: Path) -> AgentSettings:
    """Point aider at the backend with command-line options, and files for the model and the environment."""
    name = f"openai/{backend.model}"
    url = f"{backend.url}/v1"
    file_contents = _build_option_files(backend, name, url)
    options = {
        **dict.fromkeys(("model", "weak-model", "editor-model"), name),
        **{option: directory / option for option in file_contents},  # Each file is named after its option.
        "openai-api-base": url,
        "timeout": TIMEOUT_SECONDS,
        "max-chat-history-tokens": backend.context_tokens // 4,
    }
    flags = [f"--{option}={value}" for option, value in options.items()]
    files = {directory / option: content for option, content in file_contents.items()}
    return AgentSettings(arguments=(*flags, *arguments), files=files)


def _build_option_files(backend: Backend, name: str, url: str) -> dict[str, str]:
    """Return the content of each configuration file, by the aider option that takes its path."""
    metadata = {
        "litellm_provider": "openai",
        "mode": "chat",
        "max_input_tokens": backend.input_tokens,
        "max_output_tokens": backend.output_tokens,
        "supports_vision": backend.has_vision,
    }
    writes_diffs = backend.n_parameters is None or backend.n_parameters >= _MIN_DIFF_PARAMETERS
    model_settings = {
        "name": name,
        "edit_format": "diff" if writes_diffs else "whole",
        # aider would send a temperature of 0, at which reasoning tends to loop.
        "use_temperature": not backend.can_reason,
        "accepts_settings": ["reasoning_effort"] if backend.can_reason else [],
    }
    # As `aider/extra_params`, these override the environment and the settings of every model.
    request_params = {"api_base": url, "base_url": url, "api_key": backend.api_key, "max_tokens": backend.output_tokens}
    # The user's .env files override the environment, so put these in an --env-file, which aider reads last.
    variables = {"OPENAI_BASE_URL": url, "OPENAI_API_KEY": backend.api_key, **bypass_proxies(url)}
    return {
        "model-metadata-file": _dump({name: metadata}),
        "model-settings-file": _dump([model_settings, {"name": "aider/extra_params", "extra_params": request_params}]),
        "env-file": "".join(f"{key}={_dump(value)}\n" for key, value in variables.items()),
    }


def _dump(value: object) -> str:
    """Serialize to JSON that is also valid in YAML and .env files, which do not decode all its escapes."""
    return json.dumps(value, ensure_ascii=False)


# aider needs Python 3.12 or older. On a newer one, pip silently falls back to aider 0.16.
AIDER = Agent("aider", _configure, "uv tool install --python 3.12 aider-chat", min_context_tokens=8192)
