"""The compiler's input: a traced forward pass, as MLX primitives and native operations."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import mlx.core as mx

from exo_kernels.runtime.operation import Operation

Variable = tuple[str, tuple[int, ...], mx.Dtype]
"""An array's name, shape and type."""


class Node(NamedTuple):
    """An MLX primitive, or a native `operation` on the leaf cache at `cache_index`."""

    name: str
    arguments: Sequence[Any]
    inputs: Sequence[Variable]
    outputs: Sequence[Variable]
    operation: Operation | None = None
    cache_index: int | None = None


class CacheBinding(NamedTuple):
    """A function to call before each replay, with the leaf cache at `index` and the number of filler positions."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    function: Callable[[Any, int], None]


class Graph(NamedTuple):
    """A forward pass. Its `inputs` are the arrays that were not None, then the offset of the KV caches."""

    nodes: list[Node]
    constants: dict[str, mx.array]
    inputs: Sequence[Variable]
    output: Variable
    old_states: Sequence[Variable | None]
    new_states: Sequence[Variable | None]
    deferred: list[CacheBinding]
