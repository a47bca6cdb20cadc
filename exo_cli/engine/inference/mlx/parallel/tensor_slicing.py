"""Reduce mlx-lm's decoder layers to one rank's share, by the rules of `core.models.tensor_split`.

A block is any module with an output projection. Its other members are divided by head or by head group, according to
the names that mlx-lm's architectures have in common, and an all-reduce sums the partial results.
A head group is a KV head with the query heads that share it. In an MLP, each inner feature is a head and a head group.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import mlx.core as mx
import mlx.nn

from exo_cli.engine.core.models.tensor_split import HeadRange, SplitDimension
from exo_cli.engine.inference import EngineError, patches
from exo_cli.engine.inference.mlx.loading.partial_reads import slice_parameter

nn: Any = mlx.nn  # mlx.nn is untyped.

_OUTPUT_PROJECTIONS = ("o_proj", "out_proj", "down_proj")
_BY_HEAD = {
    *("gate_proj", "up_proj"),
    *("q_proj", "q_norm", "g_proj", "sinks"),
    *("q_b_proj", "kv_b_proj", "embed_q", "unembed_out"),
    *("in_proj_z", "in_proj_a", "in_proj_b", "dt_bias", "A_log"),
}
_BY_GROUP = {"k_proj", "k_norm", "v_proj"}
_FUSED_QKV = {"in_proj_qkv", "conv1d"}
_REPLICATED = {"q_a_proj", "q_a_layernorm", "kv_a_proj_with_mqa", "kv_a_layernorm", "indexer", "rope", "norm"}
_HEAD_COUNTS = ("n_heads", "num_heads", "num_attention_heads", "num_v_heads")
_KV_HEAD_COUNTS = ("n_kv_heads", "num_kv_heads", "num_key_value_heads", "num_k_heads")
_WEIGHT_INPUT_AXIS = -1


@dataclass(frozen=True, slots=True)
class Cut:
    """The `ranges` of an axis of a module's weight that a rank keeps, out of `size` before any quantization."""

    axis: int
    ranges: Sequence[range]
    size: int


def slice_layer(layer: Any, rank: int, shares: Sequence[int], group: Any) -> None:
    """Keep this rank's part of a layer's lazy weights, and sum its results over `group`.

    Each sliced module gets the attribute `cut`.

    Raises:
        EngineError: A block is too small for the ranks, or has a member with an unknown role.
    """
    for child in layer.values():
        if not isinstance(child, nn.Module):
            continue
        blocks = [module for module in child.modules() if any(name in module for name in _OUTPUT_PROJECTIONS)]
        for block in blocks:
            _BlockSlicer(block, rank, shares, group).apply()
        output_projection = next((child[name] for name in _OUTPUT_PROJECTIONS if name in child), None)
        if output_projection:  # The child is itself a block: attention or a dense MLP.
            _reduce_in_projection(output_projection, group)
        elif blocks:  # The child is an MoE, whose routed and shared experts are the blocks.
            _reduce_after_experts(child, blocks, rank, group)


def _reduce_in_projection(projection: Any, group: Any) -> None:
    """All-reduce in an output projection, which stays in effect if its block later gets another implementation."""
    row_parallel = nn.QuantizedShardedToAllLinear if "scales" in projection else nn.ShardedToAllLinear
    patches.replace_class(projection, row_parallel)
    projection.group = group


def _reduce_after_experts(moe: Any, blocks: Sequence[Any], rank: int, group: Any) -> None:
    patches.override_method(moe, "__call__", _forward_and_reduce)
    moe.all_reduce_group = group
    for block in blocks:
        if rank != 0 and "bias" in block.down_proj:  # The sum must include the bias only once.
            block.down_proj.bias = mx.zeros_like(block.down_proj.bias)


class _BlockSlicer:
    """Cuts one attention or MLP block down to one rank's heads.

    `_heads` and `_head_groups` are the index ranges that this rank keeps. `_width` is the number of inputs of the
    output projection, which is the size of all heads together.
    """

    def __init__(self, block: Any, rank: int, shares: Sequence[int], all_reduce_group: Any) -> None:
        """Decide which heads each rank keeps. Raises EngineError if the block is too small for that many ranks."""
        self._block = block
        self._all_reduce_group = all_reduce_group
        self._output_projection = next(block[name] for name in _OUTPUT_PROJECTIONS if name in block)
        self._width = self._output_projection.weight.shape[-1]
        if hasattr(self._output_projection, "bits"):  # Quantized weights are packed into 32-bit words.
            self._width = self._width * 32 // self._output_projection.bits
        self._n_heads = _read_count(block, _HEAD_COUNTS) or self._width  # In an MLP, each feature counts as a head.
        self._head_size = self._width // self._n_heads
        # Only a block with a key projection, separate or fused, has KV heads. Otherwise each head is its own group.
        has_kv_heads = "k_proj" in block or "in_proj_qkv" in block
        self._n_head_groups = _read_count(block, _KV_HEAD_COUNTS) if has_kv_heads else self._n_heads
        self._ranges_by_rank = self._divide_heads(shares)
        self._heads, self._head_groups = self._ranges_by_rank[rank]

    def _divide_heads(self, shares: Sequence[int]) -> list[HeadRange]:
        """Divide the heads (an MLP's inner features) by the ranks' `shares`. Raises EngineError if a rank gets none."""
        block = self._block
        dimension = SplitDimension(
            n_groups=self._n_head_groups,
            heads_per_group=self._n_heads // self._n_head_groups,
            head_size=self._head_size,
            # Quantized weights share a scale in runs of `group_size`, and a cut must not divide such a run.
            alignment=getattr(self._output_projection, "group_size", 1),
        )
        # Cut an MLP at the coarser alignment that the fastest CPU kernels need, if every rank still gets a slice.
        is_mlp = "down_proj" in block
        if is_mlp and dimension.align_to_kernels().max_ranks >= len(shares):
            dimension = dimension.align_to_kernels()
        if dimension.max_ranks < len(shares):
            message = f"{type(block).__name__} has too few heads or quantization groups for {len(shares)} ranks"
            raise EngineError(message, "unsupported_model")
        return dimension.split(shares)

    def apply(self) -> None:
        """Slice each member of the block by the rule for its name. Raises EngineError for unknown weights."""
        block = self._block
        for name, member in list(block.items()):
            if member is self._output_projection:
                inputs = _to_axis_range(self._heads, self._n_heads, self._width)
                _cut_module(member, Cut(axis=_WEIGHT_INPUT_AXIS, ranges=[inputs], size=self._width))
            elif name in _FUSED_QKV:
                self._cut_fused_qkv(member)
            elif name in _BY_HEAD:
                self._cut_member(name, self._heads, self._n_heads, n_copies=1)
            elif name in _BY_GROUP:  # Ranks that divide a group's query heads each keep a copy of its KV head.
                n_copies = sum(part.groups == self._head_groups for part in self._ranges_by_rank)
                self._cut_member(name, self._head_groups, self._n_head_groups, n_copies)
            elif name not in _REPLICATED and not _is_weightless_module(member):
                raise EngineError(f"cannot divide {type(block).__name__}.{name} among ranks", "unsupported_model")
        self._update_counts()

    def _cut_member(self, name: str, kept_heads: range, n_heads: int, n_copies: int) -> None:
        """Cut the block's array or submodule `name` down to the part that belongs to `kept_heads`.

        The member has `n_heads` heads in all, which are either query heads or KV heads. `n_copies` is the number of
        ranks that keep these same heads.
        """
        block = self._block
        member = block[name]
        if isinstance(member, mx.array):  # The array's first axis runs over the heads.
            slice_parameter(block, name, axis=0, ranges=[_to_axis_range(kept_heads, n_heads, len(member))])
        elif name.endswith("_norm"):
            size = len(member.weight)
            normalizes_each_head = size <= self._head_size
            if normalizes_each_head:
                return  # All heads use the same weight, so there is nothing to cut.
            # The norm spans the heads of all ranks, so it has to all-reduce its sum of squares.
            slice_parameter(member, "weight", axis=0, ranges=[_to_axis_range(kept_heads, n_heads, size)])
            patches.replace_class(member, _SlicedRMSNorm)
            member.group = self._all_reduce_group
            member.divisor = size * n_copies  # The all-reduce counts each head once per rank that keeps it.
        else:
            # MLA's `embed_q` and `unembed_out` are [heads, outputs, inputs]. Other weights are [..., outputs, inputs].
            has_matrix_per_head = name in {"embed_q", "unembed_out"}
            axis = 0 if has_matrix_per_head else -2
            size = member.weight.shape[axis]
            _cut_module(member, Cut(axis, [_to_axis_range(kept_heads, n_heads, size)], size))

    def _cut_fused_qkv(self, member: Any) -> None:
        """Slice the query, key and value segments of a fused projection or convolution."""
        key_dim = self._block.key_dim
        value_dim = self._block.value_dim
        keys = _to_axis_range(self._head_groups, self._n_head_groups, key_dim)
        values = _to_axis_range(self._heads, self._n_heads, value_dim)
        # The outputs are the queries, keys and values in turn. Queries have the same size and heads as keys.
        segments = ((0, keys), (key_dim, keys), (2 * key_dim, values))
        ranges = [range(offset + part.start, offset + part.stop) for offset, part in segments]
        output_axis = 0 if isinstance(member, nn.Conv1d) else -2
        _cut_module(member, Cut(output_axis, ranges, size=2 * key_dim + value_dim))

    def _update_counts(self) -> None:
        """Set the head counts and sizes that the block has as attributes to those of this rank's slice."""
        block = self._block
        n_heads = len(self._heads)
        n_kv_heads = len(self._head_groups)
        # Architectures use different attribute names for the same count, so list all names and set those that exist.
        counts = dict.fromkeys(_HEAD_COUNTS, n_heads) | dict.fromkeys(_KV_HEAD_COUNTS, n_kv_heads)
        counts["num_key_value_groups"] = n_heads // n_kv_heads  # Despite its name, this counts query heads per KV head.
        is_linear_attention = "conv1d" in block
        if is_linear_attention:  # Its convolution has a channel for each query, key and value feature.
            query_dim = counts["key_dim"] = n_kv_heads * block.head_k_dim
            counts["value_dim"] = n_heads * block.head_v_dim
            counts["conv_dim"] = query_dim + counts["key_dim"] + counts["value_dim"]
            block.conv1d.groups = counts["conv_dim"]
        vars(block).update({name: count for name, count in counts.items() if name in vars(block)})


def _is_weightless_module(member: Any) -> bool:
    return isinstance(member, nn.Module) and not member.parameters()


def _read_count(block: Any, names: Sequence[str]) -> int:
    return next((vars(block)[name] for name in names if name in vars(block)), 0)


def _to_axis_range(items: range, n_items: int, size: int) -> range:
    """Return the part of an axis of `size` that belongs to `items` out of `n_items`."""
    return range(items.start * size // n_items, items.stop * size // n_items)


def _cut_module(module: Any, cut: Cut) -> None:
    """Slice a module's weight and quantization parameters, and also its bias unless the cut is on the input axis."""
    module.cut = cut  # A LoRA adapter reads this to slice its update in the same way.
    axes = dict.fromkeys(("weight", "scales", "biases"), cut.axis)  # `biases` are the quantization offsets.
    if cut.axis != _WEIGHT_INPUT_AXIS:
        axes["bias"] = -1  # A bias has no input axis, so its last axis runs over the outputs.
    for name, axis in axes.items():
        if name in module:
            stored_size = module[name].shape[axis]  # Quantization shortens the input axis, so rescale the ranges.
            slice_parameter(module, name, axis, [_to_axis_range(part, cut.size, stored_size) for part in cut.ranges])


def _forward_and_reduce(self: Any, inner: patches.Method, *args: Any, **kwargs: Any) -> mx.array:
    return mx.distributed.all_sum(inner(*args, **kwargs), group=self.all_reduce_group)


class _SlicedRMSNorm(nn.Module):  # type: ignore[misc]  # mlx.nn is untyped
    """A norm over the heads of all ranks. `divisor` is their size, times the number of ranks that have these heads."""

    def __call__(self, x: mx.array) -> mx.array:
        wide = x.astype(mx.float32)
        mean_square = mx.distributed.all_sum((wide * wide).sum(-1, keepdims=True) / self.divisor, group=self.group)
        out: mx.array = wide * mx.rsqrt(mean_square + self.eps) * self.weight
        return out.astype(x.dtype)
