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
    """Takes the inputs and outputs of all its members. Those of one size form a chain, and chains are independent."""

    def __init__(self, members: Sequence[tuple[Call, Domain]]) -> None:
        self._members = members
        self._kept: list[Array] = []

    def describe(self) -> str:
        return "; ".join(call.operation.describe() for call, _ in self._members)

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Plan each member over the ranges of its chain, and join the rounds into one whose tasks each run a chain."""
        splits = _split_chains(tuple(domain for _, domain in self._members), pool.thread_count)
        chains: dict[int, list[Array]] = {size: [] for size in splits}
        for call, domain in self._members:
            assert isinstance(call.operation, RangeOperation), "it has a domain"
            n_inputs = len(call.inputs)
            n_outputs = len(call.outputs)
            split = splits[domain.size]
            chains[domain.size] += call.operation.plan_ranges(inputs[:n_inputs], outputs[:n_outputs], split)
            inputs = inputs[n_inputs:]
            outputs = outputs[n_outputs:]
        links = [tasks for chain in chains.values() for tasks in chain]
        if len(links) == 1 or all(len(tasks) == 1 for tasks in links):  # Joining would save no barrier.
            return [*links]
        tables = [np.stack(chain, axis=1) for chain in chains.values()]
        self._kept = links + tables  # The tasks point into these.
        return [np.concatenate([_build_chain_tasks(table) for table in tables])]


def fuse_calls(calls: Sequence[Call]) -> list[Call]:
    """Replace each run of range operations by one call, as far as each range needs no other range's results."""
    fused: list[Call] = []
    members: list[tuple[Call, Domain]] = []
    written = set[Buffer]()
    used = set[Buffer]()

    def flush() -> None:
        if members:
            inputs = [view for call, _ in members for view in call.inputs]
            outputs = [view for call, _ in members for view in call.outputs]
            fused.append(Call(_Fused(members[:]), inputs, outputs))
        for collection in (members, written, used):
            collection.clear()

    for call in calls:
        operation = call.operation
        domain = operation.find_domain(call.inputs, call.outputs) if isinstance(operation, RangeOperation) else None
        if domain is None or not domain.size:
            flush()
            fused.append(call)
            continue
        earlier_results = (view for view in call.inputs if view.buffer in written)
        reads_in_order = all(view.fills_buffer and math.prod(view.shape) == domain.size for view in earlier_results)
        overwrites_buffer_in_use = any(view.buffer in used for view in call.outputs)
        if not reads_in_order or overwrites_buffer_in_use:
            flush()
        members.append((call, domain))
        written.update(view.buffer for view in call.outputs)
        used.update(view.buffer for view in (*call.inputs, *call.outputs))
    flush()
    return fused


@lru_cache(maxsize=512)
def _split_chains(domains: tuple[Domain, ...], threads: int) -> dict[int, Split]:
    """Split the chain of each size, unless that would save less than a barrier costs."""
    chains: dict[int, list[Domain]] = {}
    for domain in domains:
        chains.setdefault(domain.size, []).append(domain)
    splits = {size: _split_chain(chain, threads) for size, chain in chains.items()}
    longest_task = max(size * len(chain) // splits[size].n_ranges for size, chain in chains.items())
    total_work = sum(domain.size for domain in domains)
    if total_work - longest_task < _BARRIER_WORK:
        return {size: Split(size, size, 1) for size in chains}
    return splits


def _split_chain(chain: Sequence[Domain], threads: int) -> Split:
    """Divide a chain's elements into ranges for the threads.

    It prefers a large unit, because a kernel has an overhead for each row or part of a row.
    """
    size = chain[0].size
    work = size * len(chain)
    count = max(1, min(threads, work // _MIN_TASK_WORK), work // _MAX_TASK_WORK)
    min_unit = math.lcm(*(domain.unit for domain in chain))
    row = math.lcm(min_unit, *(domain.width for domain in chain))
    # Start from the smallest divisor of a row that gives each task at most one unit, or else from a whole row.
    divisors = (unit for unit in range(min_unit, row, min_unit) if row % unit == 0)
    unit = next((unit for unit in divisors if unit * count >= size), row)
    while size % (2 * unit) == 0 and size >= 2 * unit * _MIN_UNITS_PER_TASK * count:
        unit *= 2
    count = min(count, size // unit)
    return Split(size, unit if count > 1 else size, count)


def _build_chain_tasks(table: Array) -> Array:
    """Return a task for each sequence in a table of tasks [ranges, links, words]."""
    addresses = buffer_address(table) + table.strides[0] * np.arange(len(table))
    return build_tasks(_compile_chain(), addresses, table.shape[1])


@cache
def _compile_chain() -> CompiledKernel:
    """Compile a task that runs other tasks in order. It takes their address and number."""

    @jit(1, 1)
    def kernel(emitter: Emitter) -> None:
        with emitter.loop(emitter.integers[0]) as index:
            task = emitter.pointers[0].cast("int64") + index * _TASK_WORDS
            function, *args = ((task + word).load() for word in range(_TASK_WORDS))
            emitter.call_task(function, emitter.scratch, *args)

    return kernel
