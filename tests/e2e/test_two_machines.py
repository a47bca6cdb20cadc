"""First-run setup on two machines.

The machines are network namespaces, which exercises address detection and default ports off loopback.
"""

import time

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import create_lan

MINUTE = 60.0


@pytest.fixture
def machines(homes_root, cache):
    with create_lan(homes_root, "first", "second", cache=cache, forks=True) as created:
        yield created


def init_join_place_and_chat(first, second):
    join_argv = first.exo("cluster", "init").ok().out.split()
    assert join_argv[:3] == ["exo", "cluster", "join"]
    second.exo(*join_argv[1:]).ok()
    second.exo("place", "smollm2", "--min-nodes", 2, seconds=MINUTE).ok()
    output = (
        first.exo("chat", "What is the capital of France? Answer in one sentence.", "--temperature", 0, seconds=MINUTE)
        .ok()
        .out
    )
    assert "Paris" in output
    assert {item["node_id"] for item in first.runners()} == {item["node_id"] for item in second.nodes()}


@pytest.mark.slow
@pytest.mark.model
def test_first_run_with_cold_caches_takes_under_a_minute(homes_root):
    with create_lan(homes_root, "first", "second") as machines:
        started_at = time.monotonic()
        init_join_place_and_chat(*machines)
        assert time.monotonic() - started_at < MINUTE


@pytest.mark.long
def test_nodes_follow_an_address_change_without_restarting(machines):
    first, second = machines
    join_argv = first.exo("cluster", "init").ok().out.split()
    second.exo(*join_argv[1:]).ok()

    def is_healthy():
        expected = {f"{machine.ip}:7101" for machine in machines}
        return all(
            {node["addresses"][0] for node in machine.nodes()} == expected
            and machine.call("status")["item"]["health"] == "ok"
            for machine in machines
        )

    for machine, host_number in ((second, 22), (first, 21)):
        machine.set_address(host_number)
        wait_until(is_healthy, f"{machine.name} at its new address", MINUTE)
    second.exo("node", "stop").ok()
    second.set_address(None)  # as at boot, before the DHCP lease
    second.spawn("node", "start")
    assert wait_until(second.show, "a node without a network", MINUTE)["listen"] == "127.0.0.1:7101"
    second.exo("status", "--check").failed(8)
    second.set_address(23)
    wait_until(is_healthy, "the node to follow its lease", MINUTE)
