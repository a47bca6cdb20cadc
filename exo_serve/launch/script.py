"""An agent's settings as a shell script, for `exo launch --print`."""

import secrets
import shlex
from collections.abc import Sequence
from pathlib import Path

from exo_serve.launch.settings import Agent, Backend, bypass_proxies


def format_script(agent: Agent, backend: Backend, arguments: Sequence[str]) -> list[str]:
    """Return the lines of a POSIX shell script that writes the agent's files, runs it and exits with its code."""
    placeholder = Path("/", secrets.token_hex(16))
    settings = agent.configure(backend, arguments, placeholder)

    def quote(text: object) -> str:
        parts = str(text).split(str(placeholder))
        return '"$exo_dir"'.join(shlex.quote(part) if part else "" for part in parts) or "''"

    lines = [f"export {name}={quote(value)}" for name, value in {**bypass_proxies(), **settings.variables}.items()]
    if settings.files:
        lines += ["exo_dir=$(mktemp -d)", """trap 'rm -r "$exo_dir"' EXIT"""]
        lines += [f"printf %s {quote(content)} > {quote(path)}" for path, content in settings.files.items()]
    return [*lines, " ".join(map(quote, (agent.name, *settings.arguments)))]
