"""A load error that a retry would repeat fails its instance at once."""

import pytest

from exo_cli.engine.core.protocol.commands import RestartInstance
from tests.sim.scenario import make_world, run_faults_then_recovery
from tests.sim.workload import Clients
from tests.support.builders import make_card, make_place_command
from tests.support.tiers import sample_first


def make_failing_world(seed, n_nodes):
    world = make_world(seed, n_nodes)
    world.has_permanent_errors = True
    return world


@pytest.mark.parametrize("n_nodes", sample_first([1, 2, 3]))
def test_model_is_loaded_once_per_placement_or_restart(n_nodes):
    world = make_failing_world(1, n_nodes)
    for node in world.nodes.values():
        node.start()
    world.run(10.0)
    clients, first = Clients(world), world.nodes["n0"]
    clients.send(make_place_command(make_card("bad-load"), min_nodes=n_nodes))
    for attempts in (1, 2):
        world.run(world.now + 30.0)
        [(instance_id, failures)] = first.replica.state.failures.items()
        assert (failures.count, failures.terminal, failures.last_error) == (1, True, "no such tensor")
        assert max(node.executor.load_attempts for node in world.nodes.values()) <= attempts
        assert sum(node.executor.load_attempts for node in world.nodes.values()) >= attempts
        clients.send(RestartInstance(instance_id=instance_id))


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
def test_invariants_hold_after_faults(seed, monkeypatch):
    monkeypatch.setattr("tests.sim.workload.MODELS", ("good", "bad-load", "bad-load"))
    world = make_failing_world(seed, 3)
    run_faults_then_recovery(world)
    assert any(b"is_permanent" in line for line in world.log_lines.values())
