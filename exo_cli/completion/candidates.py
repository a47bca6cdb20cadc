"""Shell completion (`exo __complete SHELL ...`). Avoids typer, pydantic and trio to start fast.

Commands and options come from the generated command table. Node, model, instance and runner names come from the local
node. If it does not respond within 80 ms, its last response is used, or if no name in that matches, it gets a second.
Completion never prints errors, starts a node or uses the network. Names are untrusted, so those with unsafe characters
are dropped, and our own shell scripts never evaluate them.
"""

import os
import sys

from exo_cli.completion.command_line import CommandLine
from exo_cli.completion.table import load_command_table, write_cache

TYPE_CHECKING = False  # importing typing would slow down completion
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

_SAFE_CHARS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-:/@+=,%.")
TIMEOUT_SECONDS = 0.08
CACHE_MISS_TIMEOUT_SECONDS = 1.0
MAX_CANDIDATES = 200
_PLACEABLE_KINDS = ("model", "completion-model", "embedding-model", "image-model")
"""Kinds of values that may name a model in the catalog. `X-model` requires a model with the capability X."""
_MODEL_KINDS = (*_PLACEABLE_KINDS, "draft", "instance", "runner")
"""Kinds of values that can also be the path of a model."""
_SUGGESTED_VALUES = {"engine": ("auto", "mlx", "llamacpp"), "keep-alive": ("forever",)}
"""Values for options that accept others too, such as plugin engines."""

Candidates = list[tuple[str, str]]
ValueKind = str | tuple[str, ...] | list[str]
"""A type name, a tuple of choices, or a list of choices that may be joined by commas."""


def run_completion(argv: list[str], plugins: Callable[[], Candidates] = list) -> int:
    """Print one `value<TAB>description` line per candidate and then `:done`, or `:files` to complete file names.

    bash passes the partial line and its word-break characters, and receives only values; zsh and fish pass words.
    `plugins` lists the plugin commands and is called only when completing a top-level command name.
    """
    try:
        shell, words, current, breaks = _parse_request(argv)
        matches, prefix = find_candidates(words, current, plugins)
    except Exception:  # An error message would garble the user's command line.
        return 1
    try:
        sys.stdout.write(_format_candidates(shell, current, breaks, matches, prefix))
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # discard buffered output
        return 1
    return 0


def _format_candidates(shell: str, current: str, breaks: str, matches: Candidates | None, prefix: str) -> str:
    """Return the output for the shell's script: a line per match and `:done`, or `:files` if `matches` is None.

    `current` is the word being completed, `breaks` has bash's word-break characters, and `prefix` precedes each value.
    """
    if matches is None:
        return ":files\n"
    lines: list[str] = []
    for value, description in matches:
        if shell == "bash":
            # bash replaces only the text after the last word break.
            last_break = max((current.rfind(char) for char in "=:" if char in breaks), default=-1)
            replacement = (prefix + value)[last_break + 1 :]
            lines.append(replacement if value.endswith("=") else f"{replacement} ")  # `NAME=` still needs its value.
        else:
            lines.append(f"{prefix}{value}\t{_sanitize_description(description)}")
    return "\n".join([*lines, ":done\n"])


def _parse_request(argv: list[str]) -> tuple[str, list[str], str, str]:
    """Return the shell, the complete words after the program name, the current word and bash's word breaks."""
    shell = argv[0]
    if shell == "bash":
        words, current = split_partial_line(argv[1])
        breaks = argv[2] if len(argv) > 2 else ""
        return shell, words[1:], current, breaks
    words = argv[2:] if argv[1:2] == ["--"] else argv[1:]
    current = words[-1] if words else ""
    return shell, words[:-1], current, ""


def find_candidates(words: list[str], current: str, plugins: Callable[[], Candidates]) -> tuple[Candidates | None, str]:
    """Return the candidates for the word `current` after `words`, and the text to insert before any candidate.

    For `--output=js`, the candidates are json and jsonl, and the text is "--output=". None stands for file names.
    """
    root = load_command_table()
    parsed = CommandLine(words)
    if parsed.arguments and not parsed.path:  # An unknown command may be an Ollama alias, such as `run`.
        parsed = CommandLine(words, root | {"commands": root["aliases"]})
    command = parsed.command
    if parsed.incomplete_option is not None:
        return _complete_option_value(parsed.value_kind(parsed.incomplete_option), current)
    if current.startswith("-") and "--" not in parsed.arguments:
        name, equals, value = current.partition("=")
        has_inline_value = equals and name.startswith("--")  # --option=VALUE
        if has_inline_value and (kind := parsed.value_kind(name)) is not None:
            return _complete_option_value(kind, value, leading_text=f"{name}=")
        return _complete_option_name(command, current), ""
    expects_subcommand = bool(command["commands"]) and not parsed.arguments
    if expects_subcommand:
        return _filter_by_prefix(_list_subcommands(command, plugins), current), ""
    return _filter_by_prefix(_complete_argument(parsed, current), current), ""


def _list_subcommands(command: dict[str, Any], plugins: Callable[[], Candidates]) -> Candidates:
    """Return a command's subcommands with their help. The root also gets the Ollama-style aliases and plugins."""
    names = {name: child["help"] for name, child in command["commands"].items()}
    if command is load_command_table():
        for name in command["plugins"]:  # Bundled plugins may be disabled.
            del names[name]
        names |= {name: alias["help"] for name, alias in command["aliases"].items()} | dict(plugins())
    return list(names.items())


def _filter_by_prefix(candidates: Candidates | None, prefix: str) -> Candidates | None:
    if candidates is None:
        return None
    return [(value, description) for value, description in candidates if value.startswith(prefix)]


def _complete_option_name(command: dict[str, Any], current: str) -> Candidates | None:
    """Return the options that start with `current`. Short options are offered only after a lone dash."""
    options = [
        (name, text) for name, (text, _) in command["options"].items() if name.startswith("--") or current == "-"
    ]
    return _filter_by_prefix(options, current)


def _complete_option_value(kind: ValueKind, current: str, leading_text: str = "") -> tuple[Candidates | None, str]:
    """Return the candidates for an option's value, and the text to insert before any candidate."""
    # `kind` is a type name, a tuple of choices (pick one), or a list of choices (pick several, separated by commas).
    is_comma_separated = isinstance(kind, list) or kind in {"nodes", "layers"}
    if is_comma_separated:  # For "a,b,c", complete only "c", and keep "a,b," in front of it.
        earlier_items, comma, current = current.rpartition(",")
        leading_text += earlier_items + comma
    return _filter_by_prefix(_complete_value(kind, current), current), leading_text


def _complete_argument(parsed: CommandLine, current: str) -> Candidates | None:
    """Return the candidates for the next positional argument, without those already given; None for file names."""
    declared = parsed.command["arguments"]
    given = parsed.positional
    if given and parsed.path == ["help"]:  # exo help COMMAND... SUBCOMMAND
        return _complete_help_topic(given)
    if given and parsed.path == ["config", "set"]:  # exo config set COMMAND.OPTION VALUE
        return _complete_setting_value(given[0], current)
    if not declared:
        return []
    # Arguments beyond the declared ones repeat the last, if that is variadic.
    kind, is_variadic = declared[min(len(given), len(declared) - 1)]
    if len(given) >= len(declared) and not is_variadic:
        return []
    candidates = _complete_value(kind, current)
    if candidates is None:
        return None
    return [(value, description) for value, description in candidates if value not in given]


def _complete_help_topic(words: list[str]) -> Candidates:
    topic = CommandLine(words)
    if topic.arguments:  # The words do not name a command.
        return []
    return [(name, child["help"]) for name, child in topic.command["commands"].items()]


def _complete_setting_value(setting: str, current: str) -> Candidates | None:
    """Return the candidate values of a `setting` of the form COMMAND.OPTION, or None to complete file names."""
    *command_path, option = setting.split(".")
    options = CommandLine(command_path).command["options"]
    if f"--{option}" not in options:
        return []
    _help, kind = options[f"--{option}"]
    is_flag = kind is None
    return _complete_value(("true", "false") if is_flag else kind, current)


def _complete_value(kind: ValueKind, current: str) -> Candidates | None:
    """Return the (value, description) candidates for the word `current`, or None to complete file names.

    `kind` is either a sequence of the allowed values, or the name of a type of value, such as "file" or "node".
    """
    if isinstance(kind, (tuple, list)):
        return [(value, "") for value in kind]
    if kind in _MODEL_KINDS:
        return _complete_name_or_path(kind, current)
    if kind in _SUGGESTED_VALUES:
        return [(value, "") for value in _SUGGESTED_VALUES[kind]]
    if kind == "file":
        return None
    if kind == "catalog":  # a model from the built-in catalog, rather than one that the node has
        return _list_catalog("model")
    if kind == "setting":
        return [(key, "") for key in load_command_table()["settings"]]
    if kind == "nodes":  # one item of a comma-separated list of nodes
        return _complete_resource("node", current)
    if kind == "layers":  # one item of `--layers NODE=N,...`
        return [(f"{name}=", description) for name, description in _complete_resource("node", current)]
    if kind == "conversation":
        return _list_conversations()
    if kind in {"", "number", "time"}:  # Free-form values.
        return []
    return _complete_resource(kind, current)


def _list_conversations() -> Candidates:
    """Return the IDs and names of the newest conversations, each with its beginning. The database is only read."""
    import sqlite3
    from contextlib import closing, suppress

    from exo_cli.engine.system.home.paths import find_paths

    uri = f"{(find_paths().state / 'conversations.sqlite').as_uri()}?mode=ro"
    queries = (
        "SELECT id, substr(folded_text, 1, 60) FROM conversations ORDER BY revision DESC LIMIT ?",
        "SELECT name, substr(folded_text, 1, 60) FROM names JOIN conversations USING (id) ORDER BY id DESC LIMIT ?",
    )
    matches: Candidates = []
    with suppress(sqlite3.Error), closing(sqlite3.connect(uri, timeout=TIMEOUT_SECONDS, uri=True)) as database:
        for query in queries:
            for value, text in database.execute(query, [MAX_CANDIDATES]):
                if _SAFE_CHARS.issuperset(str(value)):
                    matches.append((str(value), " ".join(text.decode(errors="ignore").split())))
    return matches


def _complete_name_or_path(kind: str, current: str) -> Candidates | None:
    """Return the names that start with `current`, or None to complete a path if it looks like one."""
    if current.startswith((".", "/", "~")):
        return None
    if kind == "draft":  # Speculative decoding takes a method or a draft model.
        names = [("lookup", ""), ("mtp", ""), ("none", ""), *_complete_resource("model", current)]
    else:
        names = _complete_resource(kind, current)
    matches = _filter_by_prefix(names, current)
    if not matches and kind in _PLACEABLE_KINDS:
        matches = _filter_by_prefix(_list_catalog(kind), current)
    # OWNER/NAME and a relative path look alike, so only an existing directory makes it a path.
    is_relative_path = not matches and os.path.isdir(current.rpartition("/")[0])  # noqa: PTH112 - pathlib is slow
    return None if is_relative_path else matches


def _complete_resource(kind: str, current: str) -> Candidates:
    """Return resource names from the local node, else from its cached response or, for stored models, from disk."""
    from exo_cli.engine.system.home.paths import find_paths

    paths = find_paths()
    cache = f"{paths.cache}/complete-{kind}"
    cached_lines = _read_cache(cache)
    is_cache_hit = any(line and line.startswith(current) for line in cached_lines)
    timeout_seconds = TIMEOUT_SECONDS if is_cache_hit else CACHE_MISS_TIMEOUT_SECONDS
    lines = _query_node(str(paths.control_socket), kind, timeout_seconds)
    if lines is not None:
        text = "\n".join(line.replace("\n", " ") for line in lines[:MAX_CANDIDATES])
        write_cache(cache, text.encode(errors="replace"))
    elif kind == "stored" and not paths.control_socket.exists():
        lines = _list_stored_models()
    else:
        lines = cached_lines
    matches: Candidates = []
    for line in lines[:MAX_CANDIDATES]:
        value, _, description = line.partition("\t")
        is_safe = _SAFE_CHARS.issuperset(value) and not value.startswith("-")
        if value and is_safe:
            matches.append((value, description))
    return matches


def _query_node(path: str, kind: str, timeout_seconds: float) -> list[str] | None:
    """Ask the node at the socket `path` for `value<TAB>description` lines. Return None on any failure or timeout."""
    import json
    import socket
    import time

    # Startup time counts against the timeout, but the node always gets at least half.
    timeout_seconds -= min(time.process_time(), timeout_seconds / 2)
    deadline = time.monotonic() + timeout_seconds
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(timeout_seconds)
        connection.connect(path)
        connection.sendall(b'{"id":1,"method":"complete","params":{"kind":"%b"}}\n' % kind.encode())
        buffer = b""
        # The first line is the hello message; the second is the response.
        while buffer.count(b"\n") < 2:
            connection.settimeout(max(0.001, deadline - time.monotonic()))
            chunk = connection.recv(65536)
            if not chunk or time.monotonic() > deadline:
                return None
            buffer += chunk
        _hello, response, *_ = buffer.split(b"\n")
        lines = json.loads(response)["result"]["lines"]
        return [line for line in lines if isinstance(line, str)]
    except OSError, ValueError, KeyError, TypeError:
        return None
    finally:
        connection.close()


def _read_cache(cache: str) -> list[str]:
    try:
        with open(cache, encoding="utf-8", errors="replace") as file:  # noqa: PTH123 - pathlib is slow to import
            return file.read().split("\n")
    except OSError:
        return []


def _list_stored_models() -> list[str]:
    """Return the full and short names of the local models. This reads the disk, which is slow but needs no node."""
    from exo_cli.engine.store.catalogue import shorten_model_name
    from exo_cli.engine.store.models import ModelStore
    from exo_cli.engine.system.home.paths import find_paths

    names = ModelStore(find_paths().models).local_names()
    return sorted({*names, *map(shorten_model_name, names)})


def _list_catalog(kind: str) -> Candidates:
    """Return the catalog's models of one of `_PLACEABLE_KINDS`."""
    import json

    package_dir = __file__[: -len("completion/candidates.py")]
    with open(f"{package_dir}engine/store/catalogue.json", "rb") as file:  # noqa: PTH123 - pathlib is slow to import
        rows = json.load(file)
    return [(row["name"], row["repository"]) for row in rows if kind in {"model", _classify_catalog_row(row)}]


def _classify_catalog_row(row: dict[str, Any]) -> str:
    return "embedding-model" if "embedding" in row["purposes"] else "completion-model"


def _sanitize_description(text: str) -> str:
    return "".join(char if char.isprintable() else " " for char in text)[:120]


def split_partial_line(line: str) -> tuple[list[str], str]:
    """Split an unfinished line by shell rules into its complete words and the current word."""
    words: list[str] = []
    word = ""
    open_quote = ""
    is_escaped = False
    has_quoting = False  # With quotes, even an empty word counts.
    for char in line:
        if is_escaped:
            word += char
            is_escaped = False
        elif char == "\\" and open_quote != "'":
            is_escaped = True
            has_quoting = True
        elif char == open_quote:
            open_quote = ""
        elif open_quote:
            word += char
        elif char in "'\"":
            open_quote = char
            has_quoting = True
        elif char in " \t\n":
            if has_quoting or word:
                words.append(word)
            word = ""
            has_quoting = False
        else:
            word += char
    return words, word
