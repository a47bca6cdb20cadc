"""JIT-compiled kernels for recurrent layers: the gated delta rule, Mamba-2's scan and the causal convolution.

Both recurrences decay a state [Dv, Dk] per head, add the outer product of an update and a key, and multiply the state
by a query. In Mamba-2 (Dao and Gu, 2024) the update is `beta * v`. The delta rule (Yang et al., "Gated Delta Networks",
2024) first subtracts from v what the state holds for the key.
Shapes: B = batch size, L = positions, H = heads, Hk = key heads, Dk and Dv = key and value width, C = channels.

A *task* is one call of a kernel on the thread pool. `build_tasks` takes the kernel's arguments in order: an array has
one value per task, and an integer is shared by all tasks. A kernel's only pointer argument is a *table* with the
address and strides of each input and output. In a kernel, `StridedArray(emitter, i)` is the table's i-th array.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from types import MappingProxyType

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.emitter import Emitter, Pointer, Value, Variable, jit
from exo_kernels.codegen.jit import Array, CompiledKernel, buffer_address
from exo_kernels.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_kernels.runtime.operation import Operation, Step, apply
from exo_kernels.runtime.thread_pool import build_tasks
from exo_kernels.sdpa.attention_operands import sum_each

_CONV_TASK_OUTPUTS = 1 << 16
_VALUE_PREFETCH_POSITIONS, _KEY_PREFETCH_POSITIONS = 4, 2
"""How far ahead the scan prefetches values and outputs, and keys and queries."""


def scan(
    q: mx.array, k: mx.array, v: mx.array, decay: mx.array, beta: mx.array, state: mx.array | None, *, is_delta: bool
) -> tuple[mx.array, mx.array]:
    """Run the delta rule if `is_delta`, or else Mamba-2's recurrence. Return an output like v, and the new state.

    q and k are [B, L, Hk, Dk], v is [B, L, H, Dv], `decay` is [B, L, H, 1 or Dk], and `beta` is [B, L, H].
    """
    if state is None:
        batch_size, _, n_heads, value_width = v.shape
        state = mx.zeros((batch_size, n_heads, value_width, k.shape[-1]))  # [B, H, Dv, Dk]
    beta_column = beta[..., None]  # [B, L, H, 1], because the kernel reads a vector per position and head.
    inputs = [array.astype(mx.float32) for array in (q, k, v, decay, beta_column, state)]
    out, new_state = apply(_Scan(is_delta), inputs, outputs=[(v.shape, mx.float32), (state.shape, mx.float32)])
    return out, new_state


class _Scan(Operation):
    """Takes q and k [B, L, Hk, Dk], v [B, L, H, Dv], decay [B, L, H, 1 or Dk], beta [B, L, H, 1] and the state.

    It returns an array like v, and the new state [B, H, Dv, Dk]. Consecutive heads share a query and key.
    """

    accepts_strides = True
    in_place = MappingProxyType({1: 5})  # The new state may overwrite the old one.

    def __init__(self, is_delta: bool) -> None:
        self._is_delta = is_delta

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        _, k, v, decay, *_ = inputs
        batch_size, length, n_heads, value_width = v.shape
        n_key_heads, key_width = k.shape[2:]
        kernel = _compile_scan(key_width, value_width, is_delta=self._is_delta, has_vector_decay=decay.shape[-1] > 1)
        self._table = describe_arrays(*inputs, *outputs)
        row, head = index_grid(range(batch_size), range(n_heads))
        key_head = head // (n_heads // n_key_heads)
        return [build_tasks(kernel, buffer_address(self._table), row, head, key_head, length)]


class _StateBlock:
    """Emits operations on a block of rows of one head's state [Dv, Dk], which is held in the scratch buffer.

    The block has as many rows as a SIMD vector has `lanes`, so that one result per row fills a vector.
    """

    def __init__(self, emitter: Emitter, lanes: int, key_width: int, has_vector_decay: bool) -> None:
        self._emitter = emitter
        self._lanes = lanes
        self._key_width = key_width
        self._has_vector_decay = has_vector_decay

    def at(self, feature: Value | int, column: Value) -> Pointer:
        return self._emitter.scratch + feature * self._key_width + column

    def load_decay(self, gate: Pointer, column: Value) -> Value:
        return (gate + column).load(self._lanes) if self._has_vector_decay else gate.load()

    def copy_from(self, state: StridedArray, row: Value, head: Value, first: Value) -> None:
        with self._emitter.loop(self._lanes) as feature, self._emitter.loop(self._key_width, self._lanes) as column:
            source = state.at(row, head, first + feature) + column
            (source + self._lanes * self._key_width).prefetch()  # the next block
            self.at(feature, column).store(source.load(self._lanes))

    def copy_to(self, state: StridedArray, row: Value, head: Value, first: Value) -> None:
        with self._emitter.loop(self._lanes) as feature, self._emitter.loop(self._key_width, self._lanes) as column:
            target = state.at(row, head, first + feature) + column
            target.store(self.at(feature, column).load(self._lanes))

    def look_up(self, key: Pointer, decay: Pointer) -> Value:
        """Return the value that the decayed block stores for `key`, which is the vector `block @ (key * decay)`."""
        n_rows = lanes = self._lanes
        dots = [self._emitter.accumulator(lanes) for _ in range(n_rows)]
        with self._emitter.loop(self._key_width, step=lanes) as column:
            decay_part = self.load_decay(decay, column)
            decayed_key_part = (key + column).load(lanes) * decay_part
            for row, dot in enumerate(dots):
                row_part = self.at(row, column).load(lanes)
                dot.value = row_part.multiply_add(decayed_key_part, dot.value)
        return sum_each([dot.value for dot in dots])  # Add up the lanes of each row's accumulator.

    def update_and_query(
        self, decay: Pointer, updates: Pointer, key: Pointer, query: Pointer, prefetch: Callable[[Value], None]
    ) -> list[Variable]:
        """Emit `block = block * decay + outer(updates, key)`, and compute `block @ query` in the same pass.

        Return an accumulator for each row, whose lanes add up to that row's dot product with `query`.
        `prefetch(column)` emits the caller's prefetches inside the loop over the columns.
        """
        n_rows = lanes = self._lanes
        dots = [self._emitter.accumulator(lanes) for _ in range(n_rows)]
        with self._emitter.loop(self._key_width, step=lanes) as column:
            prefetch(column)
            decay_part = self.load_decay(decay, column)
            key_part = (key + column).load(lanes)
            query_part = (query + column).load(lanes)
            for row, dot in enumerate(dots):
                address = self.at(row, column)
                new_row_part = key_part.multiply_add((updates + row).load(), address.load(lanes) * decay_part)
                address.store(new_row_part)
                dot.value = new_row_part.multiply_add(query_part, dot.value)
        return dots


@cache
def _compile_scan(key_width: int, value_width: int, *, is_delta: bool, has_vector_decay: bool) -> CompiledKernel:
    """Compile the recurrence of one head of one sequence, over all positions.

    The rows of the state [Dv, Dk] are independent, and each belongs to one value feature. The kernel copies a block of
    `lanes` rows to the scratch buffer, where it stays in the L1 cache for all positions, and then does the next block.
    """
    lanes = vector_lanes(key_width, value_width)

    @jit(n_pointers=1, n_integers=4)
    def kernel(emitter: Emitter) -> None:
        sequence, head, key_head, length = emitter.integers
        q, k, v, decays, beta, state, out, new_state = (StridedArray(emitter, index) for index in range(8))
        block = _StateBlock(emitter, lanes, key_width, has_vector_decay)
        updates = emitter.scratch + lanes * key_width  # One float for each row of the block, stored after the block.

        def prefetch_query_and_key(position: Value, column: Value) -> None:
            for array in (q, k):
                (array.at(sequence, position + _KEY_PREFETCH_POSITIONS, key_head) + column).prefetch()

        with emitter.loop(value_width, step=lanes) as first_row:
            block.copy_from(state, sequence, head, first_row)
            with emitter.loop(length) as position:
                query = q.at(sequence, position, key_head)
                key = k.at(sequence, position, key_head)
                decay = decays.at(sequence, position, head)
                value = (v.at(sequence, position, head) + first_row).load(lanes)
                upcoming_value = v.at(sequence, position + _VALUE_PREFETCH_POSITIONS, head) + first_row
                upcoming_output = out.at(sequence, position + _VALUE_PREFETCH_POSITIONS, head) + first_row
                upcoming_value.prefetch()
                upcoming_output.prefetch()
                if is_delta:  # Subtract the value that the decayed state already stores for this key.
                    value -= block.look_up(key, decay)
                updates.store(value * beta.at(sequence, position, head).load())
                dots = block.update_and_query(decay, updates, key, query, partial(prefetch_query_and_key, position))
                (out.at(sequence, position, head) + first_row).store(sum_each([dot.value for dot in dots]))
            block.copy_to(new_state, sequence, head, first_row)

    return kernel


def depthwise_conv(x: mx.array, weight: mx.array) -> mx.array:
    """Convolve each channel of float32 x [B, L, C] with its taps in `weight` [C, K, 1]. Return [B, L - K + 1, C]."""
    batch_size, length, channels = x.shape
    out_shape = batch_size, length - weight.shape[1] + 1, channels
    return apply(_DepthwiseConv(), [x, weight.astype(mx.float32).reshape(-1)], [(out_shape, mx.float32)])[0]


class _DepthwiseConv(Operation):
    """Takes x [B, L + K - 1, C] and the weight [C * K], and returns [B, L, C]. K is the number of taps."""

    accepts_strides = True

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Plan one task for each sequence and range of output positions."""
        _, weight = inputs
        batch_size, length, n_channels = outputs[0].shape
        self._table = describe_arrays(*inputs, *outputs)  # Kept alive here, because the tasks hold only its address.
        n_taps = weight.size // n_channels
        kernel = _compile_conv(n_taps, vector_lanes(n_channels))
        positions_per_task = max(1, _CONV_TASK_OUTPUTS // n_channels)
        # Each of these arrays has one entry per task.
        sequences, first_positions = index_grid(range(batch_size), range(0, length, positions_per_task))
        position_counts = np.minimum(positions_per_task, length - first_positions)
        return [
            build_tasks(kernel, buffer_address(self._table), sequences, first_positions, position_counts, n_channels)
        ]


@cache
def _compile_conv(n_taps: int, lanes: int) -> CompiledKernel:
    """Compile a depthwise convolution for a range of positions of one sequence, `lanes` channels at a time.

    Output position p reads positions p to `p + n_taps - 1` of x, so x has `n_taps - 1` more positions than the output.
    """

    @jit(n_pointers=1, n_integers=4)  # The pointer is the table of x, the weight and the output.
    def kernel(emitter: Emitter) -> None:
        sequence, first_position, n_positions, n_channels = emitter.integers
        x, weight, out = (StridedArray(emitter, index) for index in range(3))
        with emitter.loop(n_positions) as offset, emitter.loop(n_channels, step=lanes) as channel:
            taps = (weight.at() + channel * n_taps).load(lanes * n_taps)  # [lanes, n_taps], flattened
            total = emitter.accumulator(lanes)
            for tap in range(n_taps):
                inputs = (x.at(sequence, first_position + offset + tap) + channel).load(lanes)
                tap_weights = taps.shuffle(range(tap, lanes * n_taps, n_taps))  # `taps[:, tap]`
                total.value = inputs.multiply_add(tap_weights, total.value)
            (out.at(sequence, first_position + offset) + channel).store(total.value)

    return kernel
