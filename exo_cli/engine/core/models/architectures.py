"""Model architectures that can be sharded, keyed by `model_type` in config.json.

Each entry needs a tiny model in tests/engine/inference/tiny_models.py, which must produce the same output unsharded,
sharded and under plain mlx_lm.
"""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Architecture:
    """The capabilities of an architecture. `module` names its implementation in `mlx_lm.models`.

    gemma2 does not support batching because its layers apply one request's attention mask to another.
    """

    module: str
    supports_tensor_parallel: bool = False
    supports_batching: bool = True


ARCHITECTURES: Mapping[str, Architecture] = {
    "apertus": Architecture("apertus"),
    "cohere": Architecture("cohere"),
    "cohere2": Architecture("cohere2"),
    "ernie4_5": Architecture("ernie4_5"),
    "gemma": Architecture("gemma"),
    "gemma2": Architecture("gemma2", supports_batching=False),
    "gemma3": Architecture("gemma3"),
    "gemma3_text": Architecture("gemma3_text"),
    "glm": Architecture("glm"),
    "glm4": Architecture("glm4"),
    "glm4_moe": Architecture("glm4_moe", supports_tensor_parallel=True),
    "gpt_oss": Architecture("gpt_oss", supports_tensor_parallel=True),
    "granite": Architecture("granite"),
    "granitemoe": Architecture("granitemoe"),
    "helium": Architecture("helium"),
    "hunyuan_v1_dense": Architecture("hunyuan_v1_dense"),
    "internlm3": Architecture("internlm3"),
    "llama": Architecture("llama", supports_tensor_parallel=True),
    "mimo": Architecture("mimo"),
    "ministral3": Architecture("ministral3", supports_tensor_parallel=True),
    "mistral": Architecture("llama", supports_tensor_parallel=True),
    "mistral3": Architecture("mistral3"),
    "mixtral": Architecture("mixtral"),
    "nemotron": Architecture("nemotron"),
    "olmo2": Architecture("olmo2"),
    "olmo3": Architecture("olmo3"),
    "olmoe": Architecture("olmoe"),
    "phi3": Architecture("phi3"),
    "qwen2": Architecture("qwen2", supports_tensor_parallel=True),
    "qwen2_moe": Architecture("qwen2_moe"),
    "qwen3": Architecture("qwen3", supports_tensor_parallel=True),
    "qwen3_moe": Architecture("qwen3_moe", supports_tensor_parallel=True),
    "seed_oss": Architecture("seed_oss"),
    "smollm3": Architecture("smollm3"),
    "stablelm": Architecture("stablelm"),
    "starcoder2": Architecture("starcoder2"),
}
