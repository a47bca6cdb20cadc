"""Tests for `exo node` and `exo runners`: output formats, watch and logs."""

import json

import pytest

from exo_cli.engine.core.errors import NotFoundError
from exo_cli.ui import views
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_events

HOSTILE = "ev\x1b[31mil\u202e\n[red]$(touch /tmp/never)`x`"
NODE = {
    "node_id": "n-aaaaaaaaaaaa",
    "name": HOSTILE,
    "master": True,
    "voter": True,
    "state": "alive",
    "addresses": ["127.0.0.1:7101"],
    "memory_bytes": 8 << 30,
    "memory_available_bytes": 4 << 30,
    "backends": ["mlx_cpu"],
    "version": "0.1.0",
}
RUNNER = {
    "runner_id": "i-abc-0",
    "instance_id": "i-abc",
    "node_id": "n-aaaaaaaaaaaa",
    "model": "smollm2",
    "engine": "mlx",
    "strategy": "pipeline",
    "rank": 0,
    "world_size": 1,
    "layers": [0, 30],
    "status": "RunnerReady",
    "since": "2026-01-01T00:00:00Z",
    "error": None,
    "log_path": "/x",
}


def test_runner_table_has_expected_columns(exo, node):
    node(runners=reply_with({"revision": 7, "items": [RUNNER]}))
    header, row = exo("runners").out.splitlines()
    assert header.split() == ["RUNNER", "STATUS", "MODEL", "NODE", "RANK", "LAYERS", "ENGINE", "DEVICES", "ERROR"]
    assert row.split() == ["i-abc-0", "RunnerReady", "smollm2", "n-aaaaaaaaaaaa", "0/1", "0-30", "mlx", "-", "-"]
    assert [line.split() for line in exo("runners", "--no-headers").out.splitlines()] == [row.split()]
    assert "2026-01-01T00:00:00Z" in exo("runners", "-o", "wide").out


def test_runners_supports_json_jsonl_and_name_output(exo, node):
    node(runners=reply_with({"revision": 7, "items": [RUNNER, RUNNER]}))
    document = json.loads(exo("runners", "-o", "json").out)
    assert document == {"kind": "RunnerList", "schema": 1, "revision": 7, "items": [RUNNER, RUNNER]}
    assert [json.loads(line) for line in exo("runners", "-o", "jsonl").out.splitlines()] == [RUNNER, RUNNER]
    assert exo("runners", "-o", "name").out == "runner/i-abc-0\n" * 2


@pytest.mark.parametrize(
    ("output_format", "out"),
    [
        ("json", '{"kind": "NodeList", "schema": 1, "revision": 7, "items": []}\n'),
        ("jsonl", ""),
        ("name", ""),
        ("plain", "NODE  NAME  STATE  MASTER  FREE  DEVICES  BACKENDS\n"),
    ],
)
def test_empty_node_list_succeeds_in_every_format(exo, node, output_format, out):
    node(nodes=reply_with({"revision": 7, "items": []}))
    outcome = exo("node", "list", "-o", output_format)
    assert (outcome.code, outcome.out, outcome.err) == (0, out, "")


@pytest.mark.parametrize("output_format", ["table", "plain", "wide", "json", "jsonl", "name"])
@pytest.mark.parametrize("args", [["node", "list"], ["node", "show"]])
def test_control_characters_are_escaped_in_every_format(exo, node, output_format, args):
    hostile = {**NODE, "node_id": "n-\x1b[2J", "a\x1bkey": HOSTILE}
    node(nodes=reply_with({"revision": 7, "items": [hostile]}), node=reply_with({"revision": 7, "item": hostile}))
    outcome = exo(*args, "-o", output_format)
    assert outcome.code == 0
    assert outcome.out.replace("\n", "").isprintable()
    if output_format == "json":
        document = json.loads(outcome.out)
        assert (document.get("item") or document["items"][0])["name"] == HOSTILE


def test_node_show_prints_one_row_per_field(exo, node):
    requests = node(node=reply_with({"revision": 7, "item": NODE})).requests
    lines = exo("node", "show", "node/n-aa").out.splitlines()
    assert lines[0].split() == ["node_id", "n-aaaaaaaaaaaa"]
    assert "memory_bytes            8.0 GiB" in lines
    assert requests[0]["params"] == {"node_id": "n-aa"}
    assert json.loads(exo("node", "show", "-o", "json").out)["kind"] == "Node"
    assert requests[1]["params"] == {"node_id": None}


def test_watch_prints_changes_and_exits_5_when_stream_ends(exo, node):
    failed = {**RUNNER, "status": "RunnerFailed"}
    node(
        watch=reply_with_events(
            {"type": "changed", "revision": 1, "items": [RUNNER]},
            {"type": "changed", "revision": 2, "items": [RUNNER]},
            {"type": "changed", "revision": 3, "items": [failed]},
            {"type": "changed", "revision": 4, "items": []},
            outcome={},
        )
    )
    outcome = exo("runners", "-w", "-o", "jsonl")
    lines = [json.loads(line) for line in outcome.out.splitlines()]
    assert [(line["type"], line["revision"]) for line in lines] == [
        ("ADDED", 1),
        ("SYNCED", 1),
        ("MODIFIED", 3),
        ("DELETED", 4),
    ]
    assert outcome.code == 5
    selected = exo("runners", "-w", "-o", "jsonl", "--fields", "status").out.splitlines()
    assert [json.loads(line)["object"] for line in selected][:3] == [
        {"status": "RunnerReady"},
        None,
        {"status": "RunnerFailed"},
    ]
    plain = exo("runners", "-w").out.splitlines()
    assert [line.split()[1] for line in plain] == ["STATUS", "RunnerReady", "RunnerFailed", "gone"]


def test_runner_logs_prints_requested_lines(exo, node):
    requests = node(
        runner_logs=reply_with_events({"type": "line", "text": "one"}, {"type": "line", "text": "two"}, outcome={})
    ).requests
    assert exo("runners", "logs", "runner/i-abc-0", "-n", "2").out == "one\ntwo\n"
    assert requests[0]["params"] == {"runner_id": "i-abc-0", "lines": 2, "follow": False}


@pytest.mark.parametrize(
    ("target", "name"),
    [("i-abc-0", "i-abc-0"), ("runner/i-abc-0", "i-abc-0"), ("instance/i-abc", "i-abc"), ("org/name", "org/name")],
)
def test_restart_accepts_runner_instance_or_model(exo, node, target, name):
    requests = node(
        restart=reply_with({"revision": 9, "item": {"instance_id": "i-abc", "status": "loading"}}),
        wait=reply_with_events(outcome={"item": {"instance_id": "i-abc", "status": "ready"}}),
    ).requests
    outcome = exo("runners", "restart", target, "-o", "json")
    assert json.loads(outcome.out)["item"]["status"] == "ready"
    assert requests[0]["params"]["runner_id"] == name


def test_forget_prints_runner_name(exo, node):
    node(forget=reply_with({"revision": 9, "item": RUNNER}))
    assert exo("runners", "forget", "i-abc-0", "-o", "name").out == "runner/i-abc-0\n"


def test_unknown_runner_exits_3(exo, node):
    node(runner_logs=fail_with(NotFoundError("no runner x", "exo runners")))
    assert exo("runners", "logs", "x").code == 3


def test_node_logs_reads_local_log_file(exo, home):
    assert exo("node", "logs").code == 3
    (home / "state").mkdir(parents=True)
    (home / "state" / "node.log").write_text("".join(f"line {number}\n" for number in range(100)))
    assert exo("node", "logs", "-n", "2").out == "line 98\nline 99\n"
    assert exo("node", "logs", "-n", "0").out == ""


def test_node_logs_parses_lines_into_json(exo, home):
    (home / "state").mkdir(parents=True)
    log_text = "2026-01-02T03:04:05Z WARNING exo_cli.engine.node.event_loop: peer x: no: y\nTraceback:\n"
    (home / "state" / "node.log").write_text(log_text)
    first = {
        "at": "2026-01-02T03:04:05Z",
        "level": "WARNING",
        "source": "exo_cli.engine.node.event_loop",
        "text": "peer x: no: y",
    }
    expected = [first, {"at": None, "level": None, "source": None, "text": "Traceback:"}]
    assert [json.loads(line) for line in exo("node", "logs", "-o", "jsonl").out.splitlines()] == expected
    assert json.loads(exo("node", "logs", "-o", "json").out)["items"] == expected


def test_node_logs_fetches_remote_log_over_rpc(exo, node):
    requests = node(node_logs=reply_with_events({"type": "line", "text": "hello"}, outcome={})).requests
    assert exo("node", "logs", "node/desk", "-n", "3").out == "hello\n"
    assert requests[0]["params"] == {"node_id": "desk", "lines": 3, "follow": False}


@pytest.mark.parametrize(
    ("value", "expected"),
    [(None, "-"), (512, "512 B"), (4 << 30, "4.0 GiB"), (1536 << 10, "1.5 MiB"), (5 << 40, "5.0 TiB"), ("x", "-")],
)
def test_format_bytes_uses_binary_units(value, expected):
    assert views.format_bytes(value) == expected
