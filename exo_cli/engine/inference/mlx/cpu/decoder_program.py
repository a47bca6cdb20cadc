"""The thread pool program for a forward pass through consecutive Llama-style decoder layers.

A program is planned once per input shape. Only the KV cache addresses and lengths change between steps. It returns to
Python for MLX's all-reduce or an MoE block, and otherwise runs as one native call.

Shapes: N = layers, B = batch size, L = new positions per row, P = B * L.
"""

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_cli.engine.inference.mlx.cpu.all_reduce import SocketAllReduce
from exo_cli.engine.inference.mlx.cpu.decoder_attention import (
    compile_attention,
    compile_prefill_attention,
    query_tile_size,
)
from exo_cli.engine.inference.mlx.cpu.decoder_kernels import AttentionShape, compile_add, compile_rope_and_store
from exo_cli.engine.inference.mlx.cpu.jit import Array, aligned_zeros, buffer_address
from exo_cli.engine.inference.mlx.cpu.kernels import compile_rms_norm, compile_swiglu
from exo_cli.engine.inference.mlx.cpu.matmul import WeightMatrix, input_floats, padded_positions, plan_matmul
from exo_cli.engine.inference.mlx.cpu.thread_pool import Program, build_tasks, pool
from exo_cli.engine.inference.mlx.lora.layers import LowRankUpdate
from exo_cli.engine.inference.mlx.rank_timer import rank_timer

_MAX_DECODE_POSITIONS = 8
"""Up to this L, each position uses decode attention, so that verifying a draft gives the same logits as decoding."""
_KV_SLOTS, _KV_LENGTH_SLOT, _HEAD_STRIDE_SLOT = slice(2, 4), 6, 7
"""Columns of the RoPE and attention tasks that change between steps."""


def has_dense_mlp(layer: Any) -> bool:
    """Return whether the layer's MLP is a plain SwiGLU on the CPU kernels."""
    return all(hasattr(layer.mlp.get(name), "cpu_matmul") for name in ("gate_proj", "up_proj", "down_proj"))


def _all_sum(x: mx.array, group: Any) -> mx.array:
    with rank_timer.waiting():
        total = mx.distributed.all_sum(x, group=group)
        mx.eval(total)
    return total


class _LoraMatrices:
    """Views of the factors of a LoRA update, for the matmul kernels."""

    def __init__(self, update: LowRankUpdate) -> None:
        module: Any = mlx.nn.Module()  # type: ignore[attr-defined]
        module.weight = update.a
        self.a = WeightMatrix(module)
        module.weight = update.b
        self.b = WeightMatrix(module)


class Workspace:
    """Activation buffers for up to `positions` positions, shared by all layers and programs."""

    def __init__(self, layers: Sequence[Any], shape: AttentionShape, positions: int) -> None:
        """Size the buffers for the widest matmul of any layer."""
        self.positions = positions = padded_positions(positions)
        width = layers[0].input_layernorm.weight.size
        mlp = max((layer.mlp.up_proj.cpu_matmul.matrix.rows for layer in layers if has_dense_mlp(layer)), default=0)
        self.hidden = aligned_zeros(positions * width).reshape(positions, -1)
        self.rotation = aligned_zeros(positions * shape.head_dim).reshape(positions, -1)
        self.matmul_input = aligned_zeros(input_floats(positions, max(width, mlp, shape.qkv_width)))
        self.matmul_output = aligned_zeros(positions * max(width, 2 * mlp, shape.qkv_width))
        ranks = [module.lora.a.shape[-2] for layer in layers for module in layer.modules() if hasattr(module, "lora")]
        self.lora_hidden = aligned_zeros(3 * positions * max(ranks, default=0))  # at most Q, K and V at once
        self.lora_output = aligned_zeros(self.matmul_output.size if ranks else 0)


class DecoderProgram:
    """Updates `workspace.hidden` in place for a [B, L] input."""

    def __init__(
        self,
        layers: Sequence[Any],
        shape: AttentionShape,
        workspace: Workspace,
        batch_shape: tuple[int, int],
        kv_dtype: str,
        all_reduce: SocketAllReduce | None,
    ) -> None:
        self._all_reduce = all_reduce
        self._shape, self._workspace, self._batch_shape = shape, workspace, batch_shape
        self._positions = np.arange(batch_shape[0] * batch_shape[1])
        self._width = workspace.hidden.shape[1]
        self._kv_position_bytes = np.dtype(kv_dtype).itemsize * shape.head_dim
        self._is_decode = batch_shape[1] <= _MAX_DECODE_POSITIONS
        self._is_dense = all(map(has_dense_mlp, layers))
        self._vectors: list[Array] = []
        self._rope_tasks = np.stack([self._plan_rope(layer.self_attn, kv_dtype) for layer in layers])
        self._attention_tasks = np.stack([self._plan_attention(kv_dtype)] * len(layers))
        steps: list[Any] = []
        for layer, rope, attention in zip(layers, self._rope_tasks, self._attention_tasks, strict=True):
            module = layer.self_attn
            steps += [
                self._plan_norm(layer.input_layernorm),
                *self._plan_linear(module.q_proj, module.k_proj, module.v_proj),
            ]
            steps += [rope, attention, *self._plan_output(module.o_proj)]
            steps += [self._plan_norm(layer.post_attention_layernorm), *self._plan_mlp(layer)]
        self._calls: list[Callable[[], None]] = []
        for is_python, group in itertools.groupby(steps, callable):
            run = list(group)
            self._calls += run if is_python else [partial(pool.run_program, Program(run))]

    def run(self, kv_addresses: Array, capacity: int, start: int, left_padding: Array) -> None:
        """Run the layers, writing KV positions from index `start`.

        `kv_addresses` [N, 2] points to contiguous keys and values [B, n_kv_heads, capacity, D]. `left_padding` is [B].
        """
        n_kv_heads, bases = self._shape.n_kv_heads, kv_addresses[:, None]
        row, position = np.divmod(self._positions, self._batch_shape[1])
        offsets = row * n_kv_heads * capacity + start + position
        self._rope_tasks[..., _KV_SLOTS] = bases + offsets[:, None] * self._kv_position_bytes
        self._rope_tasks[..., _HEAD_STRIDE_SLOT] = capacity * self._shape.head_dim
        row, kv_head, position = self._attention_indices
        first_key = np.minimum(left_padding, start + self._batch_shape[1] - 1)[row]
        offsets = (row * n_kv_heads + kv_head) * capacity + first_key
        self._attention_tasks[..., _KV_SLOTS] = bases + offsets[:, None] * self._kv_position_bytes
        index = start + position - first_key
        self._attention_tasks[..., _KV_LENGTH_SLOT] = np.maximum(index + 1, 1) if self._is_decode else index
        for call in self._calls:
            call()
            if self._all_reduce is not None:
                rank_timer.add_wait(self._all_reduce.finish())
        if self._is_dense:  # An MoE block runs its own all-reduce.
            rank_timer.mark_collectives_timed()

    def _rows(self, buffer: Array, width: int) -> Array:
        """Return the address of each position in a buffer used as [P, width]."""
        return buffer_address(buffer) + 4 * width * self._positions

    def _retain(self, vector: mx.array) -> int:
        """Return the address of a parameter as float32, valid for the life of the program."""
        self._vectors.append(np.ascontiguousarray(vector.astype(mx.float32)))
        return buffer_address(self._vectors[-1])

    def _plan_norm(self, norm: Any) -> Array:
        x, out = (self._rows(buffer, self._width) for buffer in (self._workspace.hidden, self._workspace.matmul_input))
        return build_tasks(compile_rms_norm(norm.eps), x, self._retain(norm.weight), out, 1, self._width)

    def _plan_linear(self, *modules: Any, group: Any = None) -> list[Any]:
        """Plan linear layers on a common input. With a `group`, the products are summed across its ranks."""
        x, out = self._workspace.matmul_input, self._workspace.matmul_output
        matrices = [module.cpu_matmul.matrix for module in modules]
        steps: list[Any] = plan_matmul(matrices, len(self._positions), buffer_address(x), buffer_address(out))
        steps += self._plan_lora(modules)
        if group is not None:
            steps += self._plan_all_reduce(group)
        rows = self._rows(out, sum(matrix.rows for matrix in matrices))
        for module, matrix in zip(modules, matrices, strict=True):
            if "bias" in module:
                steps.append(build_tasks(compile_add(), rows, self._retain(module.bias), matrix.rows))
            rows += 4 * matrix.rows
        return steps

    def _plan_lora(self, modules: Sequence[Any]) -> list[Array]:
        """Plan three rounds that add the modules' LoRA updates to the matmul output: A, B and the sum."""
        if not any(hasattr(module, "lora") for module in modules):
            return []  # The LoRA buffers may be empty, and so have no address.
        workspace, positions, rounds = self._workspace, len(self._positions), list[list[Array]]()
        x, hidden, delta = map(buffer_address, (workspace.matmul_input, workspace.lora_hidden, workspace.lora_output))
        out = self._rows(workspace.matmul_output, sum(module.cpu_matmul.matrix.rows for module in modules))
        for module in modules:
            if hasattr(module, "lora"):
                if not hasattr(module, "lora_matrices"):
                    module.lora_matrices = _LoraMatrices(module.lora)
                a, b = module.lora_matrices.a, module.lora_matrices.b
                add = build_tasks(compile_add(), out, delta + 4 * b.rows * self._positions, b.rows)
                rounds += [[*plan_matmul([a], positions, x, hidden), *plan_matmul([b], positions, hidden, delta), add]]
                hidden += 4 * a.rows * padded_positions(positions)
                delta += 4 * b.rows * padded_positions(positions)
            out += 4 * module.cpu_matmul.matrix.rows
        return [np.concatenate(tasks) for tasks in zip(*rounds, strict=True)]

    def _plan_all_reduce(self, group: Any) -> list[Any]:
        all_reduce, out = self._all_reduce, self._workspace.matmul_output[: len(self._positions) * self._width]
        if all_reduce is None or not all_reduce.is_efficient(out.nbytes):
            return [self._plan_callback(partial(_all_sum, group=group), out)]
        return all_reduce.plan(out)

    def _plan_output(self, module: Any) -> list[Any]:
        return [*self._plan_linear(module, group=getattr(module, "group", None)), self._plan_residual()]

    def _plan_residual(self) -> Array:
        rows = (self._rows(buffer, self._width) for buffer in (self._workspace.hidden, self._workspace.matmul_output))
        return build_tasks(compile_add(), *rows, self._width)

    def _plan_callback(self, function: Callable[[mx.array], mx.array], source: Array) -> Callable[[], None]:
        """Return a step that applies an MLX function to `source` and stores its result as the matmul output."""
        size, shape = len(self._positions) * self._width, (*self._batch_shape, self._width)
        x, out = source[:size].reshape(shape), self._workspace.matmul_output[:size].reshape(shape)

        def call() -> None:
            result = function(mx.array(x))
            mx.eval(result)  # An error during NumPy's implicit evaluation would abort the process.
            out[:] = np.asarray(result)

        return call

    def _plan_mlp(self, layer: Any) -> list[Any]:
        mlp, workspace = layer.mlp, self._workspace
        if not has_dense_mlp(layer):
            return [self._plan_callback(mlp, workspace.matmul_input), self._plan_residual()]
        width = mlp.up_proj.cpu_matmul.matrix.rows
        gate, out = self._rows(workspace.matmul_output, 2 * width), self._rows(workspace.matmul_input, width)
        swiglu = build_tasks(compile_swiglu(), gate, gate + 4 * width, out, width)
        return [*self._plan_linear(mlp.gate_proj, mlp.up_proj), swiglu, *self._plan_output(mlp.down_proj)]

    def _plan_rope(self, attention: Any, kv_dtype: str) -> Array:
        norms = [self._retain(attention[name].weight) if name in attention else 0 for name in ("q_norm", "k_norm")]
        qkv = self._rows(self._workspace.matmul_output, self._shape.qkv_width)
        rotation = self._rows(self._workspace.rotation, self._shape.head_dim)
        return build_tasks(compile_rope_and_store(self._shape, kv_dtype), qkv, 0, 0, rotation, *norms)

    def _plan_attention(self, kv_dtype: str) -> Array:
        """Plan a task per query head and tile of positions. Heads that share a KV head run consecutively."""
        (batch_size, length), (n_heads, n_kv_heads, head_dim, *_) = self._batch_shape, self._shape
        tile_size, width = 1 if self._is_decode else query_tile_size(), n_heads * head_dim
        row, head, position = np.mgrid[:batch_size, :n_heads, :length:tile_size].reshape(3, -1)
        self._attention_indices = row, head // (n_heads // n_kv_heads), position
        index, head_bytes = row * length + position, 4 * head * head_dim
        queries = self._rows(self._workspace.matmul_output, self._shape.qkv_width)[index] + head_bytes
        out = self._rows(self._workspace.matmul_input, width)[index] + head_bytes
        if self._is_decode:
            return build_tasks(compile_attention(head_dim, kv_dtype, has_mask=False), queries, 0, 0, out, 1)
        kernel = compile_prefill_attention(head_dim, kv_dtype, tile_size)
        count = np.minimum(tile_size, length - position)
        return build_tasks(kernel, queries, 0, 0, out, count, 0, self._shape.qkv_width, width)
