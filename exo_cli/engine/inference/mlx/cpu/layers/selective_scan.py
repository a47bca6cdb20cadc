"""Mamba-1's selective scan (Gu and Dao, 2023), for Mamba, Falcon Mamba and Jamba.

Unlike in Mamba-2, every element of the state [C, N] decays at its own rate. mlx-lm takes a Python step per position.
Shapes: B = batch size, L = positions, C = channels, N = state size. The paper's matrices B and C are called keys
and queries here, as in linear attention.

A kernel's only pointer argument is a *table* with the address and strides of each input and output. In a kernel,
`StridedArray(emitter, i)` is the table's i-th array.
"""

from collections.abc import Sequence
from functools import cache
from types import MappingProxyType
from typing import Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Value, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array, CompiledKernel, buffer_address
from exo_cli.engine.inference.mlx.cpu.codegen.strided import StridedArray, describe_arrays, index_grid, vector_lanes
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Operation, Step, apply
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import build_tasks
from exo_cli.engine.inference.mlx.cpu.sdpa.attention_operands import LOG2_E, sum_each
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

nn: Any = mlx.nn  # mlx.nn has no type annotations.
_REQUIRED_MEMBERS = {"in_proj", "conv1d", "x_proj", "dt_proj", "A_log", "D", "out_proj"}
_OPTIONAL_NORMS = ("dt_layernorm", "b_layernorm", "c_layernorm")
_TASK_CHANNELS = 128
_MIN_EXPONENT = -60.0
"""A faster decay would leave subnormal numbers, whose products are very slow."""


def install_selective_scan(model: Any) -> None:
    """Switch the model's Mamba-1 layers to the scan kernel, and precompute their decay rates."""
    for module in model.modules():
        members = set(module)  # An MLX module is a dict of its parameters and submodules.
        has_mamba_members = members.difference(_OPTIONAL_NORMS) == _REQUIRED_MEMBERS
        if has_mamba_members and hasattr(module, "_process_sequence"):
            # The decay rates are Mamba's A times log2(e), so the kernel can compute exp(A * dt) as 2**(rate * dt).
            # The leading underscore keeps MLX from counting the array as a parameter.
            module._decay_rates = -mx.exp(module.A_log.astype(mx.float32)) * LOG2_E
            mx.eval(module._decay_rates)
            patches.override_method(module, "_process_sequence", _process_sequence)


def _process_sequence(
    layer: Any, _original: patches.Method, x: mx.array, history: mx.array | None, state: mx.array | None
) -> tuple[mx.array, tuple[mx.array, mx.array]]:
    """Run a Mamba-1 layer with the scan kernel. Return its output, and its new convolution history and state.

    This function is patched in for mlx-lm's method of the same name, which it receives as `_original` and never calls.
    """
    x, gate = mx.split(layer.in_proj(x), 2, axis=-1)  # Both are [B, L, C].
    # Prepend the `n_past` earlier positions that the causal convolution reads. They are zeros at a sequence's start.
    n_past = layer.conv_kernel_size - 1
    x = mx.pad(x, [(0, 0), (n_past, 0), (0, 0)]) if history is None else mx.concatenate([history, x], axis=1)
    history = x[:, -n_past:]
    x = nn.silu(layer.conv1d(x))  # [B, L, C] again.
    dt, keys, queries = _project_scan_inputs(layer, x)  # The keys and queries are the paper's B and C.
    decay_rates = layer._decay_rates  # [C, N]: the paper's A, as `install_selective_scan` has prepared it.
    state = mx.zeros((x.shape[0], *decay_rates.shape)) if state is None else state
    inputs = [x, nn.softplus(layer.dt_proj(dt)), keys, queries, decay_rates, state]
    output_specs = [(x.shape, mx.float32), (state.shape, mx.float32)]
    y, state = apply(_SelectiveScan(), [array.astype(mx.float32) for array in inputs], output_specs)
    swiglu = import_model_module("activations").swiglu
    out = layer.out_proj(swiglu(gate, y + layer.D * x))  # D weights the skip connection.
    return out, (history, state)


def _project_scan_inputs(layer: Any, x: mx.array) -> Any:
    """Return the time step dt, the keys and the queries (the paper's B and C), normalized if the layer does so."""
    dt_rank = layer.time_step_rank
    parts: Any = mx.split(layer.x_proj(x), [dt_rank, dt_rank + layer.ssm_state_size], axis=-1)
    if _OPTIONAL_NORMS[0] in layer:  # It has a learned norm for each part.
        return [layer[name](part) for name, part in zip(_OPTIONAL_NORMS, parts, strict=True)]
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
