"""Add a low-rank update to a loaded module, whether it is quantized, sharded or on the CPU kernels."""

from dataclasses import dataclass
from typing import Any

import mlx.core as mx
import mlx.nn

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

nn: Any = mlx.nn  # mlx.nn is untyped.


@dataclass(frozen=True, slots=True)
class LowRankUpdate:
    """The update `b @ a` to a weight [(E,) O, I], with `a` [(E,) R, I] and `b` [(E,) O, R], which includes the scale.

    A factor without the axis E is shared by all heads.
    """

    a: mx.array
    b: mx.array

    def __call__(self, x: mx.array) -> mx.array:
        """Multiply x [..., I] by the update and return [..., O]."""
        return x @ self.a.swapaxes(-1, -2) @ self.b.swapaxes(-1, -2)


def is_adaptable(module: Any) -> bool:
    """Return whether `attach_update` supports a module."""
    return _select_forward(type(module)) is not None


def attach_update(module: Any, update: LowRankUpdate) -> None:
    """Store `update` as `module.lora`, and make each call to the module add the update's output to its result."""
    module.lora = update
    forward = _select_forward(type(module))
    is_moe_experts = forward is _experts_forward
    runs_on_cpu_kernels = hasattr(module, "cpu_matmul")
    if is_moe_experts and runs_on_cpu_kernels:  # Use the CPU kernels to multiply by the factors A and B as well.
        matmuls = [module.cpu_matmul.with_weight(factor) for factor in (update.a, update.b)]
        vars(module)["lora_matmuls"] = matmuls  # With a plain assignment, MLX would treat the list as parameters.
        forward = _experts_forward_on_kernels
    patches.override_method(module, "__call__", forward)


def attach_head_updates(embedding: Any, updates: list[LowRankUpdate]) -> None:
    """Add `updates` to an embedding where it serves as the LM head."""
    vars(embedding)["head_updates"] = updates  # MLX would take a list for parameters.
    patches.override_method(embedding, "as_linear", _tied_head_forward)


def _add(out: mx.array, delta: mx.array) -> mx.array:
    return out + delta.astype(out.dtype)


def _linear_forward(self: Any, inner: patches.Method, x: mx.array) -> mx.array:
    return _add(inner(x), self.lora(x))


def _row_parallel_forward(self: Any, _inner: patches.Method, x: mx.array) -> mx.array:
    """Run a row-parallel linear layer, adding this rank's part of the update before the layer's one all-reduce."""
    if hasattr(self, "cpu_matmul"):
        out = self.cpu_matmul(x)
    elif "scales" in self:
        quantization = {"group_size": self.group_size, "bits": self.bits, "mode": self.mode}
        out = mx.quantized_matmul(x, self.weight, self.scales, self.get("biases"), **quantization)
    else:
        out = x @ self.weight.T
    total = mx.distributed.all_sum(_add(out, self.lora(x)), group=self.group)
    return total + self.bias if "bias" in self else total


def _experts_forward(
    self: Any, inner: patches.Method, x: mx.array, indices: mx.array, sorted_indices: bool = False
) -> mx.array:
    hidden = mx.gather_mm(x.astype(mx.float32), self.lora.a.swapaxes(-1, -2), rhs_indices=indices)
    delta = mx.gather_mm(hidden, self.lora.b.swapaxes(-1, -2), rhs_indices=indices)
    return _add(inner(x, indices, sorted_indices=sorted_indices), delta)


def _experts_forward_on_kernels(
    self: Any, inner: patches.Method, x: mx.array, indices: mx.array, sorted_indices: bool = False
) -> mx.array:
    """Do the same as `_experts_forward`, with exo's CPU kernels."""
    matmul_a, matmul_b = self.lora_matmuls
    delta = matmul_b.gather_matmul(matmul_a.gather_matmul(x, indices), indices)
    return _add(inner(x, indices, sorted_indices=sorted_indices), delta)


def _heads_forward(self: Any, inner: patches.Method, x: mx.array, transpose: bool = True) -> mx.array:
    return _add(inner(x, transpose), self.lora(x) if transpose else x @ self.lora.b @ self.lora.a)


def _embedding_forward(self: Any, inner: patches.Method, tokens: mx.array) -> mx.array:
    return _add(inner(tokens), self.lora.b[tokens] @ self.lora.a)


def _tied_head_forward(self: Any, inner: patches.Method, x: mx.array) -> mx.array:
    out: mx.array = inner(x)
    for update in self.head_updates:
        out = _add(out, update(x))
    return out


def _select_forward(module_type: type) -> Any:
    """Return the `__call__` override that adds an update to this type of module, or None if there is none."""
    switches = import_model_module("switch_layers")
    mla = import_model_module("mla")
    forwards = {
        (nn.Linear, nn.QuantizedLinear): _linear_forward,
        (nn.ShardedToAllLinear, nn.QuantizedShardedToAllLinear): _row_parallel_forward,
        (switches.SwitchLinear, switches.QuantizedSwitchLinear): _experts_forward,
        (mla.MultiLinear, mla.QuantizedMultiLinear): _heads_forward,
        (nn.Embedding, nn.QuantizedEmbedding): _embedding_forward,
    }
    return next((forward for types, forward in forwards.items() if issubclass(module_type, types)), None)
