"""Give a lowered graph's temporaries their memory, plan its operations, and run them on the thread pool."""

import bisect
import copy
import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array, aligned_zeros
from exo_cli.engine.inference.mlx.cpu.graph.fusion import fuse_calls
from exo_cli.engine.inference.mlx.cpu.graph.lowering import Lowering
from exo_cli.engine.inference.mlx.cpu.graph.recurrent_state import StateBuffers, StateSpec
from exo_cli.engine.inference.mlx.cpu.graph.schedule import Call
from exo_cli.engine.inference.mlx.cpu.graph.stand_ins import CacheBinding
from exo_cli.engine.inference.mlx.cpu.graph.tracing import Graph, Variable
from exo_cli.engine.inference.mlx.cpu.graph.views import Buffer, View
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Operation, Step, from_numpy, numpy_view
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import Program, pool

_ALIGNMENT_BYTES = 64
_ARENA_SLACK_BYTES = 4096


class Arena:
    """The memory that programs share for their temporaries. It is replaced when a program needs more."""

    def __init__(self) -> None:
        self.memory: Array = np.empty(0, np.uint8)

    def reserve(self, size_bytes: int) -> Array:
        """Return the shared memory, first replacing it with twice `size_bytes` if it is too small."""
        if size_bytes > self.memory.size:
            # Spare room avoids a replacement for each longer prompt, and uses no physical memory until it is written.
            n_floats = 2 * size_bytes // 4
            self.memory = aligned_zeros(n_floats).view(np.uint8)
        return self.memory


class _Planned(NamedTuple):
    operation: Operation
    steps: list[Step]


class _LinkedProgram(NamedTuple):
    """A program linked to one set of recurrent state buffers.

    A run calls the `bindings`, which advance the KV caches, and then the `functions`. `planned` keeps alive what the
    tasks point to.
    """

    planned: list[_Planned]
    bindings: list[CacheBinding]
    functions: list[Callable[[], None]]


class GraphProgram:
    """Replays one graph.

    Attributes:
        calls: The operations, in the order in which they run. They compute `output` from `inputs`.
        offsets: The position of each temporary within the first `arena_bytes` of `memory`.
    """

    def __init__(self, graph: Graph, arena: Arena) -> None:
        """Lower, fuse and plan the graph's operations. Raises CaptureError if the graph cannot be replayed."""
        lowering = Lowering(graph)
        self.calls = fuse_calls(lowering.calls)
        self._other_rank_bindings = graph.deferred  # Functions that advance the caches of other ranks' layers.
        self.inputs = lowering.inputs
        self.output = lowering.output
        self._state_specs = tuple(map(_get_state_spec, graph.new_states))
        self.offsets, self.arena_bytes = _assign_offsets(self.calls, self.inputs, self.output)
        self.memory = arena.reserve(self.arena_bytes + _ARENA_SLACK_BYTES)
        # Map each temporary buffer to the slice of `self.memory` that starts at the buffer's offset.
        self._memories = {buffer: self.memory[offset:] for buffer, offset in self.offsets.items()}
        self._input_arrays = [self._to_array(view) for view in self.inputs]
        self._output_array = self._to_array(self.output)
        # Calls that touch a recurrent state are planned again for each cache. Planning them now, on placeholder
        # memory, raises any CaptureError before the first run. The spec of an unused cache slot is None.
        placeholders = [None if spec is None else _allocate_placeholder(*spec) for spec in self._state_specs]
        self._planned = [self._plan(call, placeholders) for call in self.calls]
        # Linking turns the plans into runnable functions. It needs the addresses of any recurrent states, so a graph
        # that has such states is linked later, in `run`.
        self._link = None if self._state_specs else self._link_program(state_memory=())

    @property
    def steps(self) -> list[list[Step]]:
        return [planned.steps for planned in self._planned]

    def run(
        self,
        inputs: Sequence[Any],
        leaves: Sequence[Any],
        recurrent: Sequence[Any],
        states: StateBuffers | None,
        n_fillers: int = 0,
    ) -> mx.array:
        """Run the program on `inputs`, advance the caches, and return a copy of the output.

        `leaves` lists the caches of all layers, and `recurrent` lists those that hold recurrent states. `states` has
        the writable buffers of those states, if any exist yet. The first `n_fillers` input positions are padding.
        """
        for target, source in zip(self._input_arrays, inputs, strict=True):
            target[...] = source
        program = self._get_linked_program(recurrent, states)
        for cache_index, advance_cache in program.bindings:
            advance_cache(leaves[cache_index], n_fillers)
        for function in program.functions:
            function()
        return from_numpy(self._output_array, self.output.dtype)

    def _get_linked_program(self, recurrent_caches: Sequence[Any], buffers: StateBuffers | None) -> _LinkedProgram:
        """Return this program *linked*, which means that its tasks have the addresses of the caches' recurrent states.

        If the states' `buffers` are missing or have the wrong shapes, new buffers are installed in the caches.
        """
        if self._link is not None:  # `__init__` has already linked the program, because it has no recurrent states.
            return self._link
        if buffers is None or buffers.specs != self._state_specs:
            buffers = StateBuffers(recurrent_caches, self._state_specs)
        linked: _LinkedProgram | None = buffers.links.get(self)  # The buffers cache every program linked to them.
        if linked is None:
            linked = self._link_program(buffers.memory)
            buffers.links[self] = linked
        return linked

    def _link_program(self, state_memory: Sequence[Any]) -> _LinkedProgram:
        """Assemble the functions that run this program with its recurrent states at `state_memory`, one array each.

        A plan contains raw addresses, so each call that touches a recurrent state is planned again.
        """
        plans = []
        bindings = []
        for call, initial_plan in zip(self.calls, self._planned, strict=True):
            plan = self._plan(call, state_memory) if state_memory and _touches_state(call) else initial_plan
            plans.append(plan)
            if call.cache_index is not None:  # The call uses a KV cache, which `bind` must advance before each run.
                bindings.append(CacheBinding(call.cache_index, plan.operation.bind))
        functions = _join_native_steps([step for plan in plans for step in plan.steps])
        collectives = [plan.operation for plan in plans if plan.operation.is_collective]
        if collectives:  # All collectives record errors in one shared status, so one `finish` raises any error.
            functions.append(collectives[-1].finish)
        return _LinkedProgram(plans, bindings + self._other_rank_bindings, functions)

    def _plan(self, call: Call, states: Sequence[Any]) -> _Planned:
        operation = copy.copy(call.operation) if _touches_state(call) else call.operation
        inputs, outputs = ([self._to_array(view, states) for view in views] for views in (call.inputs, call.outputs))
        return _Planned(operation, operation.plan(inputs, outputs))

    def _to_array(self, view: View, states: Sequence[Any] = ()) -> Array:
        """Return a view as a NumPy array in the memory of its recurrent state, constant or temporary."""
        buffer = view.buffer
        if buffer.state_index is not None:
            return view.to_numpy(states[buffer.state_index])
        if buffer.source is not None and buffer not in self._memories:
            self._memories[buffer] = np.ascontiguousarray(numpy_view(buffer.source))
        return view.to_numpy(self._memories[buffer])


def _join_native_steps(steps: Sequence[Step]) -> list[Callable[[], None]]:
    """Return functions that run the steps: Python steps as they are, and one pool program per run of native ones."""
    functions: list[Any] = []
    for is_python, group in itertools.groupby(steps, key=callable):
        run: list[Any] = list(group)
        functions += run if is_python else [partial(pool.run_program, Program(run))]
    return functions


def _get_state_spec(state: Variable | None) -> StateSpec:
    if state is None:
        return None
    _name, shape, dtype = state
    return shape, dtype


def _allocate_placeholder(shape: Sequence[int], dtype: mx.Dtype) -> Array:
    return np.empty(View.allocate(shape, dtype).buffer.size_bytes, np.uint8)


def _touches_state(call: Call) -> bool:
    return any(view.buffer.state_index is not None for view in (*call.inputs, *call.outputs))


def _assign_offsets(calls: Sequence[Call], inputs: Sequence[View], output: View) -> tuple[dict[Buffer, int], int]:
    """Allocate the temporaries first-fit, reusing memory after its last use. Return their offsets and total size."""
    views_by_step = [inputs, *([*call.inputs, *call.outputs] for call in calls), [output]]
    last_use = {view.buffer: step for step, views in enumerate(views_by_step) for view in views}
    offsets: dict[Buffer, int] = {}
    live: list[tuple[int, int, int]] = []  # The (start, end, last use) of the blocks in use, sorted by start.
    total_bytes = 0
    for step, views in enumerate(views_by_step):
        live = [(start, end, last) for start, end, last in live if last >= step]
        for view in views:
            buffer = view.buffer
            if not buffer.is_temporary or buffer in offsets:
                continue
            size = buffer.size_bytes + buffer.padding_bytes
            start = _find_first_gap(live, size)
            offsets[buffer] = start
            alignment_padding = -size % _ALIGNMENT_BYTES
            end = start + size + alignment_padding
            bisect.insort(live, (start, end, last_use[buffer]))
            total_bytes = max(total_bytes, end)
    return offsets, total_bytes


def _find_first_gap(blocks: Sequence[tuple[int, int, int]], size: int) -> int:
    """Return the lowest offset at which `size` bytes fit between or after the sorted `blocks`."""
    gap_start = 0
    for block_start, block_end, _ in blocks:
        if gap_start + size <= block_start:
            break
        gap_start = block_end
    return gap_start
