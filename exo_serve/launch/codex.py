"""Settings for Codex."""

import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from exo_cli.api import ConflictError, Hint, JsonObject
from exo_serve.launch.settings import LOOPBACK, TIMEOUT_MS, Agent, AgentSettings, Backend

_KEY_VARIABLE = "EXO_LAUNCH_API_KEY"
_ENV_ASSIGNMENT = re.compile(r"^\s*(?:export\s+)?(\w+)\s*=([^#\n]*)", re.MULTILINE)
_MAX_TOOL_OUTPUT_TOKENS = 10_000  # As for Codex's own models.
_EFFORTS = {
    "none": "Answer without reasoning",
    "minimal": "Reason as little as possible",
    "low": "Reason briefly",
    "medium": "Reason",
    "high": "Reason at length",
    "xhigh": "Reason at great length",
    "max": "Reason as much as possible",
}
_COMMON_EFFORTS = ("low", "medium", "high")
# A catalog entry must bring its own system prompt. Codex adds the rules for its sandbox and approvals, and AGENTS.md.
_INSTRUCTIONS = """\
You are a coding agent in the Codex CLI, working in the user's project. Use your tools to finish the task, and stop \
only when it is done or you need a decision from the user.

- Run commands with exec_command. Search with rg, and read the code before you change it.
- Change only what the task needs, in the style of the surrounding code. Follow the AGENTS.md files that apply to it.
- Keep changes that you did not make. Do not commit, or run a destructive command, unless the user asks for it.
- Check your work with the project's tests where you can. If a tool fails, read its error before you try again.
- End with a short report of what you changed, what you checked and what is left.

Edit files with the apply_patch tool. Its input is a patch with relative paths, like this:

*** Begin Patch
*** Update File: src/shapes.py
@@
 def area(width, height):
-    return width + height
+    return width * height
*** Add File: notes.txt
+Each line of a new file starts with a plus sign.
*** Delete File: old.txt
*** End Patch

In an update, start each group of changes with @@, and copy up to three unchanged lines around it exactly, each after \
one space.
"""


def _describe_model(backend: Backend) -> JsonObject:
    levels = ("none", *(backend.efforts or _COMMON_EFFORTS)) if backend.can_reason else ()
    efforts = {level: text for level, text in _EFFORTS.items() if level in levels}
    return {
        "slug": backend.model,
        "display_name": backend.model,
        "description": "Served by exo",
        "base_instructions": _INSTRUCTIONS,
        "context_window": backend.context_tokens,
        "max_context_window": backend.context_tokens,
        "input_modalities": backend.input_modalities,
        "supported_reasoning_levels": [{"effort": effort, "description": text} for effort, text in efforts.items()],
        "supports_reasoning_summaries": backend.can_reason,
        "default_reasoning_summary": "none",
        "support_verbosity": False,
        "shell_type": "unified_exec",
        "apply_patch_tool_type": "freeform",
        "supports_parallel_tool_calls": True,
        "experimental_supported_tools": [],
        "truncation_policy": {"mode": "tokens", "limit": min(_MAX_TOOL_OUTPUT_TOKENS, backend.context_tokens // 8)},
        "visibility": "list",
        "supported_in_api": True,
        "priority": 0,
    }


def _has_proxy(variables: dict[str, str]) -> bool:
    proxies = [value for name, value in variables.items() if name.lower() in {"http_proxy", "all_proxy"}]
    return any(proxy.strip("\"' ") for proxy in proxies)  # A value from a .env file may be just quotes.


def _check_saved_proxy(host: str) -> None:
    """Raise ConflictError if a proxy is set and Codex's .env file has a `no_proxy` that omits our server.

    That file overrides the `no_proxy` that we set, so prompts would go through the proxy.
    """
    codex_home = os.environ.get("CODEX_HOME") or Path.home() / ".codex"
    path = Path(codex_home, ".env")
    is_readable = path.is_file() and os.access(path, os.R_OK)
    text = path.read_text(errors="replace") if is_readable else ""
    saved_variables = dict(_ENV_ASSIGNMENT.findall(text))
    if not _has_proxy({**os.environ, **saved_variables}):
        return
    for name, value in saved_variables.items():
        if name.lower() != "no_proxy":
            continue
        exempt_hosts = re.split(r"[\s,\"']", value)
        if host not in exempt_hosts and "*" not in exempt_hosts:
            raise ConflictError(
                f"{path} sets {name} without {host}, so codex would send prompts through your proxy",
                Hint.advice(f"add {host} to {name} in that file"),
            )


def _configure(backend: Backend, arguments: Sequence[str], directory: Path) -> AgentSettings:
    """Point Codex at the backend with `-c` overrides and a catalog file that describes the model.

    Codex deprecates `-c`, but nothing else outranks the user's and the project's settings in every subcommand, and it
    refuses to start with a key that it has dropped. A profile would have to be in the user's Codex folder, would
    receive whatever Codex saves, such as trusted projects, and would select OpenAI if it were missing.
    """
    _check_saved_proxy(urlsplit(backend.url).hostname or LOOPBACK)
    catalog = directory / "models.json"
    settings = {
        "model": backend.model,
        "review_model": backend.model,
        "model_catalog_json": str(catalog),
        "model_context_window": backend.context_tokens,
        # Codex has no output limit, so this is what leaves room for a response.
        "model_auto_compact_token_limit": backend.input_tokens,
        "web_search": "disabled",  # It runs on OpenAI's servers.
        "model_provider": "exo",
        "model_providers.exo.name": "exo",
        "model_providers.exo.base_url": f"{backend.url}/v1",
        "model_providers.exo.env_key": _KEY_VARIABLE,
        "model_providers.exo.wire_api": "responses",
        "model_providers.exo.stream_idle_timeout_ms": TIMEOUT_MS,
    }
    if backend.default_effort in _EFFORTS:
        settings["model_reasoning_effort"] = backend.default_effort
    # Values are TOML, which shares JSON's syntax for strings and integers.
    overrides = list[str]()
    for key, value in settings.items():
        overrides += ["-c", f"{key}={json.dumps(value, ensure_ascii=False)}"]
    return AgentSettings(
        {_KEY_VARIABLE: backend.api_key},
        (*overrides, *arguments),
        {catalog: json.dumps({"models": [_describe_model(backend)]})},
    )


CODEX = Agent(
    "codex",
    _configure,
    "npm install -g @openai/codex",
    min_context_tokens=16_384,
    managed_files=("etc/codex/managed_config.toml",),
    routing_keys="model_provider",
)
