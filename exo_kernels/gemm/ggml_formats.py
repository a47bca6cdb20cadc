"""The bit layouts of ggml's quantized blocks, from which `ggml_panels` and `ggml_matmul` generate their kernels.

In every format, a weight is `scale * group_scale * (table[code] - zero_point)`, plus `minimum` or less
`minimum * group_minimum`. The layouts are those of ggml-common.h.

A block stores arrays of small integers: a *code* for each weight, and in some formats a scale and a minimum for each
*group* of weights. A `Field` is a function that takes an index into such an array and returns where that element's bits
are stored, as a list of `Bits`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

_EXPONENT_BYTES, _FLOAT16_BYTES = 1, 2


class Bits(NamedTuple):
    """`width` bits from bit `shift` of a byte of a block."""

    byte: int
    shift: int
    width: int


Field = Callable[[int], list[Bits]]
"""Locates the parts of an array's element, least significant first."""


@dataclass(frozen=True, eq=False)
class BlockFormat:
    """One ggml type.

    Attributes:
        block_size: The number of weights in a block.
        scale: The offset of the block's scale, a float16 or with `has_exponent_scale` a biased exponent.
        minimum: The offset of the block's float16 minimum.
        group_size: The number of weights that share an element of `group_scales` and `group_minimums`.
        group_zero_point: What to subtract from a group's scale, modulo 256, to get its signed value.
        table: The unsigned value of each 4-bit code.
        is_signed: Whether the codes are in two's complement. The zero point applies once their top bit is flipped.
    """

    name: str
    codes: Field
    block_size: int = 32
    scale: int = 0
    minimum: int | None = None
    zero_point: int = 0
    group_size: int = 32
    group_scales: Field | None = None
    group_minimums: Field | None = None
    group_zero_point: int = 0
    table: tuple[int, ...] = ()
    is_signed: bool = False
    has_exponent_scale: bool = False

    @property
    def block_bytes(self) -> int:
        """The size of a block, which ends with its last code or with a part of its header."""
        codes_end = max(bits.byte for bits in self.codes(self.block_size - 1)) + 1
        header_end = max(offset + size for offset, size in self.header.items())
        return max(codes_end, header_end)

    @property
    def bits(self) -> int:
        """The width of a code."""
        return sum(part.width for part in self.codes(0))

    @property
    def max_value(self) -> int:
        """The largest `table[code]`."""
        return max(self.table, default=(1 << self.bits) - 1)

    @property
    def n_groups(self) -> int:
        return self.block_size // self.group_size

    @cached_property
    def header(self) -> dict[int, int]:
        """A map from byte offset to size in bytes, for every part of a block that stores scales or minimums."""
        size_by_offset: dict[int, int] = {}
        # The groups' values may share bytes or span several bytes, so list each of those bytes separately.
        for locate_bits in filter(None, (self.group_scales, self.group_minimums)):
            for group in range(self.n_groups):
                size_by_offset |= {bits.byte: 1 for bits in locate_bits(group)}
        scale_offset, minimum_offset = self.scale, self.minimum
        size_by_offset[scale_offset] = _EXPONENT_BYTES if self.has_exponent_scale else _FLOAT16_BYTES
        if minimum_offset is not None:
            size_by_offset[minimum_offset] = _FLOAT16_BYTES
        return size_by_offset


def _planes(*planes: tuple[int, int, int]) -> Field:
    """Return a function that locates an array element's bits in each of `planes`, given as (offset, width, span).

    A plane starts at byte `offset` and stores `width` bits of every element, in chunks of `span` bytes. For example,
    with width 4 and span 16, elements 0 to 15 are the low halves of bytes 0 to 15. Elements 16 to 31 are the high
    halves of the same bytes, and element 32 starts the next chunk.
    """

    def locate(index: int, offset: int, width: int, span: int) -> Bits:
        elements_per_byte = 8 // width
        chunk, index_in_chunk = divmod(index, span * elements_per_byte)
        index_in_byte, byte_in_chunk = divmod(index_in_chunk, span)
        return Bits(byte=offset + chunk * span + byte_in_chunk, shift=index_in_byte * width, width=width)

    return lambda index: [locate(index, *plane) for plane in planes]


def _six_bit_field(offset: int, shift: int) -> Field:
    """Return a function that locates the bits of Q4_K's eight 6-bit scales or minimums.

    Values 0 to 3 are the low 6 bits of the four bytes from `offset`. Values 4 to 7 have their low 4 bits at `shift` in
    bytes 12 to 15 of the block, and their high 2 bits at the top of the four bytes from `offset`.
    """

    def locate(index: int) -> list[Bits]:
        if index < 4:
            return [Bits(byte=offset + index, shift=0, width=6)]
        low_bits = Bits(byte=12 + (index - 4), shift=shift, width=4)
        high_bits = Bits(byte=offset + (index - 4), shift=6, width=2)
        return [low_bits, high_bits]

    return locate


def _k_quant(name: str, codes: Field) -> BlockFormat:
    return BlockFormat(
        name, codes, block_size=256, minimum=2, group_scales=_six_bit_field(4, 0), group_minimums=_six_bit_field(8, 4)
    )


_IQ4_TABLE = tuple(
    128 + value for value in (-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113)
)  # fmt: skip
_FP4_TABLE = tuple(12 + sign * doubled for sign in (1, -1) for doubled in (0, 1, 2, 3, 4, 6, 8, 12))
_FORMATS = (
    BlockFormat("Q4_0", _planes((2, 4, 16)), zero_point=8),
    BlockFormat("Q4_1", _planes((4, 4, 16)), minimum=2),
    BlockFormat("Q5_0", _planes((6, 4, 16), (2, 1, 1)), zero_point=16),
    BlockFormat("Q5_1", _planes((8, 4, 16), (4, 1, 1)), minimum=2),
    BlockFormat("Q8_0", _planes((2, 8, 32)), zero_point=128, is_signed=True),
    BlockFormat(
        "Q2_K",
        _planes((16, 2, 32)),
        block_size=256,
        scale=80,
        minimum=82,
        group_size=16,
        group_scales=lambda index: [Bits(index, 0, 4)],
        group_minimums=lambda index: [Bits(index, 4, 4)],
    ),
    BlockFormat(
        "Q3_K",
        _planes((32, 2, 32), (0, 1, 32)),
        block_size=256,
        scale=108,
        zero_point=4,
        group_size=16,
        group_scales=_planes((96, 4, 8), (104, 2, 4)),
        group_zero_point=32,
    ),
    _k_quant("Q4_K", _planes((16, 4, 32))),
    _k_quant("Q5_K", _planes((48, 4, 32), (16, 1, 32))),
    BlockFormat(
        "Q6_K",
        _planes((0, 4, 64), (128, 2, 32)),
        block_size=256,
        scale=208,
        zero_point=32,
        group_size=16,
        group_scales=_planes((192, 8, 16)),
    ),
    BlockFormat("IQ4_NL", _planes((2, 4, 16)), zero_point=128, table=_IQ4_TABLE),
    BlockFormat(
        "IQ4_XS",
        _planes((8, 4, 16)),
        block_size=256,
        zero_point=128,
        group_scales=_planes((4, 4, 1), (2, 2, 1)),
        group_zero_point=32,
        table=_IQ4_TABLE,
    ),
    BlockFormat("MXFP4", _planes((1, 4, 16)), zero_point=12, table=_FP4_TABLE, has_exponent_scale=True),
)
BLOCK_FORMATS = {block_format.name: block_format for block_format in _FORMATS}
