"""`exo wait` on failing instances, and `--watch` across node restarts."""

import json

import pytest

from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.instance_json import runner_items
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import load
from exo_cli.engine.log.reader import scan_log
from tests.e2e.cluster import wait_until
from tests.support.output_schemas import validate_output

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def home(new_home, script):
    """A node with a working scripted engine."""
    home = new_home()
    home.start(engine=script('token "a"'))
    return home


def test_wait_fails_fast_with_reason_when_instance_fails(home, script):
    broken = f"scripted:{script('on load raise tensor 7 is missing')}"
    instance_id = home.exo("place", "broken", "--engine", broken, "--no-wait").ok().out.strip()
    waiter = home.spawn("wait", f"instance/{instance_id}", "--for", "ready", "--timeout", "5m")
    home.exo("wait", instance_id, "--timeout", 0).failed(8, f"instance/{instance_id} is ")
    home.exo("wait", instance_id, "--timeout", 0.1).failed(6, "not ready after 0.1 s", f"instance/{instance_id} is ")
    waiter.wait().failed(7, f"instance {instance_id} failed: ", "tensor 7 is missing")
    home.exo("wait", instance_id).failed(7, "tensor 7 is missing")
    home.exo("delete", "--all", "--yes").ok()
    assert home.exo("wait", instance_id, "--for", "deleted", "--timeout", 0).ok().out.split()[-3:-1] == [
        f"instance/{instance_id}",
        "deleted",
    ]


def read_status_changes(path):
    """Map the index of each record that changes the sole runner to its new status, or "gone" once removed."""
    changes, state, last = {}, None, []
    for line in (entry.line for entry in scan_log(path)):
        if isinstance(line, SegmentHeader):
            state = load(line.state)
        elif isinstance(line, Record):
            apply(state, line)
            if (items := runner_items(state)) != last:
                last = items
                changes[line.index] = items[0]["status"] if items else "gone"
    return changes


def test_watch_delivers_each_change_exactly_once_across_restarts(home):
    watch = home.spawn("runners", "--watch", "-o", "jsonl")
    watch.wait_for_output("SYNCED")
    start_revision = home.call("state")["revision"]
    instance_id = home.exo("place", "tiny").ok().out.strip()
    waiter = home.spawn("wait", "--for", "deleted", instance_id)
    wait_until(lambda: "tiny: ready" in waiter.err, "exo wait to connect")
    for restart in (home.kill, home.stop):
        restart()
        home.start()
        home.exo("wait", instance_id).ok()
    home.exo("delete", instance_id).ok()
    waiter.wait().ok()
    lines = wait_until(lambda: "DELETED" in watch.out and watch.out, "the DELETED event").splitlines()
    assert all(validate_output(line, "Delta") for line in lines)
    deltas = [delta for delta in map(json.loads, lines) if delta["object"]]
    expected = {
        index: status for index, status in read_status_changes(home.paths.log).items() if index > start_revision
    }
    assert {delta["revision"]: delta["object"]["status"] for delta in deltas[:-1]} | {
        deltas[-1]["revision"]: "gone"
    } == expected
    assert [delta["revision"] for delta in deltas] == sorted(expected)
    assert "; reconnecting" in watch.err  # may appear only once if both restarts finish before the watch reconnects
    assert len(home.exo("events", "--type", "InstanceCreated").ok().out.splitlines()) >= 1
    assert instance_id in json.loads(home.exo("state", "instances", "--at", deltas[0]["revision"]).ok().out)
