"""Check that the hints of every error that the tests provoke can be pasted.

Each worker and the processes of its fork server append to one file, which is checked when the worker ends.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
from itertools import groupby

import pytest

from exo_cli.completion.command_line import CommandLine
from exo_cli.engine.core.hints import split_hint
from tests.support.hint_log import LOG_VARIABLE, record_hints

SHELLS = {"bash": ["--norc", "-n"], "zsh": ["-f", "-n"], "fish": ["--no-config", "-n"]}
PROGRAMS = {
    "cat", "cd", "chmod", "claude", "codex", "aider", "opencode", "command", "cp", "curl", "df", "echo", "env", "exo",
    "export", "file", "fold", "git", "grep", "head", "hf", "kill", "loginctl", "ls", "lscpu", "magick", "mkdir", "mv",
    "npm", "openssl", "pip", "pipx", "python", "rdma_ctl", "rm", "sudo", "tar", "unset", "unzip", "uv", "vi", "wc",
    "awk", "jq", "pdftotext", "zstd",
}  # fmt: skip
"""The programs that hints may name. A sentence that starts with another word belongs in `Hint.advice`."""
PLUGIN_COMMANDS = {("search", "forget")}
"""The commands of the example plugins that hints may name. exo's command table lacks them."""


def find_problems(hints):
    """Return the reason for each hint that cannot be pasted."""
    commands = {hint: command for hint in hints if (command := split_hint(hint)[0])}
    problems = {hint: problem for hint, command in commands.items() if (problem := _check_words(command))}
    for shell in filter(shutil.which, SHELLS):
        rejected = _find_syntax_errors(shell, sorted(set(commands.values())))
        problems |= {hint: f"{shell} cannot parse it" for hint, command in commands.items() if command in rejected}
    return problems


def _find_syntax_errors(shell, commands):
    """Parse all commands in one process, and bisect only if that fails."""
    script = "\n".join(commands).encode(errors="replace")
    if not subprocess.run([shell, *SHELLS[shell]], input=script, capture_output=True, check=False).returncode:
        return []
    if len(commands) == 1:
        return commands
    middle = len(commands) // 2
    return _find_syntax_errors(shell, commands[:middle]) + _find_syntax_errors(shell, commands[middle:])


def _check_words(command):
    try:
        words = shlex.split(command)
    except ValueError as error:
        return str(error)
    if "#" in words:
        return "interactive zsh has no comments"
    for is_operator, group in groupby(words, key=lambda word: word in {"&&", "|"}):
        if not is_operator and (problem := _check_simple_command(list(group))):
            return problem
    return None


def _check_simple_command(words):
    while len(words) > 1 and re.match(r"\w+=", words[0]):
        del words[0]
    program, *arguments = words[: words.index(">")] if ">" in words else words
    if program != "exo":
        return None if program in PROGRAMS or "/" in program else f"{program} is not a known program"
    if tuple(arguments[:2]) in PLUGIN_COMMANDS:
        return None
    line = CommandLine(arguments)
    if not line.path and line.arguments and line.arguments[0] in line.command["aliases"]:
        line = CommandLine(arguments, line.command | {"commands": line.command["aliases"]})
    if unknown := [name for name, _ in line.options if not line.spellings(name)]:
        return f"exo {' '.join(line.path)} has no option {unknown[0]}"
    if not line.path and arguments[1:] == ["--help"]:
        return None  # a plugin's help
    parameters = line.command["arguments"]
    if len(line.arguments) > len(parameters) and not any(is_repeated for _, is_repeated in parameters):
        return f"exo {' '.join(line.path)} does not take {line.arguments[len(parameters)]}"
    return None


@pytest.fixture(scope="session", autouse=True)
def audit_hints(tmp_path_factory):
    log = tmp_path_factory.mktemp("hints") / "hints.jsonl"
    log.touch()
    os.environ[LOG_VARIABLE] = str(log)
    record_hints()
    yield
    origins = dict(map(json.loads, log.read_text().splitlines()))
    problems = [f"{origins[hint]}: {hint!r}: {problem}" for hint, problem in find_problems(origins).items()]
    if problems:
        pytest.fail("\n".join(["errors in this run had hints that cannot be pasted:", *problems]), pytrace=False)
