"""Granite as Q4_K_M, dense and as a mixture of experts, placed with default options on a node that has both engines."""

import pytest

from bench.gguf_models import LLAMACPP, measure_accuracy
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.nodes import Node, track_peak_memory
from tests.models.test_smollm2 import MIB, QUESTION, is_linux_cpu

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module", params=["granite-moe", "granite-2b"])
def file(request, pytestconfig, model_cache):
    if pytestconfig.getoption("models") not in ("all", request.param):
        pytest.skip(f"needs --models={request.param}")
    return model_cache.gguf(request.param, "Q4_K_M")


@pytest.fixture(scope="module")
def node(file, program, tmp_path_factory):
    with Node(program, tmp_path_factory.mktemp("node"), require_llamacpp_env()) as node:
        if not is_linux_cpu(node.exo("node", "list")[0]["backends"]):
            pytest.skip("the kernels for GGUF blocks are for Linux nodes without a GPU")
        yield node


def test_answers_on_the_cpu_kernels_within_its_reservation(file, node, record_property):
    place = ("place", file, "--context", 512)
    [reserved_bytes] = [shard["memory_bytes"] for shard in node.exo(*place, "--dry-run")["shards"]]
    with track_peak_memory([node]) as peak_bytes:
        instance = node.exo(*place, "--timeout", "30m")
        try:
            answer = node.exo("chat", "--no-place", "--temperature", 0, "--max-tokens", 64, f"{QUESTION} Be brief.")
            [runner] = node.exo("runners")
        finally:
            node.exo("delete", instance["instance_id"])
    record_property("peak memory", f"{peak_bytes[node.id] // MIB} of {reserved_bytes // MIB} MiB")
    assert (instance["engine"], runner.get("fallbacks") or None) == ("mlx", None)
    assert ("Paris" in answer["text"], answer["finish_reason"]) == (True, "stop"), answer["text"]
    assert peak_bytes[node.id] <= reserved_bytes


def test_kl_divergence_is_no_higher_than_on_llama_cpp(file, node, model_cache, record_property):
    with node.serve() as url:
        values = {row.what: row.value for row in measure_accuracy(file, node, url, model_cache)}
    for name, value in values.items():
        record_property(name, f"{value:.3f}")
    assert values[f"KL / {LLAMACPP}"] <= 1
