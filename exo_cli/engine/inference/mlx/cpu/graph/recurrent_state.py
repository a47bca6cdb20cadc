"""Private copies of a prompt cache's recurrent states, which programs update in place.

MLX arrays are immutable, so forks and checkpoints share them freely. A state is therefore copied before its first
update, and again after anything has copied or replaced it.
"""

import operator
import weakref
from collections.abc import Sequence
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference.mlx.cpu.operation import numpy_view

StateSpec = tuple[tuple[int, ...], mx.Dtype] | None
"""The shape and type of an array that may be absent."""


def describe(arrays: Sequence[mx.array | None]) -> tuple[StateSpec, ...]:
    """Return the shape and type of each array that is present."""
    return tuple(None if array is None else (array.shape, array.dtype) for array in arrays)


def get_states(leaf: Any) -> list[mx.array | None]:
    """Return every array of an `ArraysCache`."""
    return [*leaf.cache, leaf.left_padding, leaf.lengths]


def set_states(leaf: Any, states: Sequence[mx.array | None]) -> None:
    """Replace every array of an `ArraysCache`, in the order of `get_states`."""
    *leaf.cache, leaf.left_padding, leaf.lengths = states


class StateBuffers:
    """The writable states of some caches. `links` holds what each program has planned for their addresses."""

    def __init__(self, leaves: Sequence[Any], specs: Sequence[StateSpec]) -> None:
        """Give the caches their own arrays of these `specs`. An absent state starts as zeros."""
        self.specs, self.is_private = tuple(specs), True
        self.links: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        self.memory: list[Any] = []
        self._arrays: list[mx.array | None] = []
        for leaf in leaves:  # One at a time, which bounds the memory in use.
            old, first = get_states(leaf), len(self._arrays)
            mx.eval(old)
            new = [_copy(state, spec) for state, spec in zip(old, specs[first:], strict=False)]
            set_states(leaf, new)
            leaf.cache = _WatchedStates(leaf.cache)
            leaf.cache.owner = self
            self._arrays += new
            self.memory += [None if array is None else numpy_view(array) for array in new]

    @classmethod
    def find(cls, leaves: Sequence[Any]) -> "StateBuffers | None":
        """Return the buffers that the caches still have to themselves, if any."""
        owner: StateBuffers | None = getattr(leaves[0].cache, "owner", None) if leaves else None
        if owner is None or not owner.is_private:
            return None
        states = [state for leaf in leaves for state in get_states(leaf)]
        return owner if len(states) == len(owner._arrays) and all(map(operator.is_, states, owner._arrays)) else None


class _WatchedStates(list[Any]):
    """A cache's list of states, which tells their owner when it is copied."""

    owner: StateBuffers | None = None

    def __deepcopy__(self, _memo: object) -> list[Any]:
        if self.owner is not None:
            self.owner.is_private = False
        return [state if state is None else mx.array(state) for state in self]


def _copy(state: mx.array | None, spec: StateSpec) -> mx.array | None:
    if spec is None:
        return None
    array = mx.contiguous(mx.zeros(*spec))
    mx.eval(array)
    if state is not None:
        numpy_view(array)[...] = numpy_view(state)
    return array
