"""A model is down exactly while it is wanted and no replica can answer. Records are 0.2 s apart."""

import json

import pytest

from bench.synthetic_logs import generate_events, write_segments
from exo_cli.engine.core import events
from exo_cli.engine.core.replay.incidents import downtime
from tests.commands.replay.test_incidents import CLUSTER, LOSS, SERVING, STOPPING, link, on_cable, place, ready, report
from tests.support.reconciling import make_declaration


def add(name, node_id):
    return place(name, (node_id,), name)


def up(name):
    return report(f"{name}-0", "Ready")


def fail(name, **fields):
    return report(f"{name}-0", "Failed", error_message="cannot load", **fields)


def delete(name, reason="requested"):
    return events.InstanceDeleted(instance_id=name, reason=reason)


PAIR = [*CLUSTER, add("i-1", "n-a"), add("i-2", "n-b"), up("i-1"), up("i-2")]
TERMINATING = events.InstanceTerminating(instance_id="i-1")


@pytest.fixture
def read(exo, tmp_path):
    return lambda steps: json.loads(exo("replay", str(write_segments(tmp_path / "log", steps)), "-o", "json").out)[
        "item"
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    ("start", "steps", "periods"),
    [
        (PAIR, [fail("i-1"), up("i-1")], []),
        (PAIR, [fail("i-1"), fail("i-2"), up("i-1"), up("i-2")], [(1, 2, "recovered")]),
        (PAIR, [fail("i-1"), delete("i-2"), delete("i-1")], [(1, 2, "ended")]),
        (PAIR, [delete("i-1", "idle"), delete("i-2", "evicted")], []),
        (PAIR, [delete("i-2"), TERMINATING, delete("i-1", "drained")], []),
        (PAIR, [delete("i-2"), TERMINATING, add("i-3", "n-c"), up("i-3")], [(2, 3, "recovered")]),
        (PAIR, [STOPPING], []),
        (SERVING, [STOPPING], [(0, None, "ongoing")]),
        (SERVING, [*LOSS, events.PlacementDeleted(placement_id="i-old")], [(0, 4, "ended")]),
        ([*CLUSTER, link(), place(), *on_cable(), *ready()], [link(is_broken=True), link()], [(0, 1, "recovered")]),
    ],
)
def test_downtime_follows_the_state(read, start, steps, periods):
    first_load, *later = read([*start, *steps])["downtime"]
    assert first_load["until_index"] < len(start)
    assert [each["is_first_load"] for each in (first_load, *later)] == [True] + [False] * len(later)
    expected = [(len(start) + since, until and len(start) + until, status) for since, until, status in periods]
    assert [(each["since_index"], each["until_index"], each["status"]) for each in later] == expected


def test_change_that_cannot_load_is_one_incident_of_a_serving_model(read):
    failures = [fail(name, is_permanent=True) for name in ("i-3", "i-4")]
    [incident] = read([*PAIR, add("i-3", "n-a"), add("i-4", "n-b"), *failures])["incidents"]
    assert incident["effect"] == "qwen3-4b kept serving, but each of 2 replicas is down and is no longer retried"


def test_incident_tells_the_models_downtime_from_the_replicas(read):
    first, second = read([*PAIR, fail("i-1"), fail("i-2"), up("i-2"), up("i-1")])["incidents"]
    assert first["effect"] == "qwen3-4b was down for 0.2 s, and its replica i-1 was down until it loaded"
    assert second["effect"] == "qwen3-4b was down until it loaded"


def test_deleted_replica_is_not_taken_for_its_model(read):
    [incident] = read([*CLUSTER, add("i-1", "n-a"), fail("i-1"), add("i-2", "n-b"), delete("i-1")])["incidents"]
    assert incident["effect"] == "qwen3-4b is down, and its replica i-1 was down until it was deleted"


def test_declared_model_without_room_is_down_and_why_says_so(exo, read, tmp_path):
    declaration = make_declaration("m", ["i-1"], obstacle="needs 1.0 GiB more memory")
    [period] = read([*CLUSTER, events.ModelsDeclared(declarations=(declaration,))])["downtime"]
    assert (period["model"], period["status"]) == ("m", "ongoing")
    cause, _next_step, since, *_ = exo("replay", str(tmp_path / "log"), "--why", "m").out.splitlines()
    assert cause.endswith("is blocked: 0 of 1 replica ready; needs 1.0 GiB more memory")
    assert since.startswith("m has been down since")


def test_many_loads_do_not_push_out_the_downtime_of_an_incident(read, monkeypatch):
    monkeypatch.setattr(downtime, "MAX_DOWNTIMES", 2)
    loads = [step for n in range(3, 13) for step in (add(f"i-{n}", "n-a"), up(f"i-{n}"), delete(f"i-{n}", "idle"))]
    item = read([*PAIR, delete("i-2"), fail("i-1"), up("i-1"), delete("i-1"), *loads])
    assert len(item["downtime"]) <= 4
    assert [incident["effect"] for incident in item["incidents"]] == ["qwen3-4b was down until it loaded"]


@pytest.mark.long
def test_why_fits_a_screen_and_verbose_has_the_rest(exo, tmp_path):
    log = str(write_segments(tmp_path / "log", generate_events(3000)))
    n_instances = len(json.loads(exo("replay", log, "--why", "tiny", "-o", "json").out)["item"]["causes"])
    brief = exo("replay", log, "--why", "tiny").out.splitlines()
    assert sum(1 + len(line) // 80 for line in brief) <= 24
    assert "tiny has had no downtime since it loaded" in "\n".join(brief)
    assert "--verbose" in brief[-1]
    full = exo("replay", log, "--why", "tiny", "--verbose").out.splitlines()
    assert sum(line.startswith("tiny on ") for line in full) == n_instances > 3
