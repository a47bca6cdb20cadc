"""Link selection: three machines on a 10 Mbit/s LAN, of which `desk` and `mini` also share a fast cable.

The machines are network namespaces, so this needs root. `mini` must copy the model, which both others
have. A fourth host on the LAN has no secret. The tests share one cluster and run in order.
"""

import json
import re
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.topology import RING_PORTS
from exo_cli.engine.system.home.cluster_files import read_secret
from tests.accept.home_network import CHAT, QUESTION, RECOVERY_SECONDS, STORY, form_cluster, health
from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import Machine, create_lan, run_ip
from tests.e2e.shaping import Cable, limit_rate, sent_bytes
from tests.engine.inference import smollm
from tests.support.output_schemas import validate_output

NEEDS = ("root",)

pytestmark = [pytest.mark.ordered, pytest.mark.model]

IDLE_SECONDS = 140.0  # 20 rounds of probes, so that a single thorough one does not decide the average
PUBLISH_PORT = 7102
PACKET_HEADER_BYTES = 66
DIAL_RANK = """
import os, sys, pynng
from exo_cli.engine.core.protocol.secret import parse_secret
from exo_cli.engine.net.nng_patches import psk_tls_config

key = parse_secret(text) if (text := input()) else None
socket = pynng.Pair0(tls_config=psk_tls_config(key, is_server=False))
try:
    socket.dial(f"{'tls+tcp' if key else 'tcp'}://{sys.argv[1]}", block=True)
    print("accepted", flush=True)
except pynng.NNGException:
    print("rejected", flush=True)
os._exit(0)  # As a runner does. pynng's exit handler frees a mutex that a failed handshake's thread may still need.
"""


def wait_for(condition, what: str) -> float:
    started_at = time.monotonic()
    wait_until(lambda: time.sleep(0.5) or condition(), what, RECOVERY_SECONDS)
    return time.monotonic() - started_at


def links(machine: Machine) -> dict:
    return {(link["source_name"], link["address"].split(":")[0]): link for link in machine.call("topology")["items"]}


def sockets(machine: Machine, *arguments: str) -> str:
    return run_ip("netns", "exec", machine.namespace, "ss", "-Htn", *arguments)


def port_bytes(machine: Machine, port: int) -> int:
    """Return the bytes sent, with packet headers, on the open connections to or from a port."""
    report = sockets(machine, "-i", f"sport = :{port} or dport = :{port}")
    payload, packets = (sum(map(int, re.findall(rf"\b{name}:(\d+)", report))) for name in ("bytes_sent", "segs_out"))
    return payload + PACKET_HEADER_BYTES * packets


def ring_hosts(*machines: Machine) -> set[str]:
    """Return the local IPs of the listening and accepted ring sockets, according to the kernel."""
    query = ("state", "listening", "state", "established", f"sport >= :{RING_PORTS[0]} and sport <= :{RING_PORTS[-1]}")
    return {line.split()[3].split(":")[0] for machine in machines for line in sockets(machine, *query).splitlines()}


def can_dial_rank(machine: Machine, address: str, key: Secret | None) -> bool:
    """Return whether a process on `machine` completes a rank's handshake with `key`, or in plain text."""
    argv = ("ip", "netns", "exec", machine.namespace, sys.executable, "-c", DIAL_RANK, address)
    line = f"{key.text if key else ''}\n"
    return subprocess.check_output(argv, input=line, text=True, timeout=60) == "accepted\n"


def wait_for_ring(lan, hosts) -> float:
    return wait_for(lambda: ring_hosts(*lan.pair) == set(hosts) and health(lan.desk) == "ok", f"a ring on {hosts}")


def place(machine: Machine, *options: object) -> None:
    machine.clear()
    machine.exo("place", "smollm2", "--context", 2048, "--strategy", "pipeline", *options, seconds=300).ok()


def cable_share(lan, action) -> float:
    """Return the cable's share of what the machines send during `action`, apart from heartbeats and events."""

    def counters() -> list[int]:
        return [
            sum(sent_bytes(machine, lan.cable.device) for machine in lan.pair),
            sum(sent_bytes(machine) - port_bytes(machine, PUBLISH_PORT) for machine in lan.machines),
        ]

    before = counters()
    action()
    cable, switch = (end - start for start, end in zip(before, counters(), strict=True))
    return cable / (cable + switch)


@pytest.fixture(scope="module")
def lan(tmp_path_factory):
    root = tmp_path_factory.mktemp("lan")
    with create_lan(root, "desk", "mini", "laptop", "guest", cache=root / "cache", forks=True) as (*machines, guest):
        desk, mini, laptop = machines
        for machine in machines:
            limit_rate(machine, 10)
            run_ip("-n", machine.namespace, "route", "add", "default", "via", "10.77.0.254")
        cable = Cable(desk, mini)
        del mini.environment["EXO_MODELS_READ_ONLY_DIRS"]
        mini.hidden_dir = smollm.gguf_file().parent
        form_cluster(machines)
        wait_for(lambda: all(link["state"] != "unmeasured" for link in links(desk).values()), "measured links")
        yield SimpleNamespace(
            desk=desk, mini=mini, laptop=laptop, guest=guest, pair=(desk, mini), machines=machines, cable=cable
        )


def test_measurements(lan, record_metric):
    validate_output(lan.laptop.exo("cluster", "topology", "--measure", "-o", "json", seconds=90).ok().out)
    measured = links(lan.laptop)
    slow, fast = measured["desk", lan.mini.ip], measured["desk", lan.cable.ips[1]]
    for label, link in (("10 Mbit/s link", slow), ("cable", fast)):
        record_metric(label, f"{link['bytes_per_second'] * 8e-6:.1f} Mbit/s, {link['rtt_seconds'] * 1e3:.3f} ms")
    assert slow["bytes_per_second"] * 8 == pytest.approx(10e6, rel=0.4)
    assert (slow["selected"], fast["selected"], fast["source_interface"]) == (False, True, lan.cable.device)
    assert measured["laptop", lan.cable.ips[0]]["state"] == "unreachable"
    status = lan.desk.call("status")["item"]
    assert status["broken_links"] == []
    assert not status["dropped"].keys() & {"wrong_secret", "no_node", "silent"}


def test_idle_probing(lan, record_metric):
    def count_probe_bytes() -> int:
        """A probe closes its connection, so count all that is sent except for heartbeats and events."""
        switch = sum(sent_bytes(machine) - port_bytes(machine, PUBLISH_PORT) for machine in lan.machines)
        return switch + sum(sent_bytes(machine, lan.cable.device) for machine in lan.pair)

    before, records = count_probe_bytes(), lan.desk.record_counts()
    time.sleep(IDLE_SECONDS)
    rate = 2 * (count_probe_bytes() - before) / len(lan.machines) / IDLE_SECONDS  # Each byte is also received.
    record_metric("idle probing per node, sent and received", f"{rate:.0f} B/s", "< 2000")
    assert 0 < rate < 2000
    assert (lan.desk.record_counts() - records).keys() <= {"NodeGatheredInfo"}  # other processes change free memory


@pytest.mark.parametrize("transport", ["tcp", "tls"])
def test_model_and_activations_take_the_cable(lan, record_metric, transport):
    options = ("--nodes", "desk,mini", "--min-nodes", 2, "--transport", transport)
    share = cable_share(lan, lambda: place(lan.desk, *options))
    if transport == "tcp":  # the first placement copies the model
        record_metric("cable's share while copying the model", f"{share:.1%}", "> 95%")
        assert share > 0.95
    assert ring_hosts(*lan.pair) == set(lan.cable.ips)
    share = cable_share(lan, lambda: lan.desk.exo(*CHAT, "light " * 1500, "--max-tokens", 8, seconds=120).ok())
    record_metric(f"cable's share during a chat ({transport})", f"{share:.1%}", "> 95%")
    assert share > 0.95
    assert "Paris" in lan.laptop.exo(*CHAT, *QUESTION, seconds=60).ok().out


@pytest.mark.parametrize("fault", ["pulled", "dropping packets"])
def test_response_survives_a_cut_cable(lan, record_metric, fault):
    set_working = lan.cable.set_plugged if fault == "pulled" else lan.cable.set_forwarding
    chats = [machine.spawn(*CHAT, STORY[0], "--max-tokens", 200) for machine in lan.pair]  # one is forwarded
    for chat in chats:
        chat.wait_for_output(" ", 60)
    set_working(False)
    record_metric(f"recovery, cable {fault}", f"{wait_for_ring(lan, (lan.desk.ip, lan.mini.ip)):.1f} s")
    for chat in chats:
        chat.wait(RECOVERY_SECONDS).ok()
    if fault != "pulled":
        assert f"cannot reach mini at {lan.cable.ips[1]}" in lan.laptop.exo("status").ok().out
    set_working(True)
    wait_for_ring(lan, lan.cable.ips)


def test_three_way_split(lan):
    place(lan.desk, "--min-nodes", 3)
    assert len(ring_hosts(*lan.machines) & set(lan.cable.ips)) == 1
    assert "Paris" in lan.laptop.exo(*CHAT, *QUESTION, seconds=60).ok().out
    lan.desk.clear()


def test_host_without_the_secret_cannot_connect_as_a_rank(lan):
    place(lan.desk, "--nodes", "desk,laptop", "--min-nodes", 2)
    state = json.loads(lan.desk.exo("state").ok().out)
    [instance_id] = state["instances"]
    ring = [state["runners"][f"{instance_id}-{rank}"]["ring_endpoint"] for rank in range(2)]
    ring_key = read_secret(lan.desk.paths.secret).derive_ring_key(instance_id)
    ports = [int(address.rpartition(":")[2]) for address in ring]
    for rank, address in enumerate(ring):
        keys = (None, Secret(bytes(32)), ring_key.derive_hop_key(ports, rank))
        outcomes = [can_dial_rank(lan.guest, address, key) for key in keys]
        assert outcomes == [False, False, True]  # the real key shows that only authentication stops the others
    assert "Paris" in lan.laptop.exo(*CHAT, *QUESTION, seconds=60).ok().out
    lan.desk.clear()


def test_one_way_link_is_named_and_avoided(lan):
    rule = ("to", lan.laptop.ip, "ipproto", "tcp", "dport", "7101-7129", "prohibit")
    lan.desk.exo("cluster", "promote", "desk").ok()
    run_ip("-n", lan.mini.namespace, "rule", "add", *rule)
    wait_for(lambda: links(lan.desk)["mini", lan.laptop.ip]["state"] == "one-way", "a one-way link")
    problem = "mini cannot connect to laptop"
    wait_for(lambda: problem in str(lan.desk.call("status")["item"]["faults"]), "the condition")
    lan.desk.exo("status", "--check").failed(7, problem)
    assert problem in lan.desk.exo("doctor", seconds=120).out
    plan = lan.desk.exo("place", "smollm2", "--nodes", "mini,laptop", "--min-nodes", 2, "--dry-run", seconds=60)
    run_ip("-n", lan.mini.namespace, "rule", "delete", *rule)
    assert "reach" in plan.err
    wait_for(lambda: health(lan.desk) == "ok", "the link to recover")


def test_preferred_link_applies_in_both_directions(lan):
    lan.mini.stop()
    lan.mini.node = lan.mini.spawn("node", "start", "--name", "mini", "--prefer-link", "eth0")

    def preferred() -> set:
        return {key for key, link in links(lan.desk).items() if link["selected"] and link["preferred"]}

    wait_for(lambda: preferred() >= {("desk", lan.mini.ip), ("mini", lan.desk.ip)}, "the preferred link")
