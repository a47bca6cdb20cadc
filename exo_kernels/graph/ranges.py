"""Operations that can compute any range of their elements separately, which lets `fusion` chain them."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from exo_kernels.codegen.jit import Array
from exo_kernels.graph.views import View
from exo_kernels.runtime.operation import Operation


class Domain(NamedTuple):
    """`size` elements in row-major order, in rows of `width`. A range consists of whole `unit`s."""

    size: int
    width: int
    unit: int


class Split(NamedTuple):
    """A division of `size` elements into ranges of whole `unit`s."""

    size: int
    unit: int
    n_ranges: int

    def list_bounds(self) -> Array:
        """Return the start of each range, and then the size."""
        return np.arange(self.n_ranges + 1) * (self.size // self.unit) // self.n_ranges * self.unit


class RangeOperation(Operation):
    """A range reads only that range of each input which is as large as the domain. No split changes any result."""

    def find_domain(self, inputs: Sequence[View], outputs: Sequence[View]) -> Domain | None:
        """Return the elements that can be split, or None if this call cannot be."""
        raise NotImplementedError

    def plan_ranges(self, inputs: Sequence[Array], outputs: Sequence[Array], split: Split) -> list[Array]:
        """Like `plan`, but each round has exactly one task for each range, in order."""
        raise NotImplementedError
