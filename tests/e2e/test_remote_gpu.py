"""A split whose second rank computes on a software Vulkan device gives the logprobs of one CPU.

Rank 0 has no GPU, because llama.cpp would ask its own which attention it supports.
"""

import random

import pytest

from tests.e2e.llama_nodes import MAX_LOGPROB_ERROR, measure_logprob_error, start_gpu_node, write_ascii_model
from tests.e2e.rpc_splits import place_on_llamacpp, share_secret
from tests.engine.inference.llamacpp.random_gguf import CACHE_KINDS, write_recipe_model
from tests.engine.inference.llamacpp_env import require_rpc_env
from tests.support.real_width_ggufs import Recipe

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]


def write_sliding_model(path):
    """Write a Gemma 3 with five layers that have a window of 64 tokens, and a full one."""
    architecture, n_layers, shape_layer, keys = CACHE_KINDS["sliding"]
    keys = keys | {"feed_forward_length": 64, "attention.head_count": 1, "attention.head_count_kv": 1}
    keys |= {"attention.key_length": 64, "attention.value_length": 64}
    return write_recipe_model(path, Recipe(architecture, n_layers, 64, 0, keys, shape_layer))


@pytest.mark.parametrize(
    ("write", "n_prompt_tokens"),
    [
        pytest.param(lambda path: write_ascii_model(path, layers=6, context=4096), 40, id="short"),
        pytest.param(write_sliding_model, 1000, id="past-the-window", marks=pytest.mark.slow),
    ],
)
def test_conversations_alone_and_together_match_one_cpu(new_home, tmp_path, write, n_prompt_tokens):
    desk, lap = homes = [new_home(cache=None) for _ in range(2)]
    share_secret(homes)
    desk.environment |= require_rpc_env()
    desk.start("--threads", 1, name="desk")
    start_gpu_node(lap, [1_000_000_000], name="lap", peer=desk)
    model = write(tmp_path / "m.gguf")
    options = "--layers", "desk=1,lap=5", "--prefill-batch", 64, "--draft", "none"
    first, second = place_on_llamacpp(desk, model, *options, context_tokens=2048)["shards"]
    assert first["offload"]["n_slots"] >= 3
    assert not first.get("devices")
    assert [(gpu["llamacpp_name"], gpu["n_layers"]) for gpu in second["devices"]] == [("Vulkan0", 5)]
    prompt = tuple(random.Random(0).choices(range(32, 127), k=n_prompt_tokens))
    assert measure_logprob_error(desk, model, prompt, 16) < MAX_LOGPROB_ERROR
