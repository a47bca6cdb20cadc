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
    """A rank's room for `n_layers` more layers in one kind of memory, each adding `layer_seconds` to a token."""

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
        self._get_largest_start = cache(self._find_largest_start)
        # All planners of one command share two cached functions through the memo: the first planner stores them, and
        # later ones reuse them. `plan_stage` and `_Room` serve only as unique keys.
        memo = {} if problem.scope.memo is None else problem.scope.memo
        cached_plan_stage = cache(partial(plan_stage, problem.command))
        self._plan_stage: Callable[..., Offload] = memo.setdefault(plan_stage, cached_plan_stage)
        self._get_rooms = memo.setdefault(_Room, cache(self._list_rooms))

    def fit(self, layout: Layout, context_tokens: int, settings: Settings) -> Plan:
        """Fit each rank's layers to its machine."""
        return self._fit(layout, context_tokens, settings)[0]

    def improve(self, plan: Plan, layout: Layout, settings: Settings) -> Plan | None:
        """Refit a plan with larger settings. Return None if they do not fit, or push weights off a GPU or to disk."""
        offload = plan.shards[0].offload
        if offload and offload.batch_tokens in EXPERT_BATCH_TOKENS:  # Keep a batch that `enlarge_batch` has chosen.
            settings = settings._replace(gpu_batch_tokens=offload.batch_tokens)
        larger, is_within_budget = self._fit(layout, plan.context_tokens, settings)
        is_as_fast = larger.gpu_fraction >= plan.gpu_fraction and not larger.mapped_bytes
        return larger if is_within_budget and is_as_fast and not larger.missing_bytes else None

    def enlarge_batch(self, plan: Plan, layout: Layout, settings: Settings) -> Plan:
        """Return the plan with a larger prefill batch if its experts are copied from RAM to a GPU, or else `plan`.

        A larger batch copies them less often, but its buffers displace experts from the GPU. The largest batch wins
        that displaces no layer, leaves room for the prompt cache, and keeps RAM reads within `_MAX_RAM_READ_GROWTH`.
        """
        if self._problem.command.batch_tokens:  # The user chose the batch size.
            return plan
        if len(plan.shards) > 1 or not self._streams_experts(plan.shards[0]):
            return plan
        for batch_tokens in EXPERT_BATCH_TOKENS:  # The largest comes first.
            if not self._fits_with_prompt_cache(layout, plan.context_tokens, batch_tokens):
                continue  # A prompt that stays cached saves more than a faster prefill does.
            larger = self.fit(layout, plan.context_tokens, settings._replace(gpu_batch_tokens=batch_tokens))
            keeps_layers = _count_gpu_layers(larger.shards[0]) >= _count_gpu_layers(plan.shards[0])
            old_ram_fraction = 1 - plan.gpu_fraction
            new_ram_fraction = 1 - larger.gpu_fraction
            if keeps_layers and new_ram_fraction <= _MAX_RAM_READ_GROWTH * old_ram_fraction:
                return larger
        return plan

    def _fits_with_prompt_cache(self, layout: Layout, context_tokens: int, batch_tokens: int) -> bool:
        settings = Settings(n_contexts=1, n_slots=1, has_prompt_cache=True, gpu_batch_tokens=batch_tokens)
        plan, is_within_budget = self._fit(layout, context_tokens, settings)
        return is_within_budget and not plan.missing_bytes and not plan.mapped_bytes

    def _streams_experts(self, shard: PlannedShard) -> bool:
        """Return whether prefill copies experts from RAM to a discrete GPU."""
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
            earlier_claims = (shard.claim for shard in shards)  # Earlier ranks may use the same machine's memory.
            budget = problem.ledger.budget(node_id, earlier_claims)
            stage = Stage(layers, is_first=not shards, group_has_gpu=has_gpu) if len(layout.layers) > 1 else None
            offload = self._plan_stage(context_tokens, settings, self._to_machine_budget(node_id, budget), stage)
            shards.append(_to_shard(node_id, layers, offload))
            is_within_budget &= not offload.excess_bytes
        return Plan(problem, context_tokens, tuple(shards)), is_within_budget

    def _has_gpu(self, node_ids: NodeSet) -> bool:
        return any(pool != RAM for node_id in node_ids for pool in self._problem.pools[node_id])

    def _to_machine_budget(self, node_id: str, budget: Budget) -> MachineBudget:
        devices = self._problem.state.nodes[node_id].facts.devices
        pools = self._problem.pools[node_id]
        usable = tuple((device, budget[device.device_id]) for device in devices if device.device_id in pools)
        return MachineBudget(budget[RAM], usable, budget.get(NODE_LIMIT))

    def divide(self, node_ids: NodeSet, context_tokens: int, settings: Settings) -> list[range] | None:
        """Return each rank's layers, or None if the ranks cannot hold the model."""
        budgets = self._problem.share_memory(node_ids)
        has_gpu = self._has_gpu(node_ids)
        rooms = list[_Room]()
        max_layers = list[int]()
        for rank, node_id in enumerate(node_ids):
            budget = self._to_machine_budget(node_id, budgets[node_id])
            is_last = rank == len(node_ids) - 1
            is_first = rank == 0
            role = _Role(node_id, is_first, is_last, has_gpu, budget, context_tokens, settings)
            rank_rooms = self._get_rooms(role)
            if rank_rooms is None:
                return None
            rooms += (room._replace(rank=rank) for room in rank_rooms)
            max_layers.append(1 + sum(room.n_layers for room in rank_rooms))  # Rooms exclude the rank's first layer.
        if sum(max_layers) < self._n_layers:
            return None
        counts = self._fill(rooms, len(node_ids))
        return align_to_cuts(to_ranges(counts), self._problem.cuts, max_layers)

    def _fill(self, rooms: Sequence[_Room], n_ranks: int) -> list[int]:
        """Return each rank's layer count: one each, and the rest in the fastest memory that has room.

        Among rooms of similar speed, each layer goes to the one with the largest fraction still free.
        """
        counts = [1] * n_ranks
        for tier in _group_by_speed(rooms):
            free_layers = [room.n_layers for room in tier]
            free_fractions = [1.0] * len(tier)
            n_unassigned = self._n_layers - sum(counts)
            for _ in range(min(n_unassigned, sum(free_layers))):
                emptiest = free_fractions.index(max(free_fractions))
                free_layers[emptiest] -= 1
                free_fractions[emptiest] = free_layers[emptiest] / tier[emptiest].n_layers
                counts[tier[emptiest].rank] += 1
        return counts

    def _list_rooms(self, role: _Role) -> list[_Room] | None:
        """Return a rank's room for layers beyond its first, on GPUs and then in RAM, or None if not even one fits."""

        def plan_layers(count: int) -> Offload:
            stage = Stage(self._select_layers(role, count), role.is_first, role.group_has_gpu)
            return self._plan_stage(role.context_tokens, role.settings, role.budget, stage)

        def estimate_seconds(count: int) -> float:
            shard = _to_shard(role.node_id, self._select_layers(role, count), plan_layers(count))
            return self._problem.speed.stage_seconds(shard, has_head=role.is_first)

        max_layers, max_gpu_layers, max_fast_layers = self._find_layer_limits(role, plan_layers)
        if max_layers == 0:
            return None

        # Between these layer counts, the time grows linearly.
        breakpoints = sorted({1, max(1, max_gpu_layers), max_fast_layers})
        rooms = list[_Room]()
        for low, high in pairwise(breakpoints):
            layer_seconds = (estimate_seconds(high) - estimate_seconds(low)) / (high - low)
            rooms.append(_Room(layer_seconds, n_layers=high - low))
        if max_fast_layers != max_layers:  # These layers push the rank off its GPU, which slows all, so they go last.
            rooms.append(_Room(math.inf, n_layers=max_layers - max_fast_layers))
        return rooms

    def _find_layer_limits(self, role: _Role, plan_layers: Callable[[int], Offload]) -> tuple[int, int, int]:
        """Return the most layers that a rank can hold: at all, wholly on its GPUs, and without giving up its GPUs."""
        n_neighbors = 1 if role.is_first or role.is_last else 2  # Each needs a layer of its own.
        gpu_bytes = sum(usable_bytes for _, usable_bytes in role.budget.devices)
        total_bytes = role.budget.ram_bytes + gpu_bytes
        counts = range(1, self._n_layers + 1 - n_neighbors)[: total_bytes // self._min_layer_bytes]
        # The counts start at 1, so the index of the first one that fails is the largest count that passes.
        max_layers = bisect_left(counts, True, key=lambda count: plan_layers(count).excess_bytes > 0)
        if max_layers == 0:
            return 0, 0, 0
        gpu_counts = counts[: min(max_layers, gpu_bytes // self._min_layer_bytes)]
        max_gpu_layers = bisect_left(gpu_counts, True, key=lambda count: not plan_layers(count).holds_on_gpus(count))
        # The last few layers may fit only if the GPU is dropped to free its buffers.
        max_fast_layers = max_layers
        if plan_layers(1).devices and not plan_layers(max_layers).devices:
            max_fast_layers = bisect_left(counts[:max_layers], True, key=lambda count: not plan_layers(count).devices)
        return max_layers, max_gpu_layers, max_fast_layers

    def _select_layers(self, role: _Role, count: int) -> range:
        """Return the `count` layers that a rank would hold. For a middle rank, assume the heaviest possible range."""
        if role.is_first:
            return range(count)
        start = self._n_layers - count if role.is_last else self._get_largest_start(count)
        return range(start, start + count)

    def _find_largest_start(self, count: int) -> int:
        """Return the start of the heaviest range of `count` layers, not counting a range that starts at layer 0.

        On a tie the latest wins, so that the last rank's cached plan is reused.
        """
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
        fastest = remaining[0].layer_seconds
        slowest = max(fastest, MIN_SPEED_RATIO * fastest)  # A tier has its first room, even if the time is negative.
        tier = [room for room in remaining if room.layer_seconds <= slowest]
        yield tier
        remaining = remaining[len(tier) :]
