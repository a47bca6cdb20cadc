"""Compare what a plan reserves for a runner with its peak RSS at full context. Only Linux reports that peak."""

import os

from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from tests.models.nodes import peak_rss_bytes
from tests.support.tiny_architectures import write_tiny_model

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


def start_cold_node(home):
    """Start a node that compiles every kernel, as on a first load, which the estimate must cover."""
    home.environment[KERNEL_CACHE_VARIABLE] = os.devnull  # Nothing can be cached at this path.
    home.start()
    return home


def measure_peak(home, folder, architecture):
    """Return the reserved and the peak bytes of an MLX runner that has filled its context."""
    model = write_tiny_model(folder / architecture, architecture, narrow=True, **MODELS[architecture])
    plan = home.exo("place", model, "--dry-run", "-o", "json").ok().item
    home.exo("place", model, seconds=200).ok()
    prompt = "x" * (plan["context_tokens"] - 40)
    chat = home.exo("chat", "-o", "json", "--max-tokens", 8, "--seed", 0, "--no-stdin", "--", prompt, seconds=400)
    assert chat.ok().item["usage"]["prompt_tokens"] > plan["context_tokens"] - 40
    [runner] = home.runner_processes()
    peak_bytes = peak_rss_bytes(runner)
    home.clear()
    return plan["needed_bytes"], peak_bytes
