"""Divide a GGUF model among the ranks of llama.cpp. Each holds one stage, which `offload` fits to its machine.

A decoded token passes the stages in turn, and so takes the sum of their times. The fastest memory is therefore
filled first, and memory of similar speed in proportion to its room.

Every rank holds at least one layer. Its capacity for further layers is described as segments, each with one speed: for
example, 10 more layers on its GPU at 1 ms each, and then 20 in RAM at 5 ms each. Settings are llama.cpp's number of
concurrent requests, caches and batch sizes.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from itertools import accumulate, pairwise
from typing import NamedTuple

from exo_cli.engine.core.lib.apportionment import to_ranges
from exo_cli.engine.core.placement.common_scale import MIN_SPEED_RATIO
from exo_cli.engine.core.placement.connectivity import NodeSet
from exo_cli.engine.core.placement.ledger import NODE_LIMIT, RAM, Budget
from exo_cli.engine.core.placement.offload import (
    EXPERT_BATCH_TOKENS,
    MachineBudget,
    Offload,
    Settings,
    Stage,
    plan_stage,
    runs_cache_in_graph,
)
from exo_cli.engine.core.placement.plan import PlacementProblem, Plan, PlannedShard
from exo_cli.engine.core.placement.proposers.contract import Layout
from exo_cli.engine.core.placement.proposers.cuts import align_to_cuts
from exo_cli.engine.core.placement.proposers.expert_cache import (
    estimate_step_seconds,
    has_expert_cache,
    leaves_spare_ram,
    plan_expert_cache,
)
from exo_cli.engine.core.placement.speed import MIN_ESTIMATED_RATIO, SpeedSource

_MAX_RAM_READ_GROWTH = 1.25
"""A larger batch may raise the weights that a token reads from RAM by this factor, which bounds its cost to decode."""
_MAX_CACHE_SLOWDOWN = 1.02
"""Concurrent requests may take as much of an expert cache as slows an agent's step by this factor."""


class _Segment(NamedTuple):
    """A rank's room for `n_layers` more layers in one kind of memory, each adding `layer_seconds` to a token.

    Attributes:
        cpu_source: What the time rests on, if the rank uses only its CPU.
    """

    layer_seconds: float
    n_layers: int
    is_on_gpus: bool = False
    cpu_source: SpeedSource | None = None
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


class _LayerLimits(NamedTuple):
    """The most layers that a rank can hold: wholly on its GPUs, before it must stop using its GPUs, and in total."""

    all_on_gpus: int
    before_dropping_gpus: int
    total: int


class StagePlanner:
    """Plans the stages of one problem's candidates, and remembers what each node can hold."""

    def __init__(self, problem: PlacementProblem) -> None:
        self._problem = problem
        self._n_layers = problem.card.n_layers
        # Placement uses this planner only for an "offloaded" model: one that runs on llama.cpp and has a GGUF layout.
        assert problem.card.gguf_layout is not None, "the model is offloaded"
        sizes = [layer.dense_bytes + layer.expert_bytes for layer in problem.card.gguf_layout.layers]
        self._min_layer_bytes = max(1, min(sizes))
        self._weight_sums = [*accumulate(sizes, initial=0)]
        self._get_heaviest_range_start = cache(self._find_heaviest_range_start)
        # One command may be planned many times. The first planner stores these two cached functions in the memo. Later
        # planners take them from there, and so reuse the results.
        memo = {} if problem.scope.memo is None else problem.scope.memo
        cached_plan_stage = cache(partial(plan_stage, problem.command))
        self._plan_stage: Callable[..., Offload] = memo.setdefault("plan_stage", cached_plan_stage)
        self._get_segments = memo.setdefault("list_segments", cache(self._list_segments))

    def fit(self, layout: Layout, context_tokens: int, settings: Settings) -> Plan:
        """Fit each rank's layers to its machine."""
        return self._plan_and_check_budgets(layout, context_tokens, settings)[0]

    def improve(self, plan: Plan, layout: Layout, settings: Settings, max_ram_read_growth: float = 1) -> Plan | None:
        """Return an upgrade of `plan` to `settings` that need more memory, or None if it does not fit or is slower."""
        plan_if_fits = partial(self._plan_if_fits, layout, plan.context_tokens)
        if has_expert_cache(plan):  # The cache fills the GPU, so any upgrade there takes a little of it.
            new_plan = plan_expert_cache(plan_if_fits, settings, plan.context_tokens)
            max_seconds = max(max_ram_read_growth, _MAX_CACHE_SLOWDOWN) * estimate_step_seconds(plan)
            return new_plan if new_plan and estimate_step_seconds(new_plan) <= max_seconds else None
        offload = plan.shards[0].offload
        # If the plan's prefill batch is one of the enlarged sizes for models with experts in RAM, keep that size.
        if offload and offload.batch_tokens in EXPERT_BATCH_TOKENS:
            settings = settings._replace(gpu_batch_tokens=offload.batch_tokens)
        if (new_plan := plan_if_fits(settings)) is None:
            return None
        moves_weights_off_gpus = 1 - new_plan.gpu_fraction > max_ram_read_growth * (1 - plan.gpu_fraction)
        return None if moves_weights_off_gpus else new_plan

    def speed_up_experts(self, plan: Plan, layout: Layout, settings: Settings) -> Plan:
        """Return the plan with an expert cache or a larger prefill batch, if it has experts in RAM that gain by it."""
        command = self._problem.command
        gguf_layout = self._problem.card.gguf_layout
        is_looped = gguf_layout is not None and gguf_layout.is_looped  # The CPU prefills a looped model's experts.
        fixed = plan if is_looped else self._enlarge_batch(plan, layout, settings)
        plan_if_fits = partial(self._plan_if_fits, layout, plan.context_tokens)
        if command.wants_expert_cache:
            cached = plan_expert_cache(plan_if_fits, settings, plan.context_tokens)
            return cached or self._select_paged_cache(fixed, layout, settings)
        if command.expert_cache is False or is_looped or not self._runs_cache_in_graph(plan):
            return fixed
        if not leaves_spare_ram(plan_if_fits, settings):
            return fixed
        cached = plan_expert_cache(plan_if_fits, settings, plan.context_tokens)
        return min(fixed, cached or fixed, key=estimate_step_seconds)

    def _select_paged_cache(self, fixed: Plan, layout: Layout, settings: Settings) -> Plan:
        """Return a plan whose requested cache reads from disk, if `--mmap-experts` allows that, or else `fixed`."""
        paged = self.fit(layout, fixed.context_tokens, settings._replace(caches_experts=True))
        return paged if has_expert_cache(paged) and not paged.missing_bytes else fixed

    def _runs_cache_in_graph(self, plan: Plan) -> bool:
        """Return whether a plan has one node and one GPU, which would handle an expert cache without the CPU."""
        shard, *other_shards = plan.shards
        if other_shards or len(shard.devices) != 1:
            return False
        budget = self._to_machine_budget(shard.node_id, self._problem.ledger.budget(shard.node_id))
        [device] = (device for device, _ in budget.devices if device.device_id == shard.devices[0].device_id)
        return runs_cache_in_graph(budget, device)

    def _enlarge_batch(self, plan: Plan, layout: Layout, settings: Settings) -> Plan:
        """Return the plan with a larger prefill batch if its experts are copied from RAM to a GPU, or else `plan`.

        Prefill copies those experts once per batch, so a larger batch speeds up prefill. But its larger buffers push
        weights off the GPU, which slows down decoding. A batch size is accepted only if that slowdown is small.
        """
        if self._problem.command.batch_tokens:  # The user chose the batch size.
            return plan
        if not self._copies_experts_to_gpu(plan.shards[0]):
            return plan
        for batch_tokens in EXPERT_BATCH_TOKENS:  # The largest comes first.
            with_prompt_cache = Settings(n_contexts=1, n_slots=1, has_prompt_cache=True, gpu_batch_tokens=batch_tokens)
            if self._plan_if_fits(layout, plan.context_tokens, with_prompt_cache) is None:
                continue  # A prompt that stays cached saves more than a faster prefill does.
            larger = self.fit(layout, plan.context_tokens, settings._replace(gpu_batch_tokens=batch_tokens))
            displaces_only_experts = _count_gpu_layers(larger) >= _count_gpu_layers(plan)
            # Of the weights that one token reads, `gpu_fraction` are on the GPU, and the rest are read from RAM.
            old_ram_reads = 1 - plan.gpu_fraction
            new_ram_reads = 1 - larger.gpu_fraction
            if displaces_only_experts and new_ram_reads <= _MAX_RAM_READ_GROWTH * old_ram_reads:
                return larger
        return plan

    def _plan_if_fits(self, layout: Layout, context_tokens: int, settings: Settings) -> Plan | None:
        """Return the plan for a layout, or None if it exceeds a budget or pages weights from disk."""
        # With concurrent requests, a rank's budget is only part of the free RAM, so check the budgets as well.
        plan, is_within_budgets = self._plan_and_check_budgets(layout, context_tokens, settings)
        return plan if is_within_budgets and not plan.missing_bytes and not plan.mapped_bytes else None

    def _copies_experts_to_gpu(self, shard: PlannedShard) -> bool:
        """Return whether prefill copies experts from RAM to a discrete GPU."""
        if shard.offload is None or not shard.offload.cpu_expert_layers:
            return False
        devices = self._problem.state.nodes[shard.node_id].facts.devices
        return any(device.device_id == shard.devices[0].device_id and not device.shares_ram for device in devices)

    def _plan_and_check_budgets(self, layout: Layout, context_tokens: int, settings: Settings) -> tuple[Plan, bool]:
        """Return the plan for a layout, and whether every stage stays within the budget that these settings allow."""
        problem = self._problem
        has_gpu = self._has_gpu(layout.node_ids)
        is_split = len(layout.node_ids) > 1
        shards = list[PlannedShard]()
        is_within_budget = True
        for rank, (node_id, layers) in enumerate(zip(layout.node_ids, layout.layers, strict=True)):
            earlier_claims = (shard.claim for shard in shards)  # Earlier ranks may use the same machine's memory.
            budget = problem.ledger.budget(node_id, earlier_claims)
            stage = Stage(layers, is_first=rank == 0, group_has_gpu=has_gpu) if is_split else None
            offload = self._plan_stage(context_tokens, settings, self._to_machine_budget(node_id, budget), stage)
            shards.append(_to_shard(node_id, layers, offload))
            if offload.excess_bytes:
                is_within_budget = False
        return Plan(problem, context_tokens, tuple(shards)), is_within_budget

    def _has_gpu(self, node_ids: NodeSet) -> bool:
        return any(pool != RAM for node_id in node_ids for pool in self._problem.pools[node_id])

    def _to_machine_budget(self, node_id: str, budget: Budget) -> MachineBudget:
        facts = self._problem.state.nodes[node_id].facts
        pools = self._problem.pools[node_id]
        usable = tuple((device, budget[device.device_id]) for device in facts.devices if device.device_id in pools)
        # With less reserved, a model would just fit a GPU that shares the RAM, and lose most of its context on the CPU.
        has_only_shared_gpus = {device.shares_ram for device, _ in usable} == {True}
        limits_logits = not has_only_shared_gpus
        return MachineBudget(budget[RAM], usable, budget.get(NODE_LIMIT), limits_logits, facts.caches_experts_in_graph)

    def divide(
        self, node_ids: NodeSet, context_tokens: int, settings: Settings, *, gpus_first: bool
    ) -> list[range] | None:
        """Return each rank's layers, or None if they do not fit. `gpus_first` fills even slow GPUs before any RAM."""
        budgets = self._problem.share_memory(node_ids)
        has_gpu = self._has_gpu(node_ids)
        segments = list[_Segment]()
        max_layers = list[int]()
        for rank, node_id in enumerate(node_ids):
            role = _Role(
                node_id,
                is_first=rank == 0,
                is_last=rank == len(node_ids) - 1,
                group_has_gpu=has_gpu,
                budget=self._to_machine_budget(node_id, budgets[node_id]),
                context_tokens=context_tokens,
                settings=settings,
            )
            rank_segments = self._get_segments(role)
            if rank_segments is None:  # The rank cannot hold even one layer.
                return None
            segments += (segment._replace(rank=rank) for segment in rank_segments)
            # Every rank gets one layer in any case. Its segments count only the further layers.
            max_layers.append(1 + sum(segment.n_layers for segment in rank_segments))
        if sum(max_layers) < self._n_layers:
            return None
        preferred = [segment for segment in segments if gpus_first and segment.is_on_gpus]
        others = [segment for segment in segments if segment not in preferred]
        layer_counts = self._fill_tiers([*_list_speed_tiers(preferred), *_list_speed_tiers(others)], len(node_ids))
        # Some models can be cut only before certain layers, so move the boundaries to those.
        return align_to_cuts(to_ranges(layer_counts), self._problem.cuts, max_layers)

    def _fill_tiers(self, tiers: Sequence[Sequence[_Segment]], n_ranks: int) -> list[int]:
        """Return each rank's layer count: one each, and the rest in the first tiers that have room.

        Among segments of similar speed, each layer goes to the one with the largest fraction still free.
        """
        counts = [1] * n_ranks
        for tier in tiers:
            free_layers = [segment.n_layers for segment in tier]
            free_fractions = [1.0] * len(tier)
            n_unassigned = self._n_layers - sum(counts)
            for _ in range(min(n_unassigned, sum(free_layers))):
                emptiest = free_fractions.index(max(free_fractions))
                free_layers[emptiest] -= 1
                free_fractions[emptiest] = free_layers[emptiest] / tier[emptiest].n_layers
                counts[tier[emptiest].rank] += 1
        return counts

    def _list_segments(self, role: _Role) -> list[_Segment] | None:
        """Return a rank's capacity for layers after its first, as segments: a layer count and the time per layer.

        The segment on GPUs comes before those in RAM. Return None if the rank cannot hold even one layer.
        """
        speed = self._problem.speed
        cpu_source = None if role.budget.devices else speed.cpu_rate(role.node_id).source

        def plan_layers(count: int) -> Offload:
            stage = Stage(self._select_layers(role, count), role.is_first, role.group_has_gpu)
            return self._plan_stage(role.context_tokens, role.settings, role.budget, stage)

        def estimate_seconds(count: int) -> float:
            shard = _to_shard(role.node_id, self._select_layers(role, count), plan_layers(count))
            return speed.stage_seconds(shard, has_head=role.is_first)

        limits = self._find_layer_limits(role, plan_layers)
        if limits.total == 0:
            return None

        # Between these layer counts, the time grows linearly.
        breakpoints = sorted({1, max(1, limits.all_on_gpus), limits.before_dropping_gpus})
        segments = list[_Segment]()
        for low, high in pairwise(breakpoints):
            layer_seconds = (estimate_seconds(high) - estimate_seconds(low)) / (high - low)
            is_on_gpus = high <= limits.all_on_gpus
            segments.append(_Segment(layer_seconds, high - low, is_on_gpus, cpu_source))
        if limits.before_dropping_gpus != limits.total:
            # The remaining layers fit only if the rank stops using its GPUs, which slows down all of its layers. An
            # infinite time makes this segment the last resort.
            segments.append(_Segment(layer_seconds=math.inf, n_layers=limits.total - limits.before_dropping_gpus))
        return segments

    def _find_layer_limits(self, role: _Role, plan_layers: Callable[[int], Offload]) -> _LayerLimits:
        """Return the most layers that a rank can hold: wholly on GPUs, before it falls back to the CPU, and in total.

        `plan_layers(n)` fits n layers to the rank's machine.
        """
        n_neighbors = 1 if role.is_first or role.is_last else 2  # Each neighboring rank needs a layer too.
        gpu_bytes = sum(usable_bytes for _, usable_bytes in role.budget.devices)
        # To shorten the searches, bound each count by how many copies of the smallest layer would fit.
        bound = min(self._n_layers - n_neighbors, (role.budget.ram_bytes + gpu_bytes) // self._min_layer_bytes)
        max_layers = _find_largest(lambda n: plan_layers(n).excess_bytes <= 0, upper_bound=bound)
        if max_layers == 0:
            return _LayerLimits(0, 0, 0)
        gpu_bound = min(max_layers, gpu_bytes // self._min_layer_bytes)
        max_all_on_gpus = _find_largest(lambda n: plan_layers(n).holds_on_gpus(n), upper_bound=gpu_bound)

        def uses_gpus(n_layers: int) -> bool:
            return bool(plan_layers(n_layers).devices)

        # Using a GPU takes extra memory for buffers, so the largest layer counts may fit only on the CPU alone.
        falls_back_to_cpu = uses_gpus(1) and not uses_gpus(max_layers)
        max_keeping_gpus = _find_largest(uses_gpus, upper_bound=max_layers) if falls_back_to_cpu else max_layers
        return _LayerLimits(max_all_on_gpus, max_keeping_gpus, max_layers)

    def _select_layers(self, role: _Role, count: int) -> range:
        """Return the `count` layers that a rank would hold. For a middle rank, assume the heaviest possible range."""
        if role.is_first:
            return range(count)
        start = self._n_layers - count if role.is_last else self._get_heaviest_range_start(count)
        return range(start, start + count)

    def _find_heaviest_range_start(self, count: int) -> int:
        """Return the start of the `count` consecutive layers with the most weight bytes, for a middle rank."""
        bytes_before = self._weight_sums
        # Layer 0 is left out, because it belongs to rank 0. The order is descending so that the last range wins a tie:
        # the last rank would hold that range too, so a plan for it may already be cached.
        starts = range(self._n_layers - count, 0, -1)
        return max(starts, key=lambda start: bytes_before[start + count] - bytes_before[start])


def _find_largest(is_allowed: Callable[[int], bool], upper_bound: int) -> int:
    """Binary search the counts from 1 to `upper_bound` for the largest allowed count. Return 0 if there is none."""
    # If 4 is the first count that is not allowed, its index is 3, which is also the largest allowed count.
    return bisect_left(range(1, upper_bound + 1), True, key=lambda count: not is_allowed(count))


def _to_shard(node_id: str, layers: range, offload: Offload) -> PlannedShard:
    return PlannedShard(node_id, layers, offload.memory_bytes, offload.devices, offload.plan)


def _count_gpu_layers(plan: Plan) -> int:
    return sum(device.n_layers for shard in plan.shards for device in shard.devices)


def _list_speed_tiers(segments: Sequence[_Segment]) -> Iterator[list[_Segment]]:
    """Yield the segments in tiers, fastest first. Within a tier, times differ only by the error of an estimate."""
    remaining = sorted(segments, key=lambda segment: segment.layer_seconds)
    while remaining:
        fastest = remaining[0]
        yield [segment for segment in remaining if _is_as_fast(segment, fastest)]
        remaining = [segment for segment in remaining if not _is_as_fast(segment, fastest)]


def _is_as_fast(segment: _Segment, fastest: _Segment) -> bool:
    sources = {segment.cpu_source, fastest.cpu_source}
    rests_on_bandwidth_test = "estimated" in sources and None not in sources
    error_factor = MIN_ESTIMATED_RATIO if rests_on_bandwidth_test else MIN_SPEED_RATIO
    # A time per layer is a difference of two estimates, so it can be negative. `max` then keeps the tier non-empty.
    return segment.layer_seconds <= max(fastest.layer_seconds, error_factor * fastest.layer_seconds)
