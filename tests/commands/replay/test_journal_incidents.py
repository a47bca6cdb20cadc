"""Incidents that no master could log: a lost quorum, a client without a master, and a dropped placement."""

import os
from contextlib import closing
from datetime import UTC, datetime

import pytest

from bench.synthetic_logs import write_segments
from exo_cli.engine.core import events
from exo_cli.engine.core.consensus.effects import Effects
from exo_cli.engine.core.consensus.handlers import _journal_discarded_state
from exo_cli.engine.core.events import MajorityRequired, TermStarted, VotersChanged
from exo_cli.engine.log.journal import LINK_CONDITIONS_ENTRY, MISSING_VOTERS_ENTRY, Journal
from exo_cli.engine.system.home.paths import find_paths
from tests.commands.replay.test_incident_causes import fold_steps, lost, raised, stopping
from tests.commands.replay.test_incidents import CLUSTER, HOSTS, LOSS, SERVING, assert_runs, join, read_incidents

STRICT = [
    CLUSTER[0],
    events.MajorityRequired(),
    *(join(node_id).model_copy(update={"roster": {node_id: tag}}) for tag, node_id in enumerate(HOSTS)),
    events.VotersChanged(voters=tuple(HOSTS)),
    *SERVING[len(CLUSTER) :],
]


@pytest.fixture
def paths(exo, tmp_path, monkeypatch):
    monkeypatch.setenv("EXO_HOME", str(tmp_path / "node"))
    return find_paths(os.environ)


def write_journal(paths, kind, year=2027, **fields):
    with closing(Journal(paths.journal, clock=lambda: datetime(year, 1, 1, tzinfo=UTC))) as journal:
        journal.record(kind, **fields)


@pytest.mark.long
@pytest.mark.parametrize(
    ("steps", "voters", "advice"),
    [
        ([], "laptop.local, mini", "start or reconnect laptop.local, mini;"),
        (LOSS, "laptop.local, mini", "start or reconnect laptop.local, mini;"),
        ([stopping("n-b"), stopping("n-c")], "laptop.local, mini", "start or reconnect laptop.local, mini;"),
        ([lost("n-c"), *LOSS[:-1], lost("n-b", "left")], "mini, 1 that left the cluster", "start or reconnect mini;"),
        ([lost("n-c", "left"), *LOSS[:-1], lost("n-b", "left")], "2 that left the cluster", "too few voters remain"),
    ],
)
def test_lost_quorum_has_the_only_remedy(exo, paths, steps, voters, advice):
    write_segments(paths.log, [*STRICT, *steps])
    write_journal(paths, MISSING_VOTERS_ENTRY, voters=["n-b", "n-c"])
    ongoing = [item for item in read_incidents(exo, str(paths.log)) if item["status"] == "ongoing"]
    [incident] = [item for item in ongoing if item["kind"] == "no_quorum"]
    assert f"(unreachable voters: {voters})" in incident["cause"]
    assert advice in incident["advice"]
    assert {item["advice"] for item in ongoing} == {incident["advice"]}
    assert_runs(exo, incident["next"])


def test_why_names_a_node_that_was_stopped(exo, paths):
    write_segments(paths.log, [*SERVING, *map(stopping, HOSTS)])
    assert "is not ready: node studio was stopped" in exo("replay", "--why", "studio").out


@pytest.mark.parametrize("steps", [SERVING, [*CLUSTER, stopping("n-a")]])
def test_client_with_a_slow_clock_lacks_a_master_until_it_hears_one(exo, paths, steps):
    write_segments(paths.log, steps)
    write_journal(paths, MISSING_VOTERS_ENTRY, year=2020, voters=["n-a"], index=len(steps) - 1)
    [incident] = [item for item in read_incidents(exo, str(paths.log)) if item["status"] == "ongoing"]
    assert incident["kind"] == "no_master"
    assert "studio" in incident["cause"]
    assert "--no-client" in incident["advice"]
    assert "rotate" not in incident["advice"]
    write_journal(paths, MISSING_VOTERS_ENTRY, voters=[])
    assert all(item["status"] != "ongoing" for item in read_incidents(exo, str(paths.log)))


def test_locked_out_voter_is_not_told_to_recover(exo, paths):
    write_segments(paths.log, STRICT)
    condition = raised("locked_out", "n-c", "n-a", observer_id="n-c").condition
    write_journal(paths, MISSING_VOTERS_ENTRY, voters=["n-a", "n-b"])
    write_journal(paths, LINK_CONDITIONS_ENTRY, condition_0=condition.model_dump(mode="json"))
    assert [item["kind"] for item in read_incidents(exo, str(paths.log))] == ["locked_out"]


@pytest.mark.parametrize(("has_abandoned_log", "name"), [(True, "qwen3-4b"), (False, "i-old")])
def test_dropped_placement_is_listed(exo, paths, has_abandoned_log, name):
    write_segments(paths.log, CLUSTER)
    if has_abandoned_log:
        write_segments(paths.log / "abandoned" / "first", SERVING)
    effects = Effects()
    _journal_discarded_state(fold_steps(*SERVING).state, fold_steps(*CLUSTER).state, effects)
    [entry] = effects.journal
    write_journal(paths, entry.kind, **entry.fields)
    [incident] = read_incidents(exo, str(paths.log))
    assert (incident["kind"], incident["instance_ids"]) == ("placement_dropped", ["i-old"])
    assert incident["cause"].startswith(f"{name} was placed")
    assert_runs(exo, incident["next"])


@pytest.mark.parametrize(
    ("node_id", "host", "others"), [("n-a", "studio", "laptop.local, mini"), ("n-c", "mini", "studio, laptop.local")]
)
def test_recovery_is_named_as_the_cause_of_a_dropped_placement(exo, paths, node_id, host, others):
    strict = [*CLUSTER, MajorityRequired(), VotersChanged(voters=("n-a", "n-b", "n-c"))]
    write_segments(paths.log, [*strict, TermStarted(master=node_id, cluster_id="c-bench", is_takeover=True)])
    write_segments(paths.log / "abandoned" / "first", SERVING)
    write_journal(paths, "undone", why="acknowledged while partitioned (created i-old)")
    recovery, dropped = read_incidents(exo, str(paths.log))
    assert (
        recovery["cause"]
        == f"the cluster had no quorum (other voters: {others}), and exo cluster recover was run on {host}"
    )
    assert f"only {others} stored" in recovery["effect"]
    assert f"exo cluster recover on {host} discarded" in dropped["cause"]
    assert f"was deleted: {dropped['cause']}" in exo("replay", "--why", "qwen3-4b").out
    assert_runs(exo, recovery["next"])
