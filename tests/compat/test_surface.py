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
from exo_cli.schemas import list_kinds, read_schema
from tests.compat.fixtures import RELEASES, assert_superset, read_fixture, schema_entries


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
def string_literals():
    files = [path for package in (exo_cli, exo_serve) for path in Path(package.__file__).parent.rglob("*.py")]
    files.append(Path(inspect.getfile(get_token)))  # reads the token variables for exo
    return {text for path in files for text in re.findall(r"""["']([\w ]+)(?=["'])""", path.read_text("utf-8"))}


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_identifiers_without_a_registry_remain_in_the_source(string_literals, release):
    for category, identifiers in read_fixture("surface/literals.json", release).items():
        assert not set(identifiers) - string_literals, category
