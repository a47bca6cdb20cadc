"""Windows of upstream exo logs, and the events of its later source, as edits of the recordings."""

import json

import pytest

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.replay.fold import UpstreamFold
from exo_cli.engine.core.state import load
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.debug_modes import load_log_with_names
from exo_cli.engine.replay.export import export_log
from exo_cli.engine.replay.query import ReplayQuery
from tests.engine.replay.test_export import STRICT
from tests.engine.replay.test_remote_source import make_responses, serve_responses
from tests.engine.replay.test_upstream_faults import (
    BUSY,
    CHAT,
    CLEAN,
    DELETED,
    FIRST,
    INSTANCE,
    PLACED,
    READY,
    SECOND,
    TASK,
    TIMED_OUT,
    B,
    failure_event,
    replace_in_event,
    shutdown_events,
    status_event,
    task_status_event,
)
from tests.engine.replay.test_upstream_recordings import (
    EXPECTED,
    LLAMA,
    encode_frames,
    final_state_path,
    load_events,
    normalize_native_state,
    normalize_upstream_state,
    summarize_findings,
)

AT = "2026-11-03T11:00:00+00:00"
OTHER_INSTANCE = replace_in_event(replace_in_event(PLACED, INSTANCE, "instance-other"), "runner-", "runner-other-")
RESTARTED = [
    *BUSY,
    OTHER_INSTANCE,
    failure_event(FIRST),
    task_status_event("Cancelled"),
    {"InstanceDeleted": {"instance_id": "instance-other"}},
    *shutdown_events(SECOND),
    status_event(FIRST, "RunnerIdle"),
    status_event(SECOND, "RunnerIdle"),
    *CLEAN[27:41],
]
HEALTHY = {"clean": CLEAN, "serving": CLEAN[:73], "busy": BUSY, "restarted": RESTARTED}


def check(events):
    """Return the kind and ID of each finding."""
    fold = UpstreamFold(check=True)
    for event in events:
        [(kind, fields)] = event.items()
        fold.feed_upstream(kind, fields)
    return {(finding["kind"], finding["id"]) for finding in fold.result()["findings"]}


def save(tmp_path, events):
    path = tmp_path / "events.json"
    path.write_text(json.dumps(events))
    return str(path)


def with_indexes(events, start):
    return [{"idx": index, "event": event} for index, event in enumerate(events)][start:]


@pytest.mark.long
@pytest.mark.parametrize("events", HEALTHY.values(), ids=HEALTHY)
def test_every_suffix_of_a_healthy_log_passes(events):
    assert [start for start in range(len(events)) if check(events[start:])] == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "last_starts"),
    [
        ("stale-after-crash.bin", {"stale_runner": 72}),  # The failure.
        ("late-status.bin", {"stale_runner": 41}),  # The deletion. Without it, the log shows a restart.
        # The last records that name the runner's instance, create the task, and remove the node.
        ("node-lost.bin.zst", {"stale_runner": 20, "orphan_task": 65, "ghost_download": 96}),
    ],
)
def test_suffix_has_exactly_the_findings_whose_cause_is_in_view(name, last_starts):
    events = load_events(name)
    for start in range(len(events)):
        expected = {(kind, entity_id) for kind, entity_id, _ in EXPECTED[name] if start <= last_starts[kind]}
        assert check(events[start:]) == expected, start


@pytest.mark.parametrize("encode", [lambda events: json.dumps(events).encode(), encode_frames], ids=["json", "frames"])
def test_window_keeps_its_indexes_and_advises_no_restart(tmp_path, encode):
    path = tmp_path / "events"
    path.write_bytes(encode(with_indexes(load_events("stale-after-crash.bin"), 60)))
    result = replay(str(path), check=True)
    item = result["item"]
    assert (item["is_window"], item["first_index"], item["last_index"]) == (True, 60, 96)
    assert summarize_findings(result) == EXPECTED["stale-after-crash.bin"]
    assert "failed at record 72" in item["findings"][0]["why"]
    assert "restart" not in item["findings"][0]["remedy"]
    assert replay(str(path), at=-2)["revision"] == 95


def test_trace_in_a_window_does_not_call_an_instance_gone(tmp_path):
    history = replay(save(tmp_path, CLEAN[41:73]), query=ReplayQuery(explain=FIRST))["item"]["history"]
    assert history["final_state"] == "it has been RunnerReady since record 29"
    assert all(row["what"].endswith("its instance is not in view") for row in history["records"])


def test_window_is_recognized_without_indexes(tmp_path):
    assert not replay(save(tmp_path, CLEAN))["item"]["is_window"]
    assert replay(save(tmp_path, CLEAN[9:]))["item"]["is_window"]
    assert replay(save(tmp_path, [{"TestEvent": {}}] * 10_000))["item"]["is_window"]


@pytest.mark.parametrize(
    ("event", "finding"),
    [
        (status_event("runner-none", "RunnerIdle"), ("stale_runner", "runner-none", 41)),
        (replace_in_event(TASK, INSTANCE, "instance-none"), ("orphan_task", CHAT, 41)),
    ],
)
def test_unknown_entity_is_a_finding_only_in_a_log_that_is_known_to_be_whole(tmp_path, event, finding):
    result = replay(save(tmp_path, with_indexes([*READY, event], 0)), check=True)
    assert (result["item"]["is_window"], summarize_findings(result)) == (False, [finding])
    assert check([*READY, event]) == set()


def test_missing_index_is_a_gap_and_nothing_else(tmp_path):
    events = with_indexes(CLEAN, 0)
    del events[8]
    assert summarize_findings(replay(save(tmp_path, events), check=True)) == [("index_gap", "log", 9)]


@pytest.mark.parametrize("first", [None, 20])
def test_exported_or_loaded_window_passes(tmp_path, first):
    path, exported = save(tmp_path, CLEAN[30:73]), str(tmp_path / "out.log")
    export_log(path, exported, redact=False, first=first, skip_policy=STRICT)
    result = replay(exported, check=True)
    assert (result["item"]["is_window"], result["item"]["findings"]) == (True, [])
    log, _ = load_log_with_names(path)
    assert not log.check_invariants(log.placed).fails_check


def test_export_of_a_whole_log_keeps_an_earlier_stale_runner(tmp_path):
    exported = str(tmp_path / "out.log")
    export_log(
        save(tmp_path, load_events("stale-after-crash.bin")), exported, redact=False, first=80, skip_policy=STRICT
    )
    result = replay(exported, check=True)
    assert not result["item"]["is_window"]
    assert summarize_findings(result) == [("stale_runner", "runner-2217beaddbc496cb", 79)]


@pytest.mark.long
@pytest.mark.parametrize("name", EXPECTED)
def test_remote_window_takes_the_rest_from_the_state(name):
    events = load_events(name)
    upstream_state = normalize_upstream_state(json.loads(final_state_path(name).read_text()))
    responses = make_responses(name)
    with serve_responses(responses) as url:
        for start in [*range(1, len(events), 9), len(events)]:
            responses["/events"] = (200, json.dumps(events[start:]).encode())
            result = replay(url, check=True)
            item = result["item"]
            assert item["is_window"]
            assert normalize_native_state(item["state"]) == upstream_state, start
            assert {finding[:2] for finding in summarize_findings(result)} == {each[:2] for each in EXPECTED[name]}
            assert result["exit_code"] == (1 if EXPECTED[name] else 0)
            assert {"host-a", "host-b"} <= set(item["hosts"].values())


def test_remote_window_may_be_newer_than_the_state():
    events = load_events("node-lost.bin.zst")
    runner_id, instance_id = "runner-a5aa3c814f426dcb", "instance-b394fb36bb2d420f"
    newer = [{"InstanceDeleted": {"instance_id": instance_id}}, *shutdown_events(runner_id)]
    window = {"/events": (200, json.dumps(events[102:] + newer).encode())}
    with serve_responses(make_responses("node-lost.bin.zst") | window) as url:
        item = replay(url, check=True)["item"]
    assert (item["state"]["instances"], list(item["state"]["runners"])) == ({}, ["runner-795e8229451abd81"])
    assert len(item["findings"]) == len(EXPECTED["node-lost.bin.zst"])


def test_full_remote_window_is_one_even_if_the_state_had_fewer_events():
    events = [*CLEAN[41:], *[{"TestEvent": {}}] * (10_000 - len(CLEAN[41:]))]
    responses = make_responses("clean.bin", lastEventAppliedIdx=9990) | {"/events": (200, json.dumps(events).encode())}
    with serve_responses(responses) as url:
        result = replay(url, check=True)
    assert (result["item"]["is_window"], result["item"]["events"], result["exit_code"]) == (True, 10_000, 0)


def test_remote_window_with_invalid_state_is_rejected():
    responses = make_responses("clean.bin", runners=[1]) | {"/events": (200, json.dumps(CLEAN[9:]).encode())}
    with serve_responses(responses) as url, pytest.raises(BadDataError, match="/state did not return"):
        replay(url)


def deletion(reason):
    return {"InstanceDeleted": {"instance_id": INSTANCE, "reason": reason, "at": AT}}


def deployment_event(kind, **fields):
    return {f"Deployment{kind}": {"deployment_id": "d1", **fields}}


DEPLOYED = [
    *READY[:8],
    {"DeploymentCreated": {"deployment": {"deployment_id": "d1"}}},
    replace_in_event(PLACED, '"instance_id":', '"deployment_id": "d1", "instance_id":'),
    *READY[9:],
]


@pytest.mark.parametrize(
    ("events", "models"),
    [
        ([*DEPLOYED, TIMED_OUT, deletion("NodeLost")], [LLAMA]),
        ([*DEPLOYED, {"NodeLeft": {"node_id": B}}, deletion("NodeLeft")], [LLAMA]),
        ([*READY, deletion("NodeLost")], [LLAMA]),
        ([TIMED_OUT, deletion("NodeLost")], []),
        ([deletion("NodeLost")], []),
    ],
    ids=["lost", "left", "no timeout", "instance out of view", "all out of view"],
)
def test_deletion_for_a_lost_node_is_one_incident(tmp_path, events, models):
    [incident] = replay(save(tmp_path, events))["item"]["incidents"]
    assert incident["model_ids"] == models


def test_deletion_keeps_its_reason_and_time(tmp_path):
    rows = []
    path = save(tmp_path, [*DEPLOYED, deletion("UserStopped"), deployment_event("Removed", at=AT)])
    item = replay(path, strict=True, query=ReplayQuery(on_event=rows.append))["item"]
    assert (item["incidents"], item["state"]["endings"][INSTANCE]["reason"]) == ([], "requested")
    assert (rows[-2]["type"], rows[-2]["at"][:19]) == ("InstanceDeleted", AT[:19])


@pytest.mark.parametrize(
    ("events", "reason"),
    [
        ([deployment_event("Status", waiting={"kind": "DoesNotFit"}, note=None)], "insufficient_memory"),
        ([deployment_event("Status", waiting={"kind": "DeviceAway"}, note=None)], "insufficient_nodes"),
        ([deployment_event("PlacementFailed", error="too little memory")], "insufficient_memory"),
        ([deployment_event("Held", hold={"kind": "CrashLoop"}), deployment_event("Status", waiting=None)], "held"),
        ([deployment_event("Held", hold={"kind": "CrashLoop"}), deployment_event("Resumed", at=AT)], "rescheduling"),
        ([deployment_event("Removed", at=AT)], None),
        ([deployment_event("Deleted")], None),
    ],
)
def test_lost_deployment_waits_as_a_placement(tmp_path, events, reason):
    path = save(tmp_path, [*DEPLOYED, TIMED_OUT, deletion("NodeLost"), *events])
    pending = load(replay(path, strict=True)["item"]["state"]).pending_placements.get("d1")
    assert (pending and pending.reason) == reason


def test_placed_deployment_names_its_instance(tmp_path):
    path = save(tmp_path, [*READY, deployment_event("Placed", instance_id=INSTANCE), DELETED])
    assert replay(path, strict=True)["item"]["state"]["endings"][INSTANCE]["placement_id"] == "d1"
