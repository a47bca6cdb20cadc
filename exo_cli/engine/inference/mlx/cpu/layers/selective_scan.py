"""Runs Mamba-1 layers (Mamba, Falcon Mamba, Jamba) on the scan kernel. mlx-lm takes a Python step per position.

Shapes: B = batch size, L = positions, C = channels, N = state size.
"""

from typing import Any

import mlx.core as mx
import mlx.nn

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.kernels import LOG2_E, selective_scan
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

nn: Any = mlx.nn  # mlx.nn has no type annotations.
_REQUIRED_MEMBERS = {"in_proj", "conv1d", "x_proj", "dt_proj", "A_log", "D", "out_proj"}
_OPTIONAL_NORMS = ("dt_layernorm", "b_layernorm", "c_layernorm")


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
    y, state = selective_scan(x, nn.softplus(layer.dt_proj(dt)), keys, queries, decay_rates, state)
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
