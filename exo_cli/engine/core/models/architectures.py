"""The architectures that have more than the generic support, keyed by `model_type` in config.json.

Any model that mlx-lm loads can be pipelined, once `mlx/stages/split_check.py` has verified that on a shrunken copy. One
that is listed needs no such trial, downloads only its own layers, and can take adapters and serve as a draft.

Each entry needs a tiny model in tests/support/tiny_architectures.py, which must produce the same output unsharded,
sharded and under plain mlx_lm. `make docs` generates the support table from the entries.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Architecture:
    """The capabilities of an architecture. `module` names its implementation in `mlx_lm.models`.

    gemma2 does not support batching because its layers apply one request's attention mask to another.
    """

    module: str
    supports_tensor_parallel: bool = False
    supports_batching: bool = True
    may_share_state: bool = False
    """Whether a config can make layers share caches or indexers, so that its splits are checked as if unlisted."""
    inherited_options: tuple[str, ...] = ()
    """Keys that mlx-lm requires in `text_config`, but that some models have only at the top level."""
    text_prefixes: tuple[tuple[str, str], ...] = ()
    """For a multimodal model that mlx-lm knows only as its language model: stored and mlx-lm weight name prefixes."""
    text_defaults: Mapping[str, object] = field(default_factory=dict, compare=False)
    """Values that transformers leaves out of `text_config`."""
    backbone_name: str = "model"
    embedding_name: str = "embed_tokens"


BASELINE_ARCHITECTURES: Mapping[str, Architecture] = {
    "apertus": Architecture("apertus"),
    "cohere": Architecture("cohere"),
    "cohere2": Architecture("cohere2"),
    "ernie4_5": Architecture("ernie4_5"),
    "gemma": Architecture("gemma"),
    "gemma2": Architecture("gemma2", supports_batching=False),
    "gemma3": Architecture(
        "gemma3",
        text_defaults={
            "head_dim": 256,
            "max_position_embeddings": 131072,
            "num_attention_heads": 8,
            "num_key_value_heads": 4,
            "vocab_size": 262208,
        },
    ),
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
"""The architectures that 0.1.0 could split. Old logs replay against this set, so add new entries below."""

_IDEFICS3 = Architecture(
    "llama",
    supports_tensor_parallel=True,
    text_prefixes=(
        ("model.text_model.", "model."),
        ("language_model.lm_head.", "lm_head."),
        ("language_model.", "model."),
    ),
    text_defaults={
        "hidden_size": 4096,
        "intermediate_size": 11008,
        "num_attention_heads": 32,
        "num_hidden_layers": 32,
        "rms_norm_eps": 1e-6,
        "tie_word_embeddings": False,
    },
)
ARCHITECTURES: Mapping[str, Architecture] = {
    **BASELINE_ARCHITECTURES,
    "deepseek_v2": Architecture("deepseek_v2", supports_tensor_parallel=True),
    "deepseek_v3": Architecture("deepseek_v3", supports_tensor_parallel=True),
    "deepseek_v32": Architecture("deepseek_v32", supports_tensor_parallel=True),
    "exaone_moe": Architecture("exaone_moe", supports_tensor_parallel=True),
    "gemma4": Architecture("gemma4", may_share_state=True),
    "gemma4_text": Architecture("gemma4_text", may_share_state=True),
    "glm4_moe_lite": Architecture("glm4_moe_lite", supports_tensor_parallel=True),
    "glm_moe_dsa": Architecture("glm_moe_dsa", supports_tensor_parallel=True, may_share_state=True),
    "idefics3": _IDEFICS3,
    "kimi_k2": Architecture("deepseek_v3", supports_tensor_parallel=True),
    "kimi_k25": Architecture("kimi_k25", supports_tensor_parallel=True),
    "minimax_m2": Architecture("minimax", supports_tensor_parallel=True),
    "mistral4": Architecture("mistral4", supports_tensor_parallel=True),
    "nemotron_h": Architecture("nemotron_h", backbone_name="backbone", embedding_name="embeddings"),
    "qwen2_5_vl": Architecture("qwen2_vl", supports_tensor_parallel=True, inherited_options=("tie_word_embeddings",)),
    "qwen3_5": Architecture("qwen3_5", supports_tensor_parallel=True),
    "qwen3_5_moe": Architecture("qwen3_5_moe", supports_tensor_parallel=True),
    "qwen3_next": Architecture("qwen3_next"),
    "qwen3_vl": Architecture("qwen3_vl", supports_tensor_parallel=True, inherited_options=("tie_word_embeddings",)),
    "smolvlm": _IDEFICS3,
    "step3p5": Architecture("step3p5", supports_tensor_parallel=True),
}
VLM_ARCHITECTURES = ("deepseek_v4", "glm5_next", "qwen4")
"""Causal language models that only mlx-vlm implements. It also has encoders and diffusion models, so they are named."""


def needs_split_check(model_type: str) -> bool:
    """Return whether only a trial can tell where a model of this type can be cut into pipeline stages."""
    return model_type not in ARCHITECTURES or ARCHITECTURES[model_type].may_share_state
