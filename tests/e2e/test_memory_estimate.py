"""Memory estimates compared with a runner's peak RSS at full context."""

import os
import sys
from pathlib import Path

import pytest

from exo_cli.engine.core.placement.memory import RUNNER_MARGIN_BYTES
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from tests.support.tiers import sample
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.platform != "linux", reason="peak RSS is read from /proc"),
]
MIB = 1 << 20
CONTEXT = 512
LARGE = {
    "hidden_size": 1024,
    "intermediate_size": 2048,
    "num_attention_heads": 16,
    "num_key_value_heads": 4,
    "head_dim": 64,
    "vocab_size": 32_000,
    "dtype": "bfloat16",
}
MODELS = {
    "llama": {**LARGE, "dtype": "float32", "tie_word_embeddings": False},
    "gemma3_text": {**LARGE, "num_hidden_layers": 12},
    "qwen3": {**LARGE, "quantized": True, "group_size": 64, "num_hidden_layers": 12},
    "qwen3_moe": {**LARGE, "quantized": True, "group_size": 64, "num_experts": 8, "moe_intermediate_size": 1024},
    "qwen2": {"hidden_size": 256, "num_attention_heads": 32, "max_position_embeddings": 4 * CONTEXT},
}


@pytest.fixture(scope="module")
def home(new_home):
    home = new_home(forks=False)
    # The estimate must cover a first load, in which LLVM compiles every kernel. Nothing can be cached at this path.
    home.environment[KERNEL_CACHE_VARIABLE] = os.devnull
    home.start()
    return home


@pytest.mark.parametrize("architecture", sample(MODELS, "qwen3_moe", rest=pytest.mark.numerics))
def test_peak_rss_matches_memory_estimate(home, tmp_path, architecture):
    model = write_tiny_model(tmp_path / architecture, architecture, narrow=True, **MODELS[architecture])
    plan = home.exo("place", model, "--dry-run", "-o", "json").ok().item
    home.exo("place", model, seconds=200).ok()
    prompt = "x" * (plan["context_tokens"] - 40)
    response = (
        home.exo("chat", "-o", "json", "--max-tokens", 8, "--seed", 0, "--no-stdin", "--", prompt, seconds=400)
        .ok()
        .item
    )
    assert response["usage"]["prompt_tokens"] > plan["context_tokens"] - 40
    [runner] = home.runner_processes()
    status = Path(f"/proc/{runner.pid}/status").read_text()
    peak = 1024 * int(status.partition("VmHWM:")[2].split()[0])
    home.clear()
    summary = f"planned {plan['needed_bytes'] // MIB} MiB, peak {peak // MIB} MiB"
    print(summary)
    assert peak <= plan["needed_bytes"], summary
    assert abs(plan["needed_bytes"] - RUNNER_MARGIN_BYTES - peak) <= max(0.1 * peak, 40 * MIB), summary
