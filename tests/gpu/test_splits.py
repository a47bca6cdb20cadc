"""A model on two nodes that share the GPU gives the CPU's answers."""

import pytest

from exo_cli.engine.system.software.llama_server import find_rpc_server
from tests.gpu.answers import assert_matches_cpu
from tests.gpu.hardware import place_on_gpu

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def peer(new_home, hardware, node):
    return hardware.start_node(new_home(), peer=node)


@pytest.mark.usefixtures("peer")
@pytest.mark.parametrize(("engine", "strategy"), [("llamacpp", "pipeline"), ("mlx", "pipeline"), ("mlx", "tensor")])
def test_split_matches_the_cpu(home, hardware, engine, strategy):
    if engine == "llamacpp" and not find_rpc_server(hardware.program):
        pytest.skip("not run: this llama.cpp has no RPC server")
    instance = place_on_gpu(home, hardware.model, engine, "--min-nodes", 2, "--strategy", strategy)
    assert len(instance["shards"]) == 2
    assert_matches_cpu(home, hardware, hardware.model)
