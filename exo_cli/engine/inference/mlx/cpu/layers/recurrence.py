"""JIT-compiled kernels for recurrent layers: the gated delta rule, Mamba-2's scan and the causal convolution.

Both recurrences decay a state [Dv, Dk] per head, add the outer product of an update and a key, and multiply the state
by a query. In Mamba-2 (Dao and Gu, 2024) the update is `beta * v`. The delta rule (Yang et al., "Gated Delta Networks",
2024) first subtracts from v what the state holds for the key.
"""

from collections.abc import Sequence
from functools import cache
from types import MappingProxyType
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array, CompiledKernel, buffer_address
from exo_cli.engine.inference.mlx.cpu.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Operation, Step, apply
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import build_tasks
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import sum_each
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

_CONV_TASK_OUTPUTS = 1 << 16
_mlx_conv1d = patches.get_original(mx, "conv1d")
_mlx_ssm = patches.get_original(import_model_module("ssm"), "ssm_attn")


def install_recurrence_kernels() -> None:
    """Patch the kernels into MLX and mlx-lm for this process."""
    patches.replace_function(mx, "conv1d", conv1d)
    patches.replace_function(import_model_module("gated_delta"), "gated_delta_ops", gated_delta)
    patches.replace_function(import_model_module("ssm"), "ssm_attn", mamba_scan)


def gated_delta(
    q: mx.array,
    k: mx.array,
    v: mx.array,
    decay: mx.array,
    beta: mx.array,
    state: mx.array | None = None,
    mask: mx.array | None = None,
) -> tuple[mx.array, mx.array]:
    """Compute mlx-lm's `gated_delta_ops`. Positions outside `mask` [B, L] leave the state unchanged."""
    if decay.ndim != 4:  # There is one decay per head, rather than one per key feature.
        decay = decay[..., None]
    if mask is not None:
        decay = mx.where(mask[..., None, None], decay, 1)
        beta = mx.where(mask[..., None], beta, 0)
    out, state = _scan(q, k, v, decay, beta, state, is_delta=True)
    return out.astype(q.dtype), state


def mamba_scan(
    x: mx.array,
    log_rate: mx.array,
    k: mx.array,
    q: mx.array,
    skip: mx.array,
    dt: mx.array,
    dt_bias: mx.array,
    state: mx.array | None = None,
    time_step_limit: tuple[float, float] = (0.001, 100.0),
    mask: mx.array | None = None,
    lengths: mx.array | None = None,
) -> Any:
    """Compute mlx-lm's `ssm_attn`, in which `log_rate`, `k`, `q` and `skip` are A_log, B, C and D."""
    if lengths is not None:  # Only mlx-lm's own batching pads on the right.
        return _mlx_ssm(x, log_rate, k, q, skip, dt, dt_bias, state, time_step_limit, mask, lengths)
    dt = import_model_module("ssm").compute_dt(dt, dt_bias, time_step_limit)
    if mask is not None:  # A time step of 0 leaves the state unchanged.
        dt = mx.where(mask[..., None], dt, 0)
    decay = mx.exp(-mx.exp(log_rate) * dt)[..., None]
    out, state = _scan(q, k, x, decay, dt, state, is_delta=False)
    return out.astype(x.dtype) + x * skip[:, None], state


def _scan(
    q: mx.array, k: mx.array, v: mx.array, decay: mx.array, beta: mx.array, state: mx.array | None, *, is_delta: bool
) -> tuple[mx.array, mx.array]:
    state = mx.zeros((v.shape[0], *v.shape[2:], k.shape[-1])) if state is None else state
    inputs = [array.astype(mx.float32) for array in (q, k, v, decay, beta[..., None], state)]
    out, state = apply(_Scan(is_delta), inputs, [(v.shape, mx.float32), (state.shape, mx.float32)])
    return out, state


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
    """Emits accesses to `lanes` rows of one head's state, which are held in the scratch buffer."""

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

    def look_up(self, key: Pointer, gate: Pointer) -> Value:
        """Return the dot product of each decayed row with `key`, one row per lane."""
        dots = [self._emitter.accumulator(self._lanes) for _ in range(self._lanes)]
        with self._emitter.loop(self._key_width, self._lanes) as column:
            factor = self.load_decay(gate, column)
            decayed_key = (key + column).load(self._lanes) * factor
            for feature, dot in enumerate(dots):
                old = self.at(feature, column).load(self._lanes)
                dot.value = old.multiply_add(decayed_key, dot.value)
        return sum_each([dot.value for dot in dots])


@cache
def _compile_scan(key_width: int, value_width: int, *, is_delta: bool, has_vector_decay: bool) -> CompiledKernel:
    """Compile one head's recurrence. The kernel takes the table, a batch row, a head, its key head and L.

    It copies a block of the state's rows to the scratch buffer, runs all steps on it, and stores it in the new state.
    """
    lanes = vector_lanes(key_width, value_width)

    @jit(1, 4)
    def kernel(emitter: Emitter) -> None:
        row, head, key_head, length = emitter.integers
        q, k, v, decay, beta, state, out, new_state = (StridedArray(emitter, index) for index in range(8))
        # The state's rows are independent. Take `lanes` of them at a time, so that they stay in L1 for all steps.
        block = _StateBlock(emitter, lanes, key_width, has_vector_decay)
        updates = emitter.scratch + lanes * key_width  # After the block: one update for each of its rows.
        with emitter.loop(value_width, lanes) as first:
            block.copy_from(state, row, head, first)
            with emitter.loop(length) as step:
                query = q.at(row, step, key_head)
                key = k.at(row, step, key_head)
                gate = decay.at(row, step, head)
                update = (v.at(row, step, head) + first).load(lanes)
                for upcoming in (v.at(row, step + 4, head) + first, out.at(row, step + 4, head) + first):
                    upcoming.prefetch()
                if is_delta:  # Subtract from v what the decayed state holds for this key.
                    update -= block.look_up(key, gate)
                updates.store(update * beta.at(row, step, head).load())
                # Decay the state, add the outer product of the update and the key, and multiply by the query.
                dots = [emitter.accumulator(lanes) for _ in range(lanes)]
                with emitter.loop(key_width, lanes) as column:
                    for array in (q, k):
                        (array.at(row, step + 2, key_head) + column).prefetch()
                    factor = block.load_decay(gate, column)
                    key_part = (key + column).load(lanes)
                    query_part = (query + column).load(lanes)
                    for feature, dot in enumerate(dots):
                        target = block.at(feature, column)
                        new = key_part.multiply_add((updates + feature).load(), target.load(lanes) * factor)
                        target.store(new)
                        dot.value = new.multiply_add(query_part, dot.value)
                (out.at(row, step, head) + first).store(sum_each([dot.value for dot in dots]))
            block.copy_to(new_state, row, head, first)

    return kernel


def conv1d(
    x: mx.array,
    weight: mx.array,
    stride: int = 1,
    padding: int = 0,
    dilation: int = 1,
    groups: int = 1,
    **options: Any,
) -> Any:
    """Compute `mx.conv1d`, using the kernel for a depthwise convolution of float32 input without padding."""
    is_depthwise = x.ndim == 3 and x.shape[2] == groups == weight.shape[0]  # x is [B, L, C], and the weight [C, K, 1].
    is_plain = (stride, padding, dilation) == (1, 0, 1)
    uses_kernel = is_depthwise and x.shape[1] >= weight.shape[1] and is_plain and x.dtype == mx.float32
    if not uses_kernel:
        return _mlx_conv1d(x, weight, stride, padding, dilation, groups, **options)
    batch_size, length, channels = x.shape
    out_shape = batch_size, length - weight.shape[1] + 1, channels
    return apply(_DepthwiseConv(), [x, weight.astype(mx.float32).reshape(-1)], [(out_shape, mx.float32)])[0]


class _DepthwiseConv(Operation):
    """Takes x [B, L + K - 1, C] and the weight [C * K], and returns [B, L, C]."""

    accepts_strides = True

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Plan one task for each batch row and run of `count` positions from `first`."""
        _, weight = inputs
        batch_size, length, channels = outputs[0].shape
        self._table = describe_arrays(*inputs, *outputs)
        kernel = _compile_conv(weight.size // channels, vector_lanes(channels))
        positions_per_task = max(1, _CONV_TASK_OUTPUTS // channels)
        row, first = index_grid(range(batch_size), range(0, length, positions_per_task))
        count = np.minimum(positions_per_task, length - first)
        return [build_tasks(kernel, buffer_address(self._table), row, first, count, channels)]


@cache
def _compile_conv(size: int, lanes: int) -> CompiledKernel:
    """Compile a convolution with `size` taps. It takes the table, a batch row, a first position, a count and C."""

    @jit(1, 4)
    def kernel(emitter: Emitter) -> None:
        row, first, count, channels = emitter.integers
        x, weight, out = (StridedArray(emitter, index) for index in range(3))
        with emitter.loop(count) as index, emitter.loop(channels, lanes) as channel:
            taps = (weight.at() + channel * size).load(lanes * size)  # [lanes, size], flattened
            total = emitter.accumulator(lanes)
            for tap in range(size):
                inputs = (x.at(row, first + index + tap) + channel).load(lanes)
                tap_weights = taps.shuffle(range(tap, lanes * size, size))  # `taps[:, tap]`
                total.value = inputs.multiply_add(tap_weights, total.value)
            (out.at(row, first + index) + channel).store(total.value)

    return kernel
