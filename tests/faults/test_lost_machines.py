"""Unattended recovery on a home network, with a model split over two of three machines.

After each fault, the model must answer with its original options, and every machine's replay must name the incident.
"""

import signal
import time

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.link_faults import separate
from tests.e2e.namespaces import Machine, create_lan
from tests.faults import lan
from tests.faults.diagnosis import DIAGNOSIS_SECONDS, RECOVERY_SECONDS, list_incidents
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.needs("root"), pytest.mark.model, pytest.mark.timeout(900)]


@pytest.fixture
def machines(tmp_path, cache):
    """`desk`, the master, and `lap`, which hold the shards, and the spare `mini`."""
    with create_lan(tmp_path, "desk", "lap", "mini", cache=cache) as machines:
        lan.form_cluster(*machines)
        desk, _, mini = machines
        desk.exo("node", "drain", mini.name).ok()
        lan.place_split(desk)
        desk.exo("node", "uncordon", mini.name).ok()
        yield machines


def partition(desk: Machine, lap: Machine, mini: Machine) -> None:
    """Each side gets its own master, and `lap` returns at a new address."""
    lap.set_connected(False)
    lan.wait_for_members(lap)
    assert lap.show()["master"]
    lap.exo("status", "--check").failed(8, "is cut off from most of its cluster")
    lan.wait_until_healthy(desk, mini)
    lan.assert_answers(mini)
    lap.set_address(22)
    lap.set_connected(True)
    lan.wait_for_members(desk, lap, mini)
    assert desk.show()["master"]


def cut_power(*machines: Machine) -> None:
    lan.power_off(*machines)
    for machine in machines:
        lan.boot(machine)


def power_off_follower(desk: Machine, lap: Machine, mini: Machine) -> None:
    lan.power_off(lap)
    lan.wait_until_healthy(desk, mini)
    lan.boot(lap)


def suspend_master(desk: Machine, lap: Machine, mini: Machine) -> None:
    desk.signal_all(signal.SIGSTOP)
    desk.set_connected(False)
    lan.wait_until_healthy(lap, mini)
    desk.set_connected(True)
    desk.signal_all(signal.SIGCONT)


def change_all_addresses(*machines: Machine) -> None:
    for host_number, machine in enumerate(machines, 21):
        machine.set_address(host_number)


def swap_addresses(desk: Machine, lap: Machine, _mini: Machine) -> None:
    lan.power_off(lap)
    lap.set_address(1)
    desk.set_address(2)
    lan.boot(lap)


def reboot_one_by_one(desk: Machine, lap: Machine, mini: Machine) -> None:
    """The former master boots last, and before it has a DHCP lease."""
    lan.power_off(desk, lap, mini)
    for machine in (lap, mini):
        lan.boot(machine)
        time.sleep(25)
    desk.set_address(None)
    lan.boot(desk)
    desk.set_address(21)


INCIDENT_KINDS = {
    partition: {"node_lost", "address_changed"},
    cut_power: {"cluster_down"},
    power_off_follower: {"node_lost", "node_restarted"},
    suspend_master: {"node_lost", "master_changed"},
    change_all_addresses: {"node_lost", "address_changed"},
    swap_addresses: {"node_lost", "node_restarted", "address_changed"},
    reboot_one_by_one: {"node_lost", "node_restarted", "cluster_down"},
}
"""The kinds of incident as which replay may report each fault."""


@pytest.mark.parametrize("fault", sample(INCIDENT_KINDS, partition, cut_power, rest=pytest.mark.explore))
def test_cluster_recovers_unattended(machines, fault):
    first_records = [machine.records()[0] for machine in machines]

    fault(*machines)

    addresses = {f"{machine.ip}:7101" for machine in machines}

    def has_converged() -> bool:
        has_addresses = {node["addresses"][0] for node in machines[0].nodes()} == addresses
        state_hashes = {machine.show()["state_hash"] for machine in machines}
        return has_addresses and len(state_hashes) == 1 and len(lan.list_runners(*machines)) == 2

    wait_until(has_converged, "one state and one instance", RECOVERY_SECONDS)
    lan.wait_until_healthy(*machines)
    [instance] = machines[0].call("instances")["items"]
    assert (instance["context_tokens"], len(instance["nodes"])) == (lan.CONTEXT_TOKENS, 2)
    lan.assert_answers(*machines)
    assert [machine.records()[0] for machine in machines] == first_records
    for machine in machines:
        incidents = list_incidents(machine)
        assert any(incident["kind"] in INCIDENT_KINDS[fault] for incident in incidents), incidents
        assert all(incident["status"] != "ongoing" for incident in incidents), incidents


def test_machines_without_a_route_are_not_blamed_on_a_firewall(tmp_path, cache):
    def names_isolation(machine: Machine) -> bool:
        advice = " ".join(fault.get("advice", "") for fault in machine.call("status")["item"]["faults"])
        return "client isolation" in advice and "firewall" not in advice

    with create_lan(tmp_path, "desk", "lap", "mini", cache=cache) as machines:
        desk, lap, mini = machines
        lan.form_cluster(*machines)
        desk.exo("cluster", "topology", "--measure").ok()
        with separate(lap, mini):
            wait_until(lambda: all(map(names_isolation, machines)), "the diagnosis", DIAGNOSIS_SECONDS)
            [incident] = wait_until(lambda: list_incidents(desk), "the incident")
        lan.wait_until_healthy(*machines)
    assert {incident["host"], incident["peer"]} == {"lap", "mini"}
    assert (incident["root_cause"], incident["remedy"]) == ("link", "exo doctor network")
