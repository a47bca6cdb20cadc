"""Private copies of a prompt cache's recurrent states, which programs update in place.

Other code takes MLX arrays to be immutable. A state is therefore copied before its first update and after anything has
replaced it, and a `copy.deepcopy` of the cache gets arrays of its own.
"""

import operator
import weakref
from collections.abc import Sequence
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference.mlx.cpu.runtime.operation import from_numpy, numpy_view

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
    """Writable copies of some caches' recurrent states.

    `links` holds each program's plan for these addresses, and `memory` has a NumPy view of each state. `is_private`
    turns False once other code may share the arrays, after which programs must not write them.
    """

    def __init__(self, leaves: Sequence[Any], specs: Sequence[StateSpec]) -> None:
        """Replace the caches' states with private copies of these `specs`. An absent state starts as zeros."""
        self.specs = tuple(specs)
        self.is_private = True
        self.is_padded = False
        self.links: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        self.memory: list[Any] = []
        self._arrays: list[mx.array | None] = []
        for leaf in leaves:  # One at a time, which bounds the memory in use.
            old_states = get_states(leaf)
            remaining_specs = specs[len(self._arrays) :]  # `specs` lists the states of all caches, one after another.
            mx.eval(old_states)
            copies = [_copy(state, spec) for state, spec in zip(old_states, remaining_specs, strict=False)]
            set_states(leaf, copies)
            leaf.cache = _WatchedStates(leaf.cache, self)
            self.is_padded |= leaf.left_padding is not None or leaf.lengths is not None
            self._arrays += copies
            self.memory += [None if array is None else numpy_view(array) for array in copies]

    @classmethod
    def find(cls, leaves: Sequence[Any]) -> "StateBuffers | None":
        """Return the caches' writable buffers, or None if they have none, share them, or have had a state replaced."""
        # A cache that has buffers keeps its states in a `_WatchedStates`, whose `owner` is the same for all caches.
        owner: StateBuffers | None = getattr(leaves[0].cache, "owner", None) if leaves else None
        if owner is None or not owner.is_private:
            return None
        states = [state for leaf in leaves for state in get_states(leaf)]
        is_unchanged = len(states) == len(owner._arrays) and all(map(operator.is_, states, owner._arrays))
        return owner if is_unchanged else None


class _WatchedStates(list[Any]):
    """A cache's list of states that knows their `StateBuffers`, so that snapshots and restores keep those buffers."""

    def __init__(self, states: Sequence[mx.array | None], owner: StateBuffers) -> None:
        super().__init__(states)
        self.owner = owner
        self._buffers = tuple(states)

    def __deepcopy__(self, _memo: object) -> list[Any]:
        """Return a plain list of the states, which later updates in place do not affect."""
        if self.owner.is_padded:  # The cache's copy will share its padding arrays, so programs must stop writing.
            self.owner.is_private = False
        if self._is_writable():  # Programs may overwrite these buffers, so copy their memory.
            return [None if state is None else from_numpy(numpy_view(state), state.dtype) for state in self]
        return [None if state is None else mx.array(state) for state in self]

    def overwrite(self, states: list[Any]) -> list[Any]:
        """Copy `states` into this list's buffers and return it. If that is not possible, return `states`."""
        if not self._is_writable() or describe(states) != describe(self):
            return states
        mx.eval(states)
        for target, source in zip(self, states, strict=True):
            if target is not None:
                numpy_view(target)[...] = numpy_view(source)
        return self

    def _is_writable(self) -> bool:
        return self.owner.is_private and all(map(operator.is_, self, self._buffers))


def _copy(state: mx.array | None, spec: StateSpec) -> mx.array | None:
    """Return a new contiguous array of `spec` with the state's values, or with zeros if there is no state."""
    if spec is None:
        return None
    array = mx.contiguous(mx.zeros(*spec))
    mx.eval(array)
    if state is not None:
        numpy_view(array)[...] = numpy_view(state)
    return array
