"""How tensor parallelism divides a layer among ranks with unequal shares. Placement and runners both use these rules.

Each block of a layer ends in an output projection, whose partial results add up for any division of its inputs
(Shoeybi et al., "Megatron-LM", 2019).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Annotated, NamedTuple, Self

from pydantic import Field

from exo_cli.engine.core.lib.apportionment import apportion
from exo_cli.engine.core.lib.frozen import FrozenModel

MAX_SHARE = 10_000
_KERNEL_ALIGNMENT = 32
"""The fastest CPU kernels need matrix dimensions that are multiples of this."""
_Width = Annotated[int, Field(ge=0, lt=1 << 60)]


class HeadRange(NamedTuple):
    """A rank's heads, and the groups that they belong to."""

    heads: range
    groups: range


@dataclass(frozen=True, slots=True)
class SplitDimension:
    """The inputs of an output projection, as groups of heads. All heads in a group use the same keys and values.

    In an MLP, each input is a group of its own. Every `alignment` consecutive inputs are quantized together, and must
    stay on one rank. So the groups are handed out in `n_units` equal units, each of one or more whole groups.
    """

    n_groups: int
    heads_per_group: int = 1
    head_size: int = 1
    alignment: int = 1

    @property
    def width(self) -> int:
        return self.n_groups * self.heads_per_group * self.head_size

    @property
    def n_units(self) -> int:
        """The number of parts that consist of whole groups and whole quantization groups."""
        return self.n_groups // self._count_aligned(self.n_groups, self.heads_per_group * self.head_size)

    @property
    def max_ranks(self) -> int:
        """The most ranks that can each hold a part. A group is divisible only if it aligns with quantization groups."""
        if self.n_units < self.n_groups:
            return self.n_units
        return self.n_groups * self.heads_per_group // self._count_aligned(self.heads_per_group, self.head_size)

    def align_to_kernels(self) -> Self:
        """Return an MLP's dimension with the alignment that keeps its slices on the fastest kernels."""
        return replace(self, alignment=math.lcm(self.alignment, _KERNEL_ALIGNMENT))

    def split(self, shares: Sequence[int]) -> list[HeadRange]:
        """Return each rank's heads, in proportion to the ranks' `shares`. There may be at most `max_ranks` shares."""
        if len(shares) > self.n_units:  # There are too few units to give one to each rank.
            return self._split_within_groups(shares)
        groups_by_rank = _split_range(range(self.n_groups), n_units=self.n_units, shares=shares)
        return [HeadRange(heads=self._list_heads(groups), groups=groups) for groups in groups_by_rank]

    def _split_within_groups(self, shares: Sequence[int]) -> list[HeadRange]:
        """Spread the ranks evenly over the head groups, and divide each group's heads among its ranks by `shares`."""
        pieces_per_group = self.max_ranks // self.n_groups  # `max_ranks` is the number of smallest possible pieces.
        ranges = list[HeadRange]()
        for group in range(self.n_groups):
            first_rank = group * len(shares) // self.n_groups
            end_rank = (group + 1) * len(shares) // self.n_groups
            only_this_group = range(group, group + 1)
            group_heads = self._list_heads(only_this_group)
            heads_by_rank = _split_range(group_heads, n_units=pieces_per_group, shares=shares[first_rank:end_rank])
            ranges += [HeadRange(heads=heads, groups=only_this_group) for heads in heads_by_rank]
        return ranges

    def _list_heads(self, groups: range) -> range:
        return range(groups.start * self.heads_per_group, groups.stop * self.heads_per_group)

    def _count_aligned(self, n_items: int, item_size: int) -> int:
        """Return the fewest items that fill whole quantization groups, as a divisor of `n_items`."""
        return math.gcd(n_items, self.alignment // math.gcd(self.alignment, item_size))


def _split_range(items: range, n_units: int, shares: Sequence[int]) -> list[range]:
    """Divide `items`, which consist of `n_units` equal units, into one range of whole units per share."""
    items_per_unit = len(items) // n_units
    units_by_rank = _apportion_units(n_units, shares)
    return [items[units.start * items_per_unit : units.stop * items_per_unit] for units in units_by_rank]


def _apportion_units(n_units: int, shares: Sequence[int]) -> list[range]:
    """Return each rank's units, in proportion to `shares`: 4 units with shares (3, 1) give range(3) and range(3, 4)."""
    units_by_rank = apportion(n_units, weights=shares, capacities=[n_units] * len(shares))  # No rank is limited.
    assert units_by_rank is not None, "each rank needs a unit"
    return units_by_rank


class TensorSlice(NamedTuple):
    """The fraction of each kind of block that a rank holds."""

    attention: Fraction | int = 1
    recurrent: Fraction | int = 1
    mlp: Fraction | int = 1

    @classmethod
    def even(cls, n_ranks: int) -> Self:
        return cls(*[Fraction(1, n_ranks)] * 3)


WHOLE = TensorSlice()


class TensorUnits(FrozenModel):
    """The `n_units` of each kind of block in a model, or 0 if it has none. With experts, `mlp` is theirs.

    `widths` has the `width` of each kind, in the same order. It is absent before format 5.
    """

    attention: int = Field(ge=0, le=1_000_000)
    recurrent: int = Field(ge=0, le=1_000_000)
    mlp: int = Field(ge=0, le=1_000_000)
    widths: tuple[_Width, _Width, _Width] | None = None

    @property
    def total_share(self) -> int:
        """A sum of shares in which each unit is a whole number, so that no usable memory is lost to rounding."""
        return min(MAX_SHARE, math.lcm(2, *self._n_units_by_block))

    def largest_slice(self, share: int) -> TensorSlice:
        """Return the most that a rank with `share` of `total_share` holds, whatever the other ranks' shares are."""
        return TensorSlice(*(Fraction(-(-n * share // self.total_share), n) for n in self._n_units_by_block))

    def split(self, shares: Sequence[int]) -> list[TensorSlice]:
        """Return each rank's fraction of each kind of block, in proportion to the ranks' `shares`.

        Each kind of block consists of equal units, such as groups of attention heads, and ranks get whole units.
        """
        fractions_by_block = list[list[Fraction]]()
        for n_units in self._n_units_by_block:
            if len(shares) <= n_units:
                units_by_rank = _apportion_units(n_units, shares)
                fractions_by_block.append([Fraction(len(units), n_units) for units in units_by_rank])
            else:  # With more ranks than units, each rank holds at most one unit. Count a whole unit as an upper bound.
                fractions_by_block.append([Fraction(1, n_units)] * len(shares))
        return [TensorSlice(*rank_fractions) for rank_fractions in zip(*fractions_by_block, strict=True)]

    @property
    def _n_units_by_block(self) -> tuple[int, ...]:
        return self.attention or 1, self.recurrent or 1, self.mlp or 1
