"""Private copies of a prompt cache's recurrent states, which programs update in place.

Other code takes MLX arrays to be immutable. A state is therefore copied before its first update and after anything has
replaced it, and a `copy.deepcopy` of the cache gets arrays of its own.
"""

import operator
import weakref
from collections.abc import Sequence
from typing import Any

import mlx.core as mx

from exo_kernels.runtime.operation import from_numpy, numpy_view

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
    """Writable copies of some caches' recurrent states, which captured programs update in place."""

    def __init__(self, leaves: Sequence[Any], specs: Sequence[StateSpec]) -> None:
        """Replace the states of the layer caches in `leaves` with writable copies.

        `specs` has the shape and dtype of every state of the first cache, then of the second cache, and so on.
        A state whose spec is None becomes None. Any other state that does not exist yet starts as zeros.
        """
        self.specs = tuple(specs)
        self.is_private = True  # False once other code may share the copies. Programs must then stop writing them.
        self.is_padded = False  # Whether any cache has arrays that describe the padding of a batch.
        # Each program caches an executable here, in which the addresses of these copies are hard-coded.
        self.links: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        self.memory: list[Any] = []  # A NumPy view of each copy.
        self._arrays: list[mx.array | None] = []
        remaining_specs = iter(specs)
        for layer_cache in leaves:  # One at a time, which bounds the memory in use.
            old_states = get_states(layer_cache)
            mx.eval(old_states)
            copies = [_copy(state, next(remaining_specs)) for state in old_states]
            set_states(layer_cache, copies)
            # `.cache` is mlx-lm's list of states. Give the list a reference back to this object.
            layer_cache.cache = _WatchedStates(layer_cache.cache, owner=self)
            self.is_padded |= layer_cache.left_padding is not None or layer_cache.lengths is not None
            self._arrays += copies
            self.memory += [None if array is None else numpy_view(array) for array in copies]

    @classmethod
    def find(cls, leaves: Sequence[Any]) -> StateBuffers | None:
        """Return the `StateBuffers` installed in the layer caches `leaves`, or None if there are no usable buffers."""
        if not leaves:
            return None
        # `__init__` stores the `StateBuffers` as the `owner` of every cache's list of states. A plain list has none.
        buffers: StateBuffers | None = getattr(leaves[0].cache, "owner", None)
        if buffers is None:
            return None
        if not buffers.is_private:  # Other code may share the arrays, so programs must not write them.
            return None
        states = [state for leaf in leaves for state in get_states(leaf)]
        no_state_was_replaced = len(states) == len(buffers._arrays) and all(map(operator.is_, states, buffers._arrays))
        return buffers if no_state_was_replaced else None


class _WatchedStates(list[Any]):
    """A cache's list of states, whose `owner` is their `StateBuffers`. Programs hold the addresses of these arrays."""

    def __init__(self, states: Sequence[mx.array | None], owner: StateBuffers) -> None:
        super().__init__(states)
        self.owner = owner
        self._buffers = tuple(states)

    def __deepcopy__(self, _memo: object) -> list[Any]:
        """Return a snapshot of the states as a plain list, which later updates in place do not affect."""
        if self.owner.is_padded:
            # A padded batch also has `left_padding` or `lengths` arrays outside this list. `deepcopy` shares their
            # memory with the snapshot. To protect the snapshot, forbid programs to write any of the owner's arrays.
            self.owner.is_private = False
        elif self._is_writable():  # A program may overwrite the states later, so copy them at once, through NumPy.
            return [None if state is None else from_numpy(numpy_view(state), state.dtype) for state in self]
        # No program will write the states again, so MLX's lazy copy is enough.
        return [None if state is None else mx.array(state) for state in self]

    def overwrite(self, states: list[Any]) -> list[Any]:
        """Restore `states`, in place if possible. Return the list that the caller must then store in the cache.

        If this list's arrays are writable and match `states` in shape and dtype, they get the values, and the result is
        `self`. Otherwise nothing is copied, and the result is `states`.
        """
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
