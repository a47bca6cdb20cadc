"""Suggest what to type instead of an unknown command or option.

Other tools' names are looked up by meaning. Spelling is trusted only for a near miss.
"""

from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from typing import Any

from exo_cli.completion.command_table import TABLE
from exo_cli.engine.core.hints import Hint, quote

_MIN_SIMILARITY = 0.75
_SIGN_IN = Hint("hf auth login", "exo has no account; this stores a token for gated models on Hugging Face")
_FOREIGN_COMMANDS = {
    "describe": ("exo runners why {}",),
    "get": ("exo runners", "exo node list"),
    "instances": ("exo ps",),
    "kill": ("exo delete {}",),
    "load": ("exo place {}",),
    "login": (_SIGN_IN,),
    "logout": ("hf auth logout",),
    "logs": ("exo runners logs {}", "exo node logs"),
    "nodes": ("exo node list",),
    "push": ("exo models path {}", Hint("hf upload --help", "publishes those files on Hugging Face")),
    "search": ("exo models search {}",),
    "signin": (_SIGN_IN,),
    "signout": ("hf auth logout",),
    "start": ("exo node start --detach",),
    "unload": ("exo delete {}",),
}
"""Equivalents of Ollama, LM Studio, docker and kubectl commands. `{}` stands for the arguments."""
_FOREIGN_OPTIONS = {
    "--context": "--ctx-size --num-ctx --context-length --max-model-len",
    "--keep-alive": "--keepalive --ttl",
    "--listen": "--host --port --bind",
    "--max-tokens": "--num-predict --n-predict --max-new-tokens",
    "--print": "--config",
    "--raw": "--nowordwrap",
    "--repetition-penalty": "--repeat-penalty",
    "--system": "--system-prompt",
    "--temperature": "--temp",
    "--continue": "--resume",
    "--api-key-file": "--api-key",
}
"""The names that Ollama, llama.cpp, vLLM and mlx-lm have for each option."""


def suggest_commands(name: str, arguments: Sequence[str], commands: Iterable[str]) -> list[str]:
    """Return the hints for an unknown top-level command."""
    if name in _FOREIGN_COMMANDS:
        return [hint.format(_join(arguments) or "MODEL") for hint in _FOREIGN_COMMANDS[name]]
    subcommands = [f"{group} {name}" for group, command in TABLE["commands"].items() if name in command["commands"]]
    matches = subcommands or get_close_matches(name, commands, cutoff=_MIN_SIMILARITY)
    return [f"exo {command} --help" for command in matches[:2]] or ["exo --help"]


def suggest_options(ctx: Any, option: str, argv: Sequence[str]) -> list[str]:
    """Return the command line with an unknown option corrected, or nothing if the intent is unclear."""
    flags = [flag for param in ctx.command.params for flag in (*param.opts, *param.secondary_opts)]
    position = next((index for index, word in enumerate(argv) if word.partition("=")[0] == option), None)
    if position is None:
        return []
    before = argv[:position]
    word = argv[position]
    after = argv[position + 1 :]
    replacement = _translate_option(option, flags)
    if replacement == "--listen" and option != "--bind":
        default_port = "8000" if "serve" in argv else "7101"
        return [_join(["exo", *_join_host_and_port(argv, default_port)])]
    if replacement == "--api-key-file":  # Do not repeat the key.
        return [f"{ctx.command_path} --api-key-file FILE"]
    if replacement is None and _passes_arguments_on(ctx.command):
        passed_on = [later for later in after if later != "--"]
        return [Hint(_join(["exo", *before, "--", word, *passed_on]), "arguments after -- are passed on")]
    replacement = replacement or _correct_spelling(option, flags)
    if replacement is None:
        return []
    return [_join(["exo", *before, replacement + word.removeprefix(option), *after])]


def _translate_option(option: str, flags: Sequence[str]) -> str | None:
    """Return the flag that means the same as another tool's option."""
    return next((flag for flag in flags if option in _FOREIGN_OPTIONS.get(flag, "").split()), None)


def _correct_spelling(option: str, flags: Sequence[str]) -> str | None:
    names = [flag.removeprefix("--") for flag in flags if flag.startswith("--")]
    matches = get_close_matches(option.lstrip("-"), names, cutoff=_MIN_SIMILARITY)
    return f"--{matches[0]}" if matches else None


def _passes_arguments_on(command: Any) -> bool:
    return any((param.metavar or "").startswith("[-- ") for param in command.params)


def _join(words: Iterable[str]) -> str:
    return " ".join(map(quote, words))


def _join_host_and_port(argv: Sequence[str], default_port: str) -> list[str]:
    """Replace `--host` and `--port` with `--listen`."""
    values = {"--host": "127.0.0.1", "--port": default_port}
    others = list[str]()
    words = iter(argv)
    for word in words:
        flag, has_value, value = word.partition("=")
        if flag in values:
            values[flag] = value if has_value else next(words, values[flag])
        else:
            others.append(word)
    host = values["--host"]
    if ":" in host:  # IPv6
        host = f"[{host}]"
    return [*others, "--listen", f"{host}:{values['--port']}"]
