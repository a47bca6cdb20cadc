"""Mamba-1's selective scan (Gu and Dao, 2023), for Mamba, Falcon Mamba and Jamba.

Unlike in Mamba-2, every element of the state [C, N] decays at its own rate.
Shapes: B = batch size, L = positions, C = channels, N = state size. The paper's matrices B and C are called keys
and queries here, as in linear attention.

A kernel's only pointer argument is a *table* with the address and strides of each input and output. In a kernel,
`StridedArray(emitter, i)` is the table's i-th array.
"""

from collections.abc import Sequence
from functools import cache
from types import MappingProxyType

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.emitter import Emitter, Value, jit
from exo_kernels.codegen.jit import Array, CompiledKernel, buffer_address
from exo_kernels.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_kernels.runtime.operation import Operation, Step, apply
from exo_kernels.runtime.thread_pool import build_tasks
from exo_kernels.sdpa.attention_operands import sum_each

_TASK_CHANNELS = 128
_MIN_EXPONENT = -60.0
"""A faster decay would leave subnormal numbers, whose products are very slow."""


def selective_scan(
    x: mx.array, dt: mx.array, keys: mx.array, queries: mx.array, decay_rates: mx.array, state: mx.array
) -> tuple[mx.array, mx.array]:
    """Run the scan, and return its output and the new state. `_SelectiveScan` has the shapes."""
    inputs = [array.astype(mx.float32) for array in (x, dt, keys, queries, decay_rates, state)]
    out, new_state = apply(_SelectiveScan(), inputs, [(x.shape, mx.float32), (state.shape, mx.float32)])
    return out, new_state


class _SelectiveScan(Operation):
    """Takes x and dt [B, L, C], keys and queries [B, L, N], base-2 decay rates [C, N] and the state [B, C, N].

    It returns an array like x, and the new state.
    """

    accepts_strides = True
    in_place = MappingProxyType({1: 5})  # The new state may overwrite the old one.

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        x, _dt, keys, *_ = inputs
        batch_size, length, channels = x.shape
        state_size = keys.shape[2]
        self._table = describe_arrays(*inputs, *outputs)
        # There is one task per batch row and range of channels. `row`, `first` and `count` have an entry for each.
        row, first = index_grid(range(batch_size), range(0, channels, _TASK_CHANNELS))
        kernel = _compile_scan(state_size, vector_lanes(state_size, channels))
        count = np.minimum(_TASK_CHANNELS, channels - first)
        return [build_tasks(kernel, buffer_address(self._table), row, first, count, length)]


@cache
def _compile_scan(state_size: int, lanes: int) -> CompiledKernel:
    """Compile the scan of one sequence, for a range of channels. `lanes` is the width of a SIMD vector.

    Each position and channel computes `state = state * 2**(rate * dt) + key * x * dt` and `out = state . query`.
    The state, rate, key and query are vectors of `state_size` floats, and x, dt and out are scalars.
    """
    channels_per_group = lanes  # The outputs of a group of channels fill one vector.

    @jit(n_pointers=1, n_integers=4)
    def kernel(emitter: Emitter) -> None:
        sequence, first_channel, n_channels, length = emitter.integers
        # The table has the inputs of `_SelectiveScan` in order, and then its outputs.
        x, dt, keys, queries, rates, state, out, new_state = (StridedArray(emitter, index) for index in range(8))

        def update_state(position: Value, channel: Value, column: Value, key: Value) -> Value:
            """Update the vector at `column` of one channel's state in place, and return the new vector."""
            x_value = (x.at(sequence, position) + channel).load()
            dt_value = (dt.at(sequence, position) + channel).load()
            rate = (rates.at(channel) + column).load(lanes)
            decay = (rate * dt_value).at_least(_MIN_EXPONENT).exp2()
            address = new_state.at(sequence, channel) + column
            updated = key.multiply_add(x_value * dt_value, address.load(lanes) * decay)
            address.store(updated)
            return updated

        # Copy the state to `new_state`, where it is then updated.
        with emitter.loop(n_channels) as offset, emitter.loop(state_size, step=lanes) as column:
            source = state.at(sequence, first_channel + offset) + column
            target = new_state.at(sequence, first_channel + offset) + column
            target.store(source.load(lanes))
        with emitter.loop(length) as position, emitter.loop(n_channels, step=channels_per_group) as group_offset:
            dots = [emitter.accumulator(lanes) for _ in range(channels_per_group)]  # `state . query` for each channel.
            with emitter.loop(state_size, step=lanes) as column:
                key = (keys.at(sequence, position) + column).load(lanes)
                query = (queries.at(sequence, position) + column).load(lanes)
                for index, dot in enumerate(dots):
                    channel = first_channel + group_offset + index
                    dot.value = update_state(position, channel, column, key).multiply_add(query, dot.value)
            (out.at(sequence, position) + first_channel + group_offset).store(sum_each([dot.value for dot in dots]))

    return kernel
