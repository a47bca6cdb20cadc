"""Derive a model's layer layout from `config.json`, following the caches and modules that mlx-lm builds from it.

A config key does not prove that mlx-lm uses it: Qwen2 declares a sliding window and gets a full cache. Smaller caches
are therefore assumed only for the architectures listed here. All others are charged full attention in every layer.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, cast

from exo_cli.engine.core.models.layout import (
    AttentionSpec,
    LayerSpec,
    ModelLayout,
    grouped_query_attention,
    mlp_activation_size,
)
from exo_cli.engine.core.models.weight_files import is_known_architecture, parse_layer_index

SPARSE_ATTENTION = {"deepseek_v32", "glm_moe_dsa"}
_LATENT_ATTENTION = {
    "deepseek_v2",
    "deepseek_v3",
    "glm4_moe_lite",
    "kimi_k2",
    "kimi_k25",
    "mistral4",
    *SPARSE_ATTENTION,
}
_GATED_DELTA_NET = {"qwen3_next", "qwen3_5", "qwen3_5_moe"}
_GEMMA3, _GEMMA4 = ("gemma3", "gemma3_text"), ("gemma4", "gemma4_text")
_WINDOW_PERIODS = {
    **dict.fromkeys(("llama", "mistral", "ministral3", "exaone_moe"), 1),
    **dict.fromkeys(("gpt_oss", "step3p5"), 2),
    **dict.fromkeys(("cohere2", "olmo3"), 4),
    **dict.fromkeys(_GEMMA4, 5),
    **dict.fromkeys(_GEMMA3, 6),
}
"""Architectures with sliding-window caches. Unless the config says otherwise, every n-th layer has full attention."""
_UNQUANTIZABLE_CACHE = {"gemma2", "gpt_oss", "stablelm"}
"""mlx-lm's quantized attention does not support soft-capped scores, attention sinks or upcast keys."""
_NEMOTRON_BLOCKS = {
    **dict.fromkeys(("mamba", "conv", "linear_attention"), "M"),
    **dict.fromkeys(("attention", "full_attention"), "*"),
    "mlp": "-",
    "moe": "E",
}
_MLP_MATRIX = re.compile(r"\.(?:mlp|switch_mlp|experts|switch_glu)\.(?:gate_proj|up_proj|down_proj|fc1|fc2)$")
_MIXER_MATRIX = re.compile(r"\.(?:self_attn|linear_attn)\.")
_SSM_BLOCK_TOKENS = 256


@dataclass(frozen=True, slots=True)
class _Block:
    """Half of a layer: its token mixer or its MLP."""

    n_weights: int = 0
    activation_size: int = 0
    n_replicated: int = 0
    attention: AttentionSpec | None = None
    conv_size: int = 0
    state_size: int = 0
    n_inactive: int = 0


class CardDimensions(NamedTuple):
    """The fields of a model card that its layout depends on."""

    family: str
    n_layers: int
    hidden_size: int
    n_heads: int
    n_kv_heads: int
    head_dim: int
    vocab_size: int
    storage_bytes: int
    embedding_bytes: int
    bits: int | None
    group_size: int | None


def layout_from_config(card: CardDimensions, fields: Mapping[str, object]) -> ModelLayout:
    """Describe each layer, given the language model's config. The stored bytes are divided by weight counts."""
    config = _Config(card, fields)
    blocks = [config.blocks(index) for index in range(card.n_layers)]
    mixer_bits, mlp_bits = config.layer_bits(_MIXER_MATRIX, 4), config.layer_bits(_MLP_MATRIX, 3)
    shares = [
        max(1, int(mixer.n_weights * mixer_bits[index] + mlp.n_weights * mlp_bits[index]))
        for index, (mixer, mlp) in enumerate(blocks)
    ]
    # The card's figure omits the scales and biases of a quantized embedding.
    embedding_bytes = int(card.embedding_bytes * config.stored_bits(card.bits) / max(1, card.bits or 16))
    total_bytes, total_shares = max(0, card.storage_bytes - embedding_bytes), sum(shares)
    # A model that is run as a black box computes logits for every position.
    logits_size = 0 if config.is_known else card.vocab_size
    layers = []
    for (mixer, mlp), share in zip(blocks, shares, strict=True):
        weight_bytes, n_weights = total_bytes * share // total_shares, max(1, mixer.n_weights + mlp.n_weights)
        layers.append(
            LayerSpec(
                weight_bytes=weight_bytes,
                replicated_bytes=weight_bytes * (mixer.n_replicated + mlp.n_replicated) // n_weights,
                mixer_bytes=weight_bytes * (mixer.n_weights - mixer.n_replicated) // n_weights,
                inactive_bytes=weight_bytes * mlp.n_inactive // n_weights,
                activation_size=max(mixer.activation_size + mlp.activation_size, logits_size),
                attention=mixer.attention,
                conv_size=mixer.conv_size,
                state_size=mixer.state_size,
            )
        )
    return ModelLayout.from_layers(layers)


def nemotron_pattern(fields: Mapping[str, object]) -> list[str]:
    """Return the block type of each Nemotron-H layer (Mamba `M`, attention `*`, MLP `-`, experts `E`), or nothing."""
    if fields.get("model_type") != "nemotron_h":
        return []
    blocks = fields.get("hybrid_override_pattern") or fields.get("layers_block_type") or fields.get("layer_types")
    return [_NEMOTRON_BLOCKS.get(str(block), str(block)) for block in _as_sequence(blocks)]


def _as_sequence(value: object) -> Sequence[object]:
    return cast("Sequence[object]", value) if isinstance(value, list | str) else ()


def _as_mapping(value: object) -> Mapping[str, object]:
    return cast("Mapping[str, object]", value) if isinstance(value, dict) else {}


def _read_size(fields: Mapping[str, object], *keys: str, default: int = 0) -> int:
    """Return the first plausible dimension among `keys`."""
    return next((size for size in map(fields.get, keys) if type(size) is int and 0 < size <= 1_000_000), default)


class _Config:
    """An untrusted config. Implausible values count as missing, and are left for the loader to report."""

    def __init__(self, card: CardDimensions, fields: Mapping[str, object]) -> None:
        self._card, self._fields, self._hidden = card, fields, card.hidden_size
        self._family = "" if "model_file" in fields else card.family
        if self._family == "mistral3" and fields.get("model_type") == "mistral4":
            self._family = "mistral4"
        self.is_known = is_known_architecture({"model_type": self._family})
        self._nemotron_pattern = nemotron_pattern(fields) if self._family else []
        self._n_experts = self._size("n_routed_experts", "num_experts", "num_local_experts", "moe_num_experts")
        self._n_kv_shared = self._size("num_kv_shared_layers") if self._family in _GEMMA4 else 0
        self._dense_layers = {str(index) for index in _as_sequence(fields.get("mlp_only_layers"))}
        self._moe_layers = set(re.findall(r"\d+", str(fields.get("moe_layers_enum"))))

    def _size(self, *keys: str, default: int = 0) -> int:
        return _read_size(self._fields, *keys, default=default)

    def stored_bits(self, bits: int | None) -> float:
        """Return the bits per weight, with a 16-bit scale and bias per quantization group."""
        group_size = self._card.group_size
        return max(1, min(32, bits or 16)) + (32 / group_size if bits and group_size else 0)

    def layer_bits(self, pattern: re.Pattern[str], n_matrices: int) -> list[float]:
        """Return each layer's mean bits per weight in the matching matrices, which mixed quantization varies."""
        default, extra_bits = self.stored_bits(self._card.bits), defaultdict[int, list[float]](list)
        for path, override in _as_mapping(self._fields.get("quantization")).items():
            if pattern.search(path) and override is not True:
                bits = self.stored_bits(_read_size(_as_mapping(override), "bits"))
                extra_bits[parse_layer_index(path)].append(bits - default)
        per_layer = (extra_bits[index] for index in range(self._card.n_layers))
        return [default + sum(extra) / max(n_matrices, len(extra)) for extra in per_layer]

    def blocks(self, index: int) -> tuple[_Block, _Block]:
        """Return a layer's token mixer and MLP."""
        if self._nemotron_pattern:
            kind = self._nemotron_pattern[index]
            if kind in ("-", "E"):
                return _Block(), self._mlp(index, is_moe=kind == "E", n_matrices=2)
            return self._mamba2() if kind == "M" else self._attention(index), _Block()
        if self._family in _LATENT_ATTENTION:
            mixer = self._latent_attention()
        elif self._family in _GATED_DELTA_NET and (index + 1) % self._size("full_attention_interval", default=4):
            mixer = self._gated_delta_net()
        else:
            mixer = self._attention(index)
        return mixer, self._mlp(index, is_moe=self._is_moe(index))

    def _is_sliding(self, index: int) -> bool:
        if self._family not in _WINDOW_PERIODS:
            return False
        layer_types = _as_sequence(self._fields.get("layer_types"))
        if index < len(layer_types) and self._family not in (*_GEMMA3, "cohere2"):
            return layer_types[index] == "sliding_attention"
        return (index + 1) % self._size("sliding_window_pattern", default=_WINDOW_PERIODS[self._family]) != 0

    def _head_shape(self, *, is_sliding: bool) -> tuple[int, int, int]:
        """Return the query heads, KV heads and head size."""
        n_heads, n_kv_heads, head_dim = self._card.n_heads, self._card.n_kv_heads, self._card.head_dim
        if self._family == "step3p5":
            fields = {**self._fields, **_as_mapping(is_sliding and self._fields.get("attention_other_setting"))}
            n_heads = _read_size(fields, "num_attention_heads", default=n_heads)
            n_kv_heads = _read_size(fields, "num_attention_groups", default=n_kv_heads)
        elif self._family in _GEMMA3:
            # Published Gemma 3 configs omit the values that equal these defaults.
            n_heads, head_dim = self._size("num_attention_heads", default=8), self._size("head_dim", default=256)
            n_kv_heads = self._size("num_key_value_heads", default=4)
        elif self._family in _GEMMA4 and not is_sliding:
            head_dim = self._size("global_head_dim", default=512)
            if self._fields.get("attention_k_eq_v"):
                n_kv_heads = self._size("num_global_key_value_heads", default=n_kv_heads)
        return n_heads, n_kv_heads, head_dim

    def _attention(self, index: int) -> _Block:
        is_sliding = self._is_sliding(index)
        n_heads, n_kv_heads, head_dim = self._head_shape(is_sliding=is_sliding)
        n_kv_heads *= index < self._card.n_layers - self._n_kv_shared
        window = is_sliding * self._size("sliding_window") or None
        can_quantize = self.is_known and self._family not in _UNQUANTIZABLE_CACHE and not self._n_kv_shared
        spec = grouped_query_attention(n_heads, n_kv_heads, head_dim, window, can_quantize=can_quantize)
        if self._family == "gemma2" or not self.is_known:
            spec = spec.model_copy(update={"is_fused": False})
        has_gate = self._family in _GATED_DELTA_NET
        width = ((2 + has_gate) * n_heads + 2 * n_kv_heads) * head_dim
        return _Block(self._hidden * width, width, attention=spec)

    def _latent_attention(self) -> _Block:
        n_heads, q_rank, kv_rank = (
            self._card.n_heads,
            self._size("q_lora_rank"),
            self._size("kv_lora_rank", default=512),
        )
        rope_dim, key_dim = self._size("qk_rope_head_dim", default=64), self._size("qk_nope_head_dim", default=128)
        value_dim = self._size("v_head_dim", default=128)
        index_dim = self._size("index_head_dim", default=128) if self._family in SPARSE_ATTENTION else 0
        spec = AttentionSpec(
            n_heads=n_heads,
            n_kv_heads=1,
            # The indexer has only keys, but its cache also allocates values.
            kv_size=kv_rank + rope_dim + 2 * index_dim,
            expanded_size=key_dim + value_dim,
        )
        if self._family == "deepseek_v2":  # It caches the expanded keys and values.
            group_size = 64 if (key_dim + rope_dim) % 64 == value_dim % 64 == 0 else None
            kv_size = key_dim + rope_dim + value_dim
            spec = AttentionSpec(n_heads=n_heads, n_kv_heads=n_heads, kv_size=kv_size, kv_group_size=group_size)
        n_replicated = self._hidden * (q_rank + kv_rank + rope_dim + index_dim)
        n_replicated += q_rank * self._size("index_n_heads") * index_dim
        per_head = (q_rank or self._hidden) * (key_dim + rope_dim) + kv_rank * (key_dim + value_dim)
        n_weights = n_replicated + n_heads * (per_head + value_dim * self._hidden)
        return _Block(n_weights, n_heads * (key_dim + rope_dim + value_dim), n_replicated, spec)

    def _gated_delta_net(self) -> _Block:
        key_dim = self._size("linear_key_head_dim", default=192)
        inner = self._size("linear_num_value_heads", default=64) * self._size("linear_value_head_dim", default=128)
        n_groups, kernel = self._size("linear_num_key_heads", default=16), self._size("linear_conv_kernel_dim")
        return self._recurrent(inner, key_dim, n_groups, kernel)

    def _mamba2(self) -> _Block:
        n_heads, state_dim = self._size("mamba_num_heads"), self._size("ssm_state_size")
        inner, scan_size = n_heads * self._size("mamba_head_dim"), 4 * n_heads * _SSM_BLOCK_TOKENS
        return self._recurrent(inner, state_dim, self._size("n_groups"), self._size("conv_kernel"), scan_size)

    def _recurrent(self, inner: int, state_dim: int, n_groups: int, kernel: int, scan_size: int = 0) -> _Block:
        conv_dim = inner + 2 * n_groups * state_dim
        return _Block(
            n_weights=self._hidden * (conv_dim + 2 * inner),
            activation_size=3 * (conv_dim + inner) + scan_size,
            conv_size=((kernel or 4) - 1) * conv_dim,
            state_size=inner * state_dim,
        )

    def _is_moe(self, index: int) -> bool:
        if index < len(flags := _as_sequence(self._fields.get("is_moe_layer"))):
            return bool(flags[index])
        if self._family == "step3p5":
            return str(index) in self._moe_layers if self._moe_layers else index > 0
        return (
            self._n_experts > 0
            and index >= self._size("first_k_dense_replace")
            and index % self._size("moe_layer_freq", default=1) == 0
            and (index + 1) % self._size("decoder_sparse_step", default=1) == 0
            and str(index) not in self._dense_layers
        )

    def _mlp(self, index: int, *, is_moe: bool, n_matrices: int = 3) -> _Block:
        hidden, inner = self._hidden, self._size("intermediate_size", default=4 * self._hidden)
        if self._fields.get("use_double_wide_mlp") and index >= self._card.n_layers - self._n_kv_shared:
            inner *= 2
        if not is_moe:
            return _Block(n_matrices * hidden * inner, mlp_activation_size(hidden, inner))
        expert_inner = self._size("moe_intermediate_size", default=inner)
        shared_inner = self._size(
            "shared_expert_intermediate_size",
            "moe_shared_expert_intermediate_size",
            "share_expert_dim",
            default=inner if self._family in _GEMMA4 else self._size("n_shared_experts") * expert_inner,
        )
        n_routed = self._n_experts * self._size("moe_latent_size", default=hidden) * expert_inner
        n_active = self._size("num_experts_per_tok", "moe_top_k", "top_k_experts", default=8)
        n_router = self._n_experts * hidden
        return _Block(
            n_matrices * (n_routed + hidden * shared_inner) + n_router,
            n_active * mlp_activation_size(hidden, expert_inner) + mlp_activation_size(hidden, shared_inner),
            n_router,
            n_inactive=n_matrices * n_routed * max(0, self._n_experts - n_active) // max(1, self._n_experts),
        )
