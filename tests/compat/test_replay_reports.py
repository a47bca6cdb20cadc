"""The logs of every release give the records, incidents, findings and instances that 0.8.0 to 0.10.0 read from them.

Nothing here depends on a released state hash or on the wording of a message.
"""

from collections import Counter

import pytest

from exo_cli.engine.core.desired_state import find_replica, iter_replicas
from exo_cli.engine.core.protocol.upgrade import complete_state
from exo_cli.engine.core.state import load
from tests.compat.fixtures import (
    FORMAT_10_FIELD,
    FORMAT_11_FIELD,
    V0_8,
    V0_9,
    V0_10,
    assert_keeps_values,
    read_fixture,
    read_fixture_bytes,
    run_exo_json,
)

REPLAYS = {
    log: replay for release in (V0_8, V0_9, V0_10) for log, replay in read_fixture("replays.json.zst", release).items()
}
PROSE_KEYS = {"cause", "consequences", "effect", "pattern", "why", "next", "look", "remedy", "advice"}


def list_moments(release):
    return [
        pytest.param(release / log, moment, id=f"{release.name}-{log}-{name}")
        for log, moments in read_fixture("moments.json.zst", release).items()
        for name, moment in moments.items()
    ]


def replay_moment(log, moment):
    """Return a moment's state as the end of one segment, and as the snapshot in the header of the next."""
    index = moment["index"]
    [segment] = log.rglob(f"{index + 1:020}.log*")
    return [run_exo_json("replay", each, "--at", str(index))["item"]["state"] for each in (log, segment)]


def assert_same_entries(actual, released):
    """Compare two lists of incidents, findings or downtimes, allowing new keys and other wording."""
    expected = [{key: value for key, value in entry.items() if key not in PROSE_KEYS} for entry in released]
    assert len(actual) == len(expected), actual
    assert [{key: entry.get(key) for key in keys} for entry, keys in zip(actual, expected, strict=True)] == expected


def describe_instances(state):
    return {
        instance_id: (
            instance["model_card"]["model_id"],
            instance["engine"],
            instance["context_tokens"],
            [(shard["node_id"], shard["start_layer"], shard["end_layer"]) for shard in instance["shards"]],
        )
        for instance_id, instance in state["instances"].items()
    }


def describe_replicas(state):
    """Return what a node would run, if it continued from the state of a format 9 log."""
    state = load(state)
    complete_state(state, 9)
    return Counter(
        (
            view.spec.model_id,
            view.replica.status,
            view.replica.is_obsolete,
            view.is_declared,
            view.spec.nodes,
            view.spec.context_tokens,
            view.spec.keep_alive_seconds,
            bool(view.spec.pin),
        )
        for view in iter_replicas(state)
    )


def assert_keeps_placements(state, released):
    """Assert that each running, pending or saved placement has a replica, with its status and constraints."""
    state = load(state)
    pending = [each["instance"] for each in released.get("pending_placements", {}).values()]
    placed = [*released["instances"].values(), *pending]
    placed_models = {each["model_card"]["model_id"] for each in placed}
    saved = [each for key, each in released.get("saved_placements", {}).items() if key not in placed_models]
    for instance in (each for each in placed + saved if each.get("placement")):
        placement = instance["placement"]
        view = find_replica(state, placement["placement_id"])
        assert view.replica.status == ("placed" if instance in placed else "unloaded")
        assert (view.replica.pending is not None) == (instance in pending)
        assert set(view.spec.nodes) <= set(placement.get("nodes", ()))  # A drain used to add its target.
        assert bool(view.spec.nodes) == bool(placement.get("nodes"))
        assert view.spec.layers == (placement.get("layers") and tuple(placement["layers"]))
        assert view.spec.reschedule == placement.get("reschedule", True)


@pytest.mark.long
@pytest.mark.parametrize("log", REPLAYS)
@pytest.mark.sweep(14)
def test_log_keeps_its_records_incidents_and_findings(log):
    released, check = REPLAYS[log]["replay"], REPLAYS[log]["check"]
    item = run_exo_json("replay", V0_8.parent / log, "--check", "--strict", exit_code=check["exit_code"])["item"]
    for key in ("events", "first_index", "last_index", "hosts"):
        assert item[key] == released[key]
    assert_same_entries(item["incidents"], released["incidents"])
    assert_same_entries(item["downtime"], released["downtime"])
    assert_same_entries(item["findings"], check["findings"])
    assert describe_instances(item["state"]) == describe_instances(released["state"])
    if log.startswith(V0_10.name):
        assert_keeps_values(item["state"], released["state"], dropped=FORMAT_11_FIELD)
    elif log.startswith(V0_9.name):
        assert_keeps_values(item["state"], released["state"], dropped=FORMAT_10_FIELD)
    else:
        assert_keeps_values(item["state"], released["state"])
        assert_keeps_placements(item["state"], released["state"])


@pytest.mark.parametrize(("log", "moment"), list_moments(V0_8))
def test_records_and_snapshot_give_the_released_instances(log, moment):
    folded, snapshot = replay_moment(log, moment)
    assert describe_replicas(folded) == describe_replicas(snapshot)
    assert_keeps_values(folded, moment["state"])
    assert describe_instances(snapshot) == describe_instances(moment["state"])
    assert_keeps_values(snapshot, moment["state"])
    assert_keeps_placements(snapshot, moment["state"])


@pytest.mark.parametrize(("log", "moment"), list_moments(V0_9) + list_moments(V0_10))
def test_records_and_snapshot_give_the_whole_released_state(log, moment):
    folded, snapshot = replay_moment(log, moment)
    assert load(folded).hash() == load(snapshot).hash()
    assert_keeps_values(folded, moment["state"], dropped=FORMAT_10_FIELD)


@pytest.mark.parametrize("release", [V0_8, V0_9, V0_10], ids=lambda path: path.name)
def test_bug_report_keeps_its_incidents(tmp_path, release):
    file = tmp_path / "report.json"
    file.write_bytes(read_fixture_bytes("report.json.zst", release))
    item = run_exo_json("replay", file, "--strict")["item"]
    released = read_fixture("report-replay.json.zst", release)
    assert item["events"] == released["events"]
    assert_same_entries(item["incidents"], released["incidents"])
    assert describe_instances(item["state"]) == describe_instances(released["state"])
