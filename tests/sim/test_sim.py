"""Simulation smoke tests and log growth bounds. For longer runs, use `make sim`."""

import pytest

from exo_cli.engine.core.protocol.commands import DeleteInstance
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.scheduler.planner import KeyedBackoff
from tests.sim.scenario import make_world, run
from tests.sim.workload import Clients
from tests.sim.world import World
from tests.support.builders import make_card, make_place_command


@pytest.mark.parametrize("seed", [1, 2])
def test_invariants_hold_after_faults(seed):
    run(seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", [3, 4])
def test_invariants_hold_with_drains_and_leadership_transfers(seed):
    run(seed, admin_operations=True)


@pytest.mark.long
@pytest.mark.parametrize("seed", [4, 5])
def test_invariants_hold_when_models_compete_for_memory(seed):
    run(seed, admin_operations=True, hardware=True)


@pytest.mark.long
@pytest.mark.parametrize("seed", [9201966, 9202152], ids=["no node can log its takeover", "rival sends only Hello"])
def test_cluster_settles_after_lasting_faults(seed):
    run(seed, admin_operations=True, links=True, impairments=True, hardware=True)


@pytest.mark.long
def test_same_seed_produces_same_trace():
    assert run(7).format_trace(20000) == run(7).format_trace(20000)


def place_on_single_node(model_id: str) -> tuple[World, Clients]:
    """Start a fault-free single-node cluster and submit a placement of the model."""
    world = make_world(1, n_nodes=1)
    for node in world.nodes.values():
        node.start()
    world.run(1.0)
    clients = Clients(world)
    clients.send(make_place_command(make_card(model_id)))
    return world, clients


@pytest.mark.long
def test_concurrent_placements_with_default_context_create_one_instance():
    world = make_world(1, n_nodes=3)
    for node in world.nodes.values():
        node.start()
    world.run(10.0)
    clients, command = Clients(world), make_place_command(make_card("good", context_length=32_768))
    for node in world.nodes.values():
        clients.send(select_context(node.replica.state, command))
    world.run(20.0)
    for node in world.nodes.values():
        assert [instance.context_tokens for instance in node.replica.state.instances.values()] == [32_768]


@pytest.mark.long
def test_log_is_bounded_when_model_never_loads():
    """The fifth failure is terminal, and no records are written after it."""
    world, _ = place_on_single_node("bad-load")
    world.run(60.0)
    node = world.nodes["n0"]
    assert node.executor.load_attempts == 5
    n_records = len(world.log_lines)
    assert n_records <= 4 + 2 + 5 * 4
    world.run(600.0)
    assert len(world.log_lines) == n_records


@pytest.mark.long
def test_log_is_bounded_across_twenty_failed_loads():
    """The log grows with each load attempt, not with each planner tick."""
    world, clients = place_on_single_node("bad-load")
    instance_id = ""
    while world.nodes["n0"].executor.load_attempts < 20:
        world.run(world.now + 100.0)
        instance_id = next(iter(world.nodes["n0"].replica.state.instances))
        clients.send(DeleteInstance(instance_id=instance_id))
        clients.send(make_place_command(make_card("bad-load")))
    assert len(world.log_lines) <= 6 + 20 * 4 + 5 * 3 + 4


@pytest.mark.long
def test_log_is_bounded_when_download_always_fails():
    """The download is retried forever with backoff, but attempts without new progress write no records."""
    world, _ = place_on_single_node("bad-download")
    world.run(300.0)
    node = world.nodes["n0"]
    assert node.executor.download_attempts >= 20
    assert node.executor.download_attempts <= 300.0 / KeyedBackoff().cap_seconds + 8
    assert len(world.log_lines) <= 10
