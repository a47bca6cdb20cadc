"""Settings for any other program: the standard variables of the OpenAI, Anthropic and Ollama APIs."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from exo_cli.api import Hint
from exo_serve.launch.agents import AGENTS
from exo_serve.launch.claude import PROVIDERS
from exo_serve.launch.settings import Agent, AgentSettings, Backend

# Each of these could replace our key or reroute a request. They are removed, since some SDKs send an empty value.
_UNSET_VARIABLES = (
    "OPENAI_ADMIN_KEY",
    "OPENAI_CUSTOM_HEADERS",
    "OPENAI_PROXY",
    "ANTHROPIC_AUTH_TOKEN",
    "ANTHROPIC_CUSTOM_HEADERS",
    "ANTHROPIC_PROXY",
    "ANTHROPIC_UNIX_SOCKET",
    *(f"CLAUDE_CODE_USE_{provider}" for provider in PROVIDERS),
)


def _configure(backend: Backend, arguments: Sequence[str], _directory: Path) -> AgentSettings:
    """Point the three SDKs at the backend, and also frameworks such as LangChain and LiteLLM, which use other names."""
    variables = {
        **dict.fromkeys(("OPENAI_BASE_URL", "OPENAI_API_BASE"), f"{backend.url}/v1"),
        **dict.fromkeys(("ANTHROPIC_BASE_URL", "ANTHROPIC_API_BASE", "ANTHROPIC_API_URL"), backend.url),
        **dict.fromkeys(("OLLAMA_HOST", "OLLAMA_API_BASE"), backend.url),
        **dict.fromkeys(("OPENAI_API_KEY", "ANTHROPIC_API_KEY", "OLLAMA_API_KEY"), backend.api_key),
        **dict.fromkeys(("OPENAI_MODEL", "ANTHROPIC_MODEL", "OLLAMA_MODEL"), backend.model),
        "OPENAI_API_TYPE": "openai",  # Otherwise the SDK's module-level client may use the user's Azure variables.
        "EXO_CONTEXT_TOKENS": str(backend.context_tokens),  # The APIs have no standard variables for the limits.
        "EXO_OUTPUT_TOKENS": str(backend.output_tokens),
    }
    return AgentSettings(variables, tuple(arguments), unset_variables=_UNSET_VARIABLES)


def describe_command(program: str) -> Agent:
    """Describe a program by its name or path. Any but the known agents may use any context length."""
    if agent := AGENTS.get(Path(program).name):  # Its saved server or login would override the standard variables.
        return replace(agent, name=program)
    hint = Hint.advice("name a program on PATH, or the path of an executable file, such as ./run.sh")
    return Agent(program, _configure, hint, min_context_tokens=1)
