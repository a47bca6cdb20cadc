"""Derive from a GGUF header what llama.cpp allocates for each layer.

A layer's tensors tell its kind and the width of its cache, so that few architectures need a case of their own. A layer
that cannot be recognized is charged full attention.
"""

import math
import re
from collections.abc import Collection, Mapping, Sequence
from itertools import cycle, islice
from typing import Literal

from exo_cli.engine.core.cards import ModelCard, parse_optional_size
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.models.families import FAMILIES, find_family
from exo_cli.engine.core.models.gguf_header import Header, Tensor, is_causal, read_pooling
from exo_cli.engine.core.models.gguf_metadata import flag_all_but_every
from exo_cli.engine.core.models.layout import BlockSelection, DraftHead, GgufLayer, GgufLayout

_LAYER_TENSOR = re.compile(r"blk\.(?P<layer>\d{1,5})\.(?P<name>.+)")
_EXPERT_TENSOR = re.compile(r"ffn_\w+_(ch)?exps\.")
_INPUT_PREFIXES = ("token_embd.", "per_layer_token_embd.", "position_embd.", "token_types.")
_RECURRENT_PREFIXES = ("ssm_", "shortconv.", "time_mix_")
_MAX_RESIDENT_TABLE_BYTES = 4 << 30
"""llama.cpp's own threshold, above which it leaves `per_layer_token_embd` on disk."""
_MAX_SIZE = 1 << 48
_MAX_LOOPED_LAYERS = 4096
_HIDDEN_STATES_PER_LAYER = 6
"""An allowance for the intermediate results of a layer that are as wide as the hidden state."""

Tensors = Mapping[str, Tensor]
"""The tensors of one layer, by their names without `blk.N.`."""


def with_gguf_layout(card: ModelCard, headers: Sequence[Header]) -> ModelCard:
    """Return the card of a GGUF model with its `gguf_layout`, and with its layers counted as llama.cpp counts them."""
    by_layer, non_layer_sizes = _group_tensors(headers, card.n_layers)
    input_bytes = sum(size for name, size in non_layer_sizes.items() if name.startswith(_INPUT_PREFIXES))
    table_bytes = non_layer_sizes.get("per_layer_token_embd.weight", 0)
    is_table_lazy = table_bytes > _MAX_RESIDENT_TABLE_BYTES and card.family != "gemma3n"  # Its loader predates that.
    lazy_bytes = table_bytes if is_table_lazy else 0
    pooling = read_pooling(headers)
    is_encoder = pooling is not None and not is_causal(headers[0])
    tied_bytes = _count_tied_bytes(non_layer_sizes, is_encoder=is_encoder)
    reader = _LayerReader(card, headers[0].metadata, is_encoder=is_encoder)
    layers = reader.unroll_loop([reader.read_layer(index, tensors) for index, tensors in enumerate(by_layer)])
    distinct_layers = tuple(dict.fromkeys(layers))  # Equal layers are stored once, and `pattern` indexes them.
    spec_indexes = {layer: index for index, layer in enumerate(distinct_layers)}
    tensor_sizes = [tensor.size_bytes for tensors in by_layer for tensor in tensors.values()]
    layout = GgufLayout(
        specs=distinct_layers,
        pattern=tuple(spec_indexes[layer] for layer in layers),
        input_bytes=input_bytes - lazy_bytes,
        lazy_bytes=lazy_bytes,
        output_bytes=sum(non_layer_sizes.values()) - input_bytes + tied_bytes,
        largest_tensor_bytes=max(tensor_sizes, default=0),
        activation_size=_clamp_untrusted(max(map(reader.count_activations, by_layer))),
        has_head_masks="attn_rel_bias.weight" in by_layer[0],
        has_index_scores=reader.has_index_scores(),
        block_selection=reader.read_block_selection(),
        is_tied=bool(tied_bytes),
        draft_head=reader.read_draft_head(by_layer, non_layer_sizes),
        pooling=pooling,
    )
    return copy_with(card, {"gguf_layout": layout, "n_layers": len(layers)})


def _group_tensors(headers: Sequence[Header], n_layers: int) -> tuple[Sequence[Tensors], dict[str, int]]:
    """Return the tensors of each layer, and the size of each other tensor by name."""
    by_layer: list[dict[str, Tensor]] = [{} for _ in range(n_layers)]
    non_layer_sizes: dict[str, int] = {}
    for header in headers:
        for tensor in header.tensors:
            match = _LAYER_TENSOR.fullmatch(tensor.name)
            if match and (layer := int(match["layer"])) < n_layers:
                by_layer[layer][match["name"]] = tensor
            else:
                non_layer_sizes[tensor.name] = tensor.size_bytes
    return by_layer, non_layer_sizes


def _count_tied_bytes(sizes: Mapping[str, int], *, is_encoder: bool) -> int:
    """Return the size of the second copy of the embeddings that serves as the output head, if there is one."""
    return 0 if is_encoder or "output.weight" in sizes else sizes.get("token_embd.weight", 0)


class _LayerReader:
    def __init__(self, card: ModelCard, metadata: Mapping[str, object], *, is_encoder: bool) -> None:
        self._card = card
        self._metadata = metadata
        # The last layers may attend to the caches of earlier ones, or be a draft head that does not run.
        n_uncached = self._get_size("attention.shared_kv_layers") + self._get_size("nextn_predict_layers")
        self._n_cached = 0 if is_encoder else card.n_layers - n_uncached
        self._window = self._get_size("attention.sliding_window")
        self._is_sliding = self._read_window_pattern()

    def _get_size(self, key: str) -> int:
        """Return an integer setting, or 0 if it is absent or invalid. For an array, return the largest element."""
        value = self._metadata.get(f"{self._card.family}.{key}")
        if isinstance(value, tuple):  # The header parser summarizes an array as (length, maximum).
            _length, maximum = value
            return parse_optional_size(maximum) or 0
        return parse_optional_size(value) or 0

    def _get_array_length(self, key: str) -> int:
        """Return the length of an array setting, which the header parser summarizes as (length, maximum), or 0."""
        summary = self._metadata.get(f"{self._card.family}.{key}")
        return summary[0] if isinstance(summary, tuple) else 0

    def _read_window_pattern(self) -> list[bool]:
        """Return whether each layer has a sliding window. The header may give a flag for each layer, or a period."""
        architecture = self._card.family  # For a GGUF model, this field holds the GGUF architecture name.
        n_layers = self._card.n_layers
        flags_or_period = self._metadata.get(f"{architecture}.attention.sliding_window_pattern")
        if isinstance(flags_or_period, list) and len(flags_or_period) == n_layers:
            return [flag is True for flag in flags_or_period]
        # The model family has a default period. Find the family by its GGUF name, or else by its `model_type`.
        matching_families = (family for family in FAMILIES if any(entry.name == architecture for entry in family.gguf))
        family = next(matching_families, find_family(model_type=architecture))
        period = parse_optional_size(flags_or_period) or family.layout.window_period or 1  # With 1, no layer slides.
        return flag_all_but_every(period, n_layers)  # A period of 3 gives [True, True, False, True, True, False, ...].

    def read_layer(self, index: int, tensors: Tensors) -> GgufLayer:
        """Return the sizes of a layer's weights, KV cache and recurrent state."""
        expert_bytes = sum(tensor.size_bytes for name, tensor in tensors.items() if _EXPERT_TENSOR.match(name))
        is_recurrent = any(name.startswith(_RECURRENT_PREFIXES) for name in tensors)
        # A recurrent block without an `ssm_in` tensor may store its input projections as `attn_*` tensors.
        # Those tensors must not be mistaken for attention, which would need a KV cache.
        has_misleading_attn_names = is_recurrent and "ssm_in.weight" not in tensors
        is_cached_layer = index < self._n_cached  # The last layers of a model may have no KV cache of their own.
        may_have_kv_cache = is_cached_layer and not has_misleading_attn_names
        has_state = is_recurrent or "attn_k_conv.weight" in tensors
        return GgufLayer(
            dense_bytes=sum(tensor.size_bytes for tensor in tensors.values()) - expert_bytes,
            expert_bytes=expert_bytes,
            inactive_bytes=self._count_inactive_bytes(expert_bytes),  # The experts that a token is not routed to.
            kv_size=_clamp_untrusted(self._count_kv_elements(tensors)) if may_have_kv_cache else 0,
            window=self._window if self._window and self._is_sliding[index] else None,
            state_size=_clamp_untrusted(self._count_state_elements(tensors)) if has_state else 0,
        )

    def unroll_loop(self, layers: list[GgufLayer]) -> list[GgufLayer]:
        """Append a layer with a cache and no weights for each further pass through a stored layer.

        llama.cpp does the same, and `--gpu-layers` counts from the end of these.
        """
        stored = [layer for layer in layers if layer.dense_bytes]
        looped = range(len(stored))[self._get_size("loop.start") : self._get_size("loop.end") or None]
        if n_passes := self._get_size("loop.count") or self._get_size("num_loops"):
            n_repeats = (n_passes - 1) * len(looped)
        elif self._get_size("hrm.h_cycles") or self._get_size("metis.pass_count"):  # `block_count` has all passes.
            n_repeats = len(layers) - len(stored)
        else:
            return layers
        if not looped or len(stored) + n_repeats > _MAX_LOOPED_LAYERS:  # llama.cpp refuses such a file.
            return layers
        unrolled = list(stored)
        for index in islice(cycle(looped), n_repeats):
            layer = unrolled[index]
            unrolled[index] = copy_with(layer, {"n_passes": layer.n_passes + 1})
            unrolled.append(copy_with(stored[index], {"dense_bytes": 0, "expert_bytes": 0, "inactive_bytes": 0}))
        return unrolled

    def read_draft_head(self, layers: Sequence[Tensors], other_names: Collection[str]) -> DraftHead | None:
        """Describe the file's draft head for speculative decoding, or return None if the file has none.

        A file may hold only a head, or a model that is followed by multi-token prediction (MTP) layers.
        `other_names` are the names of the tensors outside the `layers`.
        """
        card = self._card
        if card.family in {"eagle3", "dflash"}:
            return self._read_feature_head(other_names)
        if card.family == "gemma4-assistant":  # This head reads the target model's KV caches, so it has no `kv_size`.
            return DraftHead(kind="mtp", hidden_size=self._get_size("embedding_length_out"))
        trailing_layers = layers[self._n_cached :]  # MTP layers come after all layers that have a regular KV cache.
        mtp_layers = [tensors for tensors in trailing_layers if "nextn.eh_proj.weight" in tensors]
        if not mtp_layers:
            return None
        kv_size = _clamp_untrusted(sum(map(self._count_kv_elements, mtp_layers)))
        is_head_only = not layers[0]  # A file with only a head declares the model's layers, but omits their tensors.
        return DraftHead(
            kind="mtp",
            hidden_size=card.hidden_size,
            kv_size=kv_size,
            is_whole_file=is_head_only,
            n_layers=len(mtp_layers),
        )

    def _read_feature_head(self, tensor_names: Collection[str]) -> DraftHead:
        """Describe an EAGLE-3, DFlash or DSpark draft head, which reads hidden states from the target's layers."""
        card = self._card
        # DSpark files declare the DFlash architecture, and are recognized by a tensor that only DSpark has.
        dflash_kind: Literal["dspark", "dflash"] = "dspark" if "markov_w1.weight" in tensor_names else "dflash"
        # `target_layers` is an array with the indexes of the layers that the head reads.
        return DraftHead(
            kind="eagle3" if card.family == "eagle3" else dflash_kind,
            hidden_size=self._get_size("target_hidden_size") or card.hidden_size,
            n_inputs=self._get_array_length("target_layers"),
            last_input_layer=self._get_size("target_layers"),  # For an array, `_get_size` returns the largest element.
        )

    def _count_inactive_bytes(self, expert_bytes: int) -> int:
        n_experts = self._get_size("expert_count")
        n_used = self._get_size("expert_used_count")
        return expert_bytes * (n_experts - n_used) // n_experts if 0 < n_used < n_experts else 0

    def _count_kv_elements(self, tensors: Tensors) -> int:
        """Return the cache elements per position of a layer, or 0 if it has no attention."""
        indexer_size = self._count_indexer_elements(tensors)
        if key_size := _count_rows(tensors, "attn_k"):
            value_size = _count_rows(tensors, "attn_v") or key_size
            return key_size + value_size + indexer_size
        if "attn_k_b.weight" in tensors:  # Latent attention caches one vector, which serves as key and value.
            return _count_rows(tensors, "attn_kv_a_mqa") + indexer_size
        if not any(name.startswith("attn_q") for name in tensors):
            return 0
        card = self._card  # No tensor gives the size (Q, K and V may be fused), so use the header's head sizes.
        value_dim = self._get_size("attention.value_length") or card.head_dim
        return card.n_kv_heads * (card.head_dim + value_dim) + indexer_size

    def has_index_scores(self) -> bool:
        """Return whether sparse attention scores each position, rather than blocks of them."""
        return self._get_size("attention.indexer.top_k") > 0 and self.read_block_selection() is None

    def read_block_selection(self) -> BlockSelection | None:
        """Return how sparse attention selects the blocks that it has scored, or None if it scores no blocks."""
        has_blocks = self._get_size("attention.indexer.kpool") or self._get_size("attention.compress_ratios")
        if not has_blocks or not self._get_size("attention.indexer.top_k"):
            return None
        return "list" if self._card.family == "qwen4exp" else "mask"

    def _count_indexer_elements(self, tensors: Tensors) -> int:
        """Return the elements per position that the indexer of sparse attention caches."""
        key_size = self._get_size("attention.indexer.key_length")
        if self._get_size("attention.indexer.kpool"):  # GLM keeps a key, its gate, and the pooled key of its block.
            return 3 * key_size
        if "indexer.k_proj.weight" in tensors and self._get_size("attention.compress_ratios"):  # Qwen has no gate.
            return 2 * key_size
        return key_size

    def _count_state_elements(self, tensors: Tensors) -> int:
        """Return the elements of a recurrent layer's convolution state and recurrent state, per sequence."""
        conv_size = 0
        for name, tensor in tensors.items():
            is_conv_kernel = "conv" in name and "proj" not in name and len(tensor.shape) > 1
            if is_conv_kernel:  # Each channel keeps its last `kernel_size - 1` inputs.
                *channels, kernel_size = tensor.shape
                dilation = self._get_size("ple.ngram_size") if name.startswith("ple_") else 1
                conv_size += math.prod(channels) * max(0, kernel_size - 1) * dilation
        state_size, n_heads = self._get_size("ssm.state_size"), self._get_size("ssm.time_step_rank")
        mamba_size = state_size * self._get_size("ssm.inner_size")  # Also for gated delta.
        # A gated delta product makes several updates per head, and pads its values to the size of its keys.
        if _count_rows(tensors, "ssm_beta") > n_heads > 0:
            mamba_size = state_size**2 * n_heads
        kimi_delta_size = self._get_size("kda.head_dim") ** 2 * self._card.n_heads
        rwkv_size = (self._get_size("wkv.head_size") + self._get_size("token_shift_count")) * self._card.hidden_size
        return conv_size + max(mamba_size, kimi_delta_size, rwkv_size)  # Only one of them is nonzero.

    def count_activations(self, tensors: Tensors) -> int:
        """Estimate the peak number of activation values that a layer holds per token."""
        n_active_experts = self._get_size("expert_used_count") if "ffn_down_exps.weight" in tensors else 0
        mamba_channels = self._get_size("ssm.inner_size") if "ssm_in.weight" in tensors else 0
        mlp_channels = 0
        # A token passes through the dense MLP, the shared expert and its active experts, if the layer has them.
        uses_per_token = {"ffn_down.weight": 1, "ffn_down_shexp.weight": 1, "ffn_down_exps.weight": n_active_experts}
        for name, n_uses in uses_per_token.items():
            if name in tensors:
                mlp_width = tensors[name].shape[-1]  # A down projection has a column for each channel.
                mlp_channels += mlp_width * n_uses
        inner_values = 3 * (mamba_channels + mlp_channels)  # Each channel has a gate, a value and their product.
        n_extra_streams = max(0, self._get_size("hyper_connection.count") - 1)
        n_hidden_states = _HIDDEN_STATES_PER_LAYER + 2 * n_extra_streams  # Each enters and leaves the layer.
        # Each active expert outputs a hidden state, which reuses the space of its gate and value if it fits there.
        if n_active_experts and self._card.hidden_size > 2 * tensors["ffn_down_exps.weight"].shape[-1]:
            n_hidden_states += n_active_experts
        return inner_values + n_hidden_states * self._card.hidden_size


def _clamp_untrusted(size: int) -> int:
    """Cap a size that comes from the header, so that a forged header cannot make the layout fail validation."""
    return min(_MAX_SIZE, size)


def _count_rows(tensors: Tensors, module: str) -> int:
    tensor = tensors.get(f"{module}.weight")
    return tensor.shape[0] if tensor else 0
