"""Replay's JSON keeps the kinds and keys that release 0.2.0 printed, and matches its schemas."""

import json
from pathlib import Path

import jsonschema_rs
import pytest

from exo_cli.schemas import read_schema

DATA = Path(__file__).parents[2] / "data"
RELEASED = json.loads((DATA / "released_replay_keys.json").read_text())


def iter_paths(value, path=""):
    yield path
    if isinstance(value, dict):
        for key, child in value.items():
            yield from iter_paths(child, f"{path}.{key}")
    elif isinstance(value, list):
        for child in value:
            yield from iter_paths(child, path)


@pytest.mark.parametrize("arguments", RELEASED)
def test_report_has_its_released_keys(exo, monkeypatch, arguments):
    monkeypatch.chdir(DATA)
    monkeypatch.syspath_prepend(DATA / "compat" / "579156e" / "programs")
    document = json.loads(exo("replay", *arguments.split(), "-o", "json").out)
    assert document["kind"] == RELEASED[arguments]["kind"]
    assert set(RELEASED[arguments]["keys"].split()) - set(iter_paths(document["item"])) == set()
    jsonschema_rs.validate(json.loads(read_schema(document["kind"])), document)
