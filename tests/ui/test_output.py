"""Parts of an answer: one value a line for a script, some fields in a table, and what is said of a slip."""

import json

import pytest

from exo_cli import schemas
from exo_cli.app import READ_ONLY_COMMANDS
from tests.commands.test_node_runners import NODE, RUNNER
from tests.support.fake_rpc_server import result

HELD = {**RUNNER, "memory": {"model_bytes": 5 << 20, "note": None}}


@pytest.fixture
def runners(node):
    """A node with two of them, of which one has told its memory."""
    return node(runners=result({"revision": 7, "items": [HELD, RUNNER]}))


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
def test_a_value_is_one_a_line(exo, runners, path, lines):
    ended = exo("runners", "-o", f"value={path}")
    assert (ended.code, ended.out.splitlines(), ended.err) == (0, lines, "")


def test_a_value_of_one_thing(exo, node):
    node(node=result({"revision": 7, "item": NODE}))
    assert exo("node", "show", "-o", "value=.master").out == "true\n"
    assert "\x1b" not in exo("node", "show", "-o", "value=.name").out


def test_fields_are_columns_and_keys(exo, runners):
    header, first, second = exo("runners", "--fields", "rank, memory.model_bytes").out.splitlines()
    assert (header.split(), first.split(), second.split()) == (
        ["RANK", "MEMORY.MODEL_BYTES"],
        ["0", "5.0", "MiB"],
        ["0", "-"],
    )
    lines = exo("runners", "--fields", "rank,node_id", "-o", "jsonl").out.splitlines()
    assert [json.loads(line) for line in lines] == [{"rank": 0, "node_id": "n-aaaaaaaaaaaa"}] * 2


def test_fields_are_listed_without_a_node(exo):
    ended = exo("runners", "--fields", "help")
    assert (ended.code, ended.err) == (0, "")
    assert set(RUNNER) <= set(ended.out.splitlines())


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["runners", "-o", "value=.bogus"], "there is no field 'bogus', but runner_id"),
        (["-o", "value=.bogus", "runners"], "there is no field 'bogus', but runner_id"),
        (["-o", "value=.bogus", "runners", "list"], "there is no field 'bogus', but runner_id"),
        (["runners", "--fields", "rank,bogus"], "there is no field 'bogus', but runner_id"),
        (["runners", "-o", "value"], "'value' is not one of table"),
        (["runners", "-o", "value=.memory"], "value=.memory is an object: it has model_bytes, note"),
        (["runners", "--fields", "rank", "-o", "json"], "not with -o json"),
        (["runners", "-o", "name", "--fields", "rank"], "not with -o name"),
    ],
)
def test_a_slip_is_named(exo, runners, words, said):
    ended = exo(*words)
    assert (ended.code, ended.out) == (2, "")
    assert said in ended.err


def test_a_slip_has_the_source_of_its_own_option(exo, runners, monkeypatch):
    monkeypatch.setenv("EXO_OUTPUT", "jsonl")
    assert "EXO_OUTPUT" not in exo("runners", "--fields", "bogus").err
    monkeypatch.setenv("EXO_RUNNERS_LIST_OUTPUT", "value=.bogus")
    assert "(from EXO_RUNNERS_LIST_OUTPUT)" in exo("runners", "list").err


def test_every_command_that_prints_documents_says_which():
    """`exo schema` and `--fields` follow from this table."""
    from exo_cli._command_table import TABLE

    def printing(node, path):
        if (
            isinstance(node["options"].get("--output", ("", None))[1], tuple)
            and "name" in node["options"]["--output"][1]
        ):
            yield " ".join(path)
        for name, child in node["commands"].items():
            yield from printing(child, (*path, name))

    assert {*printing(TABLE, ())} - {""} == set(schemas.KINDS_BY_COMMAND)
    assert {kind for kinds in schemas.KINDS_BY_COMMAND.values() for kind in kinds} <= set(schemas.list_kinds())
    assert set(schemas.KINDS_BY_COMMAND) >= READ_ONLY_COMMANDS


def test_schemas_are_listed_and_printed(exo):
    assert exo("schema").out.splitlines() == schemas.list_kinds()
    assert json.loads(exo("schema", "runnerlist").out)["properties"]["kind"] == {"const": "RunnerList"}
    ended = exo("schema", "Runer")
    assert (ended.code, ended.out) == (3, "")
    assert "hint: exo schema Runner" in ended.err
