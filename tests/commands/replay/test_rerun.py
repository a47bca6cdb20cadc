"""Tests for `exo replay FILE --rerun` with valid, diverging and corrupt recordings."""

import json

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from exo_cli.app import main
from exo_cli.engine.core.hints import format_hint
from exo_cli.engine.core.scheduler import planner
from exo_cli.engine.system.software.installation import upgrade_command
from tests.engine.node.test_recorder import open_recorder, run_scenario


@pytest.fixture(scope="module")
def lines(tmp_path_factory):
    """A recording of a node that places a model."""
    file = tmp_path_factory.mktemp("recording") / "r"
    with open_recorder(file) as recorder:
        run_scenario(recorder)
    return file.read_bytes().splitlines(keepends=True)


@pytest.fixture
def write_recording(tmp_path):
    """Return a function that writes byte chunks to a recording file and returns its path."""

    def write(*chunks):
        file = tmp_path / "r"
        file.write_bytes(b"".join(chunks))
        return str(file)

    return write


def replace_fields(line, **changes):
    return json.dumps({**json.loads(line), **changes}, separators=(",", ":")).encode() + b"\n"


def test_matching_rerun_prints_one_line(exo, write_recording, lines):
    outcome = exo("replay", write_recording(*lines), "--rerun")
    assert (outcome.code, outcome.out, outcome.err) == (0, f"{len(lines) - 1} inputs, no difference\n", "")
    assert exo("replay", write_recording(lines[0]), "--rerun").out == "0 inputs, no difference\n"


def test_rerun_json_has_expected_fields(exo, write_recording, lines):
    path = write_recording(*lines)
    document = json.loads(exo("replay", path, "--rerun", "-o", "json").out)
    assert document == {
        "kind": "Rerun",
        "schema": 1,
        "revision": None,
        "item": {
            "path": path,
            "format": "exo-record/1",
            "version": "1",
            "node_id": "a",
            "inputs": len(lines) - 1,
            "difference": None,
            "torn_tail": None,
        },
    }


def test_recording_replays_as_the_log_that_its_node_committed(exo, write_recording, lines):
    appended = [record for line in lines[1:] for record in json.loads(line)["effects"].get("append", ())]
    outcome = exo("replay", write_recording(*lines), "--events", "-o", "jsonl")
    types = [json.loads(line)["type"] for line in outcome.out.splitlines()]
    assert types == [record["event"]["type"] for record in appended] != []


def test_recording_of_an_older_protocol_is_not_rerun(exo, write_recording, lines):
    facts = json.loads(lines[0])["facts"] | {"protocol": 9}
    path = write_recording(replace_fields(lines[0], facts=facts), *lines[1:])
    outcome = exo("replay", path, "--rerun")
    assert (outcome.code, outcome.out) == (12, "")
    assert f"exo replay {path} --check" in outcome.err
    assert exo("replay", path, "--check").code == 0


def test_changed_planner_rule_reports_the_diverging_input(exo, write_recording, lines, monkeypatch):
    number = next(n for n, line in enumerate(lines[1:], 1) if b'"type":"CreateRunner"' in line)
    monkeypatch.setitem(planner.RULES, "create runner", lambda view: iter(()))
    outcome = exo("replay", write_recording(*lines), "--rerun")
    assert (outcome.code, outcome.err) == (10, "")
    first, *rest = outcome.out.splitlines()
    assert first.startswith(f"input {number} (line {number + 1}) at 2026-01-01T00:00:0")
    assert first.endswith("differs from the recording made by version 1: Appended")
    fields = {"upto": json.loads(lines[number])["input"]["upto"]}
    assert rest[0] == f"  upto: {fields['upto']}"
    assert rest[1] == "effects.act"
    assert rest[2].startswith('  recorded [{"instance_id": ')
    assert rest[3] == "  actual   nothing"
    json_outcome = exo("replay", write_recording(*lines), "--rerun", "-o", "json")
    assert json_outcome.code == 10
    difference = json.loads(json_outcome.out)["item"]["difference"]
    assert (difference["input"], difference["fields"]) == (number, fields)


def test_rerun_reports_at_most_twenty_changes(exo, write_recording, lines):
    effects = {"note": [{"type": "Note", "kind": str(number), "fields": {}} for number in range(30)], "act": []}
    path = write_recording(lines[0], replace_fields(lines[1], effects=effects | {"send": None}))
    outcome = exo("replay", path, "--rerun")
    assert outcome.code == 10
    difference = json.loads(exo("replay", path, "--rerun", "-o", "json").out)["item"]["difference"]
    assert len(difference["changes"]) <= 20


def test_rerun_escapes_control_characters(exo, write_recording, lines):
    hostile = "\x1b[31mred\u202e"
    effects = {"note": [{"type": "Note", "kind": hostile, "fields": {hostile: 1}}]}
    recorded_input = {"type": "AppendFailed", "error": hostile}
    outcome = exo(
        "replay",
        write_recording(*lines[:2], replace_fields(lines[2], input=recorded_input, effects=effects)),
        "--rerun",
    )
    assert outcome.code == 10
    assert "\x1b" not in outcome.out
    assert "\u202e" not in outcome.out


@pytest.mark.parametrize("cut", [1, 20, -1])
def test_torn_last_line_is_skipped_with_warning(exo, write_recording, lines, cut):
    outcome = exo("replay", write_recording(*lines[:5], lines[5][:cut]), "--rerun")
    assert (outcome.code, outcome.out) == (0, "4 inputs, no difference\n")
    assert outcome.err.startswith("warning: the recording ends in the middle of a line (line 6, ")


def test_rerun_reads_recording_from_stdin(exo, lines):
    assert exo("replay", "-", "--rerun", stdin=b"".join(lines)).out == f"{len(lines) - 1} inputs, no difference\n"


def test_rerun_rejects_invalid_recording(exo, write_recording, lines, tmp_path):
    for chunks, expected in (
        ((), "is empty: expected a recording"),
        ((b'{"kind":"exo-log","format":1}\n',), "line 1 is invalid: not a recording"),
        ((b"\x80\n",), "line 1 is invalid"),
        ((lines[0], b"nonsense\n", lines[1]), "line 2 is invalid"),
        ((lines[0], lines[1], b"\n", b"nonsense\n"), "line 4 is invalid"),
        ((replace_fields(lines[0], state={"nodes": 1}),), "line 1 is invalid: nodes"),
        ((lines[0][:50],), "line 1 is invalid"),
    ):
        outcome = exo("replay", write_recording(*chunks), "--rerun")
        assert (outcome.code, outcome.out) == (12, "")
        assert expected in outcome.err
        assert "hint: exo node start --record FILE" in outcome.err
    assert exo("replay", str(tmp_path / "nothing"), "--rerun").code == 3
    assert exo("replay", str(tmp_path), "--rerun").code == 12


def test_newer_recording_format_suggests_upgrade(exo, write_recording, lines):
    unknown_input = replace_fields(lines[1], input={"type": "Novelty"})
    for chunks in ((replace_fields(lines[0], format=3, novelty=1), *lines[1:]), (lines[0], unknown_input)):
        outcome = exo("replay", write_recording(*chunks), "--rerun")
        assert (outcome.code, outcome.out) == (12, "")
        assert "\n".join(format_hint(upgrade_command())) in outcome.err


def test_rerun_rejects_oversized_line(exo, write_recording, lines, monkeypatch):
    monkeypatch.setattr("exo_cli.engine.replay.debug_modes.MAX_RECORDING_LINE_BYTES", 50_000)
    outcome = exo("replay", write_recording(*lines[:2], b"[" * 60_000), "--rerun")
    assert (outcome.code, outcome.out) == (12, "")
    assert "longer than 50000 bytes" in outcome.err


@pytest.mark.parametrize("args", [("--check",), ("--at", "3"), ("--events",), ("--follow",), ("--bisect", "x")])
def test_rerun_rejects_other_modes(exo, write_recording, lines, args):
    outcome = exo("replay", write_recording(*lines), "--rerun", *args)
    assert (outcome.code, outcome.out) == (2, "")


def test_rerun_requires_exactly_one_recording(exo, write_recording, lines):
    path = write_recording(*lines)
    assert exo("replay", path, path, "--rerun").code == 2
    outcome = exo("replay", "--rerun")
    assert (outcome.code, outcome.out) == (2, "")
    assert "hint: exo replay FILE --rerun" in outcome.err


EDITS = st.tuples(st.integers(0, 1 << 16), st.integers(0, 40), st.binary(max_size=12))


@pytest.mark.long
@settings(max_examples=150, deadline=None, database=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.binary(max_size=200) | st.lists(EDITS, min_size=1, max_size=3))
def test_rerun_does_not_crash_on_fuzzed_bytes(lines, tmp_path, capsys, edits):
    text = b"".join(lines)
    if isinstance(edits, bytes):
        text = edits
    else:
        for offset, length, replacement in edits:
            text = text[: offset % len(text)] + replacement + text[offset % len(text) + length :]
    (tmp_path / "r").write_bytes(text)
    code = main(["replay", str(tmp_path / "r"), "--rerun"])
    captured = capsys.readouterr()
    assert code in {0, 10, 12}
    assert "Traceback" not in captured.err
    assert "\x1b" not in captured.out + captured.err


VALUES = st.none() | st.booleans() | st.integers() | st.text(max_size=5) | st.just([]) | st.just({}) | st.just({"a": 1})


@pytest.mark.long
@settings(max_examples=150, deadline=None, database=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.data())
def test_rerun_does_not_crash_on_fuzzed_json_values(lines, tmp_path, capsys, data):
    lines = [replace_fields(lines[0], version=data.draw(st.sampled_from(["1", "0.1.0"]))), *lines[1:]]
    number = data.draw(st.integers(0, len(lines) - 1))
    changed = inner = json.loads(lines[number])
    while True:
        name = data.draw(st.sampled_from(sorted(inner) if isinstance(inner, dict) else range(len(inner))))
        if not isinstance(inner[name], dict | list) or not inner[name] or data.draw(st.booleans()):
            inner[name] = data.draw(VALUES)
            break
        inner = inner[name]
    lines = [*lines[:number], json.dumps(changed).encode() + b"\n", *lines[number + 1 :]]
    (tmp_path / "r").write_bytes(b"".join(lines))
    code = main(["replay", str(tmp_path / "r"), "--rerun"])
    captured = capsys.readouterr()
    assert code in {0, 10, 12}
    assert "Traceback" not in captured.err
