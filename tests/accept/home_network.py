"""Unattended recovery on a home network: SmolLM2-135M split over two of three machines.

The machines are network namespaces, so this needs root. After each fault, the model must give its original answer with
its original options, and plain `exo replay` must name the incident. The model is placed once, for all tests.
"""

import re
import signal
import time
from contextlib import suppress
from itertools import count

import pytest

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.replay.incidents.faults import DETECTION_SECONDS
from exo_cli.engine.core.topology import RING_PORTS
from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import Machine, create_lan, run_ip
from tests.engine.inference import smollm

NEEDS = ("root",)

pytestmark = pytest.mark.model

CONTEXT_TOKENS = 2048
RECOVERY_SECONDS = 180.0
FREEZE_SECONDS = 30.0
LATE_BOOT_SECONDS = 25.0
RESETS = 10
CHAT = ("chat", "--model", "smollm2", "--no-place", "--no-start", "--temperature", 0)
QUESTION = (smollm.QUESTION, "--max-tokens", 7)
STORY = ("Write a long story about a lighthouse.", "--max-tokens", 96)
_LEASES = count(20)


def boot(machine: Machine) -> None:
    """Start the node as a service manager would: without addresses or peers."""
    machine.set_connected(True)
    machine.node = machine.spawn("node", "start", "--name", machine.name)
    wait_until(machine.show, f"the node on {machine.name}", 60)


def form_cluster(machines: list[Machine]) -> None:
    """Give three machines one secret, and boot them."""
    first = machines[0]
    first.exo("cluster", "init", seconds=60).ok()
    first.exo("node", "stop").ok()
    for machine in machines:
        machine.paths.secret.parent.mkdir(parents=True, exist_ok=True)
        machine.paths.secret.touch(mode=0o600)
        machine.paths.secret.write_bytes(first.paths.secret.read_bytes())
        boot(machine)
    wait_until(lambda: len(first.call("status")["item"]["voters"]) == 3, "three voters", 60)


def power_off(*machines: Machine) -> None:
    """Disconnect before killing, so that the peers get no FIN or RST."""
    for machine in machines:
        machine.set_connected(False)
    for machine in machines:
        machine.signal_all(signal.SIGKILL)
        machine.node.wait()


def reset_ring(machine: Machine) -> bool:
    """Reset the machine's ring connections, and return whether there were any."""
    ports = " or ".join(
        f"( {side} >= :{RING_PORTS[0]} and {side} <= :{RING_PORTS[-1]} )" for side in ("sport", "dport")
    )
    return bool(
        run_ip("netns", "exec", machine.namespace, "ss", "--kill", "-Htn", "state", "established", ports).strip()
    )


def health(machine: Machine) -> str:
    return machine.call("status")["item"]["health"]


class Cluster:
    """Three machines that serve one split model."""

    def __init__(self, machines: list[Machine]) -> None:
        self.machines = machines
        first = machines[0]
        form_cluster(machines)
        first.exo("place", "smollm2", "--min-nodes", 2, "--context", CONTEXT_TOKENS, seconds=RECOVERY_SECONDS).ok()
        self.answer = first.exo(*CHAT, *QUESTION, seconds=60).ok().out
        assert "Paris" in self.answer

    def find(self, *, is_master: bool) -> Machine:
        """Return the master or a follower, preferring one that holds a shard."""
        matches = [machine for machine in self.machines if machine.show()["master"] == is_master]
        found = max(matches, key=lambda machine: len(machine.runner_processes()))
        if not found.runner_processes():
            time.sleep(DETECTION_SECONDS)  # Without a new outage, replay groups its fault with the previous test's.
        return found

    def others(self, machine: Machine) -> list[Machine]:
        return [other for other in self.machines if other is not machine]

    def assert_recovers(self, machines: list[Machine] | None = None) -> float:
        """Wait until exactly `machines` form a healthy cluster, check the model, and return the seconds waited."""
        machines, started_at = machines or self.machines, time.monotonic()
        addresses = {f"{machine.ip}:7101" for machine in machines}

        def is_healthy() -> bool:
            time.sleep(0.5)
            with suppress(ExoError):
                return (
                    all(health(machine) == "ok" for machine in machines)
                    and {node["addresses"][0] for node in machines[0].nodes()} == addresses
                    and len({machine.call("node")["item"]["state_hash"] for machine in machines}) == 1
                    and sum(len(machine.runner_processes()) for machine in machines) == 2
                )
            return False

        wait_until(is_healthy, "a healthy cluster", RECOVERY_SECONDS)
        seconds = time.monotonic() - started_at
        [instance] = machines[0].call("state")["item"]["instances"].values()
        assert (instance["context_tokens"], len(instance["shards"])) == (CONTEXT_TOKENS, 2)
        for machine in machines:
            assert machine.exo(*CHAT, *QUESTION, seconds=60).ok().out == self.answer
        return seconds

    def mark(self) -> None:
        """Remember the time and each machine's oldest record before a fault."""
        self._marked_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        self._first_records = {machine: machine.records()[0] for machine in self.machines}

    def assert_incident(self, pattern: str) -> None:
        """Check that every machine kept its history, and that its `exo replay` has a new incident like `pattern`."""
        for machine in self.machines:
            assert machine.records()[0] == self._first_records[machine]
            report = machine.exo("replay", "--verbose").ok().out
            incidents = re.findall(r"^\S+Z  .*(?:\n  .*)*", re.sub(r", \d+ times", "", report), re.MULTILINE)
            # A recurring incident also has the time of its last occurrence.
            recent = [
                " ".join(text.split())
                for text in incidents
                if max(re.findall(r"\b\d{4}-\S+Z", text)) >= self._marked_at
            ]
            assert any(re.search(pattern, text) for text in recent), f"{machine.name}:\n{report}"
            assert "none ongoing" in report, f"{machine.name}:\n{report}"


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    root = tmp_path_factory.mktemp("lan")
    with create_lan(root, "desk", "laptop", "mini", cache=root / "cache", forks=True) as machines:
        yield Cluster(machines)


@pytest.fixture
def cluster(shared_cluster):
    shared_cluster.mark()
    return shared_cluster


@pytest.mark.parametrize("role", ["follower", "master"])
def test_ip_change(cluster, record_metric, role):
    machine = cluster.find(is_master=role == "master")
    machine.set_address(next(_LEASES))
    record_metric(f"recovery after the {role}'s IP changes", f"{cluster.assert_recovers():.1f} s")
    cluster.assert_incident(f"address changed: {machine.name}.*{re.escape(machine.ip)}")


def test_power_off(cluster, record_metric):
    machine = cluster.find(is_master=False)
    power_off(machine)
    record_metric("recovery after a power-off", f"{cluster.assert_recovers(cluster.others(machine)):.1f} s")
    boot(machine)
    cluster.assert_recovers()
    cluster.assert_incident(f"node lost: {machine.name}")


@pytest.mark.parametrize("role", ["follower", "master"])
def test_freeze(cluster, record_metric, role):
    machine = cluster.find(is_master=role == "master")
    machine.signal_all(signal.SIGSTOP)
    machine.set_connected(False)
    time.sleep(FREEZE_SECONDS)
    machine.set_connected(True)
    machine.signal_all(signal.SIGCONT)
    record_metric(f"rejoin after the {role} sleeps for 30 s", f"{cluster.assert_recovers():.1f} s")
    cluster.assert_incident(f"partition: .*{machine.name}")


def test_isolated_node_is_unhealthy_and_returns_at_a_new_address(cluster, record_metric):
    machine = cluster.find(is_master=False)
    machine.set_connected(False)
    wait_until(lambda: len(machine.nodes()) == 1, "the node to continue alone", 60)
    machine.exo("status", "--check").failed(8, "is cut off from most of its cluster")
    machine.set_address(next(_LEASES))
    machine.set_connected(True)
    record_metric("rejoin after a partition, with a new IP", f"{cluster.assert_recovers():.1f} s")
    cluster.assert_incident(f"address changed: {machine.name}")


def test_all_addresses_change(cluster, record_metric):
    for machine in cluster.machines:
        machine.set_address(next(_LEASES))
    record_metric("recovery after every IP changes", f"{cluster.assert_recovers():.1f} s")


def test_master_takes_the_address_of_a_machine_that_is_off(cluster, record_metric):
    master, absent = cluster.find(is_master=True), cluster.find(is_master=False)
    master_lease, absent_lease = (int(machine.ip.rpartition(".")[2]) for machine in (master, absent))
    power_off(absent)
    absent.set_address(master_lease)
    master.set_address(absent_lease)
    boot(absent)
    record_metric("recovery after two machines swap addresses", f"{cluster.assert_recovers():.1f} s")


def test_staggered_reboot(cluster, record_metric):
    """One machine boots alone, and the last one starts its node before it gets a DHCP lease."""
    last = cluster.find(is_master=True)
    power_off(*cluster.machines)
    for machine in cluster.others(last):
        boot(machine)
        time.sleep(LATE_BOOT_SECONDS)
    last.set_address(None)
    boot(last)
    last.set_address(next(_LEASES))
    record_metric("recovery after the last machine boots", f"{cluster.assert_recovers():.1f} s")
    cluster.assert_incident(f"node (lost|restarted): {last.name}")


def test_ring_connection_resets(cluster, record_metric):
    machine, durations = cluster.find(is_master=False), []
    for _ in range(RESETS):
        runners = machine.runner_processes()
        chat = machine.spawn(*CHAT, *STORY)
        chat.wait_for_output(" ", 60)
        assert reset_ring(machine), "ss --kill needs a kernel with CONFIG_INET_DIAG_DESTROY"
        reset_at = time.monotonic()
        chat.wait(RECOVERY_SECONDS).ok()
        durations.append(time.monotonic() - reset_at)
        assert machine.runner_processes() == runners
    cluster.assert_recovers()
    record_metric(f"slowest answer across {RESETS} ring resets", f"{max(durations):.1f} s")
