"""Every node learns that a runner is compiling GPU kernels, and the runner carries on."""

from exo_cli.engine.core.protocol.instance_json import instance_items
from tests.sim.scenario import make_world
from tests.sim.workload import Clients
from tests.support.builders import make_card, make_place_command


def test_every_node_says_that_a_split_is_compiling():
    world = make_world(1, 3)
    world.compile_seconds = 40.0
    for node in world.nodes.values():
        node.start()
    world.run(10.0)
    Clients(world).send(make_place_command(make_card("good"), min_nodes=2))
    for progress in ("compiling GPU kernels on n", "2/2 runners ready"):
        world.run(world.now + 35.0)
        for node in world.nodes.values():
            [item] = instance_items(node.replica.state)
            assert item["progress"].startswith(progress)
    assert not any(b"RunnerShutdown" in line for line in world.log_lines.values())
