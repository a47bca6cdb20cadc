"""Diagnosis of impaired links from probe samples, and link speeds that follow traffic."""

from dataclasses import replace
from math import inf
from random import Random

import pytest

from exo_cli.engine.core.consensus.conditions import ConditionTracker
from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.consensus.link_health import LinkHealth
from exo_cli.engine.core.health import ConditionKind, describe_condition, diagnose_condition
from exo_cli.engine.core.links import best_link
from exo_cli.engine.core.placement.connectivity import find_broken_links, format_broken_link_suffix
from exo_cli.engine.core.protocol.link_json import link_items
from exo_cli.engine.core.protocol.messages import LinkProbe
from exo_cli.engine.core.scheduler.link_diagnosis import CHECK_SECONDS, LinkFault, PathSample, classify_sample
from exo_cli.engine.core.scheduler.link_tracker import LinkTracker, Measurement, decide_link_report
from exo_cli.engine.core.scheduler.link_traffic import TcpCounters, Traffic, summarize_traffic
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.core.topology import Endpoint, edge_key
from tests.support.builders import make_node_facts

LAN, CABLE = "10.0.0.2:7101", "10.1.0.2:7101"
REFUSED, MTU = ConditionKind.LINK_REFUSED, ConditionKind.LINK_MTU
LOSSY, SLOW = ConditionKind.LINK_LOSSY, ConditionKind.LINK_SLOW


def healthy(probe):
    return PathSample(probe.handshakes, bytes_per_second=10**7 if probe.handshakes > 1 else None)


def refused(probe):
    return PathSample(probe.handshakes, probe.handshakes, "connection refused")


def black_hole(probe):
    return PathSample(probe.handshakes, segment_seconds=inf)


def throttled(probe):
    return PathSample(probe.handshakes, segment_seconds=0.02, bytes_per_second=12_000 if probe.handshakes > 1 else None)


def lossy(share):
    rng = Random(0)

    def send(probe):
        lost = sum(rng.random() < share for _ in range(probe.handshakes))
        return replace(healthy(probe), lost=lost, segment_seconds=0.2 * (rng.random() < 2 * share))

    return send


def make_state(*lap_addresses):
    state = State()
    for name, addresses in (("desk", ("10.0.0.1:7101",)), ("lap", lap_addresses or (LAN,))):
        endpoints = tuple(Endpoint(address=address) for address in addresses)
        facts = make_node_facts(name).model_copy(update={"addresses": addresses[:1], "endpoints": endpoints})
        state.nodes[name] = Node(facts=facts)
    return state


class Desk:
    """Runs the `LinkHealth` of `desk`. `sign` is how `lap` shows that it is alive."""

    def __init__(self, *lap_addresses):
        self.state, self.membership, self.health = make_state(*lap_addresses), FailureDetector(), LinkHealth("desk")
        self.now, self.probes, self.greetings, self.sought = 0.0, [], [], ()

    def run(self, seconds, network, sign="heartbeat"):
        """Return the kinds of the conditions at each poll."""
        health, history = self.health, []
        for _ in range(int(2 * seconds)):
            self.now += 0.5
            if sign == "heartbeat":
                self.membership.record_contact("lap", 1, LAN, self.now)
            elif sign == "ping":
                health.record_contact("lap", LinkProbe(), self.now)
            elif sign == "hearsay":
                mini = self.membership.record_contact("mini", 1, "127.0.0.1:7104", self.now)
                mini.term, mini.unreachable_peers = self.state.term, frozenset()
            health.update(self.state, self.state.nodes["desk"].facts, self.membership, self.sought, self.now)
            for probe in health.pop_due_probes(self.now):
                self.probes.append(probe)
                health.record(probe, network(probe), self.now)
            self.greetings += health.pop_due_greetings(self.now)
            history.append([condition.kind for condition in health.list_conditions(self.now)])
        return history


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize(
    ("network", "kind"), [(refused, REFUSED), (black_hole, MTU), (throttled, SLOW), (lossy(0.3), LOSSY)]
)
def test_fault_is_reported_steadily_until_it_ends(network, kind, is_lost):
    desk = Desk()
    assert not any(desk.run(10, healthy))
    if is_lost:
        del desk.state.nodes["lap"]
    history = desk.run(120, network, "ping" if is_lost else "heartbeat")
    assert history[40:] == [[kind]] * 200
    [condition] = desk.health.list_conditions(desk.now)
    assert (condition.node_id, condition.host, condition.peer_host) == ("lap", "lap", "desk")
    assert desk.run(10, healthy)[-1] == []


def test_retransmissions_reveal_loss_promptly_after_jitter():
    desk, network = Desk(), lossy(0.2)
    desk.run(300, lambda probe: replace(healthy(probe), segment_seconds=0.05))
    for _ in range(5):
        desk.health.suspect("10.0.0.2", desk.now)
        history = desk.run(3, network)
    assert history[-1] == [LOSSY]


def test_healthy_link_costs_one_small_probe_per_interval():
    desk = Desk()
    desk.run(100 * CHECK_SECONDS, healthy)
    assert (len(desk.probes), {probe.handshakes for probe in desk.probes}, desk.greetings) == (100, {1}, [])


def test_jitter_and_light_loss_raise_nothing_and_back_off():
    desk, light_loss = Desk(), lossy(0.01)
    assert not any(desk.run(900, lambda probe: replace(light_loss(probe), segment_seconds=0.05)))
    assert sum(probe.handshakes > 1 for probe in desk.probes) < 15


@pytest.mark.parametrize(
    "fields",
    [
        {"rtt_seconds": 0.2, "lost": 5, "bytes_per_second": 20_000},
        {"rtt_seconds": 0.2, "segment_seconds": inf},
        {"lost": 5},
    ],
)
def test_download_that_fills_the_link_is_no_fault(fields):
    sample = PathSample(32, **fields)
    assert classify_sample(sample, 0.001) is not None
    assert classify_sample(replace(sample, traffic_bytes_per_second=10**6), 0.001) is None


def test_dead_peer_is_not_a_firewall_and_is_forgotten():
    desk = Desk()
    desk.run(10, healthy)
    del desk.state.nodes["lap"]
    assert not any(desk.run(70, refused, sign=None))
    assert desk.health.hosts == set()


@pytest.mark.parametrize("sign", [None, "ping"])
def test_address_without_a_route_does_not_turn_a_death_into_a_firewall(sign):
    desk = Desk(LAN, CABLE)
    assert not any(desk.run(30, lambda probe: refused(probe) if probe.address == CABLE else healthy(probe)))
    history = desk.run(30, refused, sign)
    if sign:
        assert history[20:] == [[REFUSED]] * 40
    else:
        assert not any(history)


def test_firewall_is_cleared_when_its_node_stops():
    desk = Desk()
    assert desk.run(20, refused, "ping")[-1] == [REFUSED]
    assert desk.run(25, refused, sign=None)[-1] == []
    assert not any(desk.run(10, healthy))


def test_one_closed_port_is_found():
    history = Desk().run(60, lambda probe: refused(probe) if probe.port_offset == 0 else healthy(probe))
    assert history[50:] == [[REFUSED]] * 70


def test_beacons_reveal_a_link_that_only_receives():
    desk = Desk()
    for _ in range(10):
        desk.run(2, refused, sign=None)
        desk.health.record_beacon(LAN, desk.now, 90)
    assert desk.health.needs_beacons
    assert desk.run(60, refused, sign=None) == [[REFUSED]] * 120


@pytest.mark.parametrize(("sign", "advice"), [("ping", "firewall of lap"), ("hearsay", "client isolation")])
def test_firewall_is_blamed_only_if_the_peer_can_connect_to_us(sign, advice):
    desk = Desk()
    desk.run(10, healthy)
    desk.run(15, refused, sign)
    [condition] = desk.health.list_conditions(desk.now)
    assert advice in diagnose_condition(condition).advice


def test_word_of_a_third_node_does_not_turn_a_death_into_a_link_fault():
    desk = Desk()
    desk.run(10, healthy)
    assert not any([*desk.run(3, refused, "hearsay"), *desk.run(20, refused, None)])


def test_path_is_probed_as_soon_as_its_heartbeats_stop():
    desk = Desk(LAN, CABLE)
    desk.health.record_heartbeats({("lap", LAN), ("lap", CABLE)})
    desk.run(1, healthy)
    desk.health.record_heartbeats({("lap", LAN)})
    desk.run(4, lambda probe: refused(probe) if probe.address == CABLE else healthy(probe))
    assert list(desk.health.faults(desk.now)) == [("lap", CABLE)]


def test_healthy_second_link_leaves_no_condition():
    desk = Desk(LAN, CABLE)
    assert not any(desk.run(30, lambda probe: black_hole(probe) if probe.address == CABLE else healthy(probe)))
    assert {key: fault.kind for key, fault in desk.health.faults(desk.now).items()} == {("lap", CABLE): MTU}


def test_machine_that_cannot_send_probes_still_finishes_joining():
    desk = Desk(LAN, CABLE)
    desk.run(1, lambda probe: None if probe.address == CABLE else black_hole(probe))
    assert not desk.health.has_delivered("lap")
    desk.run(CHECK_SECONDS, lambda _: None)
    assert desk.health.has_delivered("lap")


def test_black_hole_to_a_seed_is_found_and_told_to_it():
    desk = Desk()
    del desk.state.nodes["lap"]
    desk.sought = (LAN, "127.0.0.1:7104")
    desk.run(90, black_hole, sign=None)
    [condition] = desk.health.list_conditions(desk.now)
    assert describe_condition(condition).startswith("large packets from desk do not reach 10.0.0.2:")
    lap = LinkHealth("lap")
    lap.record_contact("desk", desk.greetings[-1][1], 0.0)
    lap.update(State(), make_state().nodes["lap"].facts, FailureDetector(), (), 0.0)
    assert describe_condition(*lap.list_conditions(1.0)).startswith("large packets from desk do not reach lap:")
    assert lap.list_conditions(20.0) == []


def test_node_that_nobody_can_connect_to_is_firewalled():
    desk, membership = Desk(), FailureDetector()
    desk.run(20, refused, "ping")
    desk.state.master, desk.state.nodes["third"] = "desk", desk.state.nodes.pop("lap")
    membership.record_contact("desk", 1, "desk:7101", 0.0).conditions = tuple(desk.health.list_conditions(desk.now))
    tracker = ConditionTracker("lap", "lap", membership)
    assert tracker.is_firewalled(desk.state, 0.0)
    membership.record_contact("third", 1, "third:7101", 0.0)
    assert not tracker.is_firewalled(desk.state, 0.0)


def probe_and_log(tracker, state, now, bytes_per_second):
    """Answer the due probes and log the report. Return the number of bandwidth tests."""
    due = tracker.take_due(state, now)
    for link in due:
        tracker.record(link, Measurement(0.001, bytes_per_second), now)
    for event in decide_link_report(state, report) if (report := tracker.pending_report(state)) else ():
        state.edges[edge_key("desk", "lap", event.edge.address)] = event.edge
    return len(due)


@pytest.mark.parametrize(
    ("fault", "label", "rate"),
    [(LinkFault(MTU), "mtu", None), (LinkFault(LOSSY), "lossy", 10**8), (LinkFault(SLOW, "", 12_000), "slow", 12_000)],
)
def test_fault_marks_its_edge_until_it_ends(fault, label, rate):
    state, tracker = make_state(LAN, CABLE), LinkTracker("desk")
    probe_and_log(tracker, state, 0, 10**8)
    tracker.set_faults({("lap", LAN): fault})
    probe_and_log(tracker, state, 10, 10**8)
    assert (link_items(state)[0]["state"], link_items(state)[0]["bytes_per_second"]) == (label, rate)
    assert (best_link(state, "desk", "lap").address, find_broken_links(state, state.nodes)) == (CABLE, [])
    tracker.set_faults({("lap", LAN): fault, ("lap", CABLE): fault})
    probe_and_log(tracker, state, 20, 10**8)
    assert ("large packets from desk do not reach lap" in format_broken_link_suffix(state, state.nodes)) == (
        label == "mtu"
    )
    tracker.set_faults({})
    assert probe_and_log(tracker, state, 20.5, 10**8) == 2
    assert (link_items(state)[0]["state"], link_items(state)[0]["bytes_per_second"]) == ("up", 10**8)


def test_speed_follows_saturating_traffic_and_recovers():
    state, tracker = make_state(), LinkTracker("desk")

    def run(times, traffic, capacity):
        n_tests = 0
        for now in times:
            tracker.record_traffic("10.0.0.2", traffic, now)
            n_tests += probe_and_log(tracker, state, now, capacity)
        return best_link(state, "desk", "lap").bytes_per_second, n_tests

    assert run(range(0, 30, 3), Traffic(3000), 10**8) == (10**8, 1)
    assert run([30], Traffic(10**6, is_saturated=True), 10**6) == (10**8, 0)
    assert run(range(33, 90, 3), Traffic(10**6, is_saturated=True), 10**6) == (10**6, 0)
    assert run(range(90, 210, 3), Traffic(3000), 10**6) == (10**6, 3)
    assert run(range(210, 3000, 3), Traffic(3000), 10**8) == (10**8, 1)


@pytest.mark.parametrize(
    ("counters", "expected"),
    [
        (TcpCounters(3 * 10**6, 3.0, 2000, 0, 10**5), Traffic(10**6, is_saturated=True)),
        (TcpCounters(3 * 10**6, 0.3, 2000, 0, 10**5), Traffic(10**6)),  # the receiver is the limit
        (TcpCounters(60_000, 3.0, 60, 0, 0), Traffic(20_000)),  # requests and responses
        (TcpCounters(900, 3.0, 10, 4, 5000), Traffic(300, is_retransmitting=True)),
    ],
)
def test_only_a_moving_backlog_measures_the_link(counters, expected):
    assert summarize_traffic({}, {1: counters}, 3.0) == expected
