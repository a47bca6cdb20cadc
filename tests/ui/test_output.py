"""Tests for field selection (`-o value=PATH`, `--fields`) and `exo schema`."""

import json

import pytest

from exo_cli import schemas
from tests.commands.test_node_runners import NODE, RUNNER
from tests.support.fake_rpc_server import reply_with

RUNNER_WITH_MEMORY = {**RUNNER, "memory": {"model_bytes": 5 << 20, "note": None}}


@pytest.fixture
def runners(node):
    """A fake node with two runners, only one of which reports memory usage."""
    return node(runners=reply_with({"revision": 7, "items": [RUNNER_WITH_MEMORY, RUNNER]}))


@pytest.mark.parametrize(
    ("path", "lines"),
    [
        (".runner_id", ["i-abc-0", "i-abc-0"]),
        ("rank", ["0", "0"]),
        (".memory.model_bytes", ["5242880", ""]),
        (".layers", ["0", "30", "0", "30"]),
        (".layers.1", ["30", "30"]),
        (".error", ["", ""]),
    ],
)
def test_value_output_prints_one_value_per_line(exo, runners, path, lines):
    outcome = exo("runners", "-o", f"value={path}")
    assert (outcome.code, outcome.out.splitlines(), outcome.err) == (0, lines, "")


def test_value_output_supports_single_item(exo, node):
    node(node=reply_with({"revision": 7, "item": NODE}))
    assert exo("node", "show", "-o", "value=.master").out == "true\n"
    assert "\x1b" not in exo("node", "show", "-o", "value=.name").out


def test_fields_option_selects_columns_and_json_keys(exo, runners):
    header, first, second = exo("runners", "--fields", "rank, memory.model_bytes").out.splitlines()
    assert (header.split(), first.split(), second.split()) == (
        ["RANK", "MEMORY.MODEL_BYTES"],
        ["0", "5.0", "MiB"],
        ["0", "-"],
    )
    lines = exo("runners", "--fields", "rank,node_id", "-o", "jsonl").out.splitlines()
    assert [json.loads(line) for line in lines] == [{"rank": 0, "node_id": "n-aaaaaaaaaaaa"}] * 2


def test_fields_are_listed_without_a_node(exo):
    outcome = exo("runners", "--fields", "help")
    assert (outcome.code, outcome.err) == (0, "")
    assert set(RUNNER) <= set(outcome.out.splitlines())


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["runners", "-o", "value=.bogus"], "unknown field 'bogus'; available fields: runner_id"),
        (["-o", "value=.bogus", "runners"], "unknown field 'bogus'; available fields: runner_id"),
        (["-o", "value=.bogus", "runners", "list"], "unknown field 'bogus'; available fields: runner_id"),
        (["runners", "--fields", "rank,bogus"], "unknown field 'bogus'; available fields: runner_id"),
        (["runners", "-o", "value"], "'value' is not one of table"),
        (["runners", "-o", "value=.memory"], "value=.memory is an object (fields: model_bytes, note)"),
        (["runners", "--fields", "rank", "-o", "json"], "requires table or jsonl output, not -o json"),
        (["runners", "-o", "name", "--fields", "rank"], "requires table or jsonl output, not -o name"),
    ],
)
def test_invalid_field_selection_is_a_usage_error(exo, runners, args, expected):
    outcome = exo(*args)
    assert (outcome.code, outcome.out) == (2, "")
    assert expected in outcome.err


def test_field_error_cites_only_the_responsible_variable(exo, runners, monkeypatch):
    monkeypatch.setenv("EXO_OUTPUT", "jsonl")
    assert "EXO_OUTPUT" not in exo("runners", "--fields", "bogus").err
    monkeypatch.setenv("EXO_RUNNERS_LIST_OUTPUT", "value=.bogus")
    assert "(from EXO_RUNNERS_LIST_OUTPUT)" in exo("runners", "list").err


def test_every_command_with_structured_output_declares_its_kinds():
    """`exo schema` and `--fields` depend on KINDS_BY_COMMAND."""
    from exo_cli.completion.table import load_command_table

    def iter_output_commands(node, path):
        if (
            isinstance(node["options"].get("--output", ("", None))[1], tuple)
            and "name" in node["options"]["--output"][1]
        ):
            assert not path or "--fields" in node["options"]
            yield " ".join(path)
        for name, child in node["commands"].items():
            yield from iter_output_commands(child, (*path, name))

    table = load_command_table()
    commands = {*iter_output_commands(table, ()), *iter_output_commands(table["aliases"]["ps"], ("ps",))}
    assert commands - {""} == set(schemas.KINDS_BY_COMMAND)
    assert {kind for kinds in schemas.KINDS_BY_COMMAND.values() for kind in kinds} <= set(schemas.list_kinds())


@pytest.mark.long
def test_schemas_are_listed_and_printed(exo):
    assert exo("schema").out.splitlines() == schemas.list_kinds()
    assert json.loads(exo("schema", "PlanOptionList").out)["properties"]["kind"] == {"const": "PlanOptionList"}
    assert json.loads(exo("schema", "runnerlist").out)["properties"]["kind"] == {"const": "RunnerList"}
    outcome = exo("schema", "Runer")
    assert (outcome.code, outcome.out) == (3, "")
    assert "hint: exo schema Runner" in outcome.err
