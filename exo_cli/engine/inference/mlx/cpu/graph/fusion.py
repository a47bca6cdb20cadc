"""Fuse consecutive light operations, so that each thread-pool task runs all of them on one range of elements.

Alone, each is too small to repay a barrier, and would run on one thread. In a prefill, a task's results stay in cache.
"""

import math
from collections.abc import Sequence
from functools import cache, lru_cache

import numpy as np

from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, jit
from exo_cli.engine.inference.mlx.cpu.codegen.jit import Array, CompiledKernel, buffer_address
from exo_cli.engine.inference.mlx.cpu.graph.ranges import Domain, RangeOperation, Split
from exo_cli.engine.inference.mlx.cpu.graph.schedule import Call
from exo_cli.engine.inference.mlx.cpu.graph.views import Buffer
from exo_cli.engine.inference.mlx.cpu.runtime.operation import Operation, Step
from exo_cli.engine.inference.mlx.cpu.runtime.thread_pool import MAX_TASK_ARGS, build_tasks, pool

_MIN_TASK_WORK, _MAX_TASK_WORK, _BARRIER_WORK = 1 << 10, 1 << 16, 1 << 12
"""Work counts each element once per operation. A barrier is assumed to take a few microseconds at most."""
_MIN_UNITS_PER_TASK = 4
_TASK_WORDS = 1 + MAX_TASK_ARGS


class _Fused(Operation):
    """Several calls as one operation, which takes all their inputs and outputs.

    The members with the same number of elements form a *chain*, and are split into the same ranges. Chains do not
    depend on each other.
    """

    def __init__(self, members: Sequence[tuple[Call, Domain]]) -> None:
        self._members = members
        self._referenced_arrays: list[Array] = []

    def describe(self) -> str:
        return "; ".join(call.operation.describe() for call, _ in self._members)

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Plan the fused calls as a single round, unless that would save no barrier.

        A *round* is an array of tasks that run in parallel, followed by a barrier. Calls with the same element count
        are split into the same ranges, so one task can run all of those calls on one range.
        """
        rounds_by_size = self._plan_each_call(inputs, outputs)
        all_rounds = [round_ for rounds in rounds_by_size.values() for round_ in rounds]
        is_single_threaded = all(len(round_) == 1 for round_ in all_rounds)
        if len(all_rounds) == 1 or is_single_threaded:
            return [*all_rounds]
        # Row i of a table lists the tasks for range i, one from each round. One new task runs a whole row.
        tables = [np.stack(rounds, axis=1) for rounds in rounds_by_size.values()]
        self._referenced_arrays = all_rounds + tables  # The new tasks point into these arrays, so keep them alive.
        return [np.concatenate([_build_chain_tasks(table) for table in tables])]

    def _plan_each_call(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> dict[int, list[Array]]:
        """Plan each call separately, and return the calls' arrays of tasks, grouped by the calls' element counts.

        `inputs` and `outputs` list the arrays of all calls, one call after another.
        """
        splits_by_size = _split_chains(tuple(domain for _call, domain in self._members), pool.thread_count)
        task_arrays_by_size: dict[int, list[Array]] = {size: [] for size in splits_by_size}
        remaining_inputs, remaining_outputs = iter(inputs), iter(outputs)
        for call, domain in self._members:
            assert isinstance(call.operation, RangeOperation), "it has a domain"
            call_inputs = [next(remaining_inputs) for _ in call.inputs]
            call_outputs = [next(remaining_outputs) for _ in call.outputs]
            size = domain.size  # The call's element count.
            task_arrays_by_size[size] += call.operation.plan_ranges(call_inputs, call_outputs, splits_by_size[size])
        return task_arrays_by_size


def fuse_calls(calls: Sequence[Call]) -> list[Call]:
    """Replace each run of consecutive range operations by one fused call.

    A run ends before a call that reads an earlier member's result in another order or size, or that overwrites a buffer
    which the run uses. Either would make one range depend on another.
    """
    fused: list[Call] = []
    members: list[tuple[Call, Domain]] = []
    written = set[Buffer]()
    used = set[Buffer]()

    def end_run() -> None:
        if members:
            inputs = [view for call, _ in members for view in call.inputs]
            outputs = [view for call, _ in members for view in call.outputs]
            fused.append(Call(_Fused(members.copy()), inputs, outputs))
        for collection in (members, written, used):
            collection.clear()

    for call in calls:
        operation = call.operation
        domain = operation.find_domain(call.inputs, call.outputs) if isinstance(operation, RangeOperation) else None
        if domain is None or not domain.size:  # It cannot be split into ranges, so it stays a call of its own.
            end_run()
            fused.append(call)
            continue
        earlier_results = (view for view in call.inputs if view.buffer in written)
        reads_in_order = all(view.fills_buffer and math.prod(view.shape) == domain.size for view in earlier_results)
        overwrites_buffer_in_use = any(view.buffer in used for view in call.outputs)
        if not reads_in_order or overwrites_buffer_in_use:
            end_run()
        members.append((call, domain))
        written.update(view.buffer for view in call.outputs)
        used.update(view.buffer for view in (*call.inputs, *call.outputs))
    end_run()
    return fused


@lru_cache(maxsize=512)
def _split_chains(domains: tuple[Domain, ...], threads: int) -> dict[int, Split]:
    """Decide how to divide fused operations among threads. Each `Domain` describes the elements of one operation.

    Operations with the same element count (`size`) form a *chain*, and are split into the same ranges. The result maps
    each size to its split.
    """
    chains: dict[int, list[Domain]] = {}
    for domain in domains:
        chains.setdefault(domain.size, []).append(domain)
    splits = {size: _split_chain(chain, threads) for size, chain in chains.items()}
    work_by_size = {size: size * len(chain) for size, chain in chains.items()}  # Elements times operations.
    longest_task_work = max(work // splits[size].n_ranges for size, work in work_by_size.items())
    saved_work = sum(work_by_size.values()) - longest_task_work
    if saved_work < _BARRIER_WORK:  # Threads would save less than their barrier costs, so split nothing.
        return {size: Split(size, unit=size, n_ranges=1) for size in chains}
    return splits


def _split_chain(chain: Sequence[Domain], threads: int) -> Split:
    """Divide the elements of a `chain` of equally large operations into ranges, one range for each task."""
    size = chain[0].size
    work = size * len(chain)  # Elements times operations.
    # Use one task per thread, but fewer if they would be too small, and more if they would be too large.
    n_busy_threads = min(threads, work // _MIN_TASK_WORK)
    n_wanted_tasks = max(1, n_busy_threads, work // _MAX_TASK_WORK)
    unit = _choose_unit(chain, n_wanted_tasks)  # The length of every range is a multiple of this.
    n_ranges = min(n_wanted_tasks, size // unit)
    return Split(size, unit if n_ranges > 1 else size, n_ranges)


def _choose_unit(chain: Sequence[Domain], n_tasks: int) -> int:
    """Return the *unit* for a chain of equally large operations. Each task will get a multiple of that many elements.

    Large units are faster, because a kernel has an overhead for each row or part of a row. Small units give the tasks
    more equal shares.
    """
    size = chain[0].size
    # Each operation has its own smallest unit and its own row width. Find common multiples that suit all operations.
    min_unit = math.lcm(*(domain.unit for domain in chain))
    row_size = math.lcm(min_unit, *(domain.width for domain in chain))
    # If there are more tasks than rows, try to cut the rows into equal parts, with at most one part per task.
    for part_size in range(min_unit, row_size, min_unit):
        if row_size % part_size == 0 and part_size * n_tasks >= size:
            return part_size
    # Otherwise use whole rows. Double the unit as long as each task would still get several units.
    unit = row_size
    while size % (2 * unit) == 0 and size >= 2 * unit * _MIN_UNITS_PER_TASK * n_tasks:
        unit *= 2
    return unit


def _build_chain_tasks(table: Array) -> Array:
    """Return a task for each sequence in a table of tasks [ranges, links, words]."""
    addresses = buffer_address(table) + table.strides[0] * np.arange(len(table))
    return build_tasks(_compile_chain(), addresses, table.shape[1])


@cache
def _compile_chain() -> CompiledKernel:
    """Compile a task that runs other tasks in order. Each is a function's address followed by its arguments."""

    @jit(1, 1)
    def kernel(emitter: Emitter) -> None:
        [tasks] = emitter.pointers
        [n_tasks] = emitter.integers
        with emitter.loop(n_tasks) as index:
            task = tasks.cast("int64") + index * _TASK_WORDS
            function, *args = ((task + word).load() for word in range(_TASK_WORDS))
            emitter.call_task(function, emitter.scratch, *args)

    return kernel
