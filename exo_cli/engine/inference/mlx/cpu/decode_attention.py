"""JIT-compiled attention for one query position at a time.

A task covers one part of the keys for all query heads that share them, so the cache is read once. It keeps an online
softmax (Milakov and Gimelshein, 2018), and a second kernel merges the parts (Dao et al., "Flash-Decoding", 2023).
"""

import math
import operator
from collections.abc import Iterator
from functools import cache

from exo_cli.engine.inference.mlx.cpu.attention_operands import (
    LOG2_E,
    MASKED_SCORE,
    AttentionKind,
    AttentionOperands,
    softmax_weight,
    sum_each,
)
from exo_cli.engine.inference.mlx.cpu.emitter import Emitter, Value, Variable, jit
from exo_cli.engine.inference.mlx.cpu.jit import INT, CompiledKernel
from exo_cli.engine.inference.mlx.cpu.strided import vector_lanes

PARTIAL_HEADER = 32
"""A head's partial result is its highest score and its sum of weights, a vector each, and then its weighted values."""
_SUM_OFFSET = 16
_KEY_BLOCK, _KEY_TILE, _MIN_PART_KEYS = 64, 4, 128


@cache
def compile_decode_attention(kind: AttentionKind) -> CompiledKernel:
    """Compile a kernel that takes the table, a batch row, a KV head, a part, a position and the number of parts."""

    @jit(1, 5)
    def kernel(emitter: Emitter) -> None:
        _DecodeEmitter(emitter, kind).emit()

    return kernel


class _DecodeEmitter:
    """Emits the kernel. SIMD lanes hold consecutive features."""

    def __init__(self, emitter: Emitter, kind: AttentionKind) -> None:
        self._emitter, self._kind = emitter, kind
        self._row, kv_head, part, self._position, n_parts = emitter.integers
        self._operands = operands = AttentionOperands(emitter, kind, self._row, kv_head)
        self._first_head, self._lanes = kv_head * kind.group_size, vector_lanes(*kind[1:4])
        self._partial_width = PARTIAL_HEADER + kind.value_width
        self._partials = operands.partials.at(self._row, self._position, part) + self._first_head * self._partial_width
        first, end = operands.key_range(self._position)
        span = (((end - first).at_least(0) // (n_parts * _KEY_BLOCK) + 1) * _KEY_BLOCK).at_least(_MIN_PART_KEYS)
        self._first = first + part * span
        self._end = end.at_most(self._first + span)
        # Scratch layout: unsummed products [heads, block, lanes], weights [heads, block], corrections [heads].
        self._products = emitter.scratch
        self._weights = self._products + kind.group_size * _KEY_BLOCK * self._lanes
        self._corrections = self._weights + kind.group_size * _KEY_BLOCK

    def emit(self) -> None:
        emitter, zero = self._emitter, self._emitter.constant([0.0] * self._lanes)
        with emitter.loop(self._kind.group_size * self._partial_width, self._partial_width) as offset:
            (self._partials + offset).store(zero.like(MASKED_SCORE))
            (self._partials + offset + _SUM_OFFSET).store(zero)
        with emitter.when(self._first.less_than(self._end)):
            with (
                emitter.loop(self._kind.group_size * self._partial_width, self._partial_width) as offset,
                emitter.loop(self._kind.value_width, self._lanes) as column,
            ):
                (self._partials + offset + PARTIAL_HEADER + column).store(zero)
            with emitter.loop(self._end - self._first, _KEY_BLOCK) as offset:
                start = self._first + offset
                count = (self._end - start).at_most(_KEY_BLOCK)
                for heads in self._loop_over_heads():
                    self._multiply_keys(heads, start, count)
                with emitter.loop(self._kind.group_size) as head:
                    self._update_softmax(head, start, count)
                for heads in self._loop_over_heads():
                    self._accumulate_values(heads, start, count)

    def _loop_over_heads(self) -> Iterator[list[Value]]:
        """Emit loops over tiles of heads, which are as large as the registers allow."""
        n_heads, most = self._kind.group_size, 6 if vector_lanes() == 16 else 2
        size = math.ceil(n_heads / math.ceil(n_heads / most))
        whole = n_heads - n_heads % size
        with self._emitter.loop(whole, size) as head:
            yield [head + index for index in range(size)]
        if whole < n_heads:
            yield [self._row.like(index) for index in range(whole, n_heads)]

    def _multiply_keys(self, heads: list[Value], start: Value, count: Value) -> None:
        emitter, lanes, operands = self._emitter, self._lanes, self._operands
        queries = [operands.queries.at(self._row, self._first_head + head, self._position) for head in heads]
        with emitter.loop(count, _KEY_TILE) as key:
            totals = [[emitter.accumulator(lanes) for _ in range(_KEY_TILE)] for _ in heads]
            indices = [(start + key + index).at_most(self._end - 1) for index in range(_KEY_TILE)]
            for rows, offset, width in operands.key_parts(indices):
                with emitter.loop(width, lanes) as column:
                    for index in range(0, _KEY_TILE, 2):  # Two vectors of each row share a cache line.
                        (rows[0] + (_KEY_BLOCK * width + index * lanes) + column * _KEY_TILE).prefetch(level=2)
                    keys = [(row + column).load(lanes) for row in rows]
                    for query, head_totals in zip(queries, totals, strict=True):
                        features = (query + offset + column).load(lanes)
                        for vector, total in zip(keys, head_totals, strict=True):
                            total.value = vector.multiply_add(features, total.value)
            for head, head_totals in zip(heads, totals, strict=True):
                for index, total in enumerate(head_totals):
                    (self._products + (head * _KEY_BLOCK + key + index) * lanes).store(total.value)

    def _update_softmax(self, head: Value, start: Value, count: Value) -> None:
        """Turn one head's products into weights, and store the factor that rescales its earlier blocks."""
        emitter, lanes, kind = self._emitter, self._lanes, self._kind
        partial, weights = self._partials + head * self._partial_width, self._weights + head * _KEY_BLOCK
        old_max = partial.load(lanes)
        highest = Variable(old_max)
        if kind.has_bias:
            bias = self._operands.bias.at(self._row, self._first_head + head, self._position) + start
            with emitter.loop(count) as key:
                (weights + key).store((bias + key).load())
        with emitter.loop(count, lanes) as key:
            products = self._products + (head * _KEY_BLOCK + key) * lanes
            scores = sum_each([(products + index * lanes).load(lanes) for index in range(lanes)])
            scores = kind.cap(scores * (kind.scale * LOG2_E))
            if kind.has_bias:
                scores += (weights + key).load(lanes) * LOG2_E
            is_valid = emitter.constant(range(lanes), INT).less_than((count - key).convert("trunc", INT))
            scores = scores.like(2 * MASKED_SCORE).replace(is_valid, scores)
            (weights + key).store(scores)
            highest.value = highest.value.at_least(scores)
        new_max = old_max.like(highest.value.reduce(Value.at_least))
        correction = softmax_weight(old_max - new_max)
        total = Variable((partial + _SUM_OFFSET).load(lanes) * correction)
        with emitter.loop(count, lanes) as key:
            weight = softmax_weight((weights + key).load(lanes) - new_max)
            (weights + key).store(weight)
            total.value += weight
        partial.store(new_max)
        (partial + _SUM_OFFSET).store(total.value)
        (self._corrections + head * lanes).store(correction)

    def _accumulate_values(self, heads: list[Value], start: Value, count: Value) -> None:
        emitter, lanes, width = self._emitter, self._lanes, self._kind.value_width
        columns = range(0, lanes * math.gcd(4, width // lanes), lanes)
        with emitter.loop(width, columns.stop) as first_column:
            targets = [self._partials + head * self._partial_width + PARTIAL_HEADER + first_column for head in heads]
            totals = [
                [
                    Variable((target + column).load(lanes) * (self._corrections + head * lanes).load())
                    for column in columns
                ]
                for head, target in zip(heads, targets, strict=True)
            ]
            upcoming = self._operands.value(start + _KEY_BLOCK) + first_column * _KEY_BLOCK
            with emitter.loop(count) as key:
                row = self._operands.value(start + key) + first_column
                for column in columns[::2]:
                    (upcoming + key * columns.stop + column).prefetch(level=2)
                values = [(row + column).load(lanes) for column in columns]
                for head, head_totals in zip(heads, totals, strict=True):
                    weight = (self._weights + head * _KEY_BLOCK + key).load()
                    for vector, total in zip(values, head_totals, strict=True):
                        total.value = vector.multiply_add(weight, total.value)
            for target, head_totals in zip(targets, totals, strict=True):
                for column, total in zip(columns, head_totals, strict=True):
                    (target + column).store(total.value)


@cache
def compile_merge_parts(kind: AttentionKind) -> CompiledKernel:
    """Compile a kernel that takes the table, a batch row, a position, a range of heads and the number of parts."""
    lanes, width = vector_lanes(*kind[1:4]), kind.value_width

    @jit(1, 5)
    def kernel(emitter: Emitter) -> None:
        row, position, first_head, end_head, n_parts = emitter.integers
        operands, zero = AttentionOperands(emitter, kind, row, row), emitter.constant([0.0] * lanes)
        with emitter.loop_between(first_head, end_head) as head:
            offset, out = head * (PARTIAL_HEADER + width), operands.out.at(row, head, position)
            sink = zero.like(operands.sinks.at(head).load() * LOG2_E)
            highest, total = Variable(sink.at_least(MASKED_SCORE)), Variable(zero)
            with emitter.loop(n_parts) as part:
                partial = operands.partials.at(row, position, part) + offset
                highest.value = highest.value.at_least(partial.load(lanes))
            with emitter.loop(width, lanes) as column:
                (out + column).store(zero)
            with emitter.loop(n_parts) as part:
                partial = operands.partials.at(row, position, part) + offset
                with emitter.when(partial.load().like(MASKED_SCORE).less_than(partial.load())):
                    weight = softmax_weight(partial.load(lanes) - highest.value)
                    total.value = (partial + _SUM_OFFSET).load(lanes).multiply_add(weight, total.value)
                    with emitter.loop(width, lanes) as column:
                        values = (partial + PARTIAL_HEADER + column).load(lanes)
                        (out + column).store(values.multiply_add(weight, (out + column).load(lanes)))
            denominator = softmax_weight(sink - highest.value) + total.value.reduce(operator.add)
            inverse = zero.like(1.0) / denominator.at_least(1.0)  # Only a fully masked query has less.
            with emitter.loop(width, lanes) as column:
                (out + column).store((out + column).load(lanes) * inverse)

    return kernel
