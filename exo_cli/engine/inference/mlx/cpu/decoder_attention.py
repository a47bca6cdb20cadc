"""The fused decoder's attention kernels."""

import operator
from functools import cache

import numpy as np

from exo_cli.engine.inference.mlx.cpu.attention_operands import MASKED_SCORE, softmax_weight, sum_each
from exo_cli.engine.inference.mlx.cpu.emitter import Emitter, Pointer, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.jit import INT, LANES, CompiledKernel, host_features

_PREFETCH_POSITIONS = 16
_KEY_BLOCK = 32


@cache
def compile_attention(head_dim: int, kv_dtype: str, *, has_mask: bool) -> CompiledKernel:
    """Compile a kernel that takes (queries, keys, values, out, [mask], number of query heads, kv_len).

    The query heads share one KV head and are scaled for a base-2 softmax.
    """
    lanes = 2 * LANES if head_dim % (2 * LANES) == 0 and "avx512bw" in host_features() else LANES
    columns = range(0, head_dim, lanes)

    @jit(4 + has_mask, 2)
    def kernel(emitter: Emitter) -> None:
        (queries, keys, values, out, *masks), (n_heads, kv_len) = emitter.pointers, emitter.integers
        buffer = emitter.scratch

        def load_row(source: Pointer, position: Value) -> list[Value]:
            row = source.cast(kv_dtype) + position * head_dim
            for column in range(0, head_dim, 64 // np.dtype(kv_dtype).itemsize):
                (row + _PREFETCH_POSITIONS * head_dim + column).prefetch()
            return [(row + column).load(lanes) for column in columns]

        with emitter.loop(n_heads * head_dim, head_dim) as offset:
            query = [(queries + offset + column).load(lanes) for column in columns]
            weight_sum, *sums = (emitter.accumulator(lanes) for _ in range(1 + len(columns)))
            max_score = Variable(emitter.constant([MASKED_SCORE] * lanes))
            with emitter.loop(kv_len, lanes) as start:
                with emitter.loop(lanes) as lane:
                    position = (start + lane).at_most(kv_len - 1)
                    products = emitter.constant([0.0] * lanes)
                    for key_part, query_part in zip(load_row(keys, position), query, strict=True):
                        products = key_part.multiply_add(query_part, products)
                    for mask in masks:
                        products = products.replace((mask.cast("int8") + position).load().less_than(1), MASKED_SCORE)
                    (buffer + lane * lanes).store(products)
                scores = sum_each([(buffer + index * lanes).load(lanes) for index in range(lanes)])
                count = (kv_len - start).at_most(lanes)
                is_valid = emitter.constant(range(lanes), INT).less_than(count.convert("trunc", INT))
                scores = scores.like(lanes * MASKED_SCORE).replace(is_valid, scores)
                new_max = max_score.value.at_least(scores.reduce(Value.at_least))
                correction, weights = (softmax_weight(each - new_max) for each in (max_score.value, scores))
                max_score.value, weight_sum.value = new_max, weight_sum.value.multiply_add(correction, weights)
                buffer.store(weights)
                for total in sums:
                    total.value *= correction
                with emitter.loop(count) as lane:
                    for total, value in zip(sums, load_row(values, start + lane), strict=True):
                        total.value = value.multiply_add((buffer + lane).load(), total.value)
            denominator = weight_sum.value.reduce(operator.add).at_least(1.0)  # A fully masked row gives zeros.
            for column, total in zip(columns, sums, strict=True):
                (out + offset + column).store(total.value / denominator)

    return kernel


def query_tile_size() -> int:
    """Return the number of queries that one kernel call can take."""
    return 32 if "avx512bw" in host_features() else 16


@cache
def compile_prefill_attention(head_dim: int, kv_dtype: str, lanes: int) -> CompiledKernel:
    """Compile attention for up to `lanes` consecutive queries of one head, which are scaled for a base-2 softmax.

    The kernel takes queries, keys [S, D], values [S, D] and out, then the number of queries, the first query's index
    among the keys (negative for padding), and the row stride of the queries and of out.
    """

    @jit(4, 4)
    def kernel(emitter: Emitter) -> None:
        (queries, keys, values, out), (count, first, query_stride, out_stride) = emitter.pointers, emitter.integers
        # Scratch layout: queries [D, lanes], sums [D, lanes], scores [block, lanes], keys or values [block, D].
        transposed = emitter.scratch
        sums = transposed + head_dim * lanes
        scores = sums + head_dim * lanes
        block = scores + _KEY_BLOCK * lanes
        zero = emitter.constant([0.0] * lanes)
        with emitter.loop(head_dim) as dim:
            (sums + dim * lanes).store(zero)
        with emitter.loop(lanes) as lane, emitter.loop(head_dim) as dim:
            (transposed + dim * lanes + lane).store((queries + lane.at_most(count - 1) * query_stride + dim).load())
        positions = (emitter.constant(range(lanes), INT) + first.convert("trunc", INT)).at_least(0)
        kv_len = (first + count).at_least(1)
        max_score, weight_sum = Variable(zero.like(MASKED_SCORE)), Variable(zero)

        def load_block(source: Pointer, start: Value) -> None:
            with emitter.loop(_KEY_BLOCK) as index:
                row = source.cast(kv_dtype) + (start + index).at_most(kv_len - 1) * head_dim
                for column in range(0, head_dim, 2 * LANES):
                    (row + _KEY_BLOCK * head_dim + column).prefetch()
                    (block + index * head_dim + column).store((row + column).load(2 * LANES))

        tile = lanes // 4  # Accumulators that fill half of the registers.
        with emitter.loop(kv_len, _KEY_BLOCK) as start:
            load_block(keys, start)
            old_max = max_score.value
            with emitter.loop(_KEY_BLOCK, tile) as key:
                products = _multiply(
                    emitter, [zero] * tile, transposed, block + key * head_dim, head_dim, (head_dim, 1)
                )
                for index, product in enumerate(products):
                    is_future = positions.less_than((start + key + index).convert("trunc", INT))
                    score = product.replace(is_future, MASKED_SCORE)
                    (scores + (key + index) * lanes).store(score)
                    max_score.value = max_score.value.at_least(score)
            correction = softmax_weight(old_max - max_score.value)
            weight_sum.value *= correction
            with emitter.loop(_KEY_BLOCK) as key:
                weight = softmax_weight((scores + key * lanes).load(lanes) - max_score.value)
                (scores + key * lanes).store(weight)
                weight_sum.value += weight
            load_block(values, start)
            with emitter.loop(head_dim, tile) as dim:
                rescaled = [(sums + (dim + index) * lanes).load(lanes) * correction for index in range(tile)]
                for index, total in enumerate(
                    _multiply(emitter, rescaled, scores, block + dim, _KEY_BLOCK, (1, head_dim))
                ):
                    (sums + (dim + index) * lanes).store(total)
        with emitter.loop(head_dim) as dim:
            (sums + dim * lanes).store((sums + dim * lanes).load(lanes) / weight_sum.value)
        with emitter.loop(count) as lane, emitter.loop(head_dim) as dim:
            (out + lane * out_stride + dim).store((sums + dim * lanes + lane).load())

    return kernel


def _multiply(
    emitter: Emitter, initial: list[Value], vectors: Pointer, scalars: Pointer, depth: int, strides: tuple[int, int]
) -> list[Value]:
    """Return `initial[i] + sum(vectors[k] * scalars[i, k] for k in range(depth))`, given the strides of `scalars`."""
    totals, lanes = [Variable(value) for value in initial], initial[0].lanes
    with emitter.loop(depth) as step:
        vector, column = (vectors + step * lanes).load(lanes), scalars + step * strides[1]
        for index, total in enumerate(totals):
            total.value = vector.multiply_add((column + index * strides[0]).load(), total.value)
    return [total.value for total in totals]
