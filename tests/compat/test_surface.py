"""Every released flag, code, variable and JSON key still exists."""

import inspect
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from huggingface_hub import get_token

import exo_cli
import exo_serve
from exo_cli import api
from exo_cli.engine.core.protocol import rpc
from exo_cli.schemas import list_kinds, read_schema
from tests.compat.fixtures import RELEASES_WITH_SURFACE, assert_superset, read_fixture, schema_entries


def test_commands_flags_and_config_keys(tmp_path):
    checker = Path(__file__).with_name("check_flags.py")
    result = subprocess.run([sys.executable, checker], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_exit_codes():
    entries = [f"{name}={int(code)}" for name, code in api.ExitCode.__members__.items()]
    for name, value in vars(api).items():
        if isinstance(value, type) and issubclass(value, api.ExoError):
            entries.append(f"{name} {value.code} {int(value.exit_code)}")
    assert_superset("exit-codes", entries)


def test_json_schemas():
    entries = []
    for kind in list_kinds():
        schema = json.loads(read_schema(kind))
        definitions = schema.get("$defs", {})
        entries += [f"{kind} $defs {name}" for name in definitions]
        entries += schema_entries(schema, definitions, kind)
    assert_superset("schemas", entries)


@pytest.fixture(scope="module")
def identifiers():
    """The identifiers of each category, taken from where they are declared or written, not from where they are read."""
    files = [path for package in (exo_cli, exo_serve) for path in Path(package.__file__).parent.rglob("*.py")]
    files.append(Path(inspect.getfile(get_token)))  # reads the token variables for exo
    source = "".join(path.read_text("utf-8") for path in files)
    literals = set(re.findall(r"""["']([\w ]+)(?=["'])""", source))
    methods = [method for method in vars(rpc).values() if isinstance(method, rpc.Method)]
    undeclared = {"chaos", "context_tokens", "solo", "stream_id"} & literals
    return {
        "RPC parameters": {key for method in methods for key in method.params.__annotations__} | undeclared,
        "peer RPC methods": {method.name for method in methods},
        "journal kinds": set(re.findall(r'(?:JournalEntry|\.record)\(\s*"([\w ]+)"', source)),
        # These have no single place of declaration, so only the removal of their last use is detected.
        **dict.fromkeys(("doctor checks", "environment variables", "error codes"), literals),
    }


@pytest.mark.parametrize("release", RELEASES_WITH_SURFACE, ids=lambda path: path.name)
def test_released_identifiers_remain(identifiers, release):
    for category, released in read_fixture("surface/literals.json", release).items():
        assert not set(released) - identifiers[category], category
