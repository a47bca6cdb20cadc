"""First-run setup on two machines.

The machines are network namespaces, which exercises address detection and default ports off loopback.
"""

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import create_lan


@pytest.fixture
def machines(homes_root, cache):
    with create_lan(homes_root, "first", "second", cache=cache, forks=True) as created:
        yield created


@pytest.mark.slow
@pytest.mark.model
def test_first_run_with_cold_caches_answers_with_a_split_model(homes_root):
    with create_lan(homes_root, "first", "second") as (first, second):
        join_argv = first.exo("cluster", "init").ok().out.split()
        assert join_argv[:3] == ["exo", "cluster", "join"]
        second.exo(*join_argv[1:]).ok()
        second.exo("place", "smollm2", "--min-nodes", 2, seconds=600).ok()
        question = "What is the capital of France? Answer in one sentence."
        assert "Paris" in first.exo("chat", question, "--temperature", 0).ok().out
        assert {item["node_id"] for item in first.runners()} == {item["node_id"] for item in second.nodes()}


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
        wait_until(is_healthy, f"{machine.name} at its new address")
    second.exo("node", "stop").ok()
    second.set_address(None)  # as at boot, before the DHCP lease
    second.spawn("node", "start")
    assert wait_until(second.show, "a node without a network")["listen"] == "127.0.0.1:7101"
    second.exo("status", "--check").failed(8)
    second.set_address(23)
    wait_until(is_healthy, "the node to follow its lease")
