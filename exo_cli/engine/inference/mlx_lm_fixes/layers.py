"""Correct the attention windows, norms, activations and expert routing in which mlx-lm differs from transformers."""

from importlib import import_module
from typing import Any

import mlx.core as mx
import mlx.nn

from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.core.models.settings_support import list_masked_windows
from exo_cli.engine.inference import patches

nn: Any = mlx.nn  # mlx.nn is untyped.
_LATENT_NORM_EPS = 1e-6
_WRONG_LATENT_NORM_EPS = {"bailing_hybrid", "glm4_moe_lite", "kimi_linear", "longcat_flash", "minicpm3"}
_NORM_EPS_KEYS = {
    **dict.fromkeys(("falcon_mamba", "mamba", "mamba2"), "layer_norm_epsilon"),
    "recurrent_gemma": "rms_norm_eps",
}
"""Families in which mlx-lm leaves some norms at its own default."""


def fix_layers(model: Any, fields: Config, family: str) -> None:
    """Adjust the modules of a model whose language model has the config `fields`."""
    for layer, window in zip(model.layers, list_masked_windows(fields, family), strict=False):
        if window:
            _override_forward(layer.self_attn, _attend_in_window, mask_window=window)
    # Gemma's first configs say "gelu" and mean the approximation.
    is_exact_gelu = family != "gemma" and fields.get("hidden_act", fields.get("activation_function")) == "gelu"
    for path, module in model.named_modules():
        if path.endswith(("q_a_layernorm", "kv_a_layernorm")) and family in _WRONG_LATENT_NORM_EPS:
            module.eps = _LATENT_NORM_EPS
        elif type(module).__name__.endswith("RMSNormGated") and family in ("falcon_h1", "mamba2"):
            n_groups = fields.get("mamba_n_groups", fields.get("n_groups", 1))
            eps = getattr(module, "eps", None) or module.variance_epsilon
            _override_forward(module, _normalize_in_groups, n_groups=n_groups, eps=eps)
        elif family in _NORM_EPS_KEYS and hasattr(module, "eps"):
            module.eps = fields.get(_NORM_EPS_KEYS[family], module.eps)
        elif family == "falcon_h1" and path.endswith("self_attn"):
            module.scale *= fields.get("key_multiplier", 1)
        elif family == "llama4" and path.endswith("self_attn"):
            module.use_qk_norm = module.use_qk_norm and module.use_rope
        elif family == "ernie4_5_moe" and "switch_mlp" in module:
            module.e_score_correction_bias = mx.zeros(fields["moe_num_experts"])
            _override_forward(module, _route_with_bias)
        elif family == "jamba" and "switch_mlp" in module:
            _override_forward(module, _route_unnormalized)
        elif family == "phimoe" and "switch_mlp" in module:
            _override_forward(module, _route_sparse_mixer, jitter=fields.get("router_jitter_noise", 0.01))
        elif family in _GELU_MLPS and path.endswith(".mlp") and is_exact_gelu == (family == "gpt_neox"):
            _override_forward(module, _GELU_MLPS[family])
    if family == "glm_moe_dsa" and "shared" in fields.get("indexer_types", ()):
        _share_indexers(model.layers, fields["indexer_types"])


def fix_tied_head(model: Any, model_type: str) -> None:
    """Make a tied LM head call its embedding. These models read its weight, which fails once that is quantized."""
    if model_type in ("llama4_text", "minicpm", "seed_oss") and model.keys().isdisjoint({"lm_head", "output"}):
        _override_forward(model, _forward_tied)


def _forward_tied(model: Any, _inner: patches.Method, inputs: mx.array, cache: Any = None) -> Any:
    return model.model.embed_tokens.as_linear(model.model(inputs, cache))


def _override_forward(module: Any, forward: patches.Override, **attributes: object) -> None:
    """Override a module's `__call__`, and set the attributes that `forward` reads."""
    patches.override_method(module, "__call__", forward)
    vars(module).update(attributes)


def _attend_in_window(self: Any, inner: patches.Method, x: mx.array, *args: Any, **kwargs: Any) -> Any:
    """Attend to the last `mask_window` positions. Every caller passes the mask and the cache last."""
    *others, mask, layer_cache = (*args, *kwargs.values())
    # A batch has an offset per row, and a quantized cache has no size. Graph capture hides both.
    offset = getattr(layer_cache, "offset", 0)
    length = offset if isinstance(offset, int) else getattr(layer_cache, "size", lambda: self.mask_window)()
    if length + x.shape[1] > self.mask_window:
        mask = import_module("mlx_lm.models.base").create_attention_mask(x, layer_cache, self.mask_window, True)
    return inner(x, *others, mask, layer_cache)


def _normalize_in_groups(norm: Any, _inner: patches.Method, x: mx.array, gate: mx.array) -> Any:
    """Apply Mamba-2's gated RMSNorm to each group of heads, instead of to all of them together."""
    gates_last = getattr(norm, "norm_before_gate", False)
    groups = (x if gates_last else x * nn.silu(gate)).reshape(*x.shape[:-1], norm.n_groups, -1)
    normalized = norm.weight * mx.fast.rms_norm(groups, None, norm.eps).reshape(x.shape)
    return normalized * nn.silu(gate) if gates_last else normalized


_GELU_MLPS: dict[str, patches.Override] = {
    "gemma": lambda mlp, _, x: mlp.down_proj(nn.gelu_approx(mlp.gate_proj(x)) * mlp.up_proj(x)),
    "gpt_neox": lambda mlp, _, x: mlp.dense_4h_to_h(nn.gelu(mlp.dense_h_to_4h(x))),
    **dict.fromkeys(("gpt_bigcode", "starcoder2"), lambda mlp, _, x: mlp.c_proj(nn.gelu_approx(mlp.c_fc(x)))),
}
"""mlx-lm has the exact GELU where these were trained with the tanh approximation, or the reverse."""


def _top_k(scores: mx.array, k: int) -> mx.array:
    return mx.argpartition(-scores, k - 1, axis=-1)[..., :k]


def _mix_experts(moe: Any, x: mx.array, experts: mx.array, weights: mx.array) -> mx.array:
    outputs: mx.array = moe.switch_mlp(x, experts)
    return (outputs * weights[..., None]).sum(axis=-2).astype(outputs.dtype)


def _route_with_bias(moe: Any, _inner: patches.Method, x: mx.array) -> Any:
    """Select ERNIE's experts with their load-balancing bias, which mlx-lm discards."""
    probs = moe.gate_act(moe.gate(x).astype(mx.float32))
    experts = _top_k(probs + moe.e_score_correction_bias, moe.k)
    weights = mx.take_along_axis(probs, experts, axis=-1)
    routed = _mix_experts(moe, x, experts, weights / mx.maximum(weights.sum(axis=-1, keepdims=True), 1e-12))
    return routed if moe.shared_experts is None else routed + moe.shared_experts(x)


def _route_unnormalized(moe: Any, _inner: patches.Method, x: mx.array) -> mx.array:
    """Weight Jamba's experts by a softmax over all of them, not over the selected ones."""
    probs = mx.softmax(moe.router(x), axis=-1, precise=True)
    experts = _top_k(probs, moe.num_experts_per_tok)
    return _mix_experts(moe, x, experts, mx.take_along_axis(probs, experts, axis=-1))


def _route_sparse_mixer(moe: Any, _inner: patches.Method, x: mx.array) -> mx.array:
    """Pick two experts in turn, each weighted only against its near ties (SparseMixer, arXiv:2409.12136)."""
    scores = moe.gate(x).astype(mx.float32)
    remaining, experts, weights = scores, [], []
    for _ in range(2):
        best = remaining.max(axis=-1, keepdims=True)
        is_near = best - scores <= 2 * moe.jitter * mx.maximum(mx.abs(scores), best)
        weights.append(mx.softmax(mx.where(is_near, remaining, -mx.inf), axis=-1).max(axis=-1))
        experts.append(remaining.argmax(axis=-1))
        remaining = mx.where(mx.arange(scores.shape[-1]) == experts[-1][..., None], -mx.inf, remaining)
    return _mix_experts(moe, x, mx.stack(experts, axis=-1), mx.stack(weights, axis=-1))


class _SharedSelection:
    """The indexer of a layer that attends to the positions that an earlier layer selected (arXiv:2603.12201)."""

    def __init__(self) -> None:
        self.indices: mx.array | None = None

    def __call__(self, x: mx.array, *_args: Any, cache: Any = None) -> mx.array | None:
        if cache is not None:  # It must advance like the layer's other cache.
            unused = mx.zeros((x.shape[0], 1, x.shape[1], 1), x.dtype)
            cache.update_and_fetch(unused, unused)
        return self.indices


def _share_indexers(layers: list[Any], indexer_types: list[str]) -> None:
    selection = _SharedSelection()
    for layer, kind in zip(layers, indexer_types, strict=False):
        if kind == "shared":
            layer.self_attn.indexer = selection
        else:
            _override_forward(layer.self_attn.indexer, _select_and_share, selection=selection)


def _select_and_share(indexer: Any, inner: patches.Method, *args: Any, **kwargs: Any) -> Any:
    indexer.selection.indices = inner(*args, **kwargs)
    return indexer.selection.indices
