"""Granite as Q4_K_M, dense and as a mixture of experts, placed with default options on a node that has both engines."""

import pytest

from tests.e2e.cluster import PROGRAM
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.nodes import Node, is_linux_cpu, track_peak_memory

pytestmark = [pytest.mark.numerics, pytest.mark.timeout(3600)]

QUESTION = "What is the capital of France? Be brief."


@pytest.fixture(scope="module", params=["granite-moe", "granite-2b"])
def file(request, model_cache):
    return model_cache.gguf(request.param, "Q4_K_M")


@pytest.fixture(scope="module")
def node(file, tmp_path_factory):
    with Node(PROGRAM, tmp_path_factory.mktemp("node"), require_llamacpp_env()) as node:
        if not is_linux_cpu(node.exo("node", "list")[0]["backends"]):
            pytest.skip("the kernels for GGUF blocks are for Linux nodes without a GPU")
        yield node


def test_answers_on_the_cpu_kernels_within_its_reservation(file, node):
    place = ("place", file, "--context", 512)
    [reserved_bytes] = [shard["memory_bytes"] for shard in node.exo(*place, "--dry-run")["shards"]]
    with track_peak_memory([node]) as peak_bytes:
        instance = node.exo(*place, "--timeout", "30m")
        try:
            answer = node.exo("chat", "--no-place", "--temperature", 0, "--max-tokens", 64, QUESTION)
            [runner] = node.exo("runners")
        finally:
            node.exo("delete", instance["instance_id"])
    assert (instance["engine"], runner.get("fallbacks") or None) == ("mlx", None)
    assert ("Paris" in answer["text"], answer["finish_reason"]) == (True, "stop"), answer["text"]
    assert peak_bytes[node.id] <= reserved_bytes
