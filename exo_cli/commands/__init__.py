"""Built-in commands, in `exo --help` order. Shell completion loads this module, so it has no imports."""


class CommandEntry:
    """A command's name, help summary and Typer app (`module:attribute`)."""

    __slots__ = ("name", "summary", "target")

    def __init__(self, name: str, summary: str, target: str) -> None:
        self.name = name
        self.summary = summary
        self.target = target


COMMANDS = (
    CommandEntry("node", "Start, stop and inspect nodes", "exo_cli.commands.node:app"),
    CommandEntry("cluster", "Create, join and manage a cluster", "exo_cli.commands.cluster:app"),
    CommandEntry("status", "Show a summary of the cluster", "exo_cli.commands.status:app"),
    CommandEntry("top", "Monitor nodes, runners and running requests", "exo_cli.commands.top:app"),
    CommandEntry("place", "Place a model on the cluster and wait until it is ready", "exo_cli.commands.place:app"),
    CommandEntry("adopt", "Add a model that Ollama or another server runs", "exo_cli.commands.adopt:app"),
    CommandEntry("delete", "Delete model instances", "exo_cli.commands.delete:app"),
    CommandEntry("apply", "Apply a placement file to the cluster", "exo_cli.commands.apply:app"),
    CommandEntry("diff", "Show what exo apply would change", "exo_cli.commands.diff:app"),
    CommandEntry("wait", "Wait for resources to reach a condition", "exo_cli.commands.wait:app"),
    CommandEntry("runners", "List and manage runner processes", "exo_cli.commands.runners:app"),
    CommandEntry("tasks", "List running or finished requests, and cancel them", "exo_cli.commands.tasks:app"),
    CommandEntry("models", "Find, download and manage models", "exo_cli.commands.models:app"),
    CommandEntry("engine", "Install llama.cpp for this machine's GPU", "exo_cli.commands.engine:app"),
    CommandEntry("chat", "Chat with a model", "exo_cli.commands.chat:app"),
    CommandEntry("history", "List, search, print and delete saved conversations", "exo_cli.commands.history:app"),
    CommandEntry("launch", "Run a coding agent or any program with a model", "exo_serve.launch:app"),
    CommandEntry("batch", "Answer a prompt for each row of a table or file", "exo_serve.batch:app"),
    CommandEntry("embed", "Compute text embeddings", "exo_cli.commands.embed:app"),
    CommandEntry("image", "Generate or edit images", "exo_cli.commands.image:app"),
    CommandEntry("bench", "Measure the throughput and latency of a placed model", "exo_cli.commands.bench:app"),
    CommandEntry("events", "Print cluster events, or run a command for each", "exo_cli.commands.events:app"),
    CommandEntry("state", "Print the current or a past cluster state", "exo_cli.commands.state:app"),
    CommandEntry("replay", "Replay and analyze an event log", "exo_cli.commands.replay:app"),
    CommandEntry("doctor", "Diagnose problems with this machine and the cluster", "exo_cli.commands.doctor:app"),
    CommandEntry("config", "Get and set default options", "exo_cli.commands.config:app"),
    CommandEntry("completion", "Print or install shell completion scripts", "exo_cli.commands.completion:app"),
    CommandEntry("plugin", "List, check and run plugins", "exo_cli.commands.plugin:app"),
    CommandEntry("schema", "Print the JSON Schema of -o json output", "exo_cli.commands.schema:app"),
    CommandEntry("version", "Print the version", "exo_cli.commands.version:app"),
    CommandEntry("help", "Show the manual page for a command or topic", "exo_cli.commands.help:app"),
)

ALIASES = {
    "run": "chat",
    "pull": "models pull",
    "ls": "models list",
    "list": "models list",
    "show": "models show",
    "rm": "models rm",
    "stop": "delete",
    "ps": "runners list",
    "create": "models add",
    "cp": "models add",
}
"""Ollama's commands, with the command that each one stands for. Plugins shadow them."""
