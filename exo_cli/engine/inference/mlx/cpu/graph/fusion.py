"""Fuse consecutive light operations into one round, in which each task takes a range of elements through all of them.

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
        """Plan each member's rounds, then join them into one round in which each task runs one range of one chain."""
        splits = _split_chains(tuple(domain for _, domain in self._members), pool.thread_count)
        rounds_by_size: dict[int, list[Array]] = {size: [] for size in splits}
        for call, domain in self._members:
            assert isinstance(call.operation, RangeOperation), "it has a domain"
            # Each member takes its own arrays from the front of those that remain.
            own_inputs, inputs = inputs[: len(call.inputs)], inputs[len(call.inputs) :]
            own_outputs, outputs = outputs[: len(call.outputs)], outputs[len(call.outputs) :]
            rounds_by_size[domain.size] += call.operation.plan_ranges(own_inputs, own_outputs, splits[domain.size])
        member_rounds = [tasks for chain in rounds_by_size.values() for tasks in chain]
        if len(member_rounds) == 1 or all(len(tasks) == 1 for tasks in member_rounds):  # Joining saves no barrier.
            return [*member_rounds]
        # Row i of a chain's table lists the tasks for range i, one from each round. One new task runs a whole row.
        tables = [np.stack(chain, axis=1) for chain in rounds_by_size.values()]
        self._referenced_arrays = member_rounds + tables  # The tasks point into these, so keep them alive.
        return [np.concatenate([_build_chain_tasks(table) for table in tables])]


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
    """Return the split of each chain, by its size. All stay whole if threads would save less than a barrier costs."""
    chains: dict[int, list[Domain]] = {}
    for domain in domains:
        chains.setdefault(domain.size, []).append(domain)
    splits = {size: _split_chain(chain, threads) for size, chain in chains.items()}
    longest_task = max(size * len(chain) // splits[size].n_ranges for size, chain in chains.items())
    total_work = sum(domain.size for domain in domains)
    saved_work = total_work - longest_task
    if saved_work < _BARRIER_WORK:
        return {size: Split(size, unit=size, n_ranges=1) for size in chains}
    return splits


def _split_chain(chain: Sequence[Domain], threads: int) -> Split:
    """Divide a chain's elements into ranges for the threads, each a multiple of a unit.

    The unit is as large as still balances the tasks, because a kernel has an overhead for each row or part of a row.
    """
    size = chain[0].size
    work = size * len(chain)
    # Use one task per thread, but fewer if they would be too small, and more if they would be too large.
    n_busy_threads = min(threads, work // _MIN_TASK_WORK)
    n_tasks = max(1, n_busy_threads, work // _MAX_TASK_WORK)
    # The smallest unit and the shortest row that suit every member.
    min_unit = math.lcm(*(domain.unit for domain in chain))
    row_size = math.lcm(min_unit, *(domain.width for domain in chain))
    # Start from the smallest divisor of a row that gives each task at most one unit, or else from a whole row.
    row_divisors = (divisor for divisor in range(min_unit, row_size, min_unit) if row_size % divisor == 0)
    unit = next((divisor for divisor in row_divisors if divisor * n_tasks >= size), row_size)
    # Double the unit while each task still gets several.
    while size % (2 * unit) == 0 and size >= 2 * unit * _MIN_UNITS_PER_TASK * n_tasks:
        unit *= 2
    n_ranges = min(n_tasks, size // unit)
    return Split(size, unit if n_ranges > 1 else size, n_ranges)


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
