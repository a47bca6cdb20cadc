"""Suggest what to type instead of an unknown command or option.

A name from another tool is translated by table lookup. Any other name is corrected only if it is a near miss.
"""

from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from exo_cli.completion.command_line import CommandLine
from exo_cli.completion.table import load_command_table
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.system.software.installation import hf_command

_MIN_SIMILARITY = 0.75
_HTTP_SERVER_PORT, _NODE_PORT = "8000", "7101"
_SIGN_IN = Hint(hf_command("auth login"), "exo has no account; this stores a token for gated models on Hugging Face")
_FOREIGN_COMMANDS = {
    "auth|login|signin": (_SIGN_IN,),
    "auth logout|logout|signout": (hf_command("auth logout"),),
    "cluster-info|info|cluster status": ("exo status",),
    "config list|config ls|config view|config show": ("exo config explain",),
    "cordon|node cordon": (Hint("exo node drain {NODE}", "in exo, a cordon always moves the node's models away"),),
    "describe": ("exo runners why {MODEL}",),
    "exec|models run": ("exo chat -m {MODEL}",),
    "explain": ("exo schema",),
    "get": ("exo status",),
    "get events": ("exo events",),
    "instances": ("exo ps",),
    "kill|unload|models unload|models stop": ("exo stop {MODEL}",),
    "undo|rollout undo": ("exo apply --undo",),
    "load|models load": ("exo place {MODEL}",),
    "logs": ("exo runners logs {MODEL}", Hint("exo node logs", "for saved conversations, use exo history")),
    "prune|models prune|system prune|system df|df|du": (
        Hint("exo ls --cache", "shows what takes disk space"),
        Hint("exo rm {MODEL}", "deletes a model's files"),
    ),
    "push": ("exo models path {MODEL}", Hint(hf_command("upload --help"), "publishes those files on Hugging Face")),
    "rollout restart": ("exo runners restart {MODEL}",),
    "serve": (Hint("exo serve --auto-place", "each request names its model"),),
    "start": ("exo node start --detach",),
    "top": ("exo top",),
}
"""Equivalents of Ollama, LM Studio, vLLM, docker, gh and kubectl commands. `{NAME}` stands for the arguments."""
_GROUP_SYNONYMS = {
    "history": "chats conversations",
    "models": "model images",
    "node": "nodes no",
    "plugin": "plugins extension",
    "runners": "runner pod pods po",
    "tasks": "task job jobs",
}
_SUBCOMMAND_SYNONYMS = {
    "cancel": "delete rm kill stop",
    "init": "create",
    "list": "get ls",
    "pull": "download",
    "rm": "delete remove",
    "show": "describe view inspect info status",
    "why": "describe view inspect show",
}
_SUBCOMMANDS_FOR_NAMES = {"runners": "why", "history": "show", "tasks": "show"}
"""The subcommand that a user has left out in `exo runners MODEL`."""
_FIRST_CODE_BLOCK = "awk '/^```/ {n++; next} n == 1'"
_FOREIGN_OPTIONS = {
    "--context": "--ctx-size --num-ctx --context-length --max-model-len",
    "--file": "--filename -f --fragment",
    "--conversation": "--cid",
    "--save-as": "--name --title",
    "--out": "-o --output",
    "--preview": "--limit",
    "--template": "--prompt",
    "--lines": "--tail",
    "--follow": "--watch -w",
    "--keep-alive": "--keepalive --ttl",
    "--listen": "--host --port --bind",
    "--max-tokens": "--num-predict --n-predict --max-new-tokens",
    "--print": "--config",
    "--raw": "--nowordwrap",
    "--repetition-penalty": "--repeat-penalty",
    "--system": "--system-prompt -s",
    "--temperature": "--temp",
    "--continue": "--resume",
    "--api-key-file": "--api-key",
}
"""The names that Ollama, llm, llama.cpp, vLLM, mlx-lm and kubectl have for each option."""


def suggest_commands(path: Sequence[str], words: Sequence[str], commands: Iterable[str]) -> list[str]:
    """Return whole command lines to type instead of `words`, whose first is none of the `commands` of group `path`."""
    if hints := translate_command([*path, *words]):
        return hints
    name, *arguments = words
    entries = CommandLine(path).command["commands"]
    matches = [[group, name] for group, entry in entries.items() if name in entry["commands"]]
    if not matches:
        names = commands if path else [*commands, *load_command_table()["aliases"]]
        matches = [[match] for match in get_close_matches(name, names, cutoff=_MIN_SIMILARITY)]
    if not matches and (subcommand := _SUBCOMMANDS_FOR_NAMES.get(" ".join(path))):
        matches = [[subcommand, name]]
    return [_join(["exo", *path, *match, *arguments]) for match in matches[:2]]


def translate_command(words: Sequence[str]) -> list[str]:
    """Return exo's equivalents of another tool's command line, or [] if there is none."""
    groups = load_command_table()["commands"]
    words = [words[0], *(word for word in words[1:] if word not in {"-A", "--all-namespaces"})]
    if len(words) == 1 or words[1].startswith("-"):  # `nodes -o wide`
        readings = [(words[0], "list", words[1:])]
    else:  # gh's `node view`, or kubectl's `describe node`
        readings = [(words[0], words[1], words[2:]), (words[1], words[0], words[2:])]
    for noun, verb, arguments in readings:
        group = _find_synonym(noun, groups, _GROUP_SYNONYMS)
        if verb == "get" and group != "config" and arguments and not arguments[0].startswith("-"):
            verb = "describe"
        if group and (subcommand := _find_synonym(verb, groups[group]["commands"], _SUBCOMMAND_SYNONYMS)):
            translation = [group, subcommand, *arguments]
            if translation != words:
                return [_join(["exo", *translation])]

    for length in (2, 1):
        for phrases, hints in _FOREIGN_COMMANDS.items():
            if " ".join(words[:length]) in phrases.split("|"):
                typed = _join(words[length:])
                return [hint.format(MODEL=typed or "MODEL", NODE=typed or "NODE") for hint in hints]
    return []


def _find_synonym(word: str, names: Iterable[str], synonyms: Mapping[str, str]) -> str | None:
    return next((name for name in names if word == name or word in synonyms.get(name, "").split()), None)


def suggest_options(ctx: Any, option: str, argv: Sequence[str]) -> list[str]:
    """Return one hint with the command line corrected for the unknown `option`, or [] if the intent is unclear.

    If `option` belongs to another tool, the hint uses exo's equivalent. Otherwise, if the command forwards arguments
    to another program, the hint moves `option` after `--`. As a last resort, the hint fixes the spelling.
    """
    flags = [flag for param in ctx.command.params for flag in (*param.opts, *param.secondary_opts)]
    position = next((index for index, word in enumerate(argv) if word.partition("=")[0] == option), None)
    if position is None:
        return []
    if translation := _translate_option(argv, position, flags, ctx.command_path):
        return [_join(["exo", *translation])]
    before, after = argv[:position], argv[position + 1 :]
    if option in {"-x", "--extract"} and ctx.command.name == "chat":  # as in llm
        return [Hint(f"{_join(['exo', *before, *after])} | {_FIRST_CODE_BLOCK}", "prints the first code block")]
    if any((param.metavar or "").startswith("[-- ") for param in ctx.command.params):
        forwarded = [argv[position], *(word for word in after if word != "--")]
        return [Hint(_join(["exo", *before, "--", *forwarded]), "arguments after -- are passed on")]
    names = [flag.removeprefix("--") for flag in flags if flag.startswith("--")]
    matches = get_close_matches(option.lstrip("-"), names, n=1, cutoff=_MIN_SIMILARITY)
    return [_join(["exo", *before, argv[position].replace(option, f"--{name}", 1), *after]) for name in matches]


def _translate_option(argv: Sequence[str], position: int, flags: Sequence[str], command_path: str) -> list[str]:
    """Return `argv` with exo's equivalent of another tool's option at `position`, or [] if `flags` has none."""
    option, equals_sign, value = argv[position].partition("=")
    before, after = argv[:position], argv[position + 1 :]
    equivalent = _find_synonym(option, flags, _FOREIGN_OPTIONS)
    if equivalent == "--listen" and option in ("--host", "--port"):  # The two options merge into --listen HOST:PORT.
        return _join_host_and_port(argv, _HTTP_SERVER_PORT if "serve" in argv else _NODE_PORT)
    if equivalent == "--api-key-file":  # The user passed --api-key SECRET, and the hint must not repeat the secret.
        return [*command_path.split()[1:], "--api-key-file", "FILE"]
    if option == "--json" and "--output" in flags:
        if after and not after[0].startswith("-") and not CommandLine(argv).command["arguments"]:
            after = after[1:]  # gh's list of fields
        return [*before, *after, "-o", "json"]
    if option in {"-s", "--shell"} and command_path == "exo completion" and after:  # as in gh
        return [*before, *after]
    return [*before, equivalent + equals_sign + value, *after] if equivalent else []


def _join(words: Iterable[str]) -> str:
    return " ".join(map(quote, words))


def _join_host_and_port(argv: Sequence[str], default_port: str) -> list[str]:
    """Return `argv` with its `--host` and `--port` options replaced by one `--listen HOST:PORT`."""
    values = {"--host": "127.0.0.1", "--port": default_port}
    other_words = list[str]()
    words = iter(argv)
    for word in words:
        flag, equals_sign, value = word.partition("=")
        if flag in values:
            values[flag] = value if equals_sign else next(words, values[flag])
        else:
            other_words.append(word)
    host = values["--host"]
    if ":" in host:  # IPv6
        host = f"[{host}]"
    return [*other_words, "--listen", f"{host}:{values['--port']}"]
