"""Choose the MLX quantization in which each GGUF tensor is stored.

Types that are `scale * integer + bias` in groups of 32, and MXFP4, keep their integers. The others, such as the groups
of 16 in Q2_K, Q3_K and Q6_K, are requantized as finely as the model's size limit allows. Measured on SmolLM2-135M's
`ffn_down` matrices, where requantizing Q6_K changes the top logprobs by 0.07 nats:

    Type                      Bits per weight       RMS error
    Q6_K as part of Q4_K_M    6.6 -> 8.25 to 9      1.9% -> 2.0%
    Q6_K throughout           6.6 -> 7              1.9% -> 2.6%
    IQ4_XS                    4.25 -> 5 or more     7.9% -> up to 10%
    Q3_K                      3.4 -> 3.5 to 4.25    16% -> 18 to 22%
    Q2_K                      2.6 -> 3.25           30% -> 36%
"""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from exo_cli.engine.core.models.gguf_header import GROUP_SIZE, TensorType

MAX_GROWTH = 1.2
_MAX_TYPE_GROWTH_PERCENT = 220
UNDECODABLE_TYPES = frozenset({"Q8_1", "Q8_K", "Q1_0", "Q2_0", "F8_E4M3", "I8", "I16", "I32", "I64", "F64"})
NATIVE_TYPES = frozenset(
    {"Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q8_0", "Q2_K", "Q3_K", "Q4_K", "Q5_K", "Q6_K", "IQ4_NL", "IQ4_XS", "MXFP4"}
)
"""The quantized types that have CPU kernels of their own, and so need no MLX format there."""


class Format(NamedTuple):
    """An MLX quantization. `is_exact` means that it holds the integers of the source."""

    bits: int
    group_size: int = GROUP_SIZE
    mode: str = "affine"
    is_exact: bool = False

    @property
    def bits_per_weight(self) -> float:
        """The size with the scales and biases."""
        return self.bits + (32 if self.mode == "affine" else 8) / self.group_size


class Source(NamedTuple):
    """A quantized type, and a number of columns that its groups must divide."""

    type: TensorType
    columns: int


# The IQ4 types index a table of 8-bit integers.
_EXACT_BITS = {"Q4_0": 4, "Q4_1": 4, "Q4_K": 4, "Q5_0": 5, "Q5_1": 5, "Q5_K": 5, "Q8_0": 8, "IQ4_NL": 8, "IQ4_XS": 8}
EXACT_FORMATS = {
    **{name: Format(bits, is_exact=True) for name, bits in _EXACT_BITS.items()},
    "MXFP4": Format(4, mode="mxfp4", is_exact=True),
}
# Two bits would add as much error as the coarsest types have.
_LOSSY_FORMATS_BY_SIZE = [Format(bits, group_size) for bits in (3, 4, 5, 6, 8) for group_size in (128, 64, 32)]


def select_formats(n_weights: Counter[Source], other_stored_bytes: int, other_bytes: int) -> Mapping[Source, Format]:
    """Return the most precise MLX format for each GGUF type that keeps the model within `MAX_GROWTH` times its size.

    Args:
        n_weights: The number of quantized weights of each GGUF type.
        other_stored_bytes: The size of all other weights in the GGUF file.
        other_bytes: The size of those other weights after the conversion.
    """

    def select(max_type_growth: float) -> dict[Source, Format]:
        return {source: _select_format(source, max_type_growth) for source in n_weights}

    stored_bits = sum(count * source.type.bits_per_weight for source, count in n_weights.items())
    file_bits = stored_bits + 8 * other_stored_bytes
    budget_bits = MAX_GROWTH * file_bits - 8 * other_bytes  # What remains for the weights in `n_weights`.
    # One type may grow by more than `MAX_GROWTH` if the other types leave room. So start with a generous limit for
    # each type, and lower that limit until the total fits.
    for type_growth_percent in range(_MAX_TYPE_GROWTH_PERCENT, 99, -1):
        formats = select(type_growth_percent / 100)
        converted_bits = sum(count * formats[source].bits_per_weight for source, count in n_weights.items())
        if converted_bits <= budget_bits:
            return formats
    # Nothing fits, as with a file of under three bits per weight. Ignore the total, and limit each type separately.
    return select(MAX_GROWTH)


def _select_format(source: Source, max_size_ratio: float) -> Format:
    """Return the most precise format that takes at most `max_size_ratio` times the bits of the GGUF type `source`.

    If every format is too large, return the smallest one.
    """
    gguf_bits = source.type.bits_per_weight
    exact = EXACT_FORMATS.get(source.type.name)
    ratio_limit_if_exact = max(max_size_ratio, MAX_GROWTH)  # An exact format may always grow as much as the model may.
    if exact and exact.bits_per_weight <= ratio_limit_if_exact * gguf_bits:
        return exact
    smallest_first = [lossy for lossy in _LOSSY_FORMATS_BY_SIZE if source.columns % lossy.group_size == 0]
    small_enough = [lossy for lossy in smallest_first if lossy.bits_per_weight <= max_size_ratio * gguf_bits]
    return small_enough[-1] if small_enough else smallest_first[0]
