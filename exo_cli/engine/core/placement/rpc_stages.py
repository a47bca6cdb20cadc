"""Divide a GGUF model among the nodes of a llama.cpp split. Each holds one stage, which `offload` fits to its machine.

llama.cpp runs the stages one after another, so a token takes the sum of their times. The fastest memory is therefore
filled first, and memory of similar speed in proportion to its room.
"""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from itertools import accumulate, pairwise
from typing import NamedTuple

from exo_cli.engine.core.devices import Device
from exo_cli.engine.core.placement.cuts import align_to_cuts
from exo_cli.engine.core.placement.engines import has_gpu
from exo_cli.engine.core.placement.feasibility import MIN_SPEED_RATIO, PlacementProblem
from exo_cli.engine.core.placement.gguf_memory import count_weight_bytes
from exo_cli.engine.core.placement.memory import bits_per_weight, weights_per_second
from exo_cli.engine.core.placement.offload import SETTINGS, MachineBudget, Offload, Settings, Stage, plan_stage
from exo_cli.engine.core.placement.pools import RAM, MemoryPools, NodeMemory

_RAM_BYTES_PER_SECOND, _METAL_BYTES_PER_SECOND, _CARD_BYTES_PER_SECOND = 40e9, 150e9, 400e9
"""Assumed for memory that MLX has not measured."""
_ACTIVE_EXPERT_FRACTION = 1 / 12
"""The assumed part of a layer's experts that a token reads. Recent models read between 1/8 and 1/50."""


def read_budget(
    pools: MemoryPools,
    node_id: str,
    devices: Sequence[Device],
    limit_pool: Callable[[NodeMemory], int] = lambda memory: memory.usable_bytes,
) -> MachineBudget:
    """Return what a llama.cpp shard may use on a node. `limit_pool` gives its part of a pool that ranks share."""

    def usable_bytes(memory: NodeMemory) -> int:
        return max(0, min(memory.usable_bytes, limit_pool(memory)))

    return MachineBudget(
        usable_bytes(pools.ram(node_id)),
        [(device, usable_bytes(pools.device(node_id, device))) for device in devices if device.llamacpp_name],
        pools.allowance_bytes(node_id),
    )


def estimate_stage_seconds(problem: PlacementProblem, node_id: str, layers: range, offload: Offload) -> float:
    """Estimate the time that a node takes for one token, from the weights that it reads. The head counts as a layer."""
    facts, card, layout = problem.state.nodes[node_id].facts, problem.card, problem.card.gguf_layout
    assert layout is not None, "the model is offloaded"
    measured = weights_per_second(facts, card) * bits_per_weight(card) / 8
    ram_rate = (0 if has_gpu(facts) else measured) or _RAM_BYTES_PER_SECOND

    def rate(device: Device) -> float:
        if device.backend == "metal":
            return (measured if device.runs_mlx else 0) or _METAL_BYTES_PER_SECOND
        return ram_rate if device.shares_ram else _CARD_BYTES_PER_SECOND

    used = {reservation.device_id for reservation in offload.devices}
    gpu_rate = min((rate(device) for device in facts.devices if device.device_id in used), default=ram_rate)
    expert_bytes = sum(layer.expert_bytes for layer in layout.layers[layers.start : layers.stop])
    dense_bytes = count_weight_bytes(card, layers) - expert_bytes + (0 if layers.start else layout.output_bytes)
    gpu_bytes = offload.gpu_weight_bytes[0] + _ACTIVE_EXPERT_FRACTION * offload.gpu_weight_bytes[1]
    return gpu_bytes / gpu_rate + (dense_bytes + _ACTIVE_EXPERT_FRACTION * expert_bytes - gpu_bytes) / ram_rate


class _Room(NamedTuple):
    """More layers that a rank can take, each at the same cost."""

    layer_seconds: float
    rank: int
    n_layers: int


_RoomKey = tuple[str, bool, bool, int, bool, int, Settings]
RoomCache = dict[_RoomKey, list[_Room] | None]
"""What each node can hold, which the candidate splits of one problem share."""


class StagePlanner:
    """Plans a split over `node_ids`, in rank order, at one context length."""

    def __init__(
        self, problem: PlacementProblem, node_ids: Sequence[str], context_tokens: int, rooms: RoomCache | None = None
    ) -> None:
        self._problem, self._node_ids, self._context_tokens = problem, node_ids, context_tokens
        self._rooms: RoomCache = {} if rooms is None else rooms
        self._devices = [problem.state.nodes[node_id].facts.devices for node_id in node_ids]
        self._has_gpu = any(device.llamacpp_name for devices in self._devices for device in devices)
        assert problem.card.gguf_layout is not None, "the model is offloaded"
        sizes = [layer.dense_bytes + layer.expert_bytes for layer in problem.card.gguf_layout.layers]
        self._min_layer_bytes, self._weight_sums = max(1, min(sizes)), [*accumulate(sizes, initial=0)]

    def fit(self, layers: Sequence[range]) -> list[Offload]:
        """Return the most useful configuration that fits and moves no weights off the GPUs, or else the smallest."""
        smallest = self._fit(layers, SETTINGS[-1])
        options = (self._fit(layers, settings) for settings in SETTINGS[:-1] if _fits(smallest))
        return next((option for option in options if _is_as_good(option, smallest)), smallest)

    def divide_tightly(self) -> tuple[list[range], float] | None:
        """Return each rank's layers with the smallest configuration and a token's compute time, if the model fits."""
        if not (layers := self._divide(SETTINGS[-1])) or not _fits(offloads := self._fit(layers, SETTINGS[-1])):
            return None
        return layers, sum(map(partial(estimate_stage_seconds, self._problem), self._node_ids, layers, offloads))

    def make_room(self, tight: list[range]) -> list[range]:
        """Move layers between the ranks if that allows a more useful configuration with as much on the GPUs."""
        smallest = self._fit(tight, SETTINGS[-1])
        best = tight
        for settings in reversed(SETTINGS[:-1]):
            if not (layers := self._divide(settings)) or not _is_as_good(self._fit(layers, settings), smallest):
                break
            best = layers
        return best

    def _plan_stage(self, rank: int, layers: range, settings: Settings, budget: MachineBudget) -> Offload:
        stage = Stage(layers, is_first=rank == 0, group_has_gpu=self._has_gpu)
        return plan_stage(self._problem.command, self._context_tokens, settings, budget, stage)

    def _fit(self, layers: Sequence[range], settings: Settings) -> list[Offload]:
        """Fit the ranks in order. Each gets what the earlier ones leave of a pool that they share."""
        pools, offloads, taken = self._problem.pools, list[Offload](), Counter[tuple[str, str] | None]()
        for rank, (node_id, devices) in enumerate(zip(self._node_ids, self._devices, strict=True)):
            budget = read_budget(pools, node_id, devices, lambda memory: _pool_bytes(memory) - taken[memory.pool])
            offloads.append(offload := self._plan_stage(rank, layers[rank], settings, budget))
            if pool := pools.ram(node_id).pool:
                cards = {device.device_id for device in devices if not device.shares_ram}
                taken[pool[0], RAM] += offload.memory_bytes
                for each in offload.devices:
                    taken[pool[0], each.device_id] += each.memory_bytes
                    taken[pool[0], RAM] -= each.memory_bytes if each.device_id in cards else 0
        return offloads

    def _divide(self, settings: Settings) -> list[range] | None:
        n_ranks, rooms = len(self._node_ids), list[_Room]()
        for rank in range(n_ranks):
            node_id, is_last = self._node_ids[rank], rank == n_ranks - 1
            n_sharing = len({*self._problem.pools.neighbors(node_id)} & {*self._node_ids})
            key = node_id, rank == 0, is_last, n_sharing, self._has_gpu, self._context_tokens, settings
            if key not in self._rooms:
                self._rooms[key] = self._list_rooms(rank, settings, n_sharing)
            if (rank_rooms := self._rooms[key]) is None:
                return None
            rooms += (room._replace(rank=rank) for room in rank_rooms)
        counts, limits = (
            [1] * n_ranks,
            [1 + sum(each.n_layers for each in rooms if each.rank == rank) for rank in range(n_ranks)],
        )
        if sum(limits) < (n_layers := self._problem.card.n_layers):
            return None
        for tier in _group_by_speed(rooms):
            free = {room: room.n_layers for room in tier}
            for _ in range(min(n_layers - sum(counts), sum(free.values()))):
                emptiest = max(free, key=lambda room: free[room] / room.n_layers)
                free[emptiest] -= 1
                counts[emptiest.rank] += 1
        layers = [range(*bounds) for bounds in pairwise(accumulate(counts, initial=0))]
        return align_to_cuts(layers, self._problem.cuts, limits)

    def _list_rooms(self, rank: int, settings: Settings, n_sharing: int) -> list[_Room] | None:
        """Return a rank's room beyond its first layer, on GPUs and then in RAM, or None if it cannot hold one."""
        problem, node_id = self._problem, self._node_ids[rank]
        budget = read_budget(
            problem.pools, node_id, self._devices[rank], lambda memory: _pool_bytes(memory) // n_sharing
        )
        select_layers = partial(self._select_layers, rank)
        plan = cache(lambda count: self._plan_stage(rank, select_layers(count), settings, budget))
        counts = range(1, problem.card.n_layers - (0 < rank < len(self._node_ids) - 1))
        gpu_bytes = sum(usable_bytes for _, usable_bytes in budget.devices)
        counts = counts[: (budget.ram_bytes + gpu_bytes) // self._min_layer_bytes]
        if not (limit := bisect_left(counts, True, key=lambda count: plan(count).missing_bytes > 0)):
            return None
        gpu_counts = counts[: min(limit, gpu_bytes // self._min_layer_bytes)]
        gpu_limit = bisect_left(gpu_counts, True, key=lambda count: not plan(count).holds_on_gpus(count))

        def seconds(count: int) -> float:
            return estimate_stage_seconds(problem, node_id, select_layers(count), plan(count))

        # The last layers may fit only in place of a GPU's buffers. That slows down all others, so they are used last.
        fast_limit = limit
        if plan(1).devices and not plan(limit).devices:
            fast_limit = bisect_left(counts[:limit], True, key=lambda count: not plan(count).devices)
        steps = pairwise(sorted({1, max(1, gpu_limit), fast_limit}))
        rooms = [_Room((seconds(high) - seconds(low)) / (high - low), rank, high - low) for low, high in steps]
        return rooms if fast_limit == limit else [*rooms, _Room(math.inf, rank, limit - fast_limit)]

    def _select_layers(self, rank: int, count: int) -> range:
        """Return the layers of a rank that has `count`. For a middle rank, assume the largest that it could get."""
        card, sums = self._problem.card, self._weight_sums
        if rank in (0, len(self._node_ids) - 1):
            return range(card.n_layers - count, card.n_layers) if rank else range(count)
        start = max(range(1, card.n_layers - count), key=lambda start: sums[start + count] - sums[start])
        return range(start, start + count)


def _pool_bytes(memory: NodeMemory) -> int:
    return memory.usable_bytes if memory.pool_bytes is None else memory.pool_bytes


def _group_by_speed(rooms: Sequence[_Room]) -> Iterator[list[_Room]]:
    """Yield the rooms from fastest to slowest, in groups that differ by less than the error of an estimate."""
    remaining = sorted(rooms)
    while remaining:
        slowest = max(remaining[0].layer_seconds, MIN_SPEED_RATIO * remaining[0].layer_seconds)
        yield (tier := [room for room in remaining if room.layer_seconds <= slowest])
        remaining = remaining[len(tier) :]


def _fits(offloads: Sequence[Offload]) -> bool:
    return not any(offload.missing_bytes for offload in offloads)


def _is_as_good(offloads: Sequence[Offload], smallest: Sequence[Offload]) -> bool:
    """Return whether a configuration fits, and has as many weights on GPUs as the smallest."""
    on_gpus, baseline = (sum(sum(each.gpu_weight_bytes) for each in option) for option in (offloads, smallest))
    return _fits(offloads) and on_gpus >= baseline
