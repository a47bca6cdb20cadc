"""Corrections of norms, activations and tied heads that several families need, and helpers for writing others."""

from typing import Any

import mlx.core as mx
import mlx.nn

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.inference import patches

nn: Any = mlx.nn  # mlx.nn is untyped.
_LATENT_NORM_EPS = 1e-6


def find_modules(model: Any, *suffixes: str) -> list[Any]:
    """Return the modules whose path ends with one of `suffixes`."""
    return [module for path, module in model.named_modules() if path.endswith(suffixes)]


def override_forward(module: Any, forward: patches.Override, **attributes: object) -> None:
    """Override a module's `__call__`, and set the attributes that `forward` reads."""
    patches.override_method(module, "__call__", forward)
    vars(module).update(attributes)


def fix_latent_norms(model: Any, _fields: Config) -> None:
    """Give the norms inside latent attention the epsilon that transformers has built in."""
    for norm in find_modules(model, "q_a_layernorm", "kv_a_layernorm"):
        norm.eps = _LATENT_NORM_EPS


def set_norm_eps(model: Any, eps: float | None) -> None:
    """Give every norm the config's epsilon, if it has one. mlx-lm leaves some at its own default."""
    if eps is None:
        return
    for module in model.modules():
        if hasattr(module, "eps"):
            module.eps = eps


def group_gated_norms(model: Any, n_groups: int) -> None:
    """Apply each gated RMSNorm of a state space layer to groups of heads, instead of to all of them together."""
    for module in model.modules():
        if type(module).__name__.endswith("RMSNormGated"):
            eps = getattr(module, "eps", None) or module.variance_epsilon
            override_forward(module, _normalize_in_groups, n_groups=n_groups, eps=eps)


def _normalize_in_groups(norm: Any, _inner: patches.Method, x: mx.array, gate: mx.array) -> Any:
    """Apply RMSNorm to each of `n_groups` slices of the last axis, with the SiLU gate before or after it."""
    norm_before_gate = getattr(norm, "norm_before_gate", False)
    norm_input = x if norm_before_gate else x * nn.silu(gate)
    groups = norm_input.reshape(*x.shape[:-1], norm.n_groups, -1)
    # The weight spans all groups, so it is applied once they are joined again.
    normalized = norm.weight * mx.fast.rms_norm(groups, None, norm.eps).reshape(x.shape)
    return normalized * nn.silu(gate) if norm_before_gate else normalized


def is_exact_gelu(fields: Config) -> bool:
    """Return whether a config asks for the exact GELU, and not for its tanh approximation."""
    return bool(fields.get("hidden_act", fields.get("activation_function")) == "gelu")


def fix_approximate_gelu(model: Any, fields: Config) -> None:
    """Use the tanh approximation if the config asks for it, in MLPs of `c_fc` and `c_proj` that have the exact GELU."""
    if not is_exact_gelu(fields):
        for mlp in find_modules(model, ".mlp"):
            override_forward(mlp, _forward_approximate_gelu)


def _forward_approximate_gelu(mlp: Any, _inner: patches.Method, x: mx.array) -> Any:
    return mlp.c_proj(nn.gelu_approx(mlp.c_fc(x)))


def fix_tied_head(model: Any, _fields: Config) -> None:
    """Compute tied logits with the embedding's `as_linear`. mlx-lm reads its weight, which fails if quantized."""
    if model.keys() == {"model"}:  # There is no `lm_head`, so the head is tied.
        override_forward(model, _forward_tied)


def _forward_tied(model: Any, _inner: patches.Method, inputs: mx.array, cache: Any = None) -> Any:
    return model.model.embed_tokens.as_linear(model.model(inputs, cache))
