"""Model architectures that can be sharded, keyed by `model_type` in config.json.

Each entry needs a tiny model in tests/engine/inference/tiny_models.py, which must produce the same output unsharded,
sharded and under plain mlx_lm.
"""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Family:
    """The capabilities of an architecture. `module` names its implementation in `mlx_lm.models`.

    gemma2 does not support batching because its layers apply one request's attention mask to another.
    """

    module: str
    has_shard: bool = False
    has_rows: bool = True


FAMILIES: Mapping[str, Family] = {
    "apertus": Family("apertus"),
    "cohere": Family("cohere"),
    "cohere2": Family("cohere2"),
    "ernie4_5": Family("ernie4_5"),
    "gemma": Family("gemma"),
    "gemma2": Family("gemma2", has_rows=False),
    "gemma3": Family("gemma3"),
    "gemma3_text": Family("gemma3_text"),
    "glm": Family("glm"),
    "glm4": Family("glm4"),
    "glm4_moe": Family("glm4_moe", has_shard=True),
    "gpt_oss": Family("gpt_oss", has_shard=True),
    "granite": Family("granite"),
    "granitemoe": Family("granitemoe"),
    "helium": Family("helium"),
    "hunyuan_v1_dense": Family("hunyuan_v1_dense"),
    "internlm3": Family("internlm3"),
    "llama": Family("llama", has_shard=True),
    "mimo": Family("mimo"),
    "ministral3": Family("ministral3", has_shard=True),
    "mistral": Family("llama", has_shard=True),
    "mistral3": Family("mistral3"),
    "mixtral": Family("mixtral"),
    "nemotron": Family("nemotron"),
    "olmo2": Family("olmo2"),
    "olmo3": Family("olmo3"),
    "olmoe": Family("olmoe"),
    "phi3": Family("phi3"),
    "qwen2": Family("qwen2", has_shard=True),
    "qwen2_moe": Family("qwen2_moe"),
    "qwen3": Family("qwen3", has_shard=True),
    "qwen3_moe": Family("qwen3_moe", has_shard=True),
    "seed_oss": Family("seed_oss"),
    "smollm3": Family("smollm3"),
    "stablelm": Family("stablelm"),
    "starcoder2": Family("starcoder2"),
}
