"""Replaces the gated delta rule, Mamba-2's scan and the causal convolution with the CPU kernels."""

from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.kernels import depthwise_conv, scan
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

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
    out, state = scan(q, k, v, decay, beta, state, is_delta=True)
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
    """Compute mlx-lm's `ssm_attn`, and return the output and the new state.

    `log_rate`, `k`, `q` and `skip` are the parameters that Mamba-2 calls `A_log`, `B`, `C` and `D`.
    """
    is_right_padded = lengths is not None
    if is_right_padded:  # The kernel cannot stop at each sequence's length, so use mlx-lm's implementation.
        return _mlx_ssm(x, log_rate, k, q, skip, dt, dt_bias, state, time_step_limit, mask, lengths)
    dt = import_model_module("ssm").compute_dt(dt, dt_bias, time_step_limit)
    if mask is not None:  # A time step of 0 leaves the state unchanged.
        dt = mx.where(mask[..., None], dt, 0)
    decay = mx.exp(-mx.exp(log_rate) * dt)[..., None]
    out, state = scan(q, k, v=x, decay=decay, beta=dt, state=state, is_delta=False)
    return out.astype(x.dtype) + x * skip[:, None], state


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
    return depthwise_conv(x, weight)
