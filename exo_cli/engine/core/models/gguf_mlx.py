"""Which GGUF models the mlx engine can run and how it stores their tensors, decided from the headers alone.

Placement and the converter both use these rules, so the memory reserved for weights is the memory they take.
"""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.models.gguf_header import EMBEDDING_PREFIXES, GROUP_SIZE, Header, Tensor
from exo_cli.engine.core.models.layout import LayerSpec, ModelLayout, grouped_query_attention, mlp_activation_size

ROPE_FREQS = "rope_freqs.weight"
PRE_TOKENIZERS = ("gpt-2", "smollm", "llama-bpe")
# Types whose weights are `scale * integer + bias` in groups of 32, which is MLX's affine format. The IQ4 types index a
# table of 8-bit integers. Q2_K, Q3_K and Q6_K use groups of 16, which MLX does not support.
_AFFINE_BITS = {"Q4_0": 4, "Q4_1": 4, "Q4_K": 4, "Q5_0": 5, "Q5_1": 5, "Q5_K": 5, "Q8_0": 8, "IQ4_NL": 8, "IQ4_XS": 8}
_NO_DECODER = frozenset({"Q8_1", "Q8_K", "Q1_0", "Q2_0", "I8", "I16", "I32", "I64", "F64"})
_REQUIRED_KEYS = (
    "llama.context_length",
    "llama.feed_forward_length",
    "llama.attention.layer_norm_rms_epsilon",
    "tokenizer.ggml.tokens",
    "tokenizer.ggml.merges",
    "tokenizer.ggml.bos_token_id",
    "tokenizer.ggml.eos_token_id",
)
_DTYPE_BYTES = {"F32": 4, "F16": 2, "BF16": 2, "U32": 4}
_LAYER_MODULES = {
    "attn_q": "self_attn.q_proj",
    "attn_k": "self_attn.k_proj",
    "attn_v": "self_attn.v_proj",
    "attn_output": "self_attn.o_proj",
    "ffn_gate": "mlp.gate_proj",
    "ffn_up": "mlp.up_proj",
    "ffn_down": "mlp.down_proj",
    "attn_norm": "input_layernorm",
    "ffn_norm": "post_attention_layernorm",
}
_OUTER_MODULES = {"token_embd": "model.embed_tokens", "output_norm": "model.norm", "output": "lm_head"}


@dataclass(frozen=True, slots=True)
class Parameter:
    """An array of the converted model. `dtype` is a safetensors type name."""

    name: str
    dtype: str
    shape: tuple[int, ...]

    @property
    def size_bytes(self) -> int:
        """Size on disk and in memory."""
        return math.prod(self.shape) * _DTYPE_BYTES[self.dtype]


def module_name(tensor: Tensor) -> str | None:
    """Return the path of the mlx-lm module that owns a tensor, or None if there is no such module."""
    match = re.fullmatch(r"(?:blk\.(\d+)\.)?(\w+)\.(?:weight|bias)", tensor.name)
    if match is None:
        return None
    layer, module = match.groups()
    if layer is None:
        return _OUTER_MODULES.get(module)
    return f"model.layers.{layer}.{_LAYER_MODULES[module]}" if module in _LAYER_MODULES else None


def affine_bits(tensor: Tensor) -> int | None:
    """Return the bits per weight of a tensor that stays quantized, or None if it is stored as floats."""
    return _AFFINE_BITS.get(tensor.type.name) if len(tensor.shape) == 2 else None


def parameters(tensor: Tensor) -> tuple[Parameter, ...]:
    """Return the arrays a tensor converts to: one float array, or packed weights, scales and biases."""
    module = module_name(tensor)
    if module is None:
        return ()
    if bits := affine_bits(tensor):
        rows, columns = tensor.shape
        return (
            Parameter(f"{module}.weight", "U32", (rows, columns * bits // 32)),
            Parameter(f"{module}.scales", "F16", (rows, columns // GROUP_SIZE)),
            Parameter(f"{module}.biases", "F16", (rows, columns // GROUP_SIZE)),
        )
    dtype = tensor.type.name if tensor.type.name in _DTYPE_BYTES else "F16"
    return (Parameter(f"{module}.{tensor.name.rpartition('.')[2]}", dtype, tensor.shape),)


def converted_card(card: ModelCard, headers: Sequence[Header]) -> ModelCard:
    """Return `card` with the sizes its weights have after conversion."""
    sizes = {
        tensor.name: sum(parameter.size_bytes for parameter in parameters(tensor))
        for header in headers
        for tensor in header.tensors
    }
    embedding_bytes = sum(size for name, size in sizes.items() if name.startswith(EMBEDDING_PREFIXES))
    layer_bytes = Counter[str]()
    for name, size in sizes.items():
        layer_bytes[name.rsplit(".", 2)[0]] += size
    attention = grouped_query_attention(card.n_heads, card.n_kv_heads, card.head_dim)
    activation_size = mlp_activation_size(card.hidden_size, card.inner_size or 4 * card.hidden_size)
    activation_size += (card.n_heads + card.n_kv_heads) * attention.kv_size
    layers = [
        LayerSpec(weight_bytes=layer_bytes[f"blk.{index}"], activation_size=activation_size, attention=attention)
        for index in range(card.n_layers)
    ]
    totals = {"storage_bytes": sum(sizes.values()), "embedding_bytes": embedding_bytes}
    return card.model_copy(update={**totals, "layout": ModelLayout.from_layers(layers)})


def unsupported_feature(headers: Sequence[Header]) -> str | None:
    """Name the first feature of a model that the mlx engine does not support, or return None."""
    metadata = headers[0].metadata
    for label, value, supported in (
        ("architecture", metadata.get("general.architecture"), ("llama",)),
        ("tokenizer", metadata.get("tokenizer.ggml.model"), ("gpt2",)),
        ("pre-tokenizer", metadata.get("tokenizer.ggml.pre") or "gpt-2", PRE_TOKENIZERS),
        ("RoPE scaling", metadata.get("llama.rope.scaling.type", "none"), ("none", "linear")),
    ):
        if value not in supported:
            return f"{label} {value!a:.80} (supported: {', '.join(supported)})"
    for tensor in (tensor for header in headers for tensor in header.tensors):
        if tensor.name == ROPE_FREQS and linear_rope_factor(metadata) != 1:
            return f"linear RoPE scaling combined with {ROPE_FREQS}"
        if tensor.name != ROPE_FREQS and module_name(tensor) is None:
            return f"tensor {tensor.name!a:.80}"
        if tensor.type.name in _NO_DECODER:
            return f"tensor type {tensor.type.name}"
    if missing := next((key for key in _REQUIRED_KEYS if key not in metadata), None):
        return f"header without {missing}"
    return _unsupported_dimension(metadata)


def linear_rope_factor(metadata: Mapping[str, object]) -> object:
    """Return the linear RoPE scaling factor. As in llama.cpp, a factor without a scaling type is linear."""
    if metadata.get("llama.rope.scaling.type") == "none":
        return 1
    return metadata.get("llama.rope.scaling.factor") or metadata.get("llama.rope.scale_linear") or 1


def _unsupported_dimension(metadata: Mapping[str, object]) -> str | None:
    for key in ("llama.attention.head_count", "llama.attention.head_count_kv", "llama.feed_forward_length"):
        if isinstance(metadata.get(key), tuple):
            return f"per-layer {key}"
    hidden, heads = metadata.get("llama.embedding_length"), metadata.get("llama.attention.head_count")
    if not (isinstance(hidden, int) and isinstance(heads, int) and heads > 0):
        return "model without attention heads"
    head_dim = metadata.get("llama.attention.key_length", hidden // heads)
    for key in ("llama.rope.dimension_count", "llama.attention.value_length"):
        if metadata.get(key, head_dim) != head_dim:
            return f"{key} (it differs from the head size)"
    return None
