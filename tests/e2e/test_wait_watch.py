"""Waiting for what never comes, and watching a node that goes and comes back."""

import json

import pytest

from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.protocol.views import runner_items
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import load
from exo_cli.engine.log.reader import scan_log
from tests.e2e.cluster import wait_until
from tests.support.output_schemas import judged


@pytest.fixture(scope="module")
def home(new_home, script):
    """A node whose models answer."""
    home = new_home()
    home.start(engine=script('token "a"'))
    return home


@pytest.mark.long
def test_what_never_becomes_ready_is_told_at_once_with_the_reason(home, script):
    broken = f"scripted:{script('on load raise tensor 7 is missing')}"
    placed = home.exo("place", "broken", "--engine", broken, "--no-wait").ok().out.strip()
    waiting = home.begin("wait", f"instance/{placed}", "--for", "ready", "--timeout", "5m")
    home.exo("wait", placed, "--timeout", 0).failed(8, f"instance/{placed} is ")
    home.exo("wait", placed, "--timeout", 0.1).failed(6, "not ready after 0.1 s", f"instance/{placed} is ")
    waiting.wait(60).failed(7, f"instance {placed} failed: ", "tensor 7 is missing")
    assert home.exo("wait", placed).failed(7, "tensor 7 is missing").seconds < 5
    home.exo("delete", "--all", "--yes").ok()
    assert home.exo("wait", placed, "--for", "deleted", "--timeout", 0).ok().out.split()[-3:-1] == [
        f"instance/{placed}",
        "deleted",
    ]


def changes_in(path):
    """After each record that changed it: the status of the only runner, or that there is none."""
    seen, state, last = {}, None, []
    for line in (each.line for each in scan_log(path)):
        if isinstance(line, SegmentHeader):
            state = load(line.state)
        elif isinstance(line, Record):
            apply(state, line)
            if (items := runner_items(state)) != last:
                last = items
                seen[line.index] = items[0]["status"] if items else "gone"
    return seen


def test_a_watch_misses_nothing_and_doubles_nothing_while_its_node_restarts(home):
    watch = home.begin("runners", "--watch", "-o", "jsonl")
    watch.wait_says("SYNCED")
    begun = home.call("state")["revision"]
    placed = home.exo("place", "tiny").ok().out.strip()
    waiting = home.begin("wait", "--for", "deleted", placed)
    wait_until(lambda: "tiny: ready" in waiting.err, "somebody who waits")
    for restart in (home.kill, home.stop):
        restart()
        home.start()
        home.exo("wait", placed).ok()
    home.exo("delete", placed).ok()
    waiting.wait().ok()
    lines = wait_until(lambda: "DELETED" in watch.out and watch.out, "the end of it").splitlines()
    assert all(judged(line, "Delta") for line in lines)
    told = [each for each in map(json.loads, lines) if each["object"]]
    expected = {index: status for index, status in changes_in(home.paths.log).items() if index > begun}
    assert {each["revision"]: each["object"]["status"] for each in told[:-1]} | {
        told[-1]["revision"]: "gone"
    } == expected
    assert [each["revision"] for each in told] == sorted(expected)
    assert "trying to reach it again" in watch.err  # once, when the second restart was over before it had come back
    assert len(home.exo("events", "--type", "InstanceCreated").ok().out.splitlines()) >= 1
    assert placed in json.loads(home.exo("state", "instances", "--at", told[0]["revision"]).ok().out)
