"""Simulated clusters recover from failures with a cause."""

import pytest

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.replay.debug_modes import rerun_recording
from exo_cli.engine.store.catalogue import load_catalog
from tests.sim.test_devices import make_cluster, place
from tests.sim.test_placements import Cluster
from tests.support.builders import make_adopted_card
from tests.support.stand_in_node import find_catalog_card

pytestmark = pytest.mark.long


def count_loads(cluster):
    return [node.executor.load_attempts for node in cluster.nodes]


def test_limit_of_a_small_gpu_survives_a_restart_of_every_node():
    cluster = make_cluster(12, 4)
    cluster.world.gpu_fractions["n0"] = 0.7
    place(cluster, "qwen3-30b-a3b", nodes=("n0",))
    [corrected] = cluster.settle()
    assert 2 <= count_loads(cluster)[0] <= 3
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.start()
    [restored] = cluster.settle()
    assert (restored.shards[0].devices, count_loads(cluster)) == (corrected.shards[0].devices, [1, 0])
    assert cluster.nodes[1].replica.state.memory_limits


@pytest.mark.parametrize("cause", ["engine_error", "host_memory"])
def test_split_model_leaves_the_node_on_which_it_keeps_failing(cause):
    cluster = Cluster(3)
    cluster.world.load_faults["n1"] = cause
    placement_id = cluster.place(min_nodes=2, nodes=("n0", "n1", "n2"), context_tokens=256)
    [instance] = cluster.settle()
    assert (instance.placement_id, {*instance.node_ids}) == (placement_id, {"n0", "n2"})


def test_recorded_recoveries_rerun(tmp_path):
    cluster = Cluster(2)
    cluster.world.recording_dir, cluster.world.load_faults = tmp_path, {"n0": "host_memory", "n1": "disk_full"}
    for node in cluster.nodes:
        node.kill()
        node.start()
    cluster.run(20)
    cluster.place(nodes=("n0", "n1"))
    cluster.run(60)
    for recorder in cluster.world.recorders:
        recorder.close()
    log = b"".join(cluster.world.log_lines.values())
    assert all(b'"action":"%s"' % action in log for action in (b"restart", b"replace", b"stop"))
    assert [rerun_recording(str(file))["exit_code"] for file in tmp_path.iterdir()] == [0, 0]


@pytest.mark.parametrize("fault", ["crash", "loss", "any loss"])
def test_default_drafts_are_dropped_once_and_stay_off_on_another_node(tmp_path, fault):
    cluster = make_cluster(24, 24)
    cluster.world.recording_dir, cluster.world.head_fault = tmp_path, fault
    for node in cluster.nodes:
        node.kill()
        node.start()
    cluster.run(20)
    card = load_catalog()["qwen3.8-27b"].gguf_card.model_copy(update={"model_id": "good", "storage_bytes": 1})
    cluster.place(card, engine="llamacpp", context_tokens=8192)
    cluster.run(20)
    [first] = cluster.settle()
    assert sorted(count_loads(cluster)) == [0, 3 if fault == "any loss" else 2]
    survivor, victim = sorted(cluster.nodes, key=lambda node: node.name in first.node_ids)
    victim.kill()
    cluster.run(60)
    [moved] = survivor.replica.state.instances.values()
    assert is_serving(survivor.replica.state, moved)
    assert (moved.effective_draft, moved.dropped_drafts.kind, survivor.executor.load_attempts) == (
        *(("none", "drafts") if fault == "any loss" else ("lookup", "draft_head")),
        1,
    )
    for recorder in cluster.world.recorders:
        recorder.close()
    assert [rerun_recording(str(file))["exit_code"] for file in tmp_path.iterdir()] == [0, 0]


@pytest.mark.parametrize("options", [{}, {"force": True}, {"kv_bits": 8}, {"min_nodes": 2}])
def test_overflow_reserves_a_float32_cache_that_stays_on_other_nodes(options):
    cluster = Cluster(3)
    for node in cluster.nodes:
        node.facts = node.facts.model_copy(update={"fast_kernels": True, "engines": ("mlx",), "backends": ("mlx_cpu",)})
        node.deliver(FactsChanged(node.facts))
    cluster.run(5)
    card = find_catalog_card("mlx-community/Llama-3.2-1B-Instruct-4bit").model_copy(update={"model_id": "good"})
    cluster.place(card, engine="mlx", context_tokens=256, **options)
    [narrow] = cluster.settle()
    cluster.world.overflows_float16 = True
    for node in cluster.nodes:
        for process in list(node.executor.processes.values()):
            node.executor.report_status(process, "Failed", phase="Running", error_message="x", cause="kv_overflow")
    [wide] = cluster.settle()
    assert (wide.placement_id, wide.has_float32_cache, wide.kv_bits) == (narrow.placement_id, True, None)
    assert wide.shards[0].memory_bytes > narrow.shards[0].memory_bytes
    cluster.world.nodes[wide.node_ids[0]].kill()
    cluster.run(400)
    state = next(node for node in cluster.nodes if node.name != wide.node_ids[0]).replica.state
    [moved] = state.instances.values()
    assert (is_serving(state, moved), moved.has_float32_cache) == (True, True)


def test_cause_that_passes_heals_unaided_after_a_change_of_master():
    cluster = Cluster(3)
    cluster.world.load_faults["n2"] = "file_unreadable"
    cluster.place(nodes=("n2",))
    cluster.run(30)
    cluster.nodes[0].kill()
    cluster.run(60)
    assert 5 < count_loads(cluster)[2] < 9
    cluster.world.load_faults.clear()
    cluster.run(125)
    state = cluster.nodes[1].replica.state
    assert [is_serving(state, instance) for instance in state.instances.values()] == [True]


def test_adopted_server_is_used_within_a_minute_after_a_long_outage():
    cluster = Cluster(2)
    cluster.world.load_faults["n1"] = "server"
    cluster.place(make_adopted_card("n1"), engine="adopted:http://pc#m")
    cluster.run(270)
    cluster.world.load_faults.clear()
    cluster.run(30)
    [instance] = cluster.settle()
    assert is_serving(cluster.nodes[0].replica.state, instance)
    assert count_loads(cluster)[0] == 0
