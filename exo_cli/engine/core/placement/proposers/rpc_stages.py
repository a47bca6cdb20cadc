"""Divide a GGUF model among the ranks of llama.cpp. Each holds one stage, which `offload` fits to its machine.

llama.cpp runs the stages one after another, so a token takes the sum of their times. The fastest memory is therefore
filled first, and memory of similar speed in proportion to its room.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from itertools import accumulate, pairwise
from typing import NamedTuple

from exo_cli.engine.core.lib.apportionment import to_ranges
from exo_cli.engine.core.placement.connectivity import NodeSet
from exo_cli.engine.core.placement.ledger import NODE_LIMIT, RAM, Budget
from exo_cli.engine.core.placement.offload import (
    EXPERT_BATCH_TOKENS,
    MachineBudget,
    Offload,
    Settings,
    Stage,
    plan_stage,
)
from exo_cli.engine.core.placement.plan import PlacementProblem, Plan, PlannedShard
from exo_cli.engine.core.placement.proposers.contract import Layout
from exo_cli.engine.core.placement.proposers.cuts import align_to_cuts
from exo_cli.engine.core.placement.speed import MIN_SPEED_RATIO

_MAX_RAM_READ_GROWTH = 1.25
"""A larger batch may raise the weights that a token reads from RAM by this factor, which bounds its cost to decode."""


class _Room(NamedTuple):
    """More layers that a rank can take, each at the same cost."""

    layer_seconds: float
    n_layers: int
    rank: int = 0


class _Role(NamedTuple):
    """Everything that determines how many layers a rank can hold."""

    node_id: str
    is_first: bool
    is_last: bool
    group_has_gpu: bool
    budget: MachineBudget
    context_tokens: int
    settings: Settings


class StagePlanner:
    """Plans the stages of one problem's candidates, and remembers what each node can hold."""

    def __init__(self, problem: PlacementProblem) -> None:
        self._problem = problem
        self._n_layers = problem.card.n_layers
        assert problem.card.gguf_layout is not None, "the model is offloaded"
        sizes = [layer.dense_bytes + layer.expert_bytes for layer in problem.card.gguf_layout.layers]
        self._min_layer_bytes = max(1, min(sizes))
        self._weight_sums = [*accumulate(sizes, initial=0)]
        memo = {} if problem.scope.memo is None else problem.scope.memo
        plan_for_command = cache(partial(plan_stage, problem.command))
        self._plan_stage: Callable[..., Offload] = memo.setdefault(plan_stage, plan_for_command)
        self._get_largest_start = cache(self._find_largest_start)
        self._get_rooms = memo.setdefault(_Room, cache(self._list_rooms))

    def fit(self, layout: Layout, context_tokens: int, settings: Settings) -> Plan:
        """Fit each rank's layers to its machine."""
        return self._fit(layout, context_tokens, settings)[0]

    def improve(self, plan: Plan, layout: Layout, settings: Settings) -> Plan | None:
        """Return the plan with larger settings, if they stay within budget and keep as much on the GPUs."""
        offload = plan.shards[0].offload
        if offload and offload.batch_tokens in EXPERT_BATCH_TOKENS:  # Keep a batch that `enlarge_batch` has chosen.
            settings = settings._replace(gpu_batch_tokens=offload.batch_tokens)
        larger, is_within_budget = self._fit(layout, plan.context_tokens, settings)
        is_as_fast = larger.gpu_fraction >= plan.gpu_fraction and not larger.mapped_bytes
        return larger if is_within_budget and is_as_fast and not larger.missing_bytes else None

    def enlarge_batch(self, plan: Plan, layout: Layout, settings: Settings) -> Plan:
        """Return the plan with the largest batch that is worth the experts that its buffers move from a card to RAM."""
        if len(plan.shards) > 1 or self._problem.command.batch_tokens or not self._streams_experts(plan.shards[0]):
            return plan
        for batch_tokens in EXPERT_BATCH_TOKENS:
            # A prompt that stays cached saves more than a faster prefill does.
            with_cache = Settings(n_contexts=1, n_slots=1, gpu_batch_tokens=batch_tokens)
            roomy, is_within_budget = self._fit(layout, plan.context_tokens, with_cache)
            if not is_within_budget or roomy.missing_bytes or roomy.mapped_bytes:
                continue
            larger = self.fit(layout, plan.context_tokens, settings._replace(gpu_batch_tokens=batch_tokens))
            keeps_layers = _count_gpu_layers(larger.shards[0]) >= _count_gpu_layers(plan.shards[0])
            max_ram_fraction = _MAX_RAM_READ_GROWTH * (1 - plan.gpu_fraction)
            if keeps_layers and 1 - larger.gpu_fraction <= max_ram_fraction:
                return larger
        return plan

    def _streams_experts(self, shard: PlannedShard) -> bool:
        """Return whether prefill copies experts from RAM to a card."""
        if shard.offload is None or not shard.offload.cpu_expert_layers:
            return False
        devices = self._problem.state.nodes[shard.node_id].facts.devices
        return any(device.device_id == shard.devices[0].device_id and not device.shares_ram for device in devices)

    def _fit(self, layout: Layout, context_tokens: int, settings: Settings) -> tuple[Plan, bool]:
        """Return the plan for a layout, and whether every stage stays within the budget that these settings allow."""
        problem = self._problem
        has_gpu = self._has_gpu(layout.node_ids)
        shards = list[PlannedShard]()
        is_within_budget = True
        for node_id, layers in zip(layout.node_ids, layout.layers, strict=True):
            budget = problem.ledger.budget(node_id, (shard.claim for shard in shards))
            stage = Stage(layers, is_first=not shards, group_has_gpu=has_gpu) if len(layout.layers) > 1 else None
            offload = self._plan_stage(context_tokens, settings, self._read_budget(node_id, budget), stage)
            shards.append(_to_shard(node_id, layers, offload))
            is_within_budget &= not offload.excess_bytes
        return Plan(problem, context_tokens, tuple(shards)), is_within_budget

    def _has_gpu(self, node_ids: NodeSet) -> bool:
        return any(pool != RAM for node_id in node_ids for pool in self._problem.pools[node_id])

    def _read_budget(self, node_id: str, budget: Budget) -> MachineBudget:
        devices = self._problem.state.nodes[node_id].facts.devices
        pools = self._problem.pools[node_id]
        usable = tuple((device, budget[device.device_id]) for device in devices if device.device_id in pools)
        return MachineBudget(budget[RAM], usable, budget.get(NODE_LIMIT))

    def divide(self, node_ids: NodeSet, context_tokens: int, settings: Settings) -> list[range] | None:
        """Return each rank's layers, or None if the ranks cannot hold the model."""
        budgets = self._problem.share_memory(node_ids)
        has_gpu = self._has_gpu(node_ids)
        rooms = list[_Room]()
        limits = list[int]()
        for rank, node_id in enumerate(node_ids):
            budget = self._read_budget(node_id, budgets[node_id])
            is_last = rank == len(node_ids) - 1
            role = _Role(node_id, rank == 0, is_last, has_gpu, budget, context_tokens, settings)
            rank_rooms = self._get_rooms(role)
            if rank_rooms is None:
                return None
            rooms += (room._replace(rank=rank) for room in rank_rooms)
            limits.append(1 + sum(room.n_layers for room in rank_rooms))
        if sum(limits) < self._n_layers:
            return None
        counts = self._fill(rooms, len(node_ids))
        return align_to_cuts(to_ranges(counts), self._problem.cuts, limits)

    def _fill(self, rooms: Sequence[_Room], n_ranks: int) -> list[int]:
        """Return each rank's number of layers: one each, and the rest in the fastest rooms, the emptiest first."""
        counts = [1] * n_ranks
        for tier in _group_by_speed(rooms):
            free = [room.n_layers for room in tier]
            free_fractions = [1.0] * len(tier)
            n_unassigned = self._n_layers - sum(counts)
            for _ in range(min(n_unassigned, sum(free))):
                emptiest = free_fractions.index(max(free_fractions))
                free[emptiest] -= 1
                free_fractions[emptiest] = free[emptiest] / tier[emptiest].n_layers
                counts[tier[emptiest].rank] += 1
        return counts

    def _list_rooms(self, role: _Role) -> list[_Room] | None:
        """Return a rank's room beyond its first layer, on GPUs and then in RAM, or None if it cannot hold one."""

        def plan(count: int) -> Offload:
            stage = Stage(self._select_layers(role, count), role.is_first, role.group_has_gpu)
            return self._plan_stage(role.context_tokens, role.settings, role.budget, stage)

        def estimate_seconds(count: int) -> float:
            shard = _to_shard(role.node_id, self._select_layers(role, count), plan(count))
            return self._problem.speed.stage_seconds(shard, has_head=role.is_first)

        n_other_ranks = 1 if role.is_first or role.is_last else 2
        gpu_bytes = sum(usable_bytes for _, usable_bytes in role.budget.devices)
        counts = range(1, self._n_layers + 1 - n_other_ranks)
        counts = counts[: (role.budget.ram_bytes + gpu_bytes) // self._min_layer_bytes]
        limit = bisect_left(counts, True, key=lambda count: plan(count).excess_bytes > 0)
        if limit == 0:
            return None
        gpu_counts = counts[: min(limit, gpu_bytes // self._min_layer_bytes)]
        gpu_limit = bisect_left(gpu_counts, True, key=lambda count: not plan(count).holds_on_gpus(count))
        # The last layers may fit only in place of a GPU's buffers. That slows down all others, so they are used last.
        fast_limit = limit
        if plan(1).devices and not plan(limit).devices:
            fast_limit = bisect_left(counts[:limit], True, key=lambda count: not plan(count).devices)
        breakpoints = sorted({1, max(1, gpu_limit), fast_limit})
        rooms = list[_Room]()
        for low, high in pairwise(breakpoints):
            layer_seconds = (estimate_seconds(high) - estimate_seconds(low)) / (high - low)
            rooms.append(_Room(layer_seconds, n_layers=high - low))
        if fast_limit != limit:
            rooms.append(_Room(math.inf, n_layers=limit - fast_limit))
        return rooms

    def _select_layers(self, role: _Role, count: int) -> range:
        """Return the layers of a rank that has `count`. For a middle rank, assume the largest that it could get."""
        if role.is_first:
            return range(count)
        start = self._n_layers - count if role.is_last else self._get_largest_start(count)
        return range(start, start + count)

    def _find_largest_start(self, count: int) -> int:
        """Return where the largest `count` layers after the first begin. Of equals, the last rank's plan is reused."""
        sums = self._weight_sums
        return max(range(self._n_layers - count, 0, -1), key=lambda start: sums[start + count] - sums[start])


def _to_shard(node_id: str, layers: range, offload: Offload) -> PlannedShard:
    return PlannedShard(node_id, layers, offload.memory_bytes, offload.devices, offload.plan)


def _count_gpu_layers(shard: PlannedShard) -> int:
    return sum(device.n_layers for device in shard.devices)


def _group_by_speed(rooms: Sequence[_Room]) -> Iterator[list[_Room]]:
    """Yield the rooms from fastest to slowest, in groups that differ by less than the error of an estimate."""
    remaining = sorted(rooms, key=lambda room: room.layer_seconds)
    while remaining:
        slowest = max(remaining[0].layer_seconds, MIN_SPEED_RATIO * remaining[0].layer_seconds)
        tier = [room for room in remaining if room.layer_seconds <= slowest]
        yield tier
        remaining = remaining[len(tier) :]
