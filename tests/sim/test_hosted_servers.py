"""Simulated clusters in which a hosted server takes turns with exo's own engines."""

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.hosting import HostedServer
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.scheduler.cluster_file import format_cluster_file
from exo_cli.engine.core.scheduler.server_choice import build_server_card
from exo_cli.engine.core.state import is_serving
from tests.sim.test_devices import make_cluster, place
from tests.support.builders import make_card

pytestmark = pytest.mark.long
SERVER = HostedServer(name="fast", model_ids=("served",), ram_bytes=1 << 30)


def declare_on(cluster, *indexes):
    for node in (cluster.nodes[index] for index in indexes):
        node.facts = node.facts.model_copy(update={"servers": (SERVER,)})
        node.deliver(FactsChanged(node.facts))
    cluster.run(5)


def place_server(cluster, **options):
    return cluster.place(build_server_card(SERVER, "served"), engine="hosted:fast", **options)


def test_server_and_llamacpp_take_turns_on_a_card():
    cluster = make_cluster(12)
    declare_on(cluster, 0)
    place(cluster, "qwen3-30b-a3b")
    cluster.settle()
    place_server(cluster, evict=True)
    [hosted] = cluster.settle()
    state = cluster.nodes[0].replica.state
    assert is_serving(state, hosted)
    assert Ledger(state).budget("n0")["gpu0"] == 0
    place(cluster, "qwen3-30b-a3b", evict=True)
    [native] = cluster.settle()
    assert (native.engine, len(native.shards[0].devices)) == ("llamacpp", 1)
    assert cluster.nodes[0].executor.load_attempts == 3


@pytest.mark.parametrize("cause", ["engine_error", "device_memory"])
def test_failing_server_moves_only_to_a_node_that_declares_it(cause):
    cluster = make_cluster(24, 24, 12)
    declare_on(cluster, 0, 2)
    cluster.world.load_faults["n0"] = cause
    place_server(cluster)
    cluster.run(30)
    [instance] = cluster.settle()
    assert instance.node_ids == ("n2",)
    assert not cluster.nodes[0].replica.state.memory_limits


def test_export_names_the_default_engine_only_if_a_server_could_take_its_place():
    cluster = make_cluster(12)
    cluster.place(make_card("served"), engine="mlx", source=Source.OWNER, stated=())
    cluster.settle()
    assert 'engine = "mlx"' not in format_cluster_file(cluster.nodes[0].replica.state, {})
    declare_on(cluster, 0)
    assert 'engine = "mlx"' in format_cluster_file(cluster.nodes[0].replica.state, {})


def test_server_follows_the_format_of_a_replica_that_joins_it():
    cluster = make_cluster(12, 12)
    server = SERVER.model_copy(update={"model_ids": ("served", "good")})
    cluster.nodes[0].facts = cluster.nodes[0].facts.model_copy(update={"servers": (server,)})
    cluster.nodes[0].deliver(FactsChanged(cluster.nodes[0].facts))
    cluster.run(5)
    place_server(cluster, source=Source.OWNER, stated=())
    cluster.settle()
    place(cluster, "qwen3-30b-a3b", new=True, other_format="served", source=Source.OWNER, nodes=("n1",))
    cluster.run(30)
    placed = {(each.model_card.model_id, each.engine) for each in cluster.settle()}
    assert placed == {("good", "hosted:fast"), ("good", "llamacpp")}
