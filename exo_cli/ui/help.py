"""The layout of help. `--help` groups all commands and options by task; `-h` shows the common ones on one screen.

Tables are keyed by command path without `exo`. A command needs no entry in any of them.
"""

import inspect
import re
from collections.abc import Mapping
from functools import partial
from typing import Any

SHORT_HELP_LINES = 23
"""With the next prompt, this fills a terminal of 24 lines."""
_Row = tuple[str, str]

COMMAND_GROUPS = {
    "": {
        "Run models": "chat history launch batch embed image serve",
        "Manage models": "place adopt delete models apply diff",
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

_NODE_GROUPS = {
    "HTTP server options": "--serve --api-key-file",
    "Network options": "--listen --advertise --peer --beacon --interface --prefer-link --rdma",
    "Model options": "--engine --keep-alive --save-prefixes --cpu-dtype --share --trust-remote-code",
    "Hardware options": "--device --max-memory --threads --llama-server --trust-local-users --client",
    "Consistency options": "--vote --strict --fsync",
}
_STRUCTURED_OUTPUT = "--labels --schema --json-schema --format --tools"
OPTION_GROUPS = {
    "chat": {
        "Model options": "--model --place --start --keep-alive --timeout",
        "Input options": "--file --image --template --template-file --system --system-file --stdin --interactive",
        "History options": "--continue --conversation --save-as --history",
        "Response options": "--stop --top-logprobs --raw --stats",
        "Structured output options": _STRUCTURED_OUTPUT,
        "Reasoning options": "--think --reasoning-effort --hide-thinking",
        "Sampling options": "--logit-bias",
    },
    "batch": {
        "Prompt options": "--template --template-file --system --system-file",
        "Input options": "--input-format --header --quotes --sheet --encoding --skip-bad",
        "Result options": "--out --preview --delimiter",
        "Model options": "--model --spread --place --start",
        "Response options": "--stop --think --reasoning-effort",
        "Structured output options": _STRUCTURED_OUTPUT,
        "Sampling options": "--logit-bias",
        "Embedding options": "--embed --prompt-name --truncate --dimensions",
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
    "models add": {
        "Prompt options": "--template --template-file --system --system-file",
        "Response options": "--stop",
        "Structured output options": "--labels --schema --json-schema --format",
        "Sampling options": "--logit-bias",
    },
    "node start": {**_NODE_GROUPS, "Debugging options": "--record --chaos"},
    "node restart": {**_NODE_GROUPS, "Consistency options": "--vote --fsync", "Debugging options": "--record --chaos"},
    "node service install": {**_NODE_GROUPS, "Debugging options": "--record"},
}
_SHARED_GROUPS = {
    "Output options": "--output --fields --headers --color",
    "General options": "--endpoint --plugins --verbose --version --help",
}
_COMMON_NODE_OPTIONS = "--serve --max-memory --keep-alive --device --name"
COMMON_OPTIONS = {
    "chat": "--model --continue --file --image --system --think --temperature",
    "batch": "--out --preview --model --template --labels --schema --max-tokens",
    "place": "--context --keep-alive --min-nodes --nodes --dry-run",
    "replay": "--why --node --events --timeline --html --export",
    "models add": "--from --system --template --labels --temperature --context --modelfile --replace",
    "node start": f"--detach {_COMMON_NODE_OPTIONS}",
    "node restart": _COMMON_NODE_OPTIONS,
    "node service install": f"--print --system {_COMMON_NODE_OPTIONS}",
}
"""What `-h` lists. Any other command lists its first options, as many as fit."""

EXAMPLES = {
    "": {
        "Chat with a small model, without any setup": "exo chat -m smollm2",
        "Serve models over HTTP, in the background": "exo node start --detach --serve 8000",
    },
    "chat": {
        "Start an interactive session": "exo chat -m qwen3-4b",
        "Follow up on the last answer": 'exo chat -c "Make it shorter"',
        "Ask about piped text": 'git diff | exo chat "Write a commit message"',
        "Get JSON with these fields": 'exo chat --schema "country, population int" "Describe Paris"',
    },
    "history": {
        "Find an old answer": "exo history search sourdough",
        "Print that conversation": "exo history show 12",
        "Continue it": "exo chat --conversation 12",
        "Keep the last answer": "exo history answer > answer.md",
    },
    "run": {
        "Start an interactive session": "exo run qwen3-4b",
        "Ask one question": 'exo run qwen3-4b "Why is the sky blue?"',
    },
    "pull": {"Download a model from the catalog": "exo pull qwen3-4b"},
    "ls": {"List the models whose names start with qwen": "exo ls qwen"},
    "list": {"List the models whose names start with qwen": "exo list qwen"},
    "show": {"Show a model's size, context and sampling": "exo show qwen3-4b"},
    "stop": {"Free a model's memory": "exo stop qwen3-4b"},
    "rm": {"Free a model's disk space": "exo rm qwen3-4b"},
    "create": {"Create a preset from ./Modelfile": "exo create brief"},
    "cp": {"Add a name that shares the model's files": "exo cp qwen3-4b mine"},
    "launch": {
        "Choose a model, and run Claude Code on it": "exo launch claude",
        "Run Codex on a given model": "exo launch codex -m qwen3-4b",
        "Run any program that uses the OpenAI, Anthropic or Ollama API": "exo launch -m qwen3-4b -- python app.py",
    },
    "batch": {
        "Answer each line of a file; run it again to resume": "exo batch questions.txt --out answers.csv -m qwen3-4b",
        "Try a prompt on a table": "exo batch reviews.xlsx -m qwen3-4b --template 'Rate: {text}' --preview 3",
        "Answer piped lines": "grep ERROR app.log | exo batch -m qwen3-4b --template 'Explain: {line}'",
    },
    "embed": {
        "Embed one text": 'exo embed "The sky is blue"',
        "Embed each line of a file": "exo embed --file passages.txt",
    },
    "image": {
        "Generate an image": 'exo image "A lighthouse at dusk" --out lighthouse.png',
        "Edit one": 'exo image "Make it snow" --edit lighthouse.png',
    },
    "config": {
        "Set the default of exo chat --model": "exo config set chat.model qwen3-4b",
        "Show what is set, and where": "exo config explain",
    },
    "place": {
        "Download and load a model from the catalog": "exo place qwen3-4b",
        "Load a local file, and unload it when idle": "exo place models/tiny.gguf --keep-alive 10m",
        "Preview a split across two machines": "exo place llama3.3-70b --min-nodes 2 --dry-run",
    },
    "delete": {
        "Forget a model's options and keep its files": "exo delete qwen3-4b",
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
        "Serve this machine, and load models on request": "exo serve --auto-place",
        "Do that in the background, and restart it when it fails": "exo node start --detach --serve 8000",
        "Serve the local network": "exo serve --listen https://0.0.0.0:8000 --api-key-file keys.txt",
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
    """Give a command and its subcommands exo's short and long help, and return it."""
    typer_parse_args = command.parse_args

    def parse_args(ctx: Any, args: list[str]) -> Any:
        # Both flags belong to one option, whose callback is not told which was typed.
        is_bare_group = not args and command.no_args_is_help
        if is_bare_group or ("-h" in args and "--help" not in args):
            ctx.get_help = partial(_format_short_help, command, path, ctx)
        return typer_parse_args(ctx, args)

    command.parse_args = parse_args
    command.rich_markup_mode = None
    if hasattr(command, "commands") and not command.invoke_without_command:
        command.no_args_is_help = True
    command.format_options = partial(_write_long_help, command, path)
    for parameter in command.params:
        if parameter.param_type_name == "argument":
            parameter.get_usage_pieces = partial(_format_argument_usage, parameter)
    for name, child in getattr(command, "commands", {}).items():
        install_help(child, f"{path} {name}")
    return command


def _format_short_help(command: Any, path: str, ctx: Any) -> str:
    """Return the usage, summary, commands, arguments and two examples, with as many common options as fit."""
    command_groups = _group_commands(command, path, ctx)
    commands = [row for rows in command_groups.values() for row in rows]
    arguments = [_format_short_row(argument) for argument in _list_parameters(command, ctx, "argument").values()]
    by_flag = _list_parameters(command, ctx, "option")
    if path in COMMON_OPTIONS:
        flags = COMMON_OPTIONS[path].split()
    else:
        shared_flags = set(" ".join(_SHARED_GROUPS.values()).split()) - {"--output"}
        flags = [flag for flag in by_flag if flag not in shared_flags]
        flags.sort(key=lambda flag: not by_flag[flag].required)
    options = [_format_short_row(by_flag[flag]) for flag in flags]

    def render() -> str:
        formatter = ctx.make_formatter()
        command.format_usage(ctx, formatter)
        if command.help:
            formatter.write_paragraph()
            with formatter.indentation():
                formatter.write_text(_first_sentence(command.help))
        _write_groups(formatter, {"Commands (--help shows more)": commands, "Arguments": arguments})
        _write_groups(formatter, {"Common options (--help shows all)": options})
        _write_examples(formatter, find_examples(path)[:2])
        return str(formatter.getvalue()).rstrip()

    while options and render().count("\n") >= SHORT_HELP_LINES:
        options.pop()
    if render().count("\n") >= SHORT_HELP_LINES:  # Only the names of the commands fit.
        commands = [(title, ", ".join(name for name, _ in rows)) for title, rows in command_groups.items() if rows]
    return render()


def _write_long_help(command: Any, path: str, ctx: Any, formatter: Any) -> None:
    """Write what follows the description: subcommands, arguments, each group of options, and examples."""
    command_groups = _group_commands(command, path, ctx)
    name_width = max((len(name) for rows in command_groups.values() for name, _ in rows), default=0)
    _write_groups(formatter, command_groups, name_width)
    if not path:  # The top-level `exo --help`.
        with formatter.section("Ollama's commands"):
            formatter.write_text(f"{', '.join(command.alias_names)} (see exo COMMAND --help)")

    arguments = [_format_long_row(argument) for argument in _list_parameters(command, ctx, "argument").values()]
    options = dict[str, _Row]()
    panels = dict[str, str]()
    for flag, option in _list_parameters(command, ctx, "option").items():
        options[flag] = _format_long_row(option)
        if panel := option.rich_help_panel:  # Generated flags and plugins name their own groups.
            panels[panel] = f"{panels.get(panel, '')} {flag}"
    for title, flags in OPTION_GROUPS.get(path, {}).items():  # A listed group starts with its generated flags.
        panels[title] = f"{panels.pop(title, '')} {flags}"
    groups, ungrouped = _group_rows(options, panels | _SHARED_GROUPS)
    _write_groups(formatter, {"Arguments": arguments, "Options": ungrouped})
    _write_groups(formatter, groups)
    _write_examples(formatter, find_examples(path))


def find_examples(path: str) -> list[_Row]:
    """Return the purpose and line of a command's own examples, or else of other commands' examples that run it."""
    if path in EXAMPLES:
        return list(EXAMPLES[path].items())
    purposes = dict[str, str]()
    for examples in EXAMPLES.values():
        for purpose, line in examples.items():
            if f"{line} ".startswith(f"exo {path} "):
                purposes.setdefault(line, purpose)
    return [(purpose, line) for line, purpose in purposes.items()]


def _write_examples(formatter: Any, examples: list[_Row]) -> None:
    if examples:
        with formatter.section("Examples"):
            for purpose, line in examples:
                formatter.write(f"  # {purpose}\n  {line}\n")  # Wrapping would break a pasted command.


def _group_commands(command: Any, path: str, ctx: Any) -> dict[str, list[_Row]]:
    """Return the visible subcommands by group. At the top level, those in no group come from plugins."""
    if not hasattr(command, "list_commands"):
        return {}
    children = {name: command.get_command(ctx, name) for name in command.list_commands(ctx)}
    rows = {name: (name, child.get_short_help_str(200)) for name, child in children.items() if not child.hidden}
    groups, others = _group_rows(rows, COMMAND_GROUPS.get(path, {}))
    return {**groups, "Commands" if path else "Plugin commands": others}


def _list_parameters(command: Any, ctx: Any, kind: str) -> dict[str, Any]:
    """Return each visible "option" or "argument", keyed by its longest name."""
    parameters = [param for param in command.get_params(ctx) if param.param_type_name == kind and not param.hidden]
    return {max(param.opts, key=len): param for param in parameters}


def _format_short_row(parameter: Any) -> _Row:
    return _format_name(parameter), _first_sentence(parameter.help or "")


def _format_long_row(parameter: Any) -> _Row:
    return _format_name(parameter), " ".join([parameter.help or "", *describe_values(parameter)]).strip()


def _first_sentence(text: str) -> str:
    return re.split(r"(?<=\.)(?<!e\.g\.)(?<!i\.e\.)\s|\n\n|\f", inspect.cleandoc(text))[0]


def _format_name(parameter: Any) -> str:
    if parameter.param_type_name == "argument":
        return format_placeholder(parameter)
    flags = ", ".join([*sorted(parameter.opts, key=len), *parameter.secondary_opts])
    return flags if parameter.is_flag or parameter.count else f"{flags} {format_placeholder(parameter)}"


def _format_argument_usage(argument: Any, _ctx: Any) -> list[str]:
    usage = format_placeholder(argument)
    if usage.startswith("["):  # The metavar is already a usage, such as `[-- ARG...]`.
        return [usage]
    if not argument.required:
        usage = f"[{usage}]"
    return [usage if argument.nargs == 1 else f"{usage}..."]


def format_placeholder(parameter: Any) -> str:
    """Return what stands for a parameter's value: its metavar, its choices or its name."""
    return str(parameter.metavar or "|".join(parameter_choices(parameter)) or parameter.name.upper())


def parameter_choices(parameter: Any) -> tuple[str, ...]:
    """Return a parameter's allowed values, or an empty tuple if it is unrestricted."""
    return tuple(map(_format_value, parameter.type_descriptor.choices or ()))


def describe_values(parameter: Any) -> list[str]:
    """Return sentences about a parameter's range, default and environment variable."""
    sentences = []
    if parameter.required and parameter.param_type_name == "option":
        sentences.append("Required.")
    if parameter.min is not None and parameter.max is not None:
        sentences.append(f"From {parameter.min} to {parameter.max}.")
    elif parameter.min is not None:
        sentences.append(f"At least {parameter.min}.")
    elif parameter.max is not None:
        sentences.append(f"At most {parameter.max}.")
    if default := _format_default(parameter):
        sentences.append(f"Default: {default}.")
    if parameter.envvar and parameter.show_envvar:
        sentences.append(f"Environment: {_format_value(parameter.envvar)}.")
    return sentences


def _format_default(parameter: Any) -> str:
    """Format a parameter's default, or return an empty string if there is none to show."""
    if isinstance(parameter.show_default, str):
        return parameter.show_default
    default = parameter.default
    if not parameter.show_default or default is None or callable(default):
        return ""
    if parameter.secondary_opts:
        return str(parameter.opts[0] if default else parameter.secondary_opts[0])
    return "" if default is False else _format_value(default)


def _format_value(value: object) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(map(_format_value, value))
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return str(getattr(value, "value", value))  # An enum member shows its value.


def _group_rows(rows: Mapping[str, _Row], groups: Mapping[str, str]) -> tuple[dict[str, list[_Row]], list[_Row]]:
    """Distribute help rows among `groups`, which maps each title to the space-separated keys of its rows.

    Return the rows by title, and the rows that are in no group.
    """
    remaining = dict(rows)
    grouped = dict[str, list[_Row]]()
    for title, keys in groups.items():
        grouped[title] = []
        for key in keys.split():
            if key in remaining:
                grouped[title].append(remaining.pop(key))
    return grouped, list(remaining.values())


def _write_groups(formatter: Any, groups: Mapping[str, list[_Row]], name_width: int = 0) -> None:
    for title, rows in groups.items():
        if rows:
            with formatter.section(title):
                formatter.write_dl([(name.ljust(name_width), text) for name, text in rows])
