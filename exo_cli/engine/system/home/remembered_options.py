"""The command-line options of a home's last node, which later starts reuse.

Options are keyed by their parameter name in `exo node start`, and have their unparsed values. Settings from the
environment and config files are not included, so that changing them still takes effect.
"""

import json
import shlex
from collections.abc import Mapping
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.system.home.paths import Paths, path_error
from exo_cli.engine.system.serve_address import migrate_serve_address

REMEMBERED_TYPES: Mapping[str, type] = {
    **dict.fromkeys(("name", "listen", "advertise", "engine", "llama_server", "keep_alive"), str),
    **dict.fromkeys(("max_memory", "save_prefixes", "cpu_dtype", "serve", "api_key_file"), str),
    **dict.fromkeys(("client", "vote", "fsync", "share", "beacon", "rdma", "trust_remote_code"), bool),
    "trust_local_users": bool,
    **dict.fromkeys(("device", "interface", "prefer_link"), list),
    "threads": int,
}
ONE_OFF_OPTIONS = ("peer", "strict", "record", "chaos")
"""These apply to one start. `--peer` and `--strict` join or create a cluster, which the log then records."""


def options_file(paths: Paths) -> Path:
    """Return the path of the remembered options."""
    return paths.data / "options.json"


def read_options(paths: Paths) -> JsonObject:
    """Return the options saved by the last `exo node start`, or {} if there are none. Raises ExoError."""
    from exo_cli.engine.system.filesystem.files import read_json

    file = options_file(paths)
    hint = "exo node start --reset"
    try:
        options = read_json(file)
    except FileNotFoundError, NotADirectoryError:
        return {}
    except OSError as error:
        raise path_error(file, error, "cannot read") from None
    except ValueError as error:
        raise BadDataError(f"{file.parent}/{error}", hint) from None  # The error starts with the file's name.
    for name, value in options.items():
        has_non_string_item = isinstance(value, list) and not all(isinstance(item, str) for item in value)
        expected_type = REMEMBERED_TYPES.get(name)  # None for an unknown option, which no value matches.
        if type(value) is not expected_type or has_non_string_item:
            raise BadDataError(f"{file}: unknown or invalid option {name!a:.40}", hint)
    if "serve" in options:
        options["serve"] = migrate_serve_address(str(options["serve"]))
    return options


def write_options(paths: Paths, options: JsonObject) -> None:
    """Save the options for later starts, except `ONE_OFF_OPTIONS`. If none remain, delete the file. Raises OSError."""
    from exo_cli.engine.system.filesystem.files import atomic_write

    file = options_file(paths)
    remembered = without_one_offs(options)
    content = json.dumps(remembered, indent=2, sort_keys=True).encode() + b"\n"
    if not remembered:
        file.unlink(missing_ok=True)
    elif not file.exists() or file.read_bytes() != content:
        atomic_write(file, content, mode=0o600, fsync=True)


def without_one_offs(options: JsonObject) -> JsonObject:
    """Return the options that are remembered."""
    return {name: value for name, value in options.items() if name in REMEMBERED_TYPES}


def merge_options(options: JsonObject, changes: JsonObject) -> JsonObject:
    """Return `options` updated with `changes`. Setting `max_memory` drops `client`, making the node a full member."""
    if "max_memory" in changes:
        options = {name: value for name, value in options.items() if name != "client"}
    return options | changes


def to_arguments(options: JsonObject) -> list[str]:
    """Return the arguments of `exo node start` that give these options."""
    arguments: list[str] = []
    for name, value in sorted(options.items()):
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            arguments.append(f"--{flag}" if value else f"--no-{flag}")
        elif isinstance(value, list):
            arguments += [f"--{flag}={item}" for item in value]
        else:
            arguments.append(f"--{flag}={value}")
    return arguments


def format_options(options: JsonObject) -> str:
    """Format options as they would be typed in a shell."""
    return shlex.join(to_arguments(options))
