"""Derive from a GGUF header what llama.cpp allocates for each layer.

A layer's tensors tell its kind and the width of its cache, so that no architecture needs a case of its own. A layer
that cannot be recognized is charged full attention.
"""

import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from exo_cli.engine.core.cards import ModelCard, parse_optional_size
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.models.families import FAMILIES, find_family
from exo_cli.engine.core.models.gguf_header import Header, Tensor, is_causal, read_pooling
from exo_cli.engine.core.models.gguf_metadata import flag_all_but_every
from exo_cli.engine.core.models.layout import DraftHead, GgufLayer, GgufLayout

_LAYER_TENSOR = re.compile(r"blk\.(\d{1,5})\.(.+)")
_EXPERT_TENSOR = re.compile(r"ffn_\w+_(ch)?exps\.")
_INPUT_PREFIXES = ("token_embd.", "per_layer_token_embd.", "position_embd.", "token_types.")
_RECURRENT_PREFIXES = ("ssm_", "shortconv.", "time_mix_")
_MAX_SIZE = 1 << 48
"""Bounds what a forged header can claim, so that the layout stays valid."""

Tensors = Mapping[str, Tensor]
"""The tensors of one layer, by their names without `blk.N.`."""


def with_gguf_layout(card: ModelCard, headers: Sequence[Header]) -> ModelCard:
    """Return the card of a GGUF model with its `gguf_layout`."""
    by_layer: list[dict[str, Tensor]] = [{} for _ in range(card.n_layers)]
    non_layer_sizes: dict[str, int] = {}
    all_tensors = [tensor for header in headers for tensor in header.tensors]
    for tensor in all_tensors:
        match = _LAYER_TENSOR.fullmatch(tensor.name)
        if match and int(match[1]) < card.n_layers:
            layer_index, name_in_layer = match.groups()
            by_layer[int(layer_index)][name_in_layer] = tensor
        else:
            non_layer_sizes[tensor.name] = tensor.size_bytes

    input_bytes = sum(size for name, size in non_layer_sizes.items() if name.startswith(_INPUT_PREFIXES))
    pooling = read_pooling(headers)
    is_encoder = pooling is not None and not is_causal(headers[0])
    tied_bytes = _count_tied_bytes(non_layer_sizes, is_encoder=is_encoder)
    reader = _LayerReader(card, headers[0].metadata, is_encoder=is_encoder)
    layers = [reader.read_layer(index, tensors) for index, tensors in enumerate(by_layer)]
    spec_indexes = {spec: index for index, spec in enumerate(dict.fromkeys(layers))}
    tensor_sizes = [tensor.size_bytes for tensors in by_layer for tensor in tensors.values()]
    layout = GgufLayout(
        specs=tuple(spec_indexes),
        pattern=tuple(spec_indexes[layer] for layer in layers),
        input_bytes=input_bytes,
        output_bytes=sum(non_layer_sizes.values()) - input_bytes + tied_bytes,
        largest_tensor_bytes=max(tensor_sizes, default=0),
        activation_size=min(_MAX_SIZE, max(map(reader.count_activations, by_layer))),
        is_tied=bool(tied_bytes),
        draft_head=reader.read_draft_head(by_layer, non_layer_sizes),
        pooling=pooling,
    )
    return copy_with(card, {"gguf_layout": layout})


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
        """Return a setting, or 0 if it is absent. Of a value per layer, return the largest."""
        value = self._metadata.get(f"{self._card.family}.{key}")
        if isinstance(value, tuple):
            _length, value = value
        return parse_optional_size(value) or 0

    def _read_window_pattern(self) -> list[bool]:
        """Return whether each layer has a sliding window: from the header's flags or period, else from the family."""
        architecture = self._card.family
        n_layers = self._card.n_layers
        pattern = self._metadata.get(f"{architecture}.attention.sliding_window_pattern")
        if isinstance(pattern, list) and len(pattern) == n_layers:
            return [flag is True for flag in pattern]
        matching_families = (family for family in FAMILIES if any(entry.name == architecture for entry in family.gguf))
        family = next(matching_families, find_family(architecture))
        period = parse_optional_size(pattern) or family.layout.window_period or 1  # With 1, no layer slides.
        return flag_all_but_every(period, n_layers)

    def read_layer(self, index: int, tensors: Tensors) -> GgufLayer:
        """Return the sizes of a layer's weights, KV cache and recurrent state."""
        expert_bytes = sum(tensor.size_bytes for name, tensor in tensors.items() if _EXPERT_TENSOR.match(name))
        is_recurrent = any(name.startswith(_RECURRENT_PREFIXES) for name in tensors)
        # A recurrent layer may use attention's tensor names for itself. With its own `ssm_in`, they mean attention.
        may_attend = index < self._n_cached and (not is_recurrent or "ssm_in.weight" in tensors)
        return GgufLayer(
            dense_bytes=sum(tensor.size_bytes for tensor in tensors.values()) - expert_bytes,
            expert_bytes=expert_bytes,
            inactive_bytes=self._count_inactive_bytes(expert_bytes),
            kv_size=min(_MAX_SIZE, self._count_kv_elements(tensors)) if may_attend else 0,
            window=self._window if self._window and self._is_sliding[index] else None,
            state_size=min(_MAX_SIZE, self._count_state_elements(tensors)) if is_recurrent else 0,
        )

    def read_draft_head(self, layers: Sequence[Tensors], other_names: Collection[str]) -> DraftHead | None:
        """Describe the draft head that is the whole file, or the MTP layers after the model's own, or return None."""
        card = self._card
        if card.family in {"eagle3", "dflash"}:
            inputs = self._metadata.get(f"{card.family}.target_layers")  # An array, summarized as (length, maximum).
            dflash_kind: Literal["dspark", "dflash"] = "dspark" if "markov_w1.weight" in other_names else "dflash"
            return DraftHead(
                kind="eagle3" if card.family == "eagle3" else dflash_kind,
                hidden_size=self._get_size("target_hidden_size") or card.hidden_size,
                n_inputs=inputs[0] if isinstance(inputs, tuple) else 0,
                last_input_layer=self._get_size("target_layers"),
            )
        if card.family == "gemma4-assistant":  # It attends to the model's caches.
            return DraftHead(kind="mtp", hidden_size=self._get_size("embedding_length_out"))
        mtp_layers = [tensors for tensors in layers[self._n_cached :] if "nextn.eh_proj.weight" in tensors]
        if not mtp_layers:
            return None
        kv_size = min(_MAX_SIZE, sum(map(self._count_kv_elements, mtp_layers)))
        has_model_layers = bool(layers[0])
        return DraftHead(kind="mtp", hidden_size=card.hidden_size, kv_size=kv_size, is_whole_file=not has_model_layers)

    def _count_inactive_bytes(self, expert_bytes: int) -> int:
        n_experts = self._get_size("expert_count")
        n_used = self._get_size("expert_used_count")
        return expert_bytes * (n_experts - n_used) // n_experts if 0 < n_used < n_experts else 0

    def _count_kv_elements(self, tensors: Tensors) -> int:
        """Return the cache elements per position of a layer, or 0 if it has no attention."""
        indexer_size = self._get_size("attention.indexer.key_length")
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

    def _count_state_elements(self, tensors: Tensors) -> int:
        """Return the elements of a recurrent layer's convolution state and recurrent state, per sequence."""
        conv_size = 0
        for name, tensor in tensors.items():
            if "conv" in name and "proj" not in name and len(tensor.shape) > 1:
                *channels, kernel_size = tensor.shape
                conv_size += math.prod(channels) * max(0, kernel_size - 1)
        # The state of Mamba or gated delta, of Kimi's delta attention, and of RWKV. Only one of them is nonzero.
        return conv_size + max(
            self._get_size("ssm.state_size") * self._get_size("ssm.inner_size"),
            self._get_size("kda.head_dim") ** 2 * self._card.n_heads,
            (self._get_size("wkv.head_size") + self._get_size("token_shift_count")) * self._card.hidden_size,
        )

    def count_activations(self, tensors: Tensors) -> int:
        """Estimate a layer's peak activations per token: three per MLP or Mamba channel, plus some hidden states."""
        n_active_experts = self._get_size("expert_used_count") if "ffn_down_exps.weight" in tensors else 0
        inner_size = self._get_size("ssm.inner_size") if "ssm_in.weight" in tensors else 0
        uses_per_token = {"ffn_down.weight": 1, "ffn_down_shexp.weight": 1, "ffn_down_exps.weight": n_active_experts}
        for name, n_uses in uses_per_token.items():
            if name in tensors:
                inner_size += tensors[name].shape[-1] * n_uses
        return 3 * inner_size + (6 + n_active_experts) * self._card.hidden_size


def _count_rows(tensors: Tensors, module: str) -> int:
    tensor = tensors.get(f"{module}.weight")
    return tensor.shape[0] if tensor else 0
