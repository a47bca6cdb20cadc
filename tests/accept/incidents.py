"""Replay's incidents for recurring, simultaneous and retired faults of real nodes in network namespaces. Needs root."""

import signal
import time
from datetime import UTC, datetime

import pytest

from exo_cli.ui.replay_incidents import format_incident_list
from tests.accept.home_network import boot, form_cluster, power_off
from tests.accept.impairments import Cluster
from tests.e2e.cluster import wait_until
from tests.e2e.link_faults import drop_all_incoming, refuse_incoming, separate
from tests.e2e.namespaces import Machine, create_lan

NEEDS = ("root",)

pytestmark = pytest.mark.timeout(900)

TIMEOUT_SECONDS = 180


def list_members(machine: Machine) -> set[str]:
    return {node["name"] for node in machine.nodes()}


def read_incarnation(machine: Machine, name: str) -> int:
    return next((node["incarnation"] for node in machine.nodes() if node["name"] == name), 0)


def wait_for_members(machine: Machine, *names: str) -> None:
    wait_until(lambda: time.sleep(0.5) or list_members(machine) == set(names), f"the members {names}", TIMEOUT_SECONDS)


def read_incidents(machine: Machine, *options: str) -> list[dict]:
    """Return the incidents, except the restart by which the fixture names `desk`."""
    incidents = machine.exo("replay", *options, "-o", "json", seconds=TIMEOUT_SECONDS).ok().item["incidents"]
    print("\n".join(format_incident_list(incidents)))
    return [item for item in incidents if (item["kind"], item["host"]) != ("node_restarted", "desk")]


@pytest.fixture
def machines(tmp_path, cache):
    """`desk`, the master, and `lap` and `mini`."""
    with create_lan(tmp_path, "desk", "lap", "mini", cache=cache, forks=True) as machines:
        desk = machines[0]
        desk.exo("cluster", "init", seconds=TIMEOUT_SECONDS).ok()
        desk.exo("node", "stop", seconds=TIMEOUT_SECONDS).ok()
        boot(desk)
        for machine in machines[1:]:
            machine.paths.secret.parent.mkdir(parents=True, exist_ok=True)
            machine.paths.secret.touch(mode=0o600)
            machine.paths.secret.write_bytes(desk.paths.secret.read_bytes())
            machine.node = machine.spawn("node", "start", "--name", machine.name, "--peer", f"{desk.ip}:7101")
        wait_for_members(desk, "desk", "lap", "mini")
        yield machines


def test_wifi_drops_are_one_incident(machines):
    desk, lap, _ = machines
    for _ in range(3):
        lap.set_connected(False)
        wait_for_members(desk, "desk", "mini")
        time.sleep(4)
        lap.set_connected(True)
        wait_for_members(desk, "desk", "lap", "mini")
        time.sleep(5)
    [incident] = read_incidents(desk)
    assert (incident["host"], incident["root_cause"], incident["count"]) == ("lap", "partition", 3)
    assert incident["pattern"]["typical_seconds"] > 10
    comparison = desk.exo("replay", "--check", desk.path, lap.path, seconds=TIMEOUT_SECONDS).ok().out
    assert "were replaced in a merge" in comparison
    assert "same term" not in comparison


def test_restart_behind_a_firewall_is_one_incident(machines):
    desk, lap, _ = machines
    with refuse_incoming(lap):
        lap.exo("node", "stop", seconds=TIMEOUT_SECONDS).ok()
        boot(lap)
        time.sleep(60)
        *earlier, incident = read_incidents(desk)
    # The stop is an incident of its own if lap could still announce it.
    assert [(each["host"], each["kind"]) for each in earlier] in ([], [("lap", "node_stopped")])
    assert (incident["host"], incident["kind"], incident["status"]) == ("lap", "link_refused", "ongoing")


@pytest.mark.model
def test_status_keeps_naming_the_firewall_of_a_restarted_rank(tmp_path, cache):
    with create_lan(tmp_path, "desk", "lap", cache=cache, forks=True) as (desk, lap):
        desk.hostname, lap.hostname = desk.name, lap.name
        Cluster([desk, lap])
        with drop_all_incoming(lap):
            lap.exo("node", "restart", seconds=TIMEOUT_SECONDS)
            time.sleep(90)
            faults = desk.call("status")["item"]["faults"]
    assert [fault.get("kind") for fault in faults] == ["link_refused", None]
    assert all("desk cannot connect to lap" in fault["what"] for fault in faults)


def test_nodes_without_a_route_are_not_blamed_on_a_firewall(machines):
    desk, lap, mini = machines
    time.sleep(10)

    def list_advice(machine):
        return [fault.get("advice", "") for fault in machine.call("status")["item"]["faults"]]

    for pair, observers in (((lap, mini), machines), ((desk, mini), [mini])):
        with separate(*pair):
            time.sleep(25)
            for machine in observers:
                assert any("client isolation" in advice for advice in list_advice(machine))
                assert not any("firewall" in advice for advice in list_advice(machine))
                [incident] = [item for item in read_incidents(machine) if item["status"] == "ongoing"]
                assert {incident["host"], incident["peer"]} == {each.name for each in pair}
                assert (incident["root_cause"], incident["remedy"]) == ("link", "exo doctor network")
        for machine in machines:
            machine.exo("status", "--wait", "1m", seconds=TIMEOUT_SECONDS).ok()
        # The status follows heartbeats, which precede the log. Once cut off, mini would never get the last records.
        wait_until(lambda: not mini.call("state")["item"].get("conditions"), "the logged recovery", TIMEOUT_SECONDS)


def test_old_address_raises_no_alarm_and_a_power_cut_is_one_incident(tmp_path, cache):
    with create_lan(tmp_path, "desk", "lap", "mini", cache=cache, forks=True) as machines:
        desk, lap, _ = machines
        form_cluster(machines)
        time.sleep(6)
        lap.set_address(22)
        moved = [f"{lap.ip}:7101"]
        wait_until(lambda: moved in [node["addresses"] for node in desk.nodes()], "the new address", TIMEOUT_SECONDS)
        # The log can have the address before the first heartbeat from it, which retires the old one.
        wait_until(lambda: "10.77.0.2:7101" not in desk.show()["beacon"]["peers"], "the old address to be retired", 3)
        desk.exo("status", "--wait", "1m", seconds=TIMEOUT_SECONDS).ok()
        desk.exo("doctor", "network", seconds=TIMEOUT_SECONDS).ok()
        assert "10.77.0.2:" not in desk.exo("doctor", seconds=TIMEOUT_SECONDS).out

        power_off(*machines)
        cut_at = datetime.now(UTC).isoformat()  # noqa: TID251
        for machine in machines:
            boot(machine)
        for machine in machines:
            machine.exo("status", "--wait", "1m", seconds=TIMEOUT_SECONDS).ok()
        wait_for_members(desk, "desk", "lap", "mini")
        [incident] = read_incidents(desk, "--from", cut_at)
    assert incident["kind"] == "cluster_down"
    assert {item["host"] for item in incident["consequences"]} == {"desk", "lap", "mini"}


def test_restart_and_kill_are_two_incidents_until_the_machines_are_retired(machines):
    desk, lap, mini = machines
    incarnation = read_incarnation(desk, "lap")
    lap.node.process.send_signal(signal.SIGTERM)
    lap.node.wait()
    power_off(desk)
    boot(lap)
    wait_for_members(mini, "lap", "mini")
    # No master has removed the stopped node, so it is listed before it has rejoined.
    wait_until(lambda: read_incarnation(mini, "lap") > incarnation, "lap to rejoin", TIMEOUT_SECONDS)
    incidents = {item["host"]: (item["kind"], item["status"]) for item in read_incidents(mini)}
    assert incidents == {"lap": ("node_stopped", "ended"), "desk": ("node_lost", "ongoing")}

    mini.exo("cluster", "rotate", "--yes", seconds=TIMEOUT_SECONDS).ok()
    lap.exo("cluster", "leave", "--yes", seconds=TIMEOUT_SECONDS).ok()
    stop, loss, *transfers = read_incidents(mini)  # If lap won the election, it hands over before it leaves.
    assert (stop["status"], loss["status"], loss["host"]) == ("ended", "ended", "desk")
    assert [item["kind"] for item in transfers] in ([], ["master_changed"])
    mini.exo("replay", "--check", seconds=TIMEOUT_SECONDS).ok()
    mini.exo("doctor", "network", seconds=TIMEOUT_SECONDS).ok()
    assert mini.exo("events", "--after", "1h").ok().out == mini.exo("events").ok().out
    assert mini.exo("state", "--at", "1s").ok().out
