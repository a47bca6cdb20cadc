"""Check that the installed exo-cli still has every released command, flag, choice, config key and variable.

Usage: PYTHON tests/compat/check_flags.py

Needs only exo-cli in PYTHON's environment and runs from any directory. Lists what is missing and exits with 1.
"""

import json
import sys
from pathlib import Path

import typer

from exo_cli.app import BUILTIN_COMMANDS, app, load_builtin_command
from exo_cli.config.settings import env_var_name, setting_name
from exo_cli.plugins.loader import load_bundled_plugins

FIXTURES = Path(__file__).resolve().parents[1] / "data" / "compat"


def describe_command(command, path):
    prefix = " ".join(["exo", *path])
    yield prefix
    arguments = [param for param in command.params if param.param_type_name == "argument"]
    for param in command.params:
        if param in arguments:
            spellings = [f"ARG{arguments.index(param) + 1}"]
        else:
            spellings = [flag if param.is_flag else f"{flag} VALUE" for flag in (*param.opts, *param.secondary_opts)]
            if name := setting_name(param):
                key = ".".join([*path, name])
                yield f"config key {key}, variable {env_var_name(key)}"
        for spelling in spellings:
            yield f"{prefix} {spelling}"
            if param.multiple or param.nargs == -1:
                yield f"{prefix} {spelling} (repeatable)"
            if param.envvar:
                yield f"{prefix} {spelling} (variable {param.envvar})"
            for choice in param.type_descriptor.choices or ():
                yield f"{prefix} {spelling}={choice}"
    for name, child in getattr(command, "commands", {}).items():
        yield from describe_command(child, [*path, name])


def installed_flags():
    flags = set(describe_command(typer.main.get_command(app), []))
    for name, command in (
        {name: load_builtin_command(name) for name in BUILTIN_COMMANDS} | load_bundled_plugins()
    ).items():
        flags.update(describe_command(command, [name]))
    return flags


def main():
    released = {entry for path in FIXTURES.glob("*/surface/flags.json") for entry in json.loads(path.read_text())}
    missing = sorted(released - installed_flags())
    for entry in missing:
        print(f"missing: {entry}", file=sys.stderr)
    print(f"{len(released) - len(missing)} of {len(released)} released CLI entries found")
    return 1 if missing or not released else 0


if __name__ == "__main__":
    sys.exit(main())
