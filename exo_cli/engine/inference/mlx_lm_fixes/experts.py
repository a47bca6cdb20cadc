"""Stack the weights of experts, and the parts from which families build their own routers."""

import re
from collections import defaultdict
from importlib import import_module
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.weight_files import parse_layer_index
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import Weights

_EXPERT_TENSOR = re.compile(r"(.+)\.experts\.(?:(\d+)\.(\w+_proj\.\w+)|(gate_up_proj|down_proj))")


def find_moe_blocks(model: Any) -> list[Any]:
    """Return the modules that hold a router and its experts."""
    return [module for module in model.modules() if "switch_mlp" in module]


def use_mlx_lm_experts(model: Any) -> None:
    """Convert mlx-vlm's expert layers to mlx-lm's classes of the same name, which the CPU kernels require."""
    patches.defer_package_init("mlx_lm")  # Keep the import below from running mlx-lm's `__init__`, which is slow.
    for module in model.modules():
        name = type(module).__name__
        is_from_mlx_vlm = type(module).__module__.startswith("mlx_vlm.")
        if is_from_mlx_vlm and name in ("SwitchLinear", "QuantizedSwitchLinear"):
            module.global_scale = None  # mlx-lm's classes have this attribute.
            patches.replace_class(module, getattr(import_module("mlx_lm.models.switch_layers"), name))


def top_k(scores: mx.array, k: int) -> mx.array:
    """Return the indexes [..., k] of the highest scores, in no order."""
    return mx.argpartition(-scores, k - 1, axis=-1)[..., :k]


def mix_experts(moe: Any, x: mx.array, experts: mx.array, weights: mx.array) -> mx.array:
    """Return the weighted sum of the selected experts' outputs. `experts` and `weights` are [B, L, K]."""
    outputs: mx.array = moe.switch_mlp(x, experts)
    return (outputs * weights[..., None]).sum(axis=-2).astype(outputs.dtype)


def list_fused_experts(weights: Weights) -> list[tuple[str, str]]:
    """Return the names of each layer's unquantized [E, ., .] tensors, `gate_up_proj` and `down_proj`."""
    prefixes = [name.removesuffix("gate_up_proj") for name in weights if name.endswith(".experts.gate_up_proj")]
    return [(f"{prefix}gate_up_proj", f"{prefix}down_proj") for prefix in prefixes]


def stack_experts(weights: Weights, modules: dict[str, Any]) -> None:
    """Convert the remaining expert tensors, in place, to the stacked parameters of each layer's `SwitchGLU`.

    They are either fused over all experts (`gate_up_proj`, `down_proj`) or stored separately for each expert.
    """
    switch_path_by_layer = {
        parse_layer_index(path): path for path, module in modules.items() if type(module).__name__ == "SwitchGLU"
    }
    unstacked = defaultdict[str, dict[int, mx.array]](dict)
    for name in list(weights):
        match = _EXPERT_TENSOR.fullmatch(name)
        if match is None:
            continue
        switch_path = switch_path_by_layer.get(parse_layer_index(name))
        if switch_path is None:
            continue
        value = weights.pop(name)
        # A name ends in either `experts.{expert}.{parameter}` or `experts.{fused_name}`.
        _, expert, parameter, fused_name = match.groups()
        n_experts = modules[switch_path].down_proj.weight.shape[0]
        if fused_name == "gate_up_proj":  # [E, 2 * intermediate, D], with the gate in the first half.
            half = value.shape[1] // 2
            weights[f"{switch_path}.gate_proj.weight"] = mx.contiguous(value[:n_experts, :half])
            weights[f"{switch_path}.up_proj.weight"] = mx.contiguous(value[:n_experts, half:])
        elif fused_name == "down_proj":
            weights[f"{switch_path}.down_proj.weight"] = value
        elif int(expert) < n_experts:  # LongCat also stores tensors for its identity experts.
            unstacked[f"{switch_path}.{parameter}"][int(expert)] = value
    for name, by_expert in unstacked.items():
        weights[name] = mx.stack([by_expert[index] for index in sorted(by_expert)])
