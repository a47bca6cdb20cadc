"""Routing in the simulator, where every node learns from its own copy of the log."""

import pytest

from exo_cli.engine.core.protocol.commands import PromoteNode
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
