"""Give a lowered graph's temporaries their memory, plan its operations, and run them on the thread pool.

A *call* is an operation with its arguments, and a *temporary* is a buffer for an intermediate result. *Planning* turns
a call into *steps*, which are Python functions or batches of native tasks with the raw addresses of the call's buffers.
A *binding* pairs the index of a layer's KV cache with a function that advances that cache by the new positions.
An *executable* is all the bindings and steps of a program, ready to run. Each prompt cache keeps its recurrent states
at different addresses, so a program with recurrent states needs a separate executable for each prompt cache.
"""

import bisect
import copy
import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import mlx.core as mx
import numpy as np

from exo_kernels.codegen.jit import Array, aligned_zeros
from exo_kernels.graph.fusion import fuse_calls
from exo_kernels.graph.lowering import Lowering
from exo_kernels.graph.nodes import CacheBinding, Graph, Variable
from exo_kernels.graph.recurrent_state import StateBuffers, StateSpec
from exo_kernels.graph.schedule import Call
from exo_kernels.graph.views import Buffer, View
from exo_kernels.runtime.operation import Operation, Step, from_numpy, numpy_view
from exo_kernels.runtime.thread_pool import Program, pool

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


class _Executable(NamedTuple):
    """The bindings and functions that run a program. `planned` keeps alive the arrays that the tasks point to."""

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
        """Plan the graph's calls, with their temporaries in `arena`. Raises CaptureError for an unsupported graph."""
        lowering = Lowering(graph)
        self.calls = fuse_calls(lowering.calls)
        self.inputs = lowering.inputs
        self.output = lowering.output
        self._other_rank_bindings = graph.deferred  # The bindings of the layers that run on other ranks.

        self.offsets, self.arena_bytes = _assign_offsets(self.calls, self.inputs, self.output)
        self.memory = arena.reserve(self.arena_bytes + _ARENA_SLACK_BYTES)
        self._memory_by_buffer = {buffer: self.memory[offset:] for buffer, offset in self.offsets.items()}
        self._input_arrays = [self._to_array(view) for view in self.inputs]
        self._output_array = self._to_array(self.output)

        self._state_specs = tuple(map(_get_state_spec, graph.new_states))  # Shapes and dtypes, or None if absent.
        # The real recurrent states are not known until `run`. Plan on dummy states, to raise any CaptureError now.
        dummy_states = [None if spec is None else _allocate_placeholder(*spec) for spec in self._state_specs]
        self._planned = [self._plan(call, dummy_states) for call in self.calls]
        self._stateless_executable = None if self._state_specs else self._build_executable(state_memory=())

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

        `leaves` has the cache of every layer, and `recurrent` is the subset of `leaves` that holds recurrent states.
        `states` is the writable storage of that subset, if it has any yet. The first `n_fillers` positions are padding.
        """
        for target, source in zip(self._input_arrays, inputs, strict=True):
            target[...] = source
        executable = self._prepare_executable(recurrent_caches=recurrent, state_buffers=states)
        for cache_index, advance_cache in executable.bindings:  # Make room for the keys that the functions will append.
            advance_cache(leaves[cache_index], n_fillers)
        for function in executable.functions:
            function()
        return from_numpy(self._output_array, self.output.dtype)

    def _prepare_executable(self, recurrent_caches: Sequence[Any], state_buffers: StateBuffers | None) -> _Executable:
        """Return the executable for these caches, first moving their states into writable buffers if necessary."""
        if self._stateless_executable is not None:  # Without recurrent states, one executable serves all caches.
            return self._stateless_executable
        if state_buffers is None or state_buffers.specs != self._state_specs:
            state_buffers = StateBuffers(recurrent_caches, self._state_specs)  # This replaces the caches' states.
        executables_by_program = state_buffers.links
        executable: _Executable | None = executables_by_program.get(self)
        if executable is None:
            executable = self._build_executable(state_buffers.memory)
            executables_by_program[self] = executable
        return executable

    def _build_executable(self, state_memory: Sequence[Any]) -> _Executable:
        """Build an executable that keeps the recurrent states in `state_memory`, which has one array per state."""
        plans = []
        bindings = []
        for call, initial_plan in zip(self.calls, self._planned, strict=True):
            needs_new_addresses = bool(state_memory) and _touches_state(call)
            plan = self._plan(call, state_memory) if needs_new_addresses else initial_plan
            plans.append(plan)
            if call.cache_index is not None:  # The call uses a KV cache.
                bindings.append(CacheBinding(call.cache_index, function=plan.operation.bind))
        bindings += self._other_rank_bindings  # The caches of layers that run on other ranks must advance too.
        functions = _join_native_steps([step for plan in plans for step in plan.steps])
        collectives = [plan.operation for plan in plans if plan.operation.is_collective]
        if collectives:  # All collectives record errors in one shared status, so one `finish` raises any error.
            functions.append(collectives[-1].finish)
        return _Executable(plans, bindings, functions)

    def _plan(self, call: Call, states: Sequence[Any]) -> _Planned:
        operation = copy.copy(call.operation) if _touches_state(call) else call.operation
        inputs, outputs = ([self._to_array(view, states) for view in views] for views in (call.inputs, call.outputs))
        return _Planned(operation, operation.plan(inputs, outputs))

    def _to_array(self, view: View, states: Sequence[Any] = ()) -> Array:
        """Return a view as a NumPy array in the memory of its recurrent state, constant or temporary."""
        buffer = view.buffer
        if buffer.state_index is not None:
            return view.to_numpy(states[buffer.state_index])
        if buffer.source is not None and buffer not in self._memory_by_buffer:
            self._memory_by_buffer[buffer] = np.ascontiguousarray(numpy_view(buffer.source))
        return view.to_numpy(self._memory_by_buffer[buffer])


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
    """Allocate the temporary buffers first-fit, reusing dead buffers' memory. Return the offsets and total size."""
    offsets: dict[Buffer, int] = {}
    live: list[tuple[int, int, int]] = []  # The (start, end, last use) of each buffer in use, sorted by start.
    total_bytes = 0
    for buffer, (first_use, last_use) in _find_lifetimes(calls, inputs, output).items():
        live = [(start, end, live_until) for start, end, live_until in live if live_until >= first_use]
        size = buffer.size_bytes + buffer.padding_bytes
        start = _find_first_gap(live, size)
        offsets[buffer] = start
        alignment_padding = -size % _ALIGNMENT_BYTES
        end = start + size + alignment_padding
        bisect.insort(live, (start, end, last_use))
        total_bytes = max(total_bytes, end)
    return offsets, total_bytes


def _find_lifetimes(calls: Sequence[Call], inputs: Sequence[View], output: View) -> dict[Buffer, tuple[int, int]]:
    """Return the times of each temporary's first and last use, in order of first use."""
    views_of_each_call = [[*call.inputs, *call.outputs] for call in calls]
    views_by_time = [inputs, *views_of_each_call, [output]]  # The inputs are written first, and the output read last.
    lifetimes: dict[Buffer, tuple[int, int]] = {}
    for time, views in enumerate(views_by_time):
        for view in views:
            if view.buffer.is_temporary:
                first_use, _ = lifetimes.get(view.buffer, (time, time))
                lifetimes[view.buffer] = first_use, time
    return lifetimes


def _find_first_gap(blocks: Sequence[tuple[int, int, int]], size: int) -> int:
    """Return the lowest offset at which `size` bytes fit between or after the sorted `blocks`."""
    gap_start = 0
    for block_start, block_end, _ in blocks:
        if gap_start + size <= block_start:
            break
        gap_start = block_end
    return gap_start
