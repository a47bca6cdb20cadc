"""Random-weight models with the layer dimensions of popular models, each as an MLX folder and a matching GGUF file.

Speed depends on shapes and formats, not on weight values. A model has few layers and a 256-token vocabulary, so a
benchmark measures the layers. The GGUF files have no tokenizer.
"""

import copy
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import gguf
import mlx.core as mx
import mlx.nn as nn
import numpy as np
from gguf import GGMLQuantizationType as TensorType
from mlx.utils import tree_flatten

from tests.support.checkpoints import write_checkpoint
from tests.support.gguf_files import create_gguf

VOCAB_SIZE, MAX_POSITIONS = 256, 32768
STEP = 0.002
"""The distance between two 4-bit weights."""
EMBEDDING_GAIN = 100
"""Large embeddings keep the expert routing varied."""
MXFP4_EXPONENT = 119


class Recipe(NamedTuple):
    """`period` is the number of layers after which their types repeat. gpt-oss's experts are MXFP4 at any `bits`."""

    gguf_architecture: str
    config: dict[str, Any]
    bits: int = 4
    period: int = 1


def _dimensions(model_type: str, hidden: int, mlp: int, heads: int, kv_heads: int, **fields: Any) -> dict[str, Any]:
    sizes = {"hidden_size": hidden, "intermediate_size": mlp, "num_attention_heads": heads}
    return {"model_type": model_type, **sizes, "num_key_value_heads": kv_heads, **fields}


# fmt: off
_QWEN3 = _dimensions("qwen3", 2560, 9728, 32, 8, head_dim=128)
_GATED_DELTA = {
    "head_dim": 256, "linear_num_value_heads": 32, "linear_num_key_heads": 16, "linear_key_head_dim": 128,
    "linear_value_head_dim": 128, "linear_conv_kernel_dim": 4, "partial_rotary_factor": 0.25,
}
_GLM_FLASH = _dimensions(
    "glm4_moe_lite", 2048, 10240, 20, 20, q_lora_rank=768, kv_lora_rank=512, qk_nope_head_dim=192,
    qk_rope_head_dim=64, v_head_dim=256, n_routed_experts=64, n_shared_experts=1, num_experts_per_tok=4,
    moe_intermediate_size=1536, first_k_dense_replace=1, routed_scaling_factor=1.8, norm_topk_prob=True,
    topk_method="noaux_tc", scoring_func="sigmoid", n_group=1, topk_group=1, moe_layer_freq=1)
RECIPES = {
    "qwen3-4b": Recipe("qwen3", _QWEN3),
    "qwen3-4b-8bit": Recipe("qwen3", _QWEN3, bits=8),
    "qwen3-30b-a3b": Recipe("qwen3moe", _dimensions(
        "qwen3_moe", 2048, 6144, 32, 4, head_dim=128, num_experts=128, num_experts_per_tok=8, moe_intermediate_size=768,
        norm_topk_prob=True, decoder_sparse_step=1, mlp_only_layers=[])),
    "gemma3-4b": Recipe("gemma3", _dimensions(
        "gemma3_text", 2560, 10240, 8, 4, head_dim=256, sliding_window=1024, sliding_window_pattern=6), period=6),
    "qwen3.5-4b": Recipe("qwen35", _dimensions("qwen3_5", 2560, 9216, 16, 4, **_GATED_DELTA), period=4),
    "qwen3.5-35b-a3b": Recipe("qwen35moe", _dimensions(
        "qwen3_5_moe", 2048, 512, 16, 2, num_experts=256, num_experts_per_tok=8, moe_intermediate_size=512,
        shared_expert_intermediate_size=512, norm_topk_prob=True, **_GATED_DELTA), period=4),
    "gpt-oss-20b": Recipe("gpt-oss", _dimensions(
        "gpt_oss", 2880, 2880, 64, 8, head_dim=64, num_local_experts=32, num_experts_per_tok=4, sliding_window=128,
        attention_bias=True), bits=8, period=2),
    "glm-4.7-flash": Recipe("deepseek2", _GLM_FLASH),
    # GLM-5's indexer on the same layers. One layer of GLM-5 itself takes 5 GB.
    "glm-4.7-flash-sparse": Recipe("glm-dsa", _GLM_FLASH | {
        "model_type": "glm_moe_dsa", "index_n_heads": 32, "index_head_dim": 128, "index_topk": 2048,
        "rope_parameters": {"rope_type": "default", "rope_theta": 1e6}}),
}
_COMMON = {
    "vocab_size": VOCAB_SIZE, "rms_norm_eps": 1e-6, "rope_theta": 1e6, "max_position_embeddings": MAX_POSITIONS,
    "tie_word_embeddings": False, "attention_bias": False, "eos_token_id": VOCAB_SIZE - 1,
}
_GGUF_KEYS = {
    "qwen35": {
        "ssm.conv_kernel": 4, "ssm.inner_size": 4096, "ssm.state_size": 128, "ssm.time_step_rank": 32,
        "ssm.group_count": 16, "full_attention_interval": 4, "rope.dimension_count": 64,
    },
    "deepseek2": {
        "attention.head_count_kv": 1, "attention.key_length": 576, "attention.value_length": 512,
        "attention.key_length_mla": 256, "attention.value_length_mla": 256, "attention.q_lora_rank": 768,
        "attention.kv_lora_rank": 512, "rope.dimension_count": 64, "leading_dense_block_count": 1,
        "expert_shared_count": 1, "expert_gating_func": 2,
    },
}
_GGUF_KEYS["qwen35moe"] = _GGUF_KEYS["qwen35"] | {"expert_shared_feed_forward_length": 512}
_GGUF_KEYS["glm-dsa"] = _GGUF_KEYS["deepseek2"] | {
    "attention.indexer.head_count": 32, "attention.indexer.key_length": 128, "attention.indexer.top_k": 2048,
}
# fmt: on
_GGUF_NORMS = {
    "qwen35": ["post_attention_norm"],
    "qwen35moe": ["post_attention_norm"],
    "gpt-oss": ["post_attention_norm"],
    "gemma3": ["post_attention_norm", "ffn_norm", "post_ffw_norm"],
}


class RandomModel:
    """A recipe with at least `layers` layers. Its files are written under `root` unless they exist."""

    def __init__(self, root: Path, name: str, layers: int) -> None:
        self._recipe = recipe = RECIPES[name]
        self.layers = layers + -layers % recipe.period
        self._config = _COMMON | recipe.config | {"num_hidden_layers": self.layers}
        self.folder, self.gguf = root / f"{name}-{self.layers}l", root / f"{name}-{self.layers}l.gguf"
        if not self.gguf.exists():
            write_checkpoint(self.folder, *create_mlx_weights(self._config, recipe.bits))
            partial = self.gguf.with_suffix(".partial")
            with create_gguf(partial, recipe.gguf_architecture) as writer:
                _GgufWriter(writer, recipe, self._config).add_model()
            partial.rename(self.gguf)

    def decode_bytes(self) -> float:
        """Return the size of the weights that one decode step reads."""
        tensors = mx.load(str(self.folder / "model.safetensors"))
        experts = _expert_count(self._config)
        share = self._config["num_experts_per_tok"] / experts if experts else 1
        return sum(
            tensor.nbytes * (share if "switch_mlp" in name or ".experts." in name else 1)
            for name, tensor in tensors.items()
            if "embed_tokens" not in name
        )


def _expert_count(config: dict[str, Any]) -> int:
    return sum(config.get(key, 0) for key in ("num_experts", "num_local_experts", "n_routed_experts"))


@cache
def _noise() -> tuple[np.random.Generator, np.ndarray]:
    rng = np.random.default_rng(0)
    return rng, rng.integers(0, 256, 16_777_259, np.uint8)  # A prime, so that no two rows are equal.


def _random_bytes(*shape: int) -> np.ndarray:
    rng, noise = _noise()
    return np.resize(np.roll(noise, rng.integers(len(noise))), shape)


def random_blocks(kind: TensorType, shape: Sequence[int], step: float) -> np.ndarray:
    """Return the bytes of a quantized matrix, whose weights are centered on zero."""
    values, size = gguf.GGML_QUANT_SIZES[kind]
    blocks = _random_bytes(*shape[:-1], shape[-1] // values, size)
    if kind == TensorType.Q6_K:  # Its scales come last.
        blocks[..., -18:] = np.frombuffer(bytes([1] * 16) + np.float16([step / 4]).tobytes(), np.uint8)
        return blocks.reshape(*shape[:-1], -1)
    scales = {
        TensorType.Q8_0: np.float16([step / 16]).tobytes(),
        TensorType.Q4_0: np.float16([step]).tobytes(),
        TensorType.Q4_K: np.float16([step, 7.5 * step]).tobytes() + bytes([1] * 8 + [0x11] * 4),
        TensorType.Q5_K: np.float16([step / 2, 7.75 * step]).tobytes() + bytes([1] * 8 + [0x11] * 4),
        TensorType.IQ4_NL: np.float16([step / 14]).tobytes(),
        TensorType.MXFP4: bytes([MXFP4_EXPONENT]),
    }[kind]
    blocks[..., : len(scales)] = np.frombuffer(scales, np.uint8)
    return blocks.reshape(*shape[:-1], -1)


def create_mlx_weights(config: dict[str, Any], bits: int) -> tuple[dict[str, Any], dict[str, mx.array]]:
    """Return the whole config of a checkpoint, and its weights."""
    from mlx_lm.utils import _get_classes

    config = _COMMON | config
    if config["model_type"] == "gpt_oss":
        config = config | {"layer_types": ["sliding_attention", "full_attention"] * (config["num_hidden_layers"] // 2)}
    if (model_type := config["model_type"]).startswith("qwen3_5"):
        text_config = config | {"model_type": f"{model_type}_text"}
        config = {"model_type": model_type, "eos_token_id": VOCAB_SIZE - 1, "text_config": text_config}
    model_class, args_class = _get_classes(config)
    model = model_class(args_class.from_dict(copy.deepcopy(config)))
    quantization = {"group_size": 64, "bits": bits, "mode": "affine"}

    def select(path: str, module: Any) -> Any:
        if hasattr(module, "to_quantized") and config["model_type"] == "gpt_oss" and ".experts." in path:
            quantization[path] = {"group_size": 32, "bits": 4, "mode": "mxfp4"}
        return hasattr(module, "to_quantized") and quantization.get(path, True)

    nn.quantize(model, 64, bits, class_predicate=select)
    weights = {name: _random_tensor(name, lazy, bits) for name, lazy in tree_flatten(model.parameters())}
    return config | {"quantization": quantization}, weights


def _random_tensor(name: str, lazy: mx.array, bits: int) -> mx.array:
    """Replace a parameter without evaluating it, which would quantize a whole float matrix."""
    if lazy.dtype == mx.uint32:
        return mx.array(_random_bytes(lazy.nbytes).view(np.uint32).reshape(lazy.shape))
    if lazy.dtype == mx.uint8:
        return mx.full(lazy.shape, MXFP4_EXPONENT, mx.uint8)
    if name.endswith((".scales", ".biases")):
        scale = STEP * 16 / 2**bits * (EMBEDDING_GAIN if "embed_tokens" in name else 1)
        return mx.full(lazy.shape, scale * (1 if name.endswith("scales") else 0.5 - 2 ** (bits - 1)), mx.bfloat16)
    return (mx.random.normal(lazy.shape) * 0.02 if name.endswith("gate.weight") else lazy).astype(mx.bfloat16)


class _GgufWriter:
    """Writes Q4_K (Q4_0 for odd widths), Q8_0 and MXFP4 tensors under llama.cpp's names."""

    def __init__(self, writer: gguf.GGUFWriter, recipe: Recipe, config: dict[str, Any]) -> None:
        self._architecture, self._bits, self._config = recipe.gguf_architecture, recipe.bits, config
        self._writer, self._prefix = writer, ""
        self._is_hybrid, self._is_latent = "linear_conv_kernel_dim" in config, "kv_lora_rank" in config
        self._width, self._experts = config["hidden_size"], _expert_count(config)
        self._expert_width = self._experts and config.get("moe_intermediate_size", config["intermediate_size"])

    def add_model(self) -> None:
        self._add_metadata()
        self._add_matrix("token_embd", VOCAB_SIZE, self._width, step=EMBEDDING_GAIN * STEP)
        self._add_matrix("output", VOCAB_SIZE, self._width)
        self._add_floats("output_norm.weight", self._width)
        for layer in range(self._config["num_hidden_layers"]):
            self._prefix = f"blk.{layer}."
            for name in ("attn_norm", *_GGUF_NORMS.get(self._architecture, ["ffn_norm"])):
                self._add_floats(f"{name}.weight", self._width)
            if self._is_hybrid and (layer + 1) % 4:
                self._add_gated_delta()
            elif self._is_latent:
                self._add_latent_attention()
            else:
                self._add_attention()
            if self._experts and layer >= self._config.get("first_k_dense_replace", 0):
                self._add_experts()
            else:
                self._add_mlp("", self._config["intermediate_size"])

    def _add_metadata(self) -> None:
        config, writer, architecture = self._config, self._writer, self._architecture
        keys = {
            "block_count": config["num_hidden_layers"],
            "context_length": MAX_POSITIONS,
            "embedding_length": self._width,
            "feed_forward_length": config["intermediate_size"],
            "vocab_size": VOCAB_SIZE,
            "attention.head_count": config["num_attention_heads"],
            "attention.head_count_kv": config["num_key_value_heads"],
            "attention.key_length": config.get("head_dim"),
            "attention.value_length": config.get("head_dim"),
            "attention.sliding_window": config.get("sliding_window"),
            "expert_count": self._experts,
            "expert_used_count": config.get("num_experts_per_tok"),
            "expert_feed_forward_length": self._expert_width,
        }
        for key, value in (keys | _GGUF_KEYS.get(architecture, {})).items():
            if value:
                writer.add_uint32(f"{architecture}.{key}", value)
        if self._is_hybrid:
            writer.add_array(f"{architecture}.rope.dimension_sections", [11, 11, 10, 0])
        if self._is_latent:
            writer.add_float32(f"{architecture}.expert_weights_scale", config["routed_scaling_factor"])
        writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
        writer.add_rope_freq_base(config["rope_theta"])
        writer.add_tokenizer_model("no_vocab")

    def _add_attention(self) -> None:
        heads, head_dim, width = self._config["num_attention_heads"], self._config["head_dim"], self._width
        query_rows = heads * head_dim * (2 if self._is_hybrid else 1)  # Includes the output gate.
        kv_shape = self._config["num_key_value_heads"] * head_dim, width
        shapes = {"q": (query_rows, width), "k": kv_shape, "v": kv_shape, "output": (width, heads * head_dim)}
        for name, shape in shapes.items():
            self._add_matrix(f"attn_{name}", *shape)
            if self._architecture == "gpt-oss":
                self._add_floats(f"attn_{name}.bias", shape[0], value=0)
        if self._architecture == "gpt-oss":
            self._add_floats("attn_sinks.weight", heads)
        else:
            self._add_floats("attn_q_norm.weight", head_dim)
            self._add_floats("attn_k_norm.weight", head_dim)

    def _add_latent_attention(self) -> None:
        heads, width = self._config["num_attention_heads"], self._width
        shapes = {"q_a": (768, width), "q_b": (heads * 256, 768), "kv_a_mqa": (576, width)}
        shapes |= {"k_b": (heads, 512, 192), "v_b": (heads, 256, 512), "output": (width, heads * 256)}
        for name, shape in shapes.items():
            self._add_matrix(f"attn_{name}", *shape)
        self._add_floats("attn_q_a_norm.weight", 768)
        self._add_floats("attn_kv_a_norm.weight", 512)
        if "index_topk" in self._config:
            for name, shape in {"attn_q_b": (32 * 128, 768), "attn_k": (128, width), "proj": (32, width)}.items():
                self._add_matrix(f"indexer.{name}", *shape)
            self._add_floats("indexer.k_norm.weight", 128)
            self._add_floats("indexer.k_norm.bias", 128, value=0)

    def _add_gated_delta(self) -> None:
        for name, rows in {"attn_qkv": 8192, "attn_gate": 4096, "ssm_alpha": 32, "ssm_beta": 32}.items():
            self._add_matrix(name, rows, self._width)
        self._add_matrix("ssm_out", self._width, 4096)
        self._add_floats("ssm_conv1d.weight", 8192, 4, value=None)
        self._add_floats("ssm_dt.bias", 32)
        self._add_floats("ssm_a", 32, value=-0.1)
        self._add_floats("ssm_norm.weight", 128)

    def _add_experts(self) -> None:
        is_gpt_oss = self._architecture == "gpt-oss"
        self._add_floats("ffn_gate_inp.weight", self._experts, self._width, value=None)
        self._add_mlp("_exps", self._expert_width, self._experts, kind=TensorType.MXFP4 if is_gpt_oss else None)
        if self._is_latent or self._is_hybrid:
            self._add_mlp("_shexp", self._expert_width)
        if self._is_hybrid:
            self._add_floats("ffn_gate_inp_shexp.weight", self._width, value=None)
        if self._is_latent:
            self._add_floats("exp_probs_b.bias", self._experts, value=0)
        if is_gpt_oss:
            self._add_floats("ffn_gate_inp.bias", self._experts, value=0)
            for name in ("gate", "up", "down"):
                self._add_floats(f"ffn_{name}_exps.bias", self._experts, self._width, value=0)

    def _add_mlp(self, suffix: str, rows: int, *experts: int, kind: TensorType | None = None) -> None:
        for name, shape in {
            "gate": (rows, self._width),
            "up": (rows, self._width),
            "down": (self._width, rows),
        }.items():
            self._add_matrix(f"ffn_{name}{suffix}", *experts, *shape, kind=kind)

    def _add_matrix(self, name: str, *shape: int, kind: TensorType | None = None, step: float = STEP) -> None:
        kind = kind or (TensorType.Q8_0 if self._bits == 8 else TensorType.Q4_0 if shape[-1] % 256 else TensorType.Q4_K)
        self._writer.add_tensor(f"{self._prefix}{name}.weight", random_blocks(kind, shape, step), raw_dtype=kind)

    def _add_floats(self, name: str, *shape: int, value: float | None = 1.0) -> None:
        """Add a float32 tensor, which is random if `value` is None."""
        array = _noise()[0].normal(0, 0.02, shape) if value is None else np.full(shape, value)
        self._writer.add_tensor(self._prefix + name, array.astype(np.float32))
