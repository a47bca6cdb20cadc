"""The bit layouts of ggml's quantized blocks, from which `ggml_panels` and `ggml_matmul` generate their kernels.

In every format, a weight is `scale * group_scale * (table[code] - zero_point)`, plus `minimum` or less
`minimum * group_minimum`. The layouts are those of ggml-common.h.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from exo_cli.engine.core.models.gguf_header import TENSOR_TYPES, TensorType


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
        scale: The offset of the block's scale, a float16 or with `has_exponent_scale` a biased exponent.
        minimum: The offset of the block's float16 minimum.
        group_size: The number of weights that share an element of `group_scales` and `group_minimums`.
        group_zero_point: What to subtract from a group's scale, modulo 256, to get its signed value.
        table: The unsigned value of each 4-bit code.
        is_signed: Whether the codes are in two's complement. The zero point applies once their top bit is flipped.
    """

    name: str
    codes: Field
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

    @cached_property
    def type(self) -> TensorType:
        return next(kind for kind in TENSOR_TYPES.values() if kind.name == self.name)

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
        return self.type.block_size // self.group_size

    @cached_property
    def header(self) -> dict[int, int]:
        """The size in bytes of each of a block's scale and minimum fields, by the field's offset in the block."""
        sizes: dict[int, int] = {}
        for field in filter(None, (self.group_scales, self.group_minimums)):
            for group in range(self.n_groups):
                sizes |= {part.byte: 1 for part in field(group)}
        sizes[self.scale] = 1 if self.has_exponent_scale else 2
        if self.minimum is not None:
            sizes[self.minimum] = 2
        return sizes


def _planes(*planes: tuple[int, int, int]) -> Field:
    """Return the `Field` of an array whose elements are split into bit planes, each given as (offset, width, span).

    In a plane, consecutive elements fill the lowest `width` bits of `span` bytes, then the next `width` bits of those
    bytes, and so on. When the bytes are full, the next `span` bytes follow.
    """

    def locate(index: int, offset: int, width: int, span: int) -> Bits:
        chunk, level = divmod(index // span, 8 // width)
        return Bits(offset + chunk * span + index % span, level * width, width)

    return lambda index: [locate(index, *plane) for plane in planes]


def _six_bit_field(offset: int, shift: int) -> Field:
    """Return the `Field` of Q4_K's eight 6-bit scales or minimums.

    The first four are the low 6 bits of the bytes from `offset`. Each of the last four has its low 4 bits at `shift` in
    bytes 12 to 15, and its high 2 bits at the top of one of those first four bytes.
    """

    def locate(index: int) -> list[Bits]:
        if index < 4:
            return [Bits(offset + index, 0, 6)]
        return [Bits(8 + index, shift, 4), Bits(offset + index - 4, 6, 2)]

    return locate


def _k_quant(name: str, codes: Field) -> BlockFormat:
    return BlockFormat(name, codes, minimum=2, group_scales=_six_bit_field(4, 0), group_minimums=_six_bit_field(8, 4))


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
        scale=80,
        minimum=82,
        group_size=16,
        group_scales=lambda index: [Bits(index, 0, 4)],
        group_minimums=lambda index: [Bits(index, 4, 4)],
    ),
    BlockFormat(
        "Q3_K",
        _planes((32, 2, 32), (0, 1, 32)),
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
        scale=208,
        zero_point=32,
        group_size=16,
        group_scales=_planes((192, 8, 16)),
    ),
    BlockFormat("IQ4_NL", _planes((2, 4, 16)), zero_point=128, table=_IQ4_TABLE),
    BlockFormat(
        "IQ4_XS",
        _planes((8, 4, 16)),
        zero_point=128,
        group_scales=_planes((4, 4, 1), (2, 2, 1)),
        group_zero_point=32,
        table=_IQ4_TABLE,
    ),
    BlockFormat("MXFP4", _planes((1, 4, 16)), zero_point=12, table=_FP4_TABLE, has_exponent_scale=True),
)
BLOCK_FORMATS = {block_format.name: block_format for block_format in _FORMATS}
