"""The coding agents that `exo launch` can point at exo without touching their config files."""

from exo_serve.launch.aider import AIDER
from exo_serve.launch.claude import CLAUDE
from exo_serve.launch.codex import CODEX
from exo_serve.launch.opencode import OPENCODE

AGENTS = {agent.name: agent for agent in (CLAUDE, CODEX, OPENCODE, AIDER)}
