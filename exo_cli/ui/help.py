"""The layout of `--help`: commands and options grouped by task, followed by examples.

Tables are keyed by command path without `exo`. Whatever they omit is listed under a default heading.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

COMMAND_GROUPS = {
    "": {
        "Run models": "chat launch batch embed image serve",
        "Manage models": "place delete models apply diff",
        "Manage the cluster": "node cluster engine",
        "Monitor": "status top runners tasks bench",
        "Troubleshoot": "doctor replay",
        "Script": "wait events state schema",
        "Settings and help": "config completion plugin version help",
    },
    "models": {
        "Find models": "search fit",
        "Add and remove models": "pull import convert add rm",
        "Inspect models": "list show path verify",
    },
}

_SAMPLING = (
    "--temperature --top-p --top-k --min-p --repetition-penalty --repetition-context --presence-penalty "
    "--frequency-penalty --logit-bias"
)
_NODE_GROUPS = {
    "HTTP server options": "--serve --api-key-file",
    "Network options": "--listen --advertise --peer --beacon --interface --prefer-link --rdma",
    "Model options": "--engine --keep-alive --save-prefixes --cpu-dtype --share --trust-remote-code",
    "Hardware options": "--device --max-memory --threads --llama-server --trust-local-users --client",
    "Consistency options": "--vote --strict --fsync",
}
OPTION_GROUPS = {
    "chat": {
        "Model options": "--model --place --start --keep-alive --timeout",
        "Input options": "--file --image --system --system-file --stdin --interactive --continue --history",
        "Response options": "--max-tokens --stop --format --json-schema --tools --top-logprobs --raw --stats",
        "Reasoning options": "--think --reasoning-effort --hide-thinking",
        "Sampling options": f"{_SAMPLING} --seed",
    },
    "batch": {
        "File options": "--out --input-format --template --template-file --system --system-file",
        "Model options": "--model --spread --place --start",
        "Response options": "--max-tokens --stop --format --json-schema --tools --think --reasoning-effort",
        "Sampling options": f"{_SAMPLING} --seed",
        "Embedding options": "--embed --prompt-name --dimensions",
    },
    "embed": {
        "Model options": "--model --place --start",
        "Embedding options": "--file --prompt-name --truncate --dimensions",
    },
    "image": {
        "Model options": "--model --place --timeout",
        "Image options": "--edit --out --size --count",
        "Sampling options": "--steps --guidance --seed",
    },
    "place": {
        "Planning options": "--dry-run --all --plan",
        "Waiting options": "--wait --timeout",
    },
    "replay": {
        "Report options (the default mode)": "--why --node --explain --events --filter --stats --check",
        "Timeline options": "--timeline --html",
        "Browsing modes": "--show --step --follow",
        "Experiment modes": "--without --with --shrink --bisect --reducer --rerun",
        "Export options": "--export --redact",
        "Log reading options": "--at --from --to --strict --skip-bad --skip-unknown",
    },
    "models add": {"Sampling options": _SAMPLING},
    "node start": {**_NODE_GROUPS, "Debugging options": "--record --chaos"},
    "node restart": {**_NODE_GROUPS, "Consistency options": "--vote --fsync", "Debugging options": "--record --chaos"},
    "node service install": {**_NODE_GROUPS, "Debugging options": "--record"},
}
_COMMON_GROUPS = {
    "Output options": "--output --fields --headers --color",
    "General options": "--endpoint --plugins --verbose --version --help",
}

EXAMPLES = {
    "": {
        "Chat with a small model, without any setup": "exo chat -m smollm2",
        "Serve models over HTTP, in the background": "exo node start --detach --serve 8000",
    },
    "chat": {
        "Start an interactive session": "exo chat -m qwen3-4b",
        "Follow up on the last answer": 'exo chat -c "Make it shorter"',
        "Ask about piped text": 'git diff | exo chat "Write a commit message"',
        "Get JSON that matches a schema": 'exo chat --json-schema city.json "Describe Paris"',
    },
    "place": {
        "Download and load a model from the catalog": "exo place qwen3-4b",
        "Load a local file, and unload it when idle": "exo place models/tiny.gguf --keep-alive 10m",
        "Preview a split across two machines": "exo place llama3.3-70b --min-nodes 2 --dry-run",
    },
    "delete": {
        "Unload a model and keep its files": "exo delete qwen3-4b",
        "Delete one of several replicas by ID prefix": "exo delete i-7b2e",
    },
    "runners": {
        "Watch runners load": "exo runners --watch",
        "Explain why a model is not ready": "exo runners why qwen3-4b",
        "Follow the log of the runner on the host laptop": "exo runners logs laptop --follow",
    },
    "doctor": {
        "Check this machine and its connections": "exo doctor",
        "Gather a bug report from all nodes": "exo doctor --report report.json",
        "Test inference on all nodes, for a bug report": "exo doctor --self-test > self-test.txt",
    },
    "node": {
        "Start a node in the background": "exo node start --detach",
        "Change one of its options": "exo node restart --max-memory 8GB",
        "List the machines in the cluster": "exo node list",
        "Move models off the host laptop": "exo node drain laptop",
    },
    "cluster": {
        "Create a cluster on the first machine": "exo cluster init",
        "Print a join code for another machine": "exo cluster invite",
        "Join from that machine": "exo cluster join CODE",
    },
    "models": {
        "List the catalog models that fit": "exo models fit",
        "Download a model without loading it": "exo models pull qwen3-4b",
        "Save a preset": 'exo models add brief --from qwen3-4b --system "Answer briefly."',
    },
    "replay": {
        "List the incidents in this machine's log": "exo replay",
        "Explain why a model went down": "exo replay --why qwen3-4b",
        "Export the log without private details": "exo replay --export log.jsonl --redact",
    },
    "serve": {
        "Serve this machine, and place models on request": "exo serve --auto-place",
        "Do that in the background, and restart it when it fails": "exo node start --detach --serve 8000",
        "Serve the local network": "exo serve --listen 0.0.0.0:8000 --api-key-file keys.txt",
    },
}


_FIRST_STEPS = {
    "exo models fit": "See which models suit this machine",
    "exo chat": "Choose a model and chat with it",
    "exo launch claude": "Run a coding agent with a local model",
    "exo node start --detach": "Keep models loaded in the background",
    "exo serve": "Serve the OpenAI, Anthropic and Ollama APIs",
    "exo cluster init": "Add a second machine",
}


def format_welcome() -> str:
    """Return what `exo` prints on a terminal without arguments."""
    steps = "\n".join(f"  {command:25} {purpose}" for command, purpose in _FIRST_STEPS.items())
    return (
        f"exo runs large language models on the machines you have.\n\n{steps}\n\n"
        "Ollama's run, pull, create, cp, ps, ls, show, stop and rm work too.\n"
        "For all commands, run: exo --help"
    )


def install_help(command: Any, path: str) -> Any:
    """Give a command grouped help, and return it."""
    command.format_options = partial(_write_sections, command, path)
    return command


def _write_sections(command: Any, path: str, ctx: Any, formatter: Any) -> None:
    """Write the sections of a command's help: subcommands, arguments, options and examples."""
    if hasattr(command, "list_commands"):
        _write_subcommands(command, path, ctx, formatter)
    if not path:  # The top-level `exo --help`.
        with formatter.section("Ollama's commands"):
            formatter.write_text(f"{', '.join(command.alias_names)} (see exo COMMAND --help)")
    _write_parameters(command, path, ctx, formatter)
    if path in EXAMPLES:
        with formatter.section("Examples"):
            formatter.write("\n".join(f"  # {purpose}\n  {line}\n" for purpose, line in EXAMPLES[path].items()))


def _write_subcommands(command: Any, path: str, ctx: Any, formatter: Any) -> None:
    """Write the visible subcommands by group. At the top level, those in no group come from plugins."""
    children = {name: command.get_command(ctx, name) for name in command.list_commands(ctx)}
    rows = {name: (name, child.get_short_help_str(200)) for name, child in children.items() if not child.hidden}
    groups, others = _group_rows(rows, COMMAND_GROUPS.get(path, {}))
    others_title = "Commands" if path else "Plugin commands"
    name_width = max(map(len, rows), default=0)
    _write_groups(formatter, {**groups, others_title: others}, name_width)


def _write_parameters(command: Any, path: str, ctx: Any, formatter: Any) -> None:
    """Write the arguments, then the options that are in no group, then each group of options."""
    arguments = list[tuple[str, str]]()
    options = dict[str, tuple[str, str]]()
    flags_by_panel = dict[str, list[str]]()
    for parameter in command.get_params(ctx):
        row = parameter.get_help_record(ctx)
        if not row:
            continue
        if parameter.param_type_name == "argument":
            arguments.append(row)
            continue
        long_flag = max(parameter.opts, key=len)
        options[long_flag] = row
        if panel := getattr(parameter, "rich_help_panel", None):  # Generated flags name their own group.
            flags_by_panel.setdefault(panel, []).append(long_flag)
    panel_groups = {panel: " ".join(flags) for panel, flags in flags_by_panel.items()}
    flags_by_title = panel_groups | OPTION_GROUPS.get(path, {}) | _COMMON_GROUPS
    groups, ungrouped = _group_rows(options, flags_by_title)
    _write_groups(formatter, {"Arguments": arguments, "Options": ungrouped, **groups})


def _group_rows(
    rows: Mapping[str, tuple[str, str]], groups: Mapping[str, str]
) -> tuple[dict[str, list[tuple[str, str]]], list[tuple[str, str]]]:
    """Distribute help rows among `groups`, which maps each title to the space-separated keys of its rows.

    Return the rows by title, and the rows that are in no group.
    """
    remaining = dict(rows)
    grouped = dict[str, list[tuple[str, str]]]()
    for title, keys in groups.items():
        grouped[title] = []
        for key in keys.split():
            if key in remaining:
                grouped[title].append(remaining.pop(key))
    return grouped, list(remaining.values())


def _write_groups(formatter: Any, groups: Mapping[str, list[tuple[str, str]]], name_width: int = 0) -> None:
    for title, rows in groups.items():
        if rows:
            with formatter.section(title):
                formatter.write_dl([(name.ljust(name_width), text) for name, text in rows])
