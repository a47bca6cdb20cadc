"""Recover RoPE settings from the tensors that GGUF stores in their place, which have a divisor for each frequency."""

from collections.abc import Mapping

import numpy as np

from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.gguf_metadata import UnsupportedGgufError
from exo_cli.engine.core.models.gguf_tensors import LONGROPE_FACTORS, ROPE_FREQS
from exo_cli.engine.inference.mlx.gguf_import.reader import Array

_LLAMA3_ORIGINAL_CONTEXT = 8192
_MIN_STOPPING_DIVISOR = 1e20


def read_rope_factors(config: Config, divisors: Mapping[str, Array]) -> Config:
    """Return the config keys to override, given the values of a GGUF file's RoPE tensors by name.

    Raises:
        UnsupportedGgufError: The values describe a scaling that has no such settings.
    """
    if ROPE_FREQS not in divisors:  # LongRoPE.
        factors = {key: divisors[name].tolist() for key, name in LONGROPE_FACTORS.items()}
        return {"rope_scaling": config["rope_scaling"] | factors}
    if by_layer_type := config.get("rope_parameters"):  # Proportional RoPE, in the full-attention layers.
        rotating_share = _measure_rotating_share(divisors[ROPE_FREQS])
        full_attention = by_layer_type["full_attention"] | {"partial_rotary_factor": rotating_share}
        return {"rope_parameters": by_layer_type | {"full_attention": full_attention}}
    if np.all(divisors[ROPE_FREQS] == 1):  # No scaling.
        return {}
    return {"rope_scaling": _fit_llama3_scaling(divisors[ROPE_FREQS], config["rope_theta"])}


def _measure_rotating_share(divisors: Array) -> float:
    """Return the fraction of frequencies that proportional RoPE rotates.

    The divisors must read [1, ..., 1, huge, ..., huge]. A 1 keeps its frequency; a huge divisor in effect zeroes it.
    """
    n_rotating = int(np.count_nonzero(divisors == 1))
    after_ones = divisors[n_rotating:]  # If the ones do not all come first, this includes a 1 and fails the check.
    if n_rotating == 0 or not np.all(after_ones > _MIN_STOPPING_DIVISOR):
        raise UnsupportedGgufError(f"tensor {ROPE_FREQS} with scaling other than proportional RoPE")
    return n_rotating / len(divisors)


def _fit_llama3_scaling(divisors: Array, theta: float) -> Config:
    """Return the parameters of Llama 3's RoPE scaling that reproduce `divisors`, or raise UnsupportedGgufError.

    Each divisor is `1 / ((1 - s) / factor + s)`, where s rises linearly from 0 to 1 as the number of rotations within
    the original context goes from `low` to `high`.
    """
    factor = float(divisors.max())
    wavelengths = 2 * np.pi * theta ** (np.arange(len(divisors)) / len(divisors))
    rotations = _LLAMA3_ORIGINAL_CONTEXT / wavelengths
    low, high = 1.0, 4.0  # Llama 3's defaults, kept if the ramp has too few points to fit.
    on_ramp = (divisors > 1.0001) & (divisors < 0.9999 * factor)  # The frequencies with 0 < s < 1.
    if len(np.unique(divisors[on_ramp])) > 1:
        ramp_s = (factor / divisors[on_ramp] - 1) / (factor - 1)  # The formula above, solved for s.
        width, low = map(float, np.polyfit(ramp_s, rotations[on_ramp], deg=1))  # rotations = width * s + low
        high = low + width

    # Check that these parameters give the divisors back.
    s = np.clip((rotations - low) / (high - low), 0, 1)
    is_plausible = factor > 1 and 0 < low < high
    if not is_plausible or not np.allclose(1 / ((1 - s) / factor + s), divisors, rtol=1e-4):
        raise UnsupportedGgufError(f"tensor {ROPE_FREQS} with scaling other than Llama 3's")
    return {
        "rope_type": "llama3",
        "factor": factor,
        "low_freq_factor": low,
        "high_freq_factor": high,
        "original_max_position_embeddings": _LLAMA3_ORIGINAL_CONTEXT,
    }
