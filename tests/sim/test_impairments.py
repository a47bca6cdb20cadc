"""Half-broken nodes: each lasting fault from start to end, and the bugs found that way, each with a mutation."""

from itertools import product

import pytest

from exo_cli.engine.core.consensus.conditions import ConditionTracker
from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Subscribe
from exo_cli.engine.core.consensus.election import Election
from exo_cli.engine.core.consensus.lag_monitor import LagMonitor
from exo_cli.engine.core.consensus.master import MasterRole
from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.replay.debug_modes import rerun_recording
from tests.sim.impairments import IMPAIRMENTS
from tests.sim.lasting_faults import LastingFaults, list_conditions
from tests.sim.scenario import make_world
from tests.sim.search.past_bugs import campaign_against_any_rival, displace_rejoining_instances
from tests.support.tiers import sample

pytestmark = pytest.mark.long
DISK_FAULTS = ("read_only_disk", "failing_appends", "hung_disk")
NETWORK_FAULTS = ("small_mtu", "refused_connections", "no_inbound", "no_outbound")


def start(n_nodes, *, is_strict=False, recording_dir=None):
    world = make_world(1, n_nodes)
    world.recording_dir = recording_dir
    for node in world.nodes.values():
        node.facts = node.facts.model_copy(update={"founds_strict": is_strict or None})
    return LastingFaults(world)


def listed(node):
    return {(condition.kind, condition.host) for condition in list_conditions(node) if condition.host}


def logged_types(cluster, *prefixes):
    return [event.type for event in cluster.list_events() if event.type.startswith(prefixes)]


CASES = [
    *(f"{size} {name}:{kind}" for size, name, kind in product(("2", "3", "3-strict"), ("n0", "n1"), IMPAIRMENTS)),
    *(f"{size} n0:{kind}" for size, kind in product(("1", "2-strict"), DISK_FAULTS)),
    *(f"{size} n0:{kind} n1:{kind}" for size, kind in product(("2", "3", "3-strict"), DISK_FAULTS)),
    *(f"3-strict n1:{first} n2:{second}" for first, second in product(NETWORK_FAULTS, repeat=2)),
    "3 n0:failing_appends n2:small_mtu",
]


@pytest.mark.parametrize(
    "case", sample(CASES, "2 n0:read_only_disk", "2 n1:hung_disk", "2 n1:memory_pressure", rest=pytest.mark.explore)
)
def test_lasting_fault_is_reported_and_heals(case):
    size, *faults = case.split()
    start(int(size[0]), is_strict="strict" in size).endure([tuple(fault.split(":")) for fault in faults])


def test_recordings_with_conditions_rerun_unchanged(tmp_path):
    cluster = start(2, recording_dir=tmp_path)
    cluster.inject([("n0", "failing_appends")])
    cluster.run(10)
    for recorder in cluster.world.recorders:
        recorder.close()
    assert b"ConditionsChanged" in (tmp_path / "n0-1").read_bytes()
    assert [rerun_recording(str(file))["exit_code"] for file in tmp_path.iterdir()] == [ExitCode.OK] * 2


def test_master_behind_a_black_hole_yields_to_its_followers():
    cluster = start(3)
    master = cluster.nodes[0].replica.state.master
    cluster.inject([(master, "small_mtu")])
    cluster.run(45)
    for node in cluster.nodes:
        if node.name != master:
            assert node.replica.state.master != master
            assert {*node.replica.state.nodes} == {"n0", "n1", "n2"} - {master}


def node_joins_once_after_its_disk_recovers():
    cluster = start(2)
    cluster.inject([("n1", "read_only_disk")])
    cluster.run(8)
    cluster.end_faults()
    cluster.run(10)
    expected = ["ConditionRaised", "NodeTimedOut", "ConditionCleared", "NodeJoined"]
    assert logged_types(cluster, "Condition", "NodeTimedOut", "NodeJoined") == expected


def admit_disabled_nodes(patch):
    patch.setattr(ReplicaContext, "is_disabled", lambda *_: False)


def host_that_refuses_connections_is_lost_once_and_named():
    cluster = start(2)
    cluster.inject([("n1", "refused_connections")])
    cluster.run(18)
    assert logged_types(cluster, "NodeTimedOut", "NodeJoined") == ["NodeTimedOut"]
    assert all((ConditionKind.LINK_REFUSED, "n1") in listed(node) for node in cluster.nodes)


def admit_silent_nodes(patch):
    patch.setattr(MasterRole, "_is_still_silent", lambda *_: False)


def lagging_node_stays_reported_when_it_or_the_master_restarts():
    cluster = start(2)
    cluster.inject([("n1", "small_mtu")])
    cluster.run(17)
    for node in cluster.nodes:
        node.kill()
        node.start()
        cluster.run(20)
        assert (ConditionKind.LOG_LAGGING, "n1") in listed(cluster.nodes[0])


def _check_lag_only_if(patch, predicate):
    original = LagMonitor.check

    def check_lag(self, state, now):
        return [item for item in original(self, state, now) if predicate(state, item.node_id, self._membership.peers)]

    patch.setattr(LagMonitor, "check", check_lag)


def ignore_the_lag_of_removed_nodes(patch):
    _check_lag_only_if(patch, lambda state, node_id, peers: node_id in state.nodes)


def master_removes_a_member_that_cannot_hear_it_and_took_over():
    cluster = start(2)
    cluster.inject([("n1", "no_inbound")])
    cluster.run(28)
    assert "n1" not in cluster.nodes[0].replica.state.nodes


def ignore_the_lag_of_rivals(patch):
    _check_lag_only_if(patch, lambda state, node_id, peers: not peers[node_id].follower_count)


def master_that_hears_only_the_follower_of_a_rival_does_not_outbid_it_forever():
    cluster = start(3)
    cluster.inject([("n1", "no_inbound")])
    cluster.run(12)
    cluster.world.partitions.discard(("n2", "n1"))
    cluster.world.subscribe(cluster.nodes[1], Subscribe("n2:7101", "gossip"))
    cluster.run(4)
    assert len(logged_types(cluster, "TermStarted")) <= 4


def outbid_every_follower(patch):
    patch.setattr(Election, "_follows_unheard_rival", lambda *_: False)


def node_that_yields_to_a_master_it_cannot_reach_does_not_elect_itself_again():
    cluster = start(3)
    cluster.inject([("n0", "no_outbound")])
    cluster.nodes[1].freeze(12)  # n2 takes over alone, so n0 outbids it. Then n2 gains a follower, and n0 yields.
    cluster.run(18)
    assert [node.replica.is_master for node in cluster.nodes] == [False, False, True]
    n_terms = len(logged_types(cluster, "TermStarted"))
    cluster.run(8)
    assert len(logged_types(cluster, "TermStarted")) == n_terms
    cluster.recover()


def sides_that_each_kept_one_placement_serving_both_rejoin():
    cluster = start(4)
    master, host, *sides = cluster.nodes
    cluster.place("other", nodes=("n1", "n2", "n3"))
    cluster.run(2)
    placement_id = [*master.replica.state.instances][-1]
    cluster.inject([(name, "no_inbound") for name in cluster.world.nodes])
    host.kill()  # Both sides replace its instance with their own.
    cluster.run(18)
    cluster.end_faults()
    # The sides take turns: each is suspended from the moment its offer is logged until the other's is.
    members, deadline = master.replica.state.nodes, cluster.world.now + 20
    for side in sides:
        side.is_frozen = True
    for side in sides * 2:
        offer = master.replica.state.pending_placements.get(placement_id)
        side.freeze(0)
        while side.name not in members and master.replica.state.pending_placements.get(placement_id) == offer:
            assert cluster.world.now < deadline
            cluster.world.run(cluster.world.now + 0.01)
        side.is_frozen = side.name not in members
    cluster.run(1)
    assert logged_types(cluster, "PlacementRestored") == ["PlacementRestored"]
    for side in sides:
        side.freeze(0)
    host.start()
    cluster.recover()


def strict_master_that_nobody_can_replace_keeps_its_role():
    cluster = start(2, is_strict=True)
    cluster.inject([("n0", "read_only_disk")])
    cluster.run(8)
    assert cluster.nodes[0].replica.is_master


def resign_whenever_the_disk_fails(patch):
    patch.setattr(Election, "_is_unfit_to_lead", lambda self, now: not self._context.conditions.can_write("n0"))


def lone_node_logs_a_hung_disk_afterwards_and_stays_a_member():
    cluster = start(1)
    cluster.inject([("n0", "hung_disk")])
    cluster.run(25)
    cluster.end_faults()
    cluster.run(2)
    assert logged_types(cluster, "Condition", "NodeTimedOut") == ["ConditionRaised", "ConditionCleared"]


def forget_unlogged_conditions(patch):
    patch.setattr(ConditionTracker, "_is_own_disk", lambda *_: False)


def strict_cluster_keeps_a_disabled_voter_that_it_needs():
    cluster = start(3, is_strict=True)
    cluster.inject([("n1", "read_only_disk"), ("n2", "read_only_disk")])
    cluster.run(10)
    assert len(cluster.nodes[0].replica.context.tentative.nodes) == 2


def remove_any_disabled_voter(patch):
    patch.setattr(MasterRole, "_can_remove", lambda *_: True)


MUTATIONS = {
    node_joins_once_after_its_disk_recovers: admit_disabled_nodes,
    host_that_refuses_connections_is_lost_once_and_named: admit_silent_nodes,
    lagging_node_stays_reported_when_it_or_the_master_restarts: ignore_the_lag_of_removed_nodes,
    master_removes_a_member_that_cannot_hear_it_and_took_over: ignore_the_lag_of_rivals,
    master_that_hears_only_the_follower_of_a_rival_does_not_outbid_it_forever: outbid_every_follower,
    node_that_yields_to_a_master_it_cannot_reach_does_not_elect_itself_again: campaign_against_any_rival,
    sides_that_each_kept_one_placement_serving_both_rejoin: displace_rejoining_instances,
    strict_master_that_nobody_can_replace_keeps_its_role: resign_whenever_the_disk_fails,
    lone_node_logs_a_hung_disk_afterwards_and_stays_a_member: forget_unlogged_conditions,
    strict_cluster_keeps_a_disabled_voter_that_it_needs: remove_any_disabled_voter,
}


@pytest.mark.parametrize("scenario", MUTATIONS)
def test_scenario_passes_and_detects_its_bug(monkeypatch, scenario):
    scenario()
    MUTATIONS[scenario](monkeypatch)
    with pytest.raises(AssertionError):
        scenario()


@pytest.mark.parametrize(
    ("seed", "is_strict", "faults"),
    [
        pytest.param(456, None, [("n0", "small_mtu"), ("n1", "no_inbound")], id="master expels its majority"),
        pytest.param(659, True, [("n0", "failing_appends"), ("n1", "no_inbound")], id="idle disk seems to work"),
        pytest.param(695, True, [("n0", "hung_disk"), ("n0", "packet_loss")], id="peer known only from a snapshot"),
    ],
)
def test_three_nodes_settle_under_two_faults(seed, is_strict, faults):
    world = make_world(seed, 3)
    for node in world.nodes.values():
        node.facts = node.facts.model_copy(update={"founds_strict": is_strict})
    cluster = LastingFaults(world)
    cluster.flap(faults, world.rng.choice([0, 3]))
    cluster.endure(faults)
