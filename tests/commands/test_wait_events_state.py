"""Tests for `exo wait`, `exo events`, `exo state`, `exo delete --all` and `--watch`."""

import json
import shlex
import sys

import pytest

from exo_cli.engine.core.errors import BadStateError, WaitTimeoutError
from exo_cli.engine.core.events import NodeJoined
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.system.home.paths import find_paths
from tests.support.builders import make_node_facts, make_record
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_events

READY = {"target": "instance/i-abc", "instance_id": "i-abc", "status": "ready", "progress": "1/1 runners ready"}


def test_wait_prints_progress_and_final_status(exo, node):
    progress = {"type": "progress", "item": {**READY, "status": "loading", "progress": "loading layer 1/4"}}
    start_frame = {"type": "begun", "after": 7, "term": 1}
    requests = node(wait=reply_with_events(start_frame, progress, outcome={"item": READY, "items": [READY]})).requests
    outcome = exo("wait", "i-a", "node/desk", "i-a", "--for", "running", "--any", "--timeout", "2m")
    assert (outcome.code, outcome.err) == (0, "i-abc: loading layer 1/4\n")
    assert [line.split() for line in outcome.out.splitlines()] == [
        ["TARGET", "STATUS", "PROGRESS"],
        ["instance/i-abc", "ready", "1/1", "runners", "ready"],
    ]
    assert requests[0]["params"] == {
        "targets": ["i-a", "node/desk"],
        "for": "running",
        "any": True,
        "must_exist": False,
        "timeout_seconds": 120,
    }
    assert exo("wait", "i-a", "-o", "name").out == "instance/i-abc\n"
    assert json.loads(exo("wait", "i-a", "-o", "json").out)["items"] == [READY]


@pytest.mark.parametrize(("value", "seconds"), [("0", 0), ("1.5", 1.5), ("90s", 90), ("1h", 3600)])
def test_wait_parses_timeout_durations(exo, node, value, seconds):
    requests = node(wait=reply_with_events(outcome={"items": []})).requests
    assert exo("wait", "i-a", "--timeout", value).code == 0
    assert requests[0]["params"]["timeout_seconds"] == seconds


def test_all_timeout_options_use_time_metavar():
    from exo_cli.app import load_builtin_command
    from exo_cli.commands import COMMANDS

    def iter_options(command):
        yield from command.params
        for child in getattr(command, "commands", {}).values():
            yield from iter_options(child)

    timeout_options = [
        option
        for row in COMMANDS
        for option in iter_options(load_builtin_command(row.name))
        if option.name.endswith("timeout")
    ]
    assert {option.metavar for option in timeout_options} == {"TIME"}


@pytest.mark.parametrize("value", ["soon", "-1", "nan", ""])
def test_wait_rejects_invalid_timeout(exo, value):
    outcome = exo("wait", "i-a", f"--timeout={value}")
    assert (outcome.code, outcome.out) == (2, "")
    assert "is not a duration (e.g. 90s, 5m or 1h)" in outcome.err


@pytest.mark.parametrize(
    ("target", "condition", "expected"),
    [
        ("node/a", "stat=alive", "unknown field 'stat'; available fields: status, state"),
        ("i-a", ".stauts=ready", "unknown field 'stauts'"),
        ("runner/i-a-0", "tokens=1", "unknown field 'tokens'"),
    ],
)
def test_wait_rejects_unknown_field(exo, target, condition, expected):
    for outcome in (
        exo("wait", target, "--for", condition),
        exo("wait", target, "-o", f"value={condition.partition('=')[0]}"),
    ):
        assert (outcome.code, outcome.out) == (2, "")
        assert expected in outcome.err


@pytest.mark.parametrize(("reason", "code"), [(BadStateError("i failed: x"), 7), (WaitTimeoutError("not ready"), 6)])
def test_wait_fails_with_the_reason(exo, node, reason, code):
    node(wait=fail_with(reason))
    outcome = exo("wait", "i-a")
    assert (outcome.code, outcome.out, outcome.err) == (code, "", f"error: {reason.message}\n")


@pytest.mark.parametrize(
    ("args", "resource", "item"),
    [
        (["node", "list"], "nodes", {"node_id": "x", "state": "alive", "memory_available_bytes": 1}),
        (["runners"], "runners", {"runner_id": "x", "status": "RunnerReady"}),
        (["tasks"], "tasks", {"task_id": "x", "stage": "prefill", "age_seconds": 1}),
        (["tasks", "list"], "tasks", {"task_id": "x", "stage": "prefill", "age_seconds": 1}),
    ],
)
def test_every_list_command_supports_watch(exo, node, args, resource, item):
    later = {key: value + 1 if isinstance(value, int) else value for key, value in item.items()}
    events = [
        {"type": "changed", "revision": revision, "items": item} for revision, item in enumerate(([item], [later], []))
    ]
    requests = node(watch=reply_with_events(*events, outcome={})).requests
    outcome = exo(*args, "--watch", "-o", "jsonl")
    changes = [json.loads(line) for line in outcome.out.splitlines()]
    assert [(item["type"], item["revision"]) for item in changes] == [("ADDED", 0), ("SYNCED", 0), ("DELETED", 2)]
    assert (outcome.code, requests[0]["params"]) == (5, {"what": resource})
    assert "gone" in exo(*args, "--watch").out.splitlines()[-1]


# Events --------------------------------------------------------------------------------------------------------------

HOSTILE = "'; touch never; $(touch never) `touch never`"
RECORDS = [
    {"index": 0, "cursor": "0:1:c", "event": {"type": "NodeJoined", "node_id": HOSTILE}},
    {"index": 1, "cursor": "1:1:c", "event": {"type": "InstanceDeleted", "instance_id": "i"}},
]
EVENT_FRAMES = [
    {"type": "begun", "after": -1},
    *({"type": "record", "record": record, "cursor": record["cursor"]} for record in RECORDS),
    {"type": "skipped", "cursor": "2:1:c"},
]


def test_events_prints_json_lines_and_leaves_filters_to_the_node(exo, node):
    requests = node(events=reply_with_events(*EVENT_FRAMES, outcome={})).requests
    assert [json.loads(line) for line in exo("events").out.splitlines()] == RECORDS
    exo("events", "--type", "NodeJoined", "--after", "2026-01-01T12:00:00Z")
    exo("events", "--follow")
    exo("events", "--follow", "--after", "5")
    assert [request["params"] for request in requests] == [
        {"follow": False, "whole": True},
        {"follow": False, "whole": False, "after_time": "2026-01-01T12:00:00+00:00", "types": ["NodeJoined"]},
        {"follow": True, "whole": False},
        {"follow": True, "after": 5, "whole": False},
    ]
    outcome = exo("events", "--type", "NodeJoint")
    assert (outcome.code, outcome.err) == (
        2,
        "error: unknown event type 'NodeJoint'\nhint: exo events --type NodeJoined\n",
    )
    assert exo("events", "-o", "json").out == exo("events", "-o", "jsonl").out == exo("events").out


def test_events_exec_pipes_each_event_to_command(exo, node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node(events=reply_with_events(*EVENT_FRAMES, outcome={}))
    source = "import sys; open('kept', 'a').write(sys.stdin.read())"
    outcome = exo("events", "--exec", f"{shlex.quote(sys.executable)} -c {shlex.quote(source)}")
    assert (outcome.code, outcome.out, outcome.err) == (0, "", "")
    assert [json.loads(line) for line in (tmp_path / "kept").read_text().splitlines()] == RECORDS
    assert [path.name for path in tmp_path.iterdir() if path.name == "never"] == []
    outcome = exo("events", "--exec", "false")
    assert outcome.code == 1
    assert outcome.err.splitlines()[-2:] == ["error: false failed for 2 events", "hint: exo events --help"]


@pytest.mark.parametrize(("command", "code"), [("", 2), ("echo 'a", 2), ("no-such-program x", 3)])
def test_events_exec_rejects_invalid_command_before_connecting(exo, command, code):
    outcome = exo("events", "--exec", command)
    assert (outcome.code, outcome.out) == (code, "")
    assert outcome.err.startswith("error: --exec: ")


def test_events_exec_reports_script_without_shebang(exo, node, tmp_path):
    node(events=reply_with_events(*EVENT_FRAMES, outcome={}))
    (tmp_path / "hook").write_text("echo hi\n")
    (tmp_path / "hook").chmod(0o700)
    outcome = exo("events", "--exec", f"{tmp_path}/hook")
    assert (outcome.code, outcome.out) == (1, "")
    assert f"cannot run {tmp_path}/hook: Exec format error" in outcome.err


# State ---------------------------------------------------------------------------------------------------------------


def test_state_prints_value_at_path(exo, node):
    node(state=reply_with({"revision": 7, "item": {"master": "n-a", "nodes": {"n-a": {"facts": {"name": "desk"}}}}}))
    assert json.loads(exo("state").out)["master"] == "n-a"
    assert exo("state", "-o", "json").out == exo("-o", "json", "state").out == exo("state").out
    assert exo("state", ".nodes.n-a.facts").out == '{"name": "desk"}\n'
    assert exo("state", "nodes.n-b").code == 3


def test_state_at_replays_local_log(exo):
    assert exo("state", "--at", "0").code == 3
    header = SegmentHeader(
        version="1", cluster_id="c", node_id="a", base_index=-1, base_term=0, state_hash="0", state={}
    )
    log = DiskLog.open_or_create(find_paths().log, lambda: header)
    log.append(
        [
            make_record(NodeJoined(node_id=node_id, facts=make_node_facts(node_id), incarnation=1), index)
            for index, node_id in enumerate("ab")
        ]
    )
    log.close()
    assert list(json.loads(exo("state", "nodes", "--at", "0").out)) == ["a"]
    assert list(json.loads(exo("state", "nodes", "--at", "-1").out)) == ["a", "b"]
    assert exo("state", "--at", "9").code == 3
    assert exo("state", "--at", "0", "--endpoint", "127.0.0.1:1").code == 2


# Delete --------------------------------------------------------------------------------------------------------------


def test_delete_all_requires_confirmation(exo, node):
    items = [{"instance_id": "i-a", "model": "m"}, {"instance_id": "i-b", "model": "n"}]

    def delete_by_model(params):
        return {"item": next(item for item in items if item["model"] == params["instance_id"])}
        yield {}

    fake_node = node(
        instances=reply_with({"items": items}),
        delete=delete_by_model,
        wait=reply_with_events(outcome={"item": {}}),
    )
    outcome = exo("delete", "--all")
    assert (outcome.code, outcome.out) == (2, "")
    assert outcome.err.endswith("hint: exo delete --all --yes\n")
    assert exo("delete", "--all", "--yes").out == "deleted i-a\ndeleted i-b\n"
    fake_node.methods["instances"] = reply_with({"items": []})
    outcome = exo("delete", "--all")
    assert (outcome.code, outcome.out, outcome.err) == (0, "", "no instances\n")
    assert exo("delete", "--all", "i-a").code == 2
    assert exo("delete").code == 2
