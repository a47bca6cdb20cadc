"""Routing in the simulator, where every node learns from its own copy of the log."""

import pytest

from exo_cli.engine.core.protocol.commands import CordonNode, PromoteNode
from tests.engine.rpc.handlers.test_router import make_chat
from tests.sim.test_speed import start
from tests.support.builders import make_task

pytestmark = pytest.mark.long


def send(cluster, entry, request, task_id):
    """Route a request at `entry`, run it, and return the name of the node that served it."""
    state = entry.replica.state
    instance, routing = entry.routing_table.choose(state, [*state.instances.values()], request, entry.now().at)
    [name] = instance.node_ids
    cluster.world.nodes[name].open_chat(
        make_task(task_id, instance.instance_id).model_copy(update={"routing": routing})
    )
    cluster.run(10)
    return name


def test_all_nodes_learn_the_faster_replica_and_where_a_conversation_is():
    cluster = start(1, 1)
    slow, fast = cluster.nodes
    slow.token_seconds = 3 * fast.token_seconds
    for node in cluster.nodes:
        cluster.place(nodes=(node.name,), new=True)
    history = "word " * 2000
    assert send(cluster, slow, make_chat(history), "first") == slow.name
    cluster.submit(PromoteNode(node_id=fast.name))
    served = [send(cluster, cluster.nodes[n % 2], make_chat(f"question {n}"), f"lone-{n}") for n in range(9)]
    assert served == [slow.name] * 2 + [fast.name] * 7
    assert send(cluster, fast, make_chat(history, "answer", "and?"), "second") == slow.name


def start_handoff(drained):
    """Return a cluster, a node that has begun to hand over a conversation, its successor, and the next turn."""
    cluster, history = start(1, 1), "word " * 2000
    source, target = cluster.nodes[drained], cluster.nodes[1 - drained]
    cluster.place(nodes=(source.name,))
    send(cluster, target, make_chat(history), "first")
    cluster.submit(CordonNode(node_id=source.name))
    assert source.handoffs.sending
    return cluster, source, target, make_chat(history, "answer", "and?")


@pytest.mark.parametrize("drained", [0, 1])
def test_drain_waits_for_the_handoff_and_a_turn_meanwhile_copies_its_prefix(drained):
    cluster, source, target, turn = start_handoff(drained)
    old, new = target.replica.state.instances.values()
    for node in cluster.nodes:
        _, routing = node.routing_table.choose(node.replica.state, [new], turn, node.now().at, holders=[old, new])
        assert routing.predictions[0].transfer.source_id == old.instance_id
    assert [instance.replaces for instance in cluster.settle()] == [old.instance_id]
    assert source.handoffs.outcomes == ["done"]


@pytest.mark.parametrize("killed", [0, 1])
def test_drain_ends_after_either_side_of_its_handoff_is_killed(killed):
    cluster, source, target, _ = start_handoff(1)
    cluster.nodes[killed].kill()
    cluster.run(1)
    cluster.nodes[killed].start()
    assert [instance.node_ids for instance in cluster.settle()] == [(target.name,)]
    assert source.replica.reconciler.busy_instances == ()
