"""Machines with several links: a slow LAN, a direct cable and a VPN that leads nowhere."""

import shlex
import subprocess
import sys
import time
from collections.abc import Callable

import pytest

from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.topology import RING_PORTS
from exo_cli.engine.system.home.cluster_files import read_secret
from tests.e2e.cluster import wait_until
from tests.e2e.link_faults import refuse_incoming
from tests.e2e.namespaces import Machine, create_lan, run_ip
from tests.e2e.shaping import Cable, limit_rate, sent_bytes
from tests.engine.inference import smollm
from tests.faults import lan
from tests.faults.diagnosis import RECOVERY_SECONDS
from tests.support.output_schemas import validate_output
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.needs("root"), pytest.mark.model, pytest.mark.timeout(900)]

LAN_MEGABITS = 10
PIPELINE = ("--strategy", "pipeline", "--nodes", "desk,lap")
DIAL_RANK = """
import os, sys, pynng
from exo_cli.engine.core.protocol.secret import parse_secret
from exo_cli.engine.net.nng_patches import psk_tls_config

key = parse_secret(text) if (text := input()) else None
socket = pynng.Pair0(tls_config=key and psk_tls_config(key, is_server=False))
try:
    socket.dial(f"{'tls+tcp' if key else 'tcp'}://{sys.argv[1]}", block=True)
    print("accepted", flush=True)
except pynng.NNGException:
    print("rejected", flush=True)
os._exit(0)  # As a runner does. pynng's exit handler frees a mutex that a failed handshake's thread may still need.
"""


def add_vpn(machine: Machine) -> None:
    """Send the default route into a tunnel that leads nowhere. Its address is the same on every machine."""
    for command in (
        "link add tun0 up type veth peer name tun0-end",
        "link set tun0-end up",
        "address add 172.16.0.2/24 dev tun0",
        "route add default via 172.16.0.1",
    ):
        run_ip("-n", machine.namespace, *command.split())


def read_links(machine: Machine) -> dict[tuple[str, str], dict]:
    """Return the links by the name of their source and the IP of their destination."""
    return {(link["source_name"], link["address"].split(":")[0]): link for link in machine.call("topology")["items"]}


def wait_for_both_links(machine: Machine) -> None:
    def are_up() -> bool:
        return [link["state"] for link in read_links(machine).values()] == ["up"] * 4

    wait_until(are_up, "two links that work in both directions", RECOVERY_SECONDS)


def list_ring_hosts(machine: Machine) -> set[str]:
    """Return the local IPs of the listening and accepted ring sockets, according to the kernel."""
    query = ("state", "listening", "state", "established", f"sport >= :{RING_PORTS[0]} and sport <= :{RING_PORTS[-1]}")
    sockets = run_ip("netns", "exec", machine.namespace, "ss", "-Htn", *query)
    return {line.split()[3].split(":")[0] for line in sockets.splitlines()}


def wait_for_ring(desk: Machine, lap: Machine, *hosts: str) -> None:
    wait_until(
        lambda: list_ring_hosts(desk) | list_ring_hosts(lap) == set(hosts), f"a ring on {hosts}", RECOVERY_SECONDS
    )
    lan.wait_until_healthy(desk, lap)


@pytest.fixture
def network(tmp_path, cache):
    """`desk`, `lap` and their link-local cable, over which they were paired while the LAN was down."""
    with create_lan(tmp_path, "desk", "lap", cache=cache) as (desk, lap):
        cable = Cable(desk, lap, subnet="169.254")
        for machine in (desk, lap):
            machine.hostname = machine.name
            add_vpn(machine)
            limit_rate(machine, LAN_MEGABITS)
        del lap.environment["EXO_MODELS_READ_ONLY_DIRS"]
        lap.hidden_dir = smollm.gguf_file().parent

        command = desk.exo("cluster", "init").ok().out
        assert command.strip().endswith(f"@{desk.ip},{cable.ips[0]},172.16.0.2")
        lap.set_connected(False)
        lap.exo(*shlex.split(command)[1:]).ok()
        lap.set_connected(True)
        wait_for_both_links(desk)
        yield desk, lap, cable


def count_sent_bytes(machine: Machine, device: str, action: Callable[[], object]) -> int:
    before = sent_bytes(machine, device)
    action()
    return sent_bytes(machine, device) - before


@pytest.mark.parametrize("fault", ["pulled", "dropping"])
def test_model_and_ring_take_the_cable_while_it_works(network, fault):
    desk, lap, cable = network
    validate_output(desk.exo("cluster", "topology", "--measure", "-o", "json").ok().out)
    links = read_links(desk)
    slow, fast = links["desk", lap.ip], links["desk", cable.ips[1]]
    assert 0 < slow["bytes_per_second"] * 8 < 1.4 * LAN_MEGABITS * 1e6
    assert (slow["selected"], fast["selected"], fast["source_interface"]) == (False, True, cable.device)
    assert desk.call("status")["item"]["broken_links"] == []

    cable_bytes = count_sent_bytes(desk, cable.device, lambda: lan.place_split(desk, *PIPELINE))
    assert cable_bytes > 0.95 * smollm.gguf_file().stat().st_size
    wait_for_ring(desk, lap, *cable.ips)

    stories = [lan.start_story(machine) for machine in (desk, lap)]
    set_working = cable.set_plugged if fault == "pulled" else cable.set_forwarding
    set_working(False)
    lan.assert_stories_continue(desk, *stories)
    wait_for_ring(desk, lap, desk.ip, lap.ip)
    if fault == "dropping":
        assert f"cannot reach lap at {cable.ips[1]}" in desk.exo("status").ok().out
    set_working(True)
    wait_for_ring(desk, lap, *cable.ips)


def read_attempts(machine: Machine) -> dict[str, int]:
    return {key: runner["attempt"] for key, runner in machine.call("state")["item"]["runners"].items()}


@pytest.mark.parametrize("lease", sample(["kept", "lost"], "kept", rest=pytest.mark.explore))
def test_router_outage_leaves_a_ring_on_the_cable_alone(network, lease):
    desk, lap, cable = network
    lan.place_split(desk, *PIPELINE)
    wait_for_ring(desk, lap, *cable.ips)
    attempts = read_attempts(desk)
    lan_links = [("desk", lap.ip), ("lap", desk.ip)]

    def switch_router(is_on: bool) -> None:
        for host_number, machine in enumerate((desk, lap), 1):
            machine.set_connected(is_on)
            if lease == "lost":
                machine.set_address(host_number if is_on else None)

    def has_noticed_outage() -> bool:
        lan.assert_answers(desk, lap)
        links = read_links(desk)
        return not any(key in links and links[key]["state"] == "up" for key in lan_links)

    story = lan.start_story(lap)
    switch_router(False)
    lan.assert_stories_continue(desk, story)
    time.sleep(LOST_SECONDS + 2)
    wait_until(has_noticed_outage, "the outage in the topology", RECOVERY_SECONDS)
    switch_router(True)
    wait_for_both_links(desk)

    lan.assert_answers(desk, lap)
    assert read_attempts(desk) == read_attempts(lap) == attempts
    assert desk.events("NodeTimedOut") == lap.events("NodeTimedOut") == []


def test_blocked_ring_ports_are_named(network):
    desk, lap, cable = network
    problem = "probably blocks TCP 7110-7129"
    place = ("place", "smollm2", "--min-nodes", 2, *PIPELINE)
    with refuse_incoming(lap, "drop", ports="7110-7129"):
        desk.exo("doctor", "network").failed(1, problem)
        result = desk.exo(*place, seconds=RECOVERY_SECONDS)
        assert problem in result.err.partition("error:")[2]
        assert "blocked" in lap.exo("cluster", "topology").ok().out
        lap.exo("doctor", "network").failed(1, problem)
        desk.clear()
        assert problem in desk.exo(*place, "--dry-run").err
    desk.exo("cluster", "topology", "--measure").ok()
    lan.place_split(desk, *PIPELINE)
    wait_for_ring(desk, lap, *cable.ips)


def can_dial_rank(machine: Machine, address: str, key: Secret | None) -> bool:
    """Return whether a process on `machine` completes a rank's handshake with `key`, or in plain text."""
    argv = ("ip", "netns", "exec", machine.namespace, sys.executable, "-c", DIAL_RANK, address)
    line = f"{key.text if key else ''}\n"
    return subprocess.check_output(argv, input=line, text=True, timeout=60) == "accepted\n"


def test_host_without_the_secret_cannot_connect_as_a_rank(tmp_path, cache):
    with create_lan(tmp_path, "desk", "lap", "guest", cache=cache) as (desk, lap, guest):
        lan.form_cluster(desk, lap)
        lan.place_split(desk, *PIPELINE)
        state = desk.call("state")["item"]
        [instance_id] = state["instances"]
        ring = [state["runners"][f"{instance_id}-{rank}"]["ring_endpoint"] for rank in range(2)]
        ring_key = read_secret(desk.paths.secret).derive_ring_key(instance_id)
        ports = [int(address.rpartition(":")[2]) for address in ring]
        for rank, address in enumerate(ring):
            assert not can_dial_rank(guest, address, None)
            assert not can_dial_rank(guest, address, Secret(bytes(32)))
            # The real key shows that only authentication stops the others.
            assert can_dial_rank(guest, address, ring_key.derive_hop_key(ports, rank))
        lan.assert_answers(lap)
