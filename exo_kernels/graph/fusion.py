"""Fuse consecutive light operations, so that each thread-pool task runs all of them on one range of elements.

Alone, each is too small to repay a barrier, and would run on one thread. In a prefill, a task's results stay in cache.

Only a `RangeOperation` can be fused, because it can compute any range of its elements separately. Its `Domain` gives
the number of elements (`size`), the length of a row (`width`), and the smallest range that it can compute (`unit`).
"""

import math
from collections.abc import Sequence
from functools import cache, lru_cache

import numpy as np

from exo_kernels.codegen.emitter import Emitter, jit
from exo_kernels.codegen.jit import Array, CompiledKernel, buffer_address
from exo_kernels.graph.ranges import Domain, RangeOperation, Split
from exo_kernels.graph.schedule import Call
from exo_kernels.runtime.operation import Operation, Step
from exo_kernels.runtime.thread_pool import MAX_TASK_ARGS, build_tasks, pool

_MIN_TASK_WORK, _MAX_TASK_WORK, _BARRIER_WORK = 1 << 10, 1 << 16, 1 << 12
"""Work counts each element once per operation. A barrier is assumed to take a few microseconds at most."""
_MIN_CHUNKS_PER_TASK = 4
_TASK_WORDS = 1 + MAX_TASK_ARGS


class _Fused(Operation):
    """Several calls as one operation, which takes all their inputs and outputs.

    The calls with the same number of elements form a *chain*, and are split into the same ranges. Chains do not
    depend on each other.
    """

    def __init__(self, members: Sequence[tuple[Call, Domain]]) -> None:
        self._calls_and_domains = members
        self._referenced_arrays: list[Array] = []

    def describe(self) -> str:
        return "; ".join(call.operation.describe() for call, _ in self._calls_and_domains)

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
        """Plan each call separately. Return the rounds of parallel tasks, grouped by the calls' element counts.

        `inputs` and `outputs` list the operands of all calls, one call after another.
        """
        splits_by_size = _split_chains(tuple(domain for _call, domain in self._calls_and_domains), pool.thread_count)
        rounds_by_size: dict[int, list[Array]] = {size: [] for size in splits_by_size}
        remaining_inputs, remaining_outputs = iter(inputs), iter(outputs)
        for call, domain in self._calls_and_domains:
            assert isinstance(call.operation, RangeOperation), "it has a domain"  # No other operation has a `Domain`.
            call_inputs = [next(remaining_inputs) for _ in call.inputs]
            call_outputs = [next(remaining_outputs) for _ in call.outputs]
            split = splits_by_size[domain.size]
            rounds_by_size[domain.size] += call.operation.plan_ranges(call_inputs, call_outputs, split)
        return rounds_by_size


def fuse_calls(calls: Sequence[Call]) -> list[Call]:
    """Replace each run of consecutive calls that can be split into independent ranges by one fused call."""
    new_calls: list[Call] = []
    run: list[tuple[Call, Domain]] = []
    for call in calls:
        operation = call.operation
        domain = operation.find_domain(call.inputs, call.outputs) if isinstance(operation, RangeOperation) else None
        if domain is None or not domain.size:  # The call cannot be split into ranges, so it is not fused.
            new_calls += [*_fuse_run(run), call]
            run = []
        elif _can_join_run(run, call, domain):
            run.append((call, domain))
        else:
            new_calls += _fuse_run(run)
            run = [(call, domain)]
    return new_calls + _fuse_run(run)


def _can_join_run(run: Sequence[tuple[Call, Domain]], call: Call, domain: Domain) -> bool:
    """Return whether `call` can follow the calls in `run` without making one range of elements depend on another."""
    read_buffers = {view.buffer for earlier_call, _ in run for view in earlier_call.inputs}
    written_buffers = {view.buffer for earlier_call, _ in run for view in earlier_call.outputs}
    earlier_results = (view for view in call.inputs if view.buffer in written_buffers)
    # Element i reads element i of an earlier result if the view is that whole buffer, in order and of equal size.
    reads_same_range = all(view.fills_buffer and math.prod(view.shape) == domain.size for view in earlier_results)
    overwrites_buffer = any(view.buffer in read_buffers or view.buffer in written_buffers for view in call.outputs)
    return reads_same_range and not overwrites_buffer


def _fuse_run(run: Sequence[tuple[Call, Domain]]) -> list[Call]:
    inputs = [view for call, _ in run for view in call.inputs]
    outputs = [view for call, _ in run for view in call.outputs]
    return [Call(_Fused(run), inputs, outputs)] if run else []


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
    unit = _choose_chunk_size(chain, n_wanted_tasks)  # The length of every range is a multiple of this.
    n_ranges = min(n_wanted_tasks, size // unit)
    return Split(size, unit if n_ranges > 1 else size, n_ranges)


def _choose_chunk_size(chain: Sequence[Domain], n_tasks: int) -> int:
    """Return the size of the chunks in which a chain of equally large operations hands its elements to `n_tasks` tasks.

    Large chunks are faster, because a kernel has an overhead for each row or part of a row. Small chunks give the tasks
    more equal shares.
    """
    size = chain[0].size
    # Find the smallest chunk and the row length that suit all operations.
    min_chunk_size = math.lcm(*(domain.unit for domain in chain))
    row_size = math.lcm(min_chunk_size, *(domain.width for domain in chain))
    # Prefer the smallest equal part of a row that yields at most one chunk per task.
    for part_size in range(min_chunk_size, row_size, min_chunk_size):
        if row_size % part_size == 0 and size / part_size <= n_tasks:
            return part_size
    # Otherwise use whole rows. Double the chunk size as long as that leaves enough equal chunks.
    min_n_chunks = _MIN_CHUNKS_PER_TASK * n_tasks
    chunk_size = row_size
    while size % (2 * chunk_size) == 0 and size // (2 * chunk_size) >= min_n_chunks:
        chunk_size *= 2
    return chunk_size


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
