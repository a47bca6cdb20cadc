"""Comparing the logs of three real nodes, and following a live log."""

import json
import signal

import pytest

from tests.e2e.cluster import wait_until


@pytest.mark.long
def test_unreported_failure_is_found_only_by_comparing_logs(new_home, script):
    homes = first, second, third = new_home(), new_home(), new_home()
    engine = script('repeat 3 token "w{n} "')
    first.start(engine=engine, name="first")
    second.start(engine=engine, name="second", peer=first)
    third.start(engine=engine, name="third", peer=first)
    wait_until(lambda: all(len(home.nodes()) == 3 for home in homes), "three connected nodes")
    first.exo("place", "wide", "--min-nodes", 3, "--strategy", "pipeline").ok()
    third_id = third.show()["node_id"]
    [runner_id] = [item["runner_id"] for item in third.runners() if item["node_id"] == third_id]
    # Kill the master first, so the third node cannot report its runner's crash before it is killed too.
    first.kill()
    [process] = third.runner_processes()
    process.kill()
    wait_until(lambda: b'"kind":"failed"' in _read_journal(third), "the journal of the third node")
    third.kill()
    second.stop()
    paths = [home.path for home in homes]
    for path in paths:
        report = second.exo("replay", path, "--check", "-o", "json").item
        assert all(item["id"] != runner_id for item in report["findings"]), report
    comparison = second.exo("replay", *paths, "--check", "-o", "json", HOME="/nonexistent")
    assert comparison.code == 1, comparison
    [unreported] = [item for item in comparison.item["findings"] if item["kind"] == "unreported"]
    assert unreported["id"] == runner_id
    assert f"node {third_id} observed at " in unreported["why"]
    assert "signal 9" in unreported["why"]
    assert comparison.item["first_difference"] is None
    trace = second.exo("replay", *paths, "--explain", runner_id).ok()
    assert "(journal only)" in trace.out
    assert f"finding: unreported, after record {unreported['since_index']}" in trace.out
    result = second.exo("replay", *paths)
    assert "logs match up to record" in result.out
    assert result.code == 0


def _read_journal(home):
    return b"".join(file.read_bytes() for file in (home.path / "state" / "journal").glob("*.jsonl"))


@pytest.mark.long
def test_replay_follow_streams_new_records(new_home, script):
    home = new_home()
    home.start(engine=script('token "a"'))
    tail = home.spawn("replay", "--follow", "-o", "jsonl", "--filter", "type=InstanceCreated")
    instance_id = home.place("tiny", script('token "b"'))
    tail.wait_for_output("}\n")
    rows = [json.loads(line) for line in tail.out.splitlines()]
    assert any(instance_id in row["what"] for row in rows)
    tail.process.send_signal(signal.SIGINT)
    tail.wait().failed(-signal.SIGINT)
