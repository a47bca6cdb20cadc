"""Mamba-1's selective scan (Gu and Dao, 2023), for Mamba, Falcon Mamba and Jamba.

Unlike in Mamba-2, every element of the state [C, N] decays at its own rate. mlx-lm takes a Python step per position.
Shapes: B = batch size, L = positions, C = channels, N = state size.
"""

from collections.abc import Sequence
from functools import cache
from types import MappingProxyType
from typing import Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array, CompiledKernel, buffer_address
from exo_cli.engine.inference.mlx.cpu.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Operation, Step, apply
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import build_tasks
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import LOG2_E, sum_each
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

nn: Any = mlx.nn  # mlx.nn has no type annotations.
_MEMBERS = {"in_proj", "conv1d", "x_proj", "dt_proj", "A_log", "D", "out_proj"}
_NORMS = ("dt_layernorm", "b_layernorm", "c_layernorm")
_TASK_CHANNELS = 128
_MIN_EXPONENT = -60.0
"""A faster decay would leave subnormal numbers, whose products are very slow."""


def install_selective_scan(model: Any) -> None:
    """Switch the model's Mamba-1 layers to the kernel."""
    for module in model.modules():
        has_mamba_members = _MEMBERS <= set(module) <= {*_MEMBERS, *_NORMS}
        if has_mamba_members and hasattr(module, "_process_sequence"):
            # Mamba's A, for base-2 exponentials. With the underscore, MLX does not count it as a parameter.
            module._rates = -mx.exp(module.A_log.astype(mx.float32)) * LOG2_E
            mx.eval(module._rates)
            patches.override_method(module, "_process_sequence", _process_sequence)


def _process_sequence(
    self: Any, _inner: patches.Method, x: mx.array, history: mx.array | None, state: mx.array | None
) -> tuple[mx.array, tuple[mx.array, mx.array]]:
    """Run a Mamba-1 layer with the scan kernel. Return its output, and its new convolution history and state."""
    x, gate = mx.split(self.in_proj(x), 2, axis=-1)
    # The causal convolution also reads the last `n_past` positions, which are zeros at the start of a sequence.
    n_past = self.conv_kernel_size - 1
    x = mx.pad(x, [(0, 0), (n_past, 0), (0, 0)]) if history is None else mx.concatenate([history, x], axis=1)
    history = x[:, -n_past:]
    x = nn.silu(self.conv1d(x))
    dt, keys, queries = _project_scan_inputs(self, x)
    state = mx.zeros((x.shape[0], *self._rates.shape)) if state is None else state
    inputs = [x, nn.softplus(self.dt_proj(dt)), keys, queries, self._rates, state]
    outputs = [(x.shape, mx.float32), (state.shape, mx.float32)]
    y, state = apply(_SelectiveScan(), [array.astype(mx.float32) for array in inputs], outputs)
    swiglu = import_model_module("activations").swiglu
    out = self.out_proj(swiglu(gate, y + self.D * x))
    return out, (history, state)


def _project_scan_inputs(layer: Any, x: mx.array) -> Any:
    """Return the time step dt, the keys and the queries (the paper's B and C), normalized if the layer does so."""
    dt_rank = layer.time_step_rank
    parts: Any = mx.split(layer.x_proj(x), [dt_rank, dt_rank + layer.ssm_state_size], axis=-1)
    if _NORMS[0] in layer:  # It has a learned norm for each part.
        return [layer[name](part) for name, part in zip(_NORMS, parts, strict=True)]
    if layer.use_bcdt_rms:
        return [mx.fast.rms_norm(part, None, layer.args.mixer_rms_eps) for part in parts]
    return parts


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
    """Compile `state = state * 2**(rate * dt) + key * x * dt` and `out = state . query`, for each of L steps.

    The kernel takes the table, a batch row, a first channel, the number of channels and L.
    """

    @jit(1, 4)
    def kernel(emitter: Emitter) -> None:
        row, first, count, length = emitter.integers
        x, dt, keys, queries, rates, state, out, new_state = (StridedArray(emitter, index) for index in range(8))
        # Copy the state, and then update the copy in place.
        with emitter.loop(count) as index, emitter.loop(state_size, lanes) as column:
            source, target = (array.at(row, first + index) + column for array in (state, new_state))
            target.store(source.load(lanes))
        with emitter.loop(length) as step, emitter.loop(count, lanes) as offset:
            # Take `lanes` channels at once, each with a vector of partial sums, so that their outputs fill a vector.
            totals = [emitter.accumulator(lanes) for _ in range(lanes)]
            with emitter.loop(state_size, lanes) as column:
                key, query = ((array.at(row, step) + column).load(lanes) for array in (keys, queries))
                for lane, total in enumerate(totals):
                    channel = first + offset + lane
                    x_value, dt_value = ((array.at(row, step) + channel).load() for array in (x, dt))
                    rate = (rates.at(channel) + column).load(lanes)
                    decay = (rate * dt_value).at_least(_MIN_EXPONENT).exp2()
                    state_address = new_state.at(row, channel) + column
                    updated = key.multiply_add(x_value * dt_value, state_address.load(lanes) * decay)
                    state_address.store(updated)
                    total.value = updated.multiply_add(query, total.value)
            (out.at(row, step) + first + offset).store(sum_each([total.value for total in totals]))

    return kernel
