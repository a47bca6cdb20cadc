"""Derive a model's layer layout from `config.json`, following the caches and modules that mlx-lm builds from it.

A config key does not prove that mlx-lm uses it: Qwen2 declares a sliding window and gets a full cache. Smaller caches
are therefore assumed only where a family's record says so. All other layers are charged full attention.

An architecture is "known" if exo knows how mlx-lm builds it. A layer has a "mixer" (attention or a recurrent module)
and an MLP. A "scan" is the chunked pass of a recurrent module over a prompt. A `_size` counts elements, not bytes.
"""

import re
from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from exo_cli.engine.core.models.config_fields import as_mapping, as_sequence, read_size
from exo_cli.engine.core.models.families import find_family
from exo_cli.engine.core.models.families.record import Block, CacheLayout, HeadShape
from exo_cli.engine.core.models.layout import (
    KV_GROUP_SIZE,
    AttentionSpec,
    LayerSpec,
    ModelLayout,
    grouped_query_attention,
    mlp_activation_size,
)
from exo_cli.engine.core.models.weight_files import is_known_architecture, parse_layer_index

_LATENT_MIXERS = ("latent", "expanded_latent", "sparse_latent")
_MLP_MATRIX = re.compile(r"\.(?:mlp|switch_mlp|experts|switch_glu)\.(?:gate_proj|up_proj|down_proj|fc1|fc2)$")
_MIXER_MATRIX = re.compile(r"\.(?:self_attn|linear_attn)\.")
_SSM_BLOCK_TOKENS = 256
_DEFAULT_CONV_KERNEL = 4
_ASSUMED_TOP_K = 8  # The number of experts per token, if the config does not say.
_SHARED_EXPERT_WIDTH_KEYS = "shared_expert_intermediate_size", "moe_shared_expert_intermediate_size", "share_expert_dim"
_SCALAR_GATE_COPIES, _CHANNEL_GATE_COPIES = 18, 36
"""The peak memory of the chunked gated delta rule, in multiples of its values. CUDA needs a quarter more than a CPU."""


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
    """Describe each layer's weights and cache, given the language model's config."""
    config = _Config(card, fields)
    blocks = [config.blocks(index) for index in range(card.n_layers)]
    bytes_per_layer = _apportion_storage(card, config, blocks)
    # An unknown architecture runs its own forward pass, which computes logits for every position.
    logits_size = 0 if config.is_known_architecture else card.vocab_size
    layers = []
    for (mixer, mlp), weight_bytes in zip(blocks, bytes_per_layer, strict=True):
        # Each kind of weight gets a part of the layer's bytes in proportion to its count.
        n_weights = max(1, mixer.n_weights + mlp.n_weights)
        n_on_every_rank = mixer.n_replicated + mlp.n_replicated  # Tensor parallelism does not shard these weights.
        n_sharded_in_mixer = mixer.n_weights - mixer.n_replicated
        n_in_unused_experts = mlp.n_inactive  # A token is routed to only some of the experts.
        may_be_recurrent = mixer.state_size > 0 or not config.is_known_architecture  # Only recurrent mixers have state.
        layers.append(
            LayerSpec(
                weight_bytes=weight_bytes,
                replicated_bytes=weight_bytes * n_on_every_rank // n_weights,
                mixer_bytes=weight_bytes * n_sharded_in_mixer // n_weights,
                inactive_bytes=weight_bytes * n_in_unused_experts // n_weights,
                activation_size=max(mixer.activation_size + mlp.activation_size, logits_size),
                attention=mixer.attention,
                conv_size=mixer.conv_size,
                state_size=mixer.state_size,
                scan_size=config.count_scan_values() if may_be_recurrent else 0,  # temporary values per prompt token
            )
        )
    return ModelLayout.from_layers(layers)


def count_activations(card: CardDimensions, fields: Mapping[str, object]) -> int:
    """Return the most intermediate values per token that any layer needs, apart from logits."""
    blocks = map(_Config(card, fields).blocks, range(card.n_layers))
    return max(mixer.activation_size + mlp.activation_size for mixer, mlp in blocks)


def _apportion_storage(card: CardDimensions, config: _Config, blocks: list[tuple[Block, Block]]) -> list[int]:
    """Return each layer's bytes: a share of the model's total size, in proportion to the layer's estimated bits."""
    mixer_bits_per_weight = config.layer_bits(_MIXER_MATRIX, n_matrices=4)  # query, key, value and output projections
    mlp_bits_per_weight = config.layer_bits(_MLP_MATRIX, n_matrices=3)  # gate, up and down projections
    bits_per_layer = [
        max(1, int(mixer.n_weights * mixer_bits_per_weight[index] + mlp.n_weights * mlp_bits_per_weight[index]))
        for index, (mixer, mlp) in enumerate(blocks)
    ]
    # `card.embedding_bytes` omits quantization scales and biases, which turn e.g. 4 bits per weight into 4.5.
    bits_without_scales = max(1, card.bits or 16)  # A card without `bits` has 16-bit weights.
    bits_with_scales = config.stored_bits(card.bits)
    embedding_bytes = int(card.embedding_bytes * bits_with_scales / bits_without_scales)
    all_layers_bytes = max(0, card.storage_bytes - embedding_bytes)
    total_bits = sum(bits_per_layer)
    return [all_layers_bytes * layer_bits // total_bits for layer_bits in bits_per_layer]


def list_blocks(fields: Mapping[str, object]) -> list[str]:
    """Return the kind of each layer if a layer is a single block, as `CacheLayout` describes, or else nothing."""
    read_blocks = find_family(str(fields.get("model_type"))).layout.list_blocks
    return read_blocks(fields) if read_blocks else []


def _find_layout(model_type: str, text_config: Mapping[str, object]) -> CacheLayout:
    """Return the cache layout of a known architecture. `text_config` is the config of its language model."""
    family = find_family(model_type)
    if model_type not in family.wrappers:
        return family.layout
    # A wrapper is a multimodal type, such as LLaVA, that can contain a language model of any family.
    text_layout = find_family(str(text_config.get("model_type"))).layout
    # mlx-lm gives every layer of a wrapper a full cache, so turn off the language model's sliding windows.
    return text_layout._replace(window_period=None)


class _Config:
    """An untrusted config. Implausible values count as missing, and are left for the loader to report."""

    def __init__(self, card: CardDimensions, fields: Mapping[str, object]) -> None:
        self._card = card
        self._fields = fields
        self._hidden_size = card.hidden_size
        has_remote_code = "model_file" in fields
        self.is_known_architecture = not has_remote_code and is_known_architecture({"model_type": card.family})
        self._layout = CacheLayout()
        family = find_family(card.family)
        if self.is_known_architecture:
            self._layout = _find_layout(card.family, fields)
        elif not family.architectures and not has_remote_code:  # The record can only mean its unlisted types.
            self._layout = family.layout
        # Nemotron-H lists one kind of block per layer. That list is valid even inside an unknown multimodal model.
        self._block_kinds = [] if has_remote_code else list_blocks(fields)
        self._n_experts = self._read_int("n_routed_experts", "num_experts", "num_local_experts", "moe_num_experts")
        kv_shared_key = self._layout.kv_shared_layers_key
        self._n_kv_shared_layers = self._read_int(kv_shared_key) if kv_shared_key else 0
        # The config may list any JSON value as a layer index, and `str` makes each value hashable.
        self._dense_layer_strings = {str(index) for index in as_sequence(fields.get("mlp_only_layers"))}

    def _read_int(self, *keys: str, default: int = 0) -> int:
        return read_size(self._fields, *keys, default=default)

    def stored_bits(self, bits: int | None) -> float:
        """Return the bits per weight, with a 16-bit scale and bias per quantization group."""
        group_size = self._card.group_size
        weight_bits = max(1, min(32, bits or 16))
        overhead_bits = 32 / group_size if bits and group_size else 0
        return weight_bits + overhead_bits

    def layer_bits(self, pattern: re.Pattern[str], n_matrices: int) -> list[float]:
        """Return each layer's mean bits per weight over its `n_matrices` matrices whose names match `pattern`.

        Mixed quantization overrides the default for some matrices. An override of True keeps the default.
        """
        default_bits = self.stored_bits(self._card.bits)
        deltas_by_layer = defaultdict[int, list[float]](list)  # Each overridden matrix's bits, minus the default.
        for path, override in as_mapping(self._fields.get("quantization")).items():
            if pattern.search(path) and override is not True:
                bits = self.stored_bits(read_size(as_mapping(override), "bits"))
                deltas_by_layer[parse_layer_index(path)].append(bits - default_bits)
        mean_bits = list[float]()
        for index in range(self._card.n_layers):
            deltas = deltas_by_layer[index]
            n_layer_matrices = max(n_matrices, len(deltas))  # A layer with experts may match more than `n_matrices`.
            mean_bits.append(default_bits + sum(deltas) / n_layer_matrices)
        return mean_bits

    def blocks(self, index: int) -> tuple[Block, Block]:
        """Return a layer's token mixer and MLP."""
        if self._block_kinds:  # Each layer has only one of the two, and the other half stays empty.
            block = self._block_kinds[index]
            if block in ("-", "E"):  # A dense MLP, or experts.
                return Block(), self._describe_mlp(index, is_moe=block == "E", n_matrices=2)
            if block == "M":
                return self._describe_mamba2(), Block()
            return self._describe_attention(index), Block()
        if self._layout.mixer in _LATENT_MIXERS:
            mixer = self._describe_latent_attention()
        elif self._layout.mixer == "gated_delta" and not self._is_full_attention(index):
            mixer = self._describe_gated_delta_net()
        else:
            mixer = self._describe_attention(index)
        mlp = self._describe_mlp(index, is_moe=self._is_moe(index))
        if self._layout.amend_blocks:
            return self._layout.amend_blocks(self._fields, index, mixer, mlp)
        return mixer, mlp

    def _is_full_attention(self, index: int) -> bool:
        """Return whether a layer of a gated delta model has full attention instead."""
        return (index + 1) % self._read_int("full_attention_interval", default=4) == 0

    def count_scan_values(self) -> int:
        """Return the temporary float32 values per token of a gated delta layer's chunked scan, or 0 without one."""
        if n_heads := self._read_int("linear_num_value_heads"):
            head_dim = max(self._read_int("linear_key_head_dim"), self._read_int("linear_value_head_dim"))
            return _SCALAR_GATE_COPIES * n_heads * head_dim
        # Otherwise it may be Kimi's delta attention (KDA), which has a gate per channel and several styles of config.
        nested = as_mapping(self._fields.get("linear_attn_config"))
        n_heads = read_size(nested, "num_heads") or self._read_int("linear_num_heads")
        if not n_heads and any(key.startswith("kda_") for key in self._fields):
            n_heads = self._card.n_heads
        head_dim = read_size(nested, "head_dim") or self._read_int("linear_head_dim", default=self._card.head_dim)
        return _CHANNEL_GATE_COPIES * n_heads * head_dim

    def _is_sliding(self, index: int) -> bool:
        """Return whether mlx-lm gives a layer a sliding-window cache: by `layer_types`, or else by a fixed period."""
        if self._layout.window_period is None:
            return False
        layer_types = as_sequence(self._fields.get("layer_types"))
        always_uses_period = bool(find_family(self._card.family).config.layer_interval_key)
        if index < len(layer_types) and not always_uses_period:
            return layer_types[index] == "sliding_attention"
        period = self._read_int("sliding_window_pattern", default=self._layout.window_period)
        return (index + 1) % period != 0  # The last layer of each period has full attention.

    def _head_shape(self, index: int) -> HeadShape:
        """Return a layer's head counts and head size. A layer that reuses an earlier one's cache has no KV heads."""
        shape = HeadShape(self._card.n_heads, self._card.n_kv_heads, self._card.head_dim)
        if self._layout.read_head_shape:
            shape = self._layout.read_head_shape(self._fields, shape, self._is_sliding(index))
        shares_cache = index >= self._card.n_layers - self._n_kv_shared_layers
        if shares_cache:
            return shape._replace(n_kv_heads=0)
        return shape

    def _describe_attention(self, index: int) -> Block:
        """Describe the grouped-query attention of the layer at `index`."""
        n_heads, n_kv_heads, head_dim = self._head_shape(index)
        window = self._read_int("sliding_window") if self._is_sliding(index) else 0
        if self._layout.read_window:
            window = self._layout.read_window(self._fields, index)
        can_quantize = self.is_known_architecture and self._layout.can_quantize
        spec = grouped_query_attention(n_heads, n_kv_heads, head_dim, window or None, can_quantize=can_quantize)
        if (n_passes := self._count_passes(index)) > 1:
            spec = spec.model_copy(update={"kv_size": n_passes * spec.kv_size})
        uses_fused_attention_kernel = self.is_known_architecture and self._layout.is_fused
        if not uses_fused_attention_kernel:
            spec = spec.model_copy(update={"is_fused": False})
        # The query and output projections span all heads. A gated delta model's attention adds a gate of that width.
        n_full_width_projections = 3 if self._layout.mixer == "gated_delta" else 2
        projected_size = (n_full_width_projections * n_heads + 2 * n_kv_heads) * head_dim
        return Block(n_weights=self._hidden_size * projected_size, activation_size=projected_size, attention=spec)

    def _count_passes(self, index: int) -> int:
        """Return how often a token passes through a layer, each time with another cache."""
        loop = as_mapping(self._fields.get("loop_config"))
        if read_size(loop, "core_start") <= index < read_size(loop, "core_end"):
            return read_size(loop, "num_passes", default=1)
        return self._read_int("num_loops", "loop_num", default=1)

    def _describe_latent_attention(self) -> Block:
        """Describe multi-head latent attention. Every tensor-parallel rank holds its down projections and indexer."""
        n_heads = self._card.n_heads
        q_rank = self._read_int("q_lora_rank")
        kv_rank = self._read_int("kv_lora_rank", default=512)
        rope_dim = self._read_int("qk_rope_head_dim", default=64)
        key_dim = self._read_int("qk_nope_head_dim", default=128)
        value_dim = self._read_int("v_head_dim", default=128)
        index_dim = self._read_int("index_head_dim", default=128) if self._layout.mixer == "sparse_latent" else 0
        attention = AttentionSpec(
            n_heads=n_heads,
            n_kv_heads=1,
            # The indexer has only keys, but its cache also allocates values.
            kv_size=kv_rank + rope_dim + 2 * index_dim,
            expanded_size=key_dim + value_dim,
        )
        if self._layout.mixer == "expanded_latent":  # It caches each head's keys and values, not the latent vector.
            can_quantize = (key_dim + rope_dim) % KV_GROUP_SIZE == 0 and value_dim % KV_GROUP_SIZE == 0
            group_size = KV_GROUP_SIZE if can_quantize else None
            kv_size = key_dim + rope_dim + value_dim
            attention = AttentionSpec(n_heads=n_heads, n_kv_heads=n_heads, kv_size=kv_size, kv_group_size=group_size)

        down_weights = self._hidden_size * (q_rank + kv_rank + rope_dim + index_dim)
        indexer_query_weights = q_rank * self._read_int("index_n_heads") * index_dim
        n_replicated = down_weights + indexer_query_weights
        # These are per head. Without a `q_rank`, the queries are projected straight from the hidden state.
        query_weights = (q_rank or self._hidden_size) * (key_dim + rope_dim)
        kv_weights = kv_rank * (key_dim + value_dim)
        output_weights = value_dim * self._hidden_size
        n_weights = n_replicated + n_heads * (query_weights + kv_weights + output_weights)
        activation_size = n_heads * (key_dim + rope_dim + value_dim)
        return Block(n_weights, activation_size, n_replicated, attention=attention)

    def _describe_gated_delta_net(self) -> Block:
        """Describe a gated delta mixer. The defaults are those of mlx-lm's Qwen3.5."""
        n_value_heads = self._read_int("linear_num_value_heads", default=64)
        return self._recurrent(
            inner_dim=n_value_heads * self._read_int("linear_value_head_dim", default=128),
            state_dim=self._read_int("linear_key_head_dim", default=192),
            n_groups=self._read_int("linear_num_key_heads", default=16),  # A group of value heads shares one key head.
            kernel=self._read_int("linear_conv_kernel_dim", default=_DEFAULT_CONV_KERNEL),
        )

    def _describe_mamba2(self) -> Block:
        """Describe a Mamba-2 mixer."""
        n_heads = self._read_int("mamba_num_heads")
        # The scan works on blocks of tokens, with arrays that have a value for each head and pair of tokens in a block.
        n_scan_arrays = 4  # An estimate of how many such arrays exist at once.
        return self._recurrent(
            inner_dim=n_heads * self._read_int("mamba_head_dim"),
            state_dim=self._read_int("ssm_state_size"),
            n_groups=self._read_int("n_groups"),
            kernel=self._read_int("conv_kernel"),
            scan_size=n_scan_arrays * n_heads * _SSM_BLOCK_TOKENS,  # per token
        )

    def _recurrent(self, inner_dim: int, state_dim: int, n_groups: int, kernel: int, scan_size: int = 0) -> Block:
        """Describe a Mamba-2 or gated delta mixer of width `inner_dim`. All sizes count elements, not bytes.

        `kernel` is the number of positions that the convolution spans, or 0 if the config does not say. `scan_size` is
        the number of extra temporary values per token that the mixer needs to scan a prompt.
        """
        # The convolution covers the values, and each group's keys and queries (Mamba's B and C).
        conv_dim = inner_dim + 2 * n_groups * state_dim
        n_cached_positions = (kernel or _DEFAULT_CONV_KERNEL) - 1  # The cache keeps all positions but the newest.
        n_activation_copies = 3  # An estimate of how many arrays of each width exist at once.
        return Block(
            n_weights=self._hidden_size * (conv_dim + 2 * inner_dim),  # the convolution, gate and output projections
            activation_size=n_activation_copies * (conv_dim + inner_dim) + scan_size,  # per token
            conv_size=n_cached_positions * conv_dim,  # per sequence
            state_size=inner_dim * state_dim,  # per sequence
        )

    def _is_moe(self, index: int) -> bool:
        """Return whether a layer has experts: by the config's flags, else the family's rule, else the usual keys."""
        flags = as_sequence(self._fields.get("is_moe_layer"))
        if index < len(flags):
            return bool(flags[index])
        if family_rule := self._layout.has_experts:
            return family_rule(self._fields, index)
        return self._n_experts > 0 and not self._is_kept_dense(index)

    def _is_kept_dense(self, index: int) -> bool:
        """Return whether the config of a mixture-of-experts model gives the layer at `index` a dense MLP instead."""
        # DeepSeek has some leading dense layers. After those, the first layer of each period has experts.
        if index < self._read_int("first_k_dense_replace") or index % self._read_int("moe_layer_freq", default=1) != 0:
            return True
        # In Qwen, the last layer of each period has experts, unless the config lists that layer as dense.
        is_last_of_period = (index + 1) % self._read_int("decoder_sparse_step", default=1) == 0
        return not is_last_of_period or str(index) in self._dense_layer_strings

    def _describe_mlp(self, index: int, *, is_moe: bool, n_matrices: int = 3) -> Block:
        """Describe a layer's dense MLP or its experts. Each MLP has `n_matrices` weight matrices."""
        hidden = self._hidden_size
        width = self._read_int("intermediate_size", default=4 * hidden)
        # Gemma 4 can double the MLP width of its last layers, which are those that reuse an earlier layer's KV cache.
        first_kv_shared_layer = self._card.n_layers - self._n_kv_shared_layers
        if index >= first_kv_shared_layer and self._fields.get("use_double_wide_mlp"):
            width *= 2
        if is_moe:
            return self._describe_experts(width, n_matrices)
        return Block(n_weights=n_matrices * hidden * width, activation_size=mlp_activation_size(hidden, width))

    def _describe_experts(self, dense_width: int, n_matrices: int) -> Block:
        """Describe a router with its routed and shared experts. Each expert is an MLP of `n_matrices` matrices."""
        hidden = self._hidden_size
        expert_width = self._read_int("moe_intermediate_size", default=dense_width)
        expert_input_size = self._read_int("moe_latent_size", default=hidden)
        weights_per_expert = n_matrices * expert_input_size * expert_width
        shared_width = self._read_shared_experts_width(dense_width, expert_width)
        router_weights = self._n_experts * hidden
        n_active = self._read_int("num_experts_per_tok", "moe_top_k", "top_k_experts", default=_ASSUMED_TOP_K)
        routed_activation_size = n_active * mlp_activation_size(hidden, expert_width)
        return Block(
            n_weights=self._n_experts * weights_per_expert + n_matrices * hidden * shared_width + router_weights,
            activation_size=routed_activation_size + mlp_activation_size(hidden, shared_width),
            n_replicated=router_weights,
            n_inactive=max(0, self._n_experts - n_active) * weights_per_expert,
        )

    def _read_shared_experts_width(self, dense_width: int, expert_width: int) -> int:
        """Return the total width of the experts that every token uses. Some families use a dense MLP for this."""
        if width := self._read_int(*_SHARED_EXPERT_WIDTH_KEYS):
            return width
        return dense_width if self._layout.has_mlp_beside_experts else self._read_int("n_shared_experts") * expert_width
