"""Suggest what to type instead of an unknown command or option.

A name from another tool is translated by table lookup. Any other name is corrected only if it is a near miss.
"""

from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from typing import Any

from exo_cli.completion.table import load_command_table
from exo_cli.engine.core.hints import Hint, quote

_MIN_SIMILARITY = 0.75
_HTTP_SERVER_PORT, _NODE_PORT = "8000", "7101"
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
    """Return hints for an unknown command: exo's equivalent, a subcommand of that name, or a similar name."""
    if name in _FOREIGN_COMMANDS:
        return [hint.format(_join(arguments) or "MODEL") for hint in _FOREIGN_COMMANDS[name]]
    subcommands = [
        f"{group} {name}" for group, command in load_command_table()["commands"].items() if name in command["commands"]
    ]
    matches = subcommands or get_close_matches(name, commands, cutoff=_MIN_SIMILARITY)
    return [f"exo {command} --help" for command in matches[:2]] or ["exo --help"]


def suggest_options(ctx: Any, option: str, argv: Sequence[str]) -> list[str]:
    """Return one hint with the command line corrected for the unknown `option`, or [] if the intent is unclear.

    If `option` belongs to another tool, the hint uses exo's equivalent. Otherwise, if the command forwards arguments
    to another program, the hint moves `option` after `--`. As a last resort, the hint fixes the spelling.
    """
    flags = [flag for param in ctx.command.params for flag in (*param.opts, *param.secondary_opts)]
    position = next((index for index, word in enumerate(argv) if word.partition("=")[0] == option), None)
    if position is None:
        return []
    equivalent = _translate_option(option, flags)
    if equivalent == "--listen" and option in ("--host", "--port"):  # The two options merge into --listen HOST:PORT.
        default_port = _HTTP_SERVER_PORT if "serve" in argv else _NODE_PORT
        return [_join(["exo", *_join_host_and_port(argv, default_port)])]
    if equivalent == "--api-key-file":  # The user passed --api-key SECRET, and the hint must not repeat the secret.
        return [f"{ctx.command_path} --api-key-file FILE"]
    if equivalent is None and _passes_arguments_on(ctx.command):
        forwarded = [argv[position], *(word for word in argv[position + 1 :] if word != "--")]
        return [Hint(_join(["exo", *argv[:position], "--", *forwarded]), "arguments after -- are passed on")]
    if correct_flag := equivalent or _correct_spelling(option, flags):
        corrected_argv = list(argv)
        corrected_argv[position] = argv[position].replace(option, correct_flag, 1)  # This keeps any "=VALUE".
        return [_join(["exo", *corrected_argv])]
    return []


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
