"""Two machines without a spare, on a LAN and a link-local cable. Both have a full-tunnel VPN with the same address.

The machines are network namespaces, so this needs root. The tests share one cluster and run in order.
"""

import os
import shlex
import time
from contextlib import contextmanager
from itertools import pairwise
from types import SimpleNamespace

import pytest

from tests.accept.home_network import CHAT, STORY, health
from tests.accept.topology import links, ring_hosts, wait_for
from tests.e2e.namespaces import Machine, create_lan, run_ip
from tests.e2e.shaping import Cable, limit_rate

NEEDS = ("root",)

pytestmark = [pytest.mark.ordered, pytest.mark.model]

OUTAGE_SECONDS = float(os.environ.get("EXO_TEST_OUTAGE_SECONDS", "60"))
MAX_PAUSE_SECONDS = 3.0
PLACE = ("place", "smollm2", "--min-nodes", 2, "--strategy", "pipeline", "--context", 2048)


def add_vpn(machine: Machine) -> None:
    """Send the default route into a tunnel that leads nowhere."""
    for command in (
        "link add tun0 up type veth peer name tun0-end",
        "link set tun0-end up",
        "address add 172.16.0.2/24 dev tun0",
        "route add default via 172.16.0.1",
    ):
        run_ip("-n", machine.namespace, *command.split())


@contextmanager
def drop_ring_ports(machine: Machine):
    nft = ("netns", "exec", machine.namespace, "nft")
    run_ip(
        *nft, "table ip exo { chain input { type filter hook input priority 0; iif != lo tcp dport 7110-7129 drop; }; }"
    )
    try:
        yield
    finally:
        run_ip(*nft, "delete table ip exo")


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    root = tmp_path_factory.mktemp("lan")
    with create_lan(root, "desk", "lap", cache=root / "cache", forks=True) as (desk, lap):
        cable = Cable(desk, lap, subnet="169.254")
        for machine in (desk, lap):
            add_vpn(machine)
            limit_rate(machine, 50)
        yield SimpleNamespace(desk=desk, lap=lap, pair=(desk, lap), cable=cable)


def test_pairing_over_the_cable_alone(home):
    command = home.desk.exo("cluster", "init", seconds=120).ok().out
    assert command.strip().endswith(f"@{home.desk.ip},{home.cable.ips[0]},172.16.0.2")
    home.lap.set_connected(False)
    home.lap.exo(*shlex.split(command)[1:], seconds=120).ok()
    home.lap.set_connected(True)
    wait_for(lambda: [link["state"] for link in links(home.desk).values()] == ["up"] * 4, "four working links")


def test_blocked_ring_ports(home, record_metric):
    with drop_ring_ports(home.lap):
        home.desk.exo("doctor", "network", seconds=120).failed(1, "probably blocks TCP 7110-7129")
        started_at = time.monotonic()
        result = home.desk.exo(*PLACE, seconds=300)
        record_metric("place fails on a new firewall", f"{time.monotonic() - started_at:.0f} s")
        assert "probably blocks TCP 7110-7129" in result.err.partition("error:")[2]
        assert "blocked" in home.lap.exo("cluster", "topology").ok().out
        home.lap.exo("doctor", "network", seconds=120).failed(1, "probably blocks TCP 7110-7129")
        home.desk.clear()
        assert "probably blocks TCP 7110-7129" in home.desk.exo(*PLACE, "--dry-run", seconds=60).err
    home.desk.exo("cluster", "topology", "--measure", seconds=120).ok()
    home.desk.exo(*PLACE, seconds=300).ok()
    wait_for(lambda: ring_hosts(*home.pair) == set(home.cable.ips) and health(home.desk) == "ok", "a ring on the cable")


def runner_attempts(machine: Machine) -> dict[str, int]:
    return {key: runner["attempt"] for key, runner in machine.call("state")["item"]["runners"].items()}


def stream_story(machine: Machine, during=lambda: None) -> tuple[str, float]:
    """Return an answer and its longest pause. `during` runs after the first word."""
    chat = machine.spawn(*CHAT, *STORY)
    chat.wait_for_output(" ", 120)
    times, size = [time.monotonic()], 0
    during()
    while chat.process.poll() is None and time.monotonic() < times[0] + 300:
        if (new_size := len(chat.out)) != size:
            times, size = [*times, time.monotonic()], new_size
        time.sleep(0.02)
    return chat.wait(10).ok().out, max(later - earlier for earlier, later in pairwise(times))


@pytest.mark.parametrize("keeps_lease", [True, False], ids=["silent", "addresses lost"])
def test_router_outage_does_not_pause_the_answer(home, record_metric, keeps_lease):
    """The machines take turns, so every other answer is forwarded to rank 0."""
    attempts = runner_attempts(home.desk)
    [instance] = home.desk.call("state")["item"]["instances"].values()
    clients = sorted(home.pair, key=lambda machine: machine.show()["node_id"] == instance["shards"][0]["node_id"])
    expected, baseline = stream_story(clients[0])
    record_metric("longest pause without a fault", f"{baseline:.2f} s")

    def switch_router(is_on: bool) -> None:
        for number, machine in enumerate(home.pair, 1):
            machine.set_connected(is_on)
            if not keeps_lease:
                machine.set_address(number if is_on else None)

    results, started_at = [stream_story(clients[0], lambda: switch_router(False))], time.monotonic()
    while time.monotonic() < started_at + OUTAGE_SECONDS:
        results.append(stream_story(clients[len(results) % 2]))
    results.append(stream_story(clients[0], lambda: switch_router(True)))
    pause = max(seconds for _, seconds in results)
    record_metric(f"longest pause in {len(results)} answers", f"{pause:.2f} s", f"< {MAX_PAUSE_SECONDS:g} s")
    assert {answer for answer, _ in results} == {expected}
    assert runner_attempts(home.desk) == runner_attempts(home.lap) == attempts
    assert "NodeTimedOut" not in home.desk.record_counts() + home.lap.record_counts()
    assert pause < MAX_PAUSE_SECONDS
    wait_for(lambda: [link["state"] for link in links(home.desk).values()] == ["up"] * 4, "four working links")
