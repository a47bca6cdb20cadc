"""Checkpoints that were quantized by other libraries than MLX, and their size once they are loaded."""

from collections.abc import Mapping
from dataclasses import dataclass

from exo_cli.engine.core.models.config_fields import as_mapping
from exo_cli.engine.core.models.weight_files import get_text_config


@dataclass(frozen=True, slots=True)
class ForeignQuantization:
    """The settings in a `quantization_config`. Such checkpoints keep their embeddings in 16 bits.

    `bits` is the width of a loaded weight, or None for 16. Loading multiplies the layers' size by `growth`.
    """

    method: str
    settings: Mapping[str, object]
    bits: int | None = None
    growth: float = 1.0


def _read_int(settings: Mapping[str, object], key: str, default: int) -> int:
    value = settings.get(key)
    return value if type(value) is int and 0 < value <= 1_000_000 else default


def weight_schemes(settings: Mapping[str, object]) -> list[Mapping[str, object]]:
    """Return the weight settings of each group of modules in a compressed-tensors config."""
    groups = as_mapping(settings.get("config_groups")).values()
    return [as_mapping(as_mapping(group).get("weights")) for group in groups]


def read_foreign_quantization(config: Mapping[str, object]) -> ForeignQuantization | None:
    """Describe a model's quantization, or return None if it has none or MLX's own."""
    settings = as_mapping(config.get("quantization_config") or get_text_config(config).get("quantization_config"))
    if isinstance(config.get("quantization"), dict) or "quant_method" not in settings:
        return None
    method = str(settings["quant_method"])
    format_names = (method, settings.get("format"), settings.get("quant_algo"))  # Libraries use any of these fields.
    match method:  # `growth` is the size of the layers after loading, divided by their size on disk.
        case "fp8" if settings.get("scale_fmt") == "ue8m0" and settings.get("weight_block_size") == [32, 32]:
            # This loads as mxfp8, which adds a one-byte scale per 32 weights.
            return ForeignQuantization(method, settings, bits=8, growth=33 / 32)
        case "fp8":  # This is dequantized to 16 bits.
            return ForeignQuantization(method, settings, bits=None, growth=2.0)
        case "awq" | "gptq":
            bits = _read_int(settings, "bits", default=4)
            group_size = _read_int(settings, "group_size", default=128)
            return ForeignQuantization(method, settings, bits=bits, growth=_growth_as_mlx_affine(bits, group_size))
        case "compressed-tensors" if settings.get("format") == "pack-quantized":
            group_sizes = [_read_int(scheme, "group_size", default=32) for scheme in weight_schemes(settings)]
            group_size = min(group_sizes, default=32)  # The smallest groups grow most.
            return ForeignQuantization(method, settings, bits=4, growth=_growth_as_mlx_affine(4, group_size))
        case _ if any("fp4" in str(name).lower() for name in format_names):  # For example, mxfp4 or NVFP4.
            return ForeignQuantization(method, settings, bits=4)
        case "mxfp8":
            return ForeignQuantization(method, settings, bits=8)
        case _:
            return ForeignQuantization(method, settings, bits=None)  # None stands for 16 bits.


def _growth_as_mlx_affine(bits: int, group_size: int) -> float:
    """Return how much a group of weights with a 16-bit scale grows in MLX's affine format, which adds a 16-bit bias."""
    return (bits * group_size + 32) / (bits * group_size + 16)
