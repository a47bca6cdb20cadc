"""Choose the bits of each matrix, for a model of about the size of llama.cpp's Q4_K_M.

Each added bit divides a matrix's squared error by four. The effect of that error on the output depends on the matrix's
role and depth, not its size, so a bit gains most per byte in a small matrix. Routers, grouped-query keys and values,
and the attention and shared experts of an MoE therefore get more bits without being named.
"""

import itertools
import math
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import mlx.nn

from exo_cli.engine.core.models.gguf_formats import Format

nn: Any = mlx.nn  # mlx.nn is untyped.

LAYER_BITS_PER_WEIGHT = 5.05
"""The budget of the decoder layers, with scales and biases. Those of Q4_K_M take 4.8 to 4.85."""
BASE_FORMAT, _HEAD_FORMAT = Format(4, 64), Format(6, 64)
_WIDTHS = (4, 5, 6, 8)
_SENSITIVITY = {"q_proj": 0.15, "k_proj": 0.15, "o_proj": 0.2, "gate_proj": 0.3, "up_proj": 0.5}
"""The KL divergence from quantizing only one role, relative to `v_proj` or `down_proj`, on SmolLM2-135M.

Other roles count as much as those two, which are also the ones that Q4_K_M favors.
"""
_OUTER_LAYER_SENSITIVITY = 2
"""The factor for the first and the last eighth of the layers."""
_LAYER_INDEX = re.compile(r"\.(\d+)\.")


class _Upgrade(NamedTuple):
    gain_per_bit: float
    path: str
    bits: int
    new_bits: int


def choose_formats(modules: Mapping[str, Any]) -> dict[str, Format]:
    """Return a format for each linear, expert and embedding module, by path. Their rows must fit `BASE_FORMAT`."""
    layer_modules = {path: module for path, module in modules.items() if _LAYER_INDEX.search(path)}
    formats = _spend_budget(layer_modules)
    outer_modules = {path: module for path, module in modules.items() if path not in layer_modules}
    # Outside the layers, whatever computes the logits gets more bits: the LM head, or an embedding that is tied to it.
    head_shapes = {module.weight.shape for module in outer_modules.values() if not isinstance(module, nn.Embedding)}
    for path, module in outer_modules.items():
        # An embedding is untied if the model has a separate head of the same shape.
        is_untied_embedding = isinstance(module, nn.Embedding) and module.weight.shape in head_shapes
        formats[path] = BASE_FORMAT if is_untied_embedding else _HEAD_FORMAT
    return formats


def _spend_budget(modules: Mapping[str, Any]) -> dict[str, Format]:
    """Start every matrix at 4 bits, then add bits where they remove the most error, while the budget lasts."""
    sizes = {path: module.weight.size for path, module in modules.items()}
    formats = {path: Format(_WIDTHS[0], _choose_group_size(path, module)) for path, module in modules.items()}
    spare_bits = sum((LAYER_BITS_PER_WEIGHT - formats[path].bits_per_weight) * size for path, size in sizes.items())
    for _, path, bits, new_bits in _rank_upgrades(sizes):
        cost_bits = (new_bits - bits) * sizes[path]
        follows_current_width = formats[path].bits == bits  # It does not if an earlier upgrade was too costly.
        if follows_current_width and cost_bits <= spare_bits:
            formats[path] = Format(new_bits, formats[path].group_size)
            spare_bits -= cost_bits
    return formats


def _rank_upgrades(sizes: Mapping[str, int]) -> list[_Upgrade]:
    """List each matrix's steps from one width to the next, those that remove the most error per added bit first."""
    upgrades = []
    for path, sensitivity in _estimate_sensitivities(sizes).items():
        for bits, new_bits in itertools.pairwise(_WIDTHS):
            gain = sensitivity * (4.0**-bits - 4.0**-new_bits)  # Each bit divides the squared error by four.
            cost_bits = (new_bits - bits) * sizes[path]
            upgrades.append(_Upgrade(gain / cost_bits, path, bits, new_bits))
    return sorted(upgrades, key=lambda upgrade: -upgrade.gain_per_bit)


def _estimate_sensitivities(paths: Iterable[str]) -> dict[str, float]:
    """Return each matrix's relative effect on the output, by path: its role's, increased in the outer layers."""
    indexes = {path: int(_LAYER_INDEX.findall(path)[0]) for path in paths}
    n_layers = max(indexes.values(), default=0) + 1
    sensitivities = {}
    for path, index in indexes.items():
        # Count from the nearer end of the model.
        is_outer = min(index, n_layers - 1 - index) < n_layers / 8
        factor = _OUTER_LAYER_SENSITIVITY if is_outer else 1
        _, _, role = path.rpartition(".")
        sensitivities[path] = factor * _SENSITIVITY.get(role, 1)
    return sensitivities


def _choose_group_size(path: str, module: Any) -> int:
    """Prefer 128, which saves a quarter of a bit. Attention's output keeps 64, so that it can be split by head."""
    return math.gcd(module.weight.shape[-1], 64 if path.endswith(("o_proj", "out_proj")) else 128)
