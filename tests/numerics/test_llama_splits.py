"""GGUF models that real llama.cpp splits over network namespaces match one machine, within their reservations."""

import pytest

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.inference.llamacpp.client import ServerClient
from tests.e2e.llama_nodes import (
    MAX_LOGPROB_ERROR,
    find_server,
    measure_logprob_error,
    write_ascii_model,
    write_moe_model,
)
from tests.e2e.rpc_splits import (
    find_rpc_process,
    list_runner_family,
    place_on_llamacpp,
    read_socket_path,
    start_rpc_cluster,
)
from tests.e2e.shaping import sent_bytes
from tests.engine.inference.llamacpp.random_gguf import write_real_width_model, write_recipe_model
from tests.engine.inference.llamacpp_env import find_program
from tests.models.model_cache import ModelCache
from tests.models.nodes import peak_rss_bytes
from tests.models.reference import llama_cpp_tokenize
from tests.support.real_width_ggufs import SMALL_HYBRID

pytestmark = [pytest.mark.numerics, pytest.mark.needs("root", "llama-rpc"), pytest.mark.timeout(3600)]

MODELS = ModelCache()


def write_model(folder, name):
    """Return a model and a prompt."""
    if name == "smollm2-1.7b":
        model = MODELS.gguf("1.7b", "F16")
        [prompt] = llama_cpp_tokenize(find_program("llama-server"), model, [{"content": "Once upon a time, there was"}])
        return model, tuple(prompt)
    return write_real_width_model(folder / f"{name}.gguf", name, n_layers=8, n_experts=16), tuple(b"Once upon a time")


@pytest.mark.parametrize("n_nodes", [2, 3])
@pytest.mark.parametrize("name", ["smollm2-1.7b", "qwen3-30b-a3b", "qwen3.6-35b-a3b"])
def test_split_matches_one_machine(name, n_nodes, tmp_path):
    """Of three nodes, the last has a lavapipe device beside its RAM."""
    model, prompt = write_model(tmp_path, name)
    size = model.stat().st_size
    options = [("--max-memory", f"{size * 3 // 4 + 250_000_000}B")] * 2
    if n_nodes == 3:
        options.append(("--max-memory", f"{size}B", "--device", f"Vulkan0={size // 4}B"))
    with start_rpc_cluster(tmp_path, *options) as machines:
        desk = machines[0]
        for machine in machines[:n_nodes]:
            alone = "place", model, "--engine", "llamacpp", "--context", 512, "--nodes", machine.name
            desk.exo(*alone).failed(ExitCode.INFEASIBLE, "more than available")
        shards = place_on_llamacpp(desk, model, *(("--min-nodes", 3) if n_nodes == 3 else ()))["shards"]
        assert len(shards) == n_nodes
        assert any(shard.get("devices") for shard in shards) == (n_nodes == 3)
        error = measure_logprob_error(desk, model, prompt, 8)
        by_id, shares = {machine.show()["node_id"]: machine for machine in machines}, []
        for shard in shards:
            peak_bytes = sum(map(peak_rss_bytes, list_runner_family(by_id[shard["node_id"]])))
            shares.append(peak_bytes / shard["memory_bytes"])
        assert error < MAX_LOGPROB_ERROR
        assert max(shares) <= 1


def test_gpus_on_both_ranks(tmp_path):
    """Rank 0 has the head on its GPU and experts in RAM. The other rank serves its CPU and its GPU."""
    model = write_moe_model(tmp_path)
    with start_rpc_cluster(tmp_path, *[("--device", "Vulkan0=20MB")] * 2) as (desk, lap, _):
        first, _ = place_on_llamacpp(desk, model, "--layers", "desk=6,lap=6")["shards"]
        assert first["offload"]["cpu_expert_layers"]
        assert any(word.endswith("^output=Vulkan0") for word in find_server(desk).cmdline())
        assert "CPU,Vulkan0" in find_rpc_process(lap).cmdline()
        error = measure_logprob_error(desk, model, tuple(b"Once upon a time"), 8)
    assert error < MAX_LOGPROB_ERROR


@pytest.fixture
def machines(tmp_path_factory):
    with start_rpc_cluster(tmp_path_factory.mktemp("lan"), *[("--max-memory", "2GB")] * 3) as machines:
        yield machines


@pytest.mark.parametrize("layers", ["desk=1,lap=7", "desk=3,lap=2,box=3"])
def test_overlapped_batches_match_one_machine(machines, tmp_path, layers):
    model = write_recipe_model(tmp_path / "hybrid.gguf", SMALL_HYBRID)
    place_on_llamacpp(machines[0], model, "--layers", layers, "--prefill-batch", 32)
    assert measure_logprob_error(machines[0], model, tuple(b"Once upon a time. " * 13), 4) < MAX_LOGPROB_ERROR


def test_graphs_of_a_long_session_stay_within_the_reservation(machines, tmp_path):
    """A prompt and its response each add a graph, and recent servers keep 1,024."""
    desk, lap, _ = machines
    _, shard = place_on_llamacpp(desk, write_ascii_model(tmp_path / "m.gguf", layers=7), "--layers", "desk=1,lap=6")[
        "shards"
    ]
    client = ServerClient(read_socket_path(find_server(desk)))
    for _ in range(550):
        client.call("/completion", {"prompt": [65, 66], "n_predict": 2, "ignore_eos": True, "cache_prompt": False})
    share = sum(map(peak_rss_bytes, list_runner_family(lap))) / shard["memory_bytes"]
    desk.clear()
    assert share <= 1


def test_second_load_sends_almost_nothing(machines):
    desk, sizes = machines[0], []
    for _ in range(2):
        before = sent_bytes(desk)
        place_on_llamacpp(desk, MODELS.gguf("135m", "F16"), "--layers", "desk=5,lap=25")
        sizes.append(sent_bytes(desk) - before)
        desk.clear()
    assert sizes[1] < 0.05 * sizes[0]
    assert not list(machines[1].paths.models.rglob("*.gguf"))
