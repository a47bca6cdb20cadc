"""An agent's settings as a shell script, for `exo launch --print`."""

import secrets
import shlex
from collections.abc import Sequence
from pathlib import Path

from exo_serve.launch.settings import Agent, Backend, bypass_proxies


def format_script(agent: Agent, backend: Backend, arguments: Sequence[str]) -> list[str]:
    """Return the lines of a POSIX shell script that writes the agent's files, runs it and exits with its code."""
    placeholder = Path("/", secrets.token_hex(16))  # Stands for the directory that the script will create.
    settings = agent.configure(backend, arguments, placeholder)

    def quote(text: object) -> str:
        """Quote a word for the shell, with the script's variable in place of the placeholder."""
        parts = str(text).split(str(placeholder))
        quoted_parts = [shlex.quote(part) if part else "" for part in parts]
        return '"$exo_dir"'.join(quoted_parts) or "''"

    # Agents name their files only in arguments, never in variables, so the exports can precede `exo_dir=`.
    variables = {**bypass_proxies(backend.url), **settings.variables}
    lines = [f"export {name}={quote(value)}" for name, value in variables.items()]
    if settings.unset_variables:
        lines.append(f"unset {' '.join(settings.unset_variables)}")
    if settings.files:
        lines += ["exo_dir=$(mktemp -d)", """trap 'rm -r "$exo_dir"' EXIT"""]
        lines += [f"printf %s {quote(content)} > {quote(path)}" for path, content in settings.files.items()]
    command = " ".join(quote(word) for word in (agent.name, *settings.arguments))
    return [*lines, command]
