"""An instance whose files have changed is replaced once it has drained, and its placement stays."""

import pytest

from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.protocol.commands import DeleteInstance, ReloadInstance
from tests.sim.test_placements import Cluster
from tests.support.builders import make_card, make_task
from tests.support.reconciling import declared_specs

pytestmark = pytest.mark.long


def build_reload(instance, **fields):
    card = make_card("good", digest="1" * 64, **fields)
    return ReloadInstance(instance_id=instance.instance_id, model_card=card, context_tokens=instance.context_tokens)


@pytest.mark.parametrize("n_layers", [12, 6])
def test_reload_keeps_the_placement_and_happens_once(n_layers):
    cluster = Cluster(3)
    placement_id = cluster.place(min_nodes=2, context_tokens=256, pin=True, threads=1, source=Source.OWNER)
    [old] = cluster.settle()
    command = build_reload(old, n_layers=n_layers)
    cluster.world.tuned_placements.add(placement_id)
    cluster.submit(command, via=1)
    cluster.submit(command, via=2)
    cluster.nodes[0].kill()
    cluster.run(25)
    cluster.nodes[0].start()
    [new] = cluster.settle()
    assert (new.model_card, new.placement_id, new.is_pinned) == (command.model_card, placement_id, True)
    assert (new.context_tokens, new.threads, len(new.shards)) == (256, 1, 2)
    assert declared_specs(cluster.nodes[0].replica.state)["good"].model_card == command.model_card


def test_reload_waits_for_running_requests():
    cluster = Cluster(2)
    cluster.place(nodes=("n1",))
    [old] = cluster.settle()
    host = cluster.nodes[1]
    host.open_chat(make_task("t", old.instance_id))
    cluster.submit(build_reload(old), via=1)
    assert host.task_outcomes == {"t": "Complete"}
    assert list(host.replica.state.instances) == [old.instance_id]


def test_reload_does_not_undo_a_deletion():
    cluster = Cluster(2)
    cluster.place()
    [old] = cluster.settle()
    cluster.submit(DeleteInstance(instance_id=old.instance_id, drain=True))
    cluster.submit(build_reload(old))
    assert cluster.settle() == []
