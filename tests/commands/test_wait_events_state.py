"""wait, events and state, delete --all, and the lists that are watched: what is asked of a node, and what is shown."""

import json
import shlex
import sys

import pytest

from exo_cli.engine.core.errors import BadStateError, WaitTimeoutError
from exo_cli.engine.core.events import NodeJoined
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.system.paths import find_paths
from tests.support.builders import a_node, a_record
from tests.support.fake_rpc_server import error, result, script

READY = {"target": "instance/i-abc", "instance_id": "i-abc", "status": "ready", "progress": "1/1 runners ready"}


def test_wait_says_what_it_found(exo, node):
    progress = {"type": "progress", "item": {**READY, "status": "loading", "progress": "loading layer 1/4"}}
    begun = {"type": "begun", "after": 7, "term": 1}
    asked = node(wait=script(begun, progress, ends={"item": READY, "items": [READY]})).asked
    ended = exo("wait", "i-a", "node/desk", "i-a", "--for", "running", "--any", "--timeout", "2m")
    assert (ended.code, ended.err) == (0, "i-abc: loading, loading layer 1/4\n")
    assert [line.split() for line in ended.out.splitlines()] == [
        ["TARGET", "STATUS", "PROGRESS"],
        ["instance/i-abc", "ready", "1/1", "runners", "ready"],
    ]
    assert asked[0]["params"] == {
        "targets": ["i-a", "node/desk"],
        "for": "running",
        "any": True,
        "must_exist": False,
        "timeout_seconds": 120,
    }
    assert exo("wait", "i-a", "-o", "name").out == "instance/i-abc\n"
    assert json.loads(exo("wait", "i-a", "-o", "json").out)["items"] == [READY]


@pytest.mark.parametrize(("given", "seconds"), [("0", 0), ("1.5", 1.5), ("90s", 90), ("1h", 3600)])
def test_times_to_wait(exo, node, given, seconds):
    asked = node(wait=script(ends={"items": []})).asked
    assert exo("wait", "i-a", "--timeout", given).code == 0
    assert asked[0]["params"]["timeout_seconds"] == seconds


def test_every_time_out_is_written_alike():
    from exo_cli.app import load_builtin_command
    from exo_cli.commands import COMMANDS

    def options(command):
        yield from command.params
        for child in getattr(command, "commands", {}).values():
            yield from options(child)

    found = [
        each for row in COMMANDS for each in options(load_builtin_command(row.name)) if each.name.endswith("timeout")
    ]
    assert {each.metavar for each in found} == {"TIME"}


@pytest.mark.parametrize("given", ["soon", "-1", "nan", ""])
def test_what_is_no_time(exo, given):
    ended = exo("wait", "i-a", f"--timeout={given}")
    assert (ended.code, ended.out) == (2, "")
    assert "is no time like 90s, 5m or 1h" in ended.err


@pytest.mark.parametrize(
    ("target", "goal", "said"),
    [
        ("node/a", "stat=alive", "there is no field 'stat', but status, state"),
        ("i-a", ".stauts=ready", "there is no field 'stauts'"),
        ("runner/i-a-0", "tokens=1", "there is no field 'tokens'"),
    ],
)
def test_what_no_target_has_is_not_waited_for(exo, target, goal, said):
    for ended in (exo("wait", target, "--for", goal), exo("wait", target, "-o", f"value={goal.partition('=')[0]}")):
        assert (ended.code, ended.out) == (2, "")
        assert said in ended.err


@pytest.mark.parametrize(("reason", "code"), [(BadStateError("i failed: x"), 7), (WaitTimeoutError("not ready"), 6)])
def test_wait_fails_with_the_reason(exo, node, reason, code):
    node(wait=error(reason))
    ended = exo("wait", "i-a")
    assert (ended.code, ended.out, ended.err) == (code, "", f"error: {reason.message}\n")


@pytest.mark.parametrize(
    ("words", "what", "item"),
    [
        (["node", "list"], "nodes", {"node_id": "x", "state": "alive", "memory_available_bytes": 1}),
        (["runners"], "runners", {"runner_id": "x", "status": "RunnerReady"}),
        (["tasks"], "tasks", {"task_id": "x", "phase": "reading", "age_seconds": 1}),
        (["tasks", "list"], "tasks", {"task_id": "x", "phase": "reading", "age_seconds": 1}),
    ],
)
def test_every_list_can_be_watched(exo, node, words, what, item):
    later = {key: value + 1 if isinstance(value, int) else value for key, value in item.items()}
    events = [{"type": "changed", "revision": at, "items": each} for at, each in enumerate(([item], [later], []))]
    asked = node(watch=script(*events, ends={})).asked
    ended = exo(*words, "--watch", "-o", "jsonl")
    told = [json.loads(line) for line in ended.out.splitlines()]
    assert [(each["type"], each["revision"]) for each in told] == [("ADDED", 0), ("SYNCED", 0), ("DELETED", 2)]
    assert (ended.code, asked[0]["params"]) == (5, {"what": what})
    assert "gone" in exo(*words, "--watch").out.splitlines()[-1]


# Events --------------------------------------------------------------------------------------------------------------

HOSTILE = "'; touch never; $(touch never) `touch never`"
RECORDS = [
    {"index": 0, "event": {"type": "NodeJoined", "node_id": HOSTILE}},
    {"index": 1, "event": {"type": "InstanceDeleted", "instance_id": "i"}},
]
TOLD = [{"type": "begun", "after": -1}, *({"type": "record", "record": each} for each in RECORDS)]


def test_events_are_lines(exo, node):
    asked = node(events=script(*TOLD, ends={})).asked
    assert [json.loads(line) for line in exo("events").out.splitlines()] == RECORDS
    assert [json.loads(line) for line in exo("events", "--type", "NodeJoined").out.splitlines()] == RECORDS[:1]
    exo("events", "--follow")
    exo("events", "--follow", "--after", "5")
    assert [each["params"] for each in asked] == [
        {"follow": False, "whole": True},
        {"follow": False, "whole": True},
        {"follow": True},
        {"follow": True, "after": 5},
    ]
    ended = exo("events", "--type", "NodeJoint")
    assert (ended.code, ended.err) == (
        2,
        "error: no event is of type 'NodeJoint'\nhint: exo events --type NodeJoined\n",
    )
    assert exo("events", "-o", "json").out == exo("events", "-o", "jsonl").out == exo("events").out


def test_a_command_gets_each_event_on_its_stdin(exo, node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node(events=script(*TOLD, ends={}))
    keep = "import sys; open('kept', 'a').write(sys.stdin.read())"
    ended = exo("events", "--exec", f"{shlex.quote(sys.executable)} -c {shlex.quote(keep)}")
    assert (ended.code, ended.out, ended.err) == (0, "", "")
    assert [json.loads(line) for line in (tmp_path / "kept").read_text().splitlines()] == RECORDS
    assert [each.name for each in tmp_path.iterdir() if each.name == "never"] == []
    ended = exo("events", "--exec", "false")
    assert ended.code == 1
    assert ended.err.splitlines()[-2:] == ["error: false failed for 2 events", "hint: exo events --help"]


@pytest.mark.parametrize(("command", "code"), [("", 2), ("echo 'a", 2), ("no-such-program x", 3)])
def test_what_cannot_be_run_is_said_at_once(exo, command, code):
    ended = exo("events", "--exec", command)
    assert (ended.code, ended.out) == (code, "")
    assert ended.err.startswith("error: --exec: ")


def test_a_script_that_does_not_say_what_runs_it(exo, node, tmp_path):
    node(events=script(*TOLD, ends={}))
    (tmp_path / "tell-me").write_text("echo hi\n")
    (tmp_path / "tell-me").chmod(0o700)
    ended = exo("events", "--exec", f"{tmp_path}/tell-me")
    assert (ended.code, ended.out) == (1, "")
    assert "cannot be run: Exec format error" in ended.err


# State ---------------------------------------------------------------------------------------------------------------


def test_a_part_of_the_state(exo, node):
    node(state=result({"revision": 7, "item": {"master": "n-a", "nodes": {"n-a": {"facts": {"name": "desk"}}}}}))
    assert json.loads(exo("state").out)["master"] == "n-a"
    assert exo("state", "-o", "json").out == exo("-o", "json", "state").out == exo("state").out
    assert exo("state", ".nodes.n-a.facts").out == '{"name": "desk"}\n'
    assert exo("state", "nodes.n-b").code == 3


def test_the_state_as_it_was(exo):
    assert exo("state", "--at", "0").code == 3
    header = SegmentHeader(
        version="1", cluster_id="c", node_id="a", base_index=-1, base_term=0, state_hash="0", state={}
    )
    log = DiskLog.open_or_create(find_paths().log, lambda: header)
    log.append(
        [a_record(NodeJoined(node_id=each, facts=a_node(each), incarnation=1), at) for at, each in enumerate("ab")]
    )
    log.close()
    assert list(json.loads(exo("state", "nodes", "--at", "0").out)) == ["a"]
    assert list(json.loads(exo("state", "nodes", "--at", "-1").out)) == ["a", "b"]
    assert exo("state", "--at", "9").code == 3
    assert exo("state", "--at", "0", "--endpoint", "127.0.0.1:1").code == 2


# Delete --------------------------------------------------------------------------------------------------------------


def test_all_are_deleted_when_that_is_said_twice(exo, node):
    items = [{"instance_id": "i-a", "model": "m"}, {"instance_id": "i-b", "model": "n"}]
    fake = node(
        instances=result({"items": items}),
        delete=_gone,
        wait=script(ends={"item": {}}),
    )
    ended = exo("delete", "--all")
    assert (ended.code, ended.out) == (2, "")
    assert ended.err.endswith("hint: exo delete --all --yes\n")
    assert exo("delete", "--all", "--yes").out == "deleted i-a\ndeleted i-b\n"
    fake.methods["instances"] = result({"items": []})
    ended = exo("delete", "--all")
    assert (ended.code, ended.out, ended.err) == (0, "", "no instances\n")
    assert exo("delete", "--all", "i-a").code == 2
    assert exo("delete").code == 2


def _gone(params):
    return {"item": {"instance_id": params["instance_id"], "status": "deleting"}}
    yield {}
