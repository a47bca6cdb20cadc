"""Memory pools: each host's RAM and each of its GPUs, with their budgets and reservations, all in bytes.

An instance reserves its full cost, including an empty KV cache, from placement until deletion or permanent failure,
loaded or not. A budget therefore includes what the runners use now. Nodes on one host share its pools.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from exo_cli.engine.core.devices import Device
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.placement.engines import default_device, runs_on_cpu
from exo_cli.engine.core.placement.memory import shard_bytes
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts

# Each pool keeps headroom because free memory is an estimate and changes below 1/16 are not reported.
HEADROOM_DIVISOR, MAX_HEADROOM_BYTES = 32, 1 << 30
DEVICE_HEADROOM_BYTES = 640 << 20
"""On a card, it also absorbs the needs of a desktop, and MLX's CUDA context."""
RAM = ""
"""Stands for the host's RAM where a device ID is expected."""
NODE_LIMIT = "--max-memory"
"""Stands for a node's limit on all of its reservations together."""


@dataclass(frozen=True, slots=True)
class NodeMemory:
    """A node's budget in one pool (`free_bytes`), with its headroom (`margin_bytes`) and its own reservations.

    `pool` is the host's and the device's ID, and `pool_bytes` what its nodes may still reserve together, whatever
    their own limits. Both are null for a node that reports no host.
    """

    free_bytes: int
    margin_bytes: int
    reserved_bytes: int
    pool: tuple[str, str] | None = None
    pool_bytes: int | None = None

    @property
    def usable_bytes(self) -> int:
        """The memory available to a new placement."""
        return max(0, self.free_bytes - self.margin_bytes - self.reserved_bytes)

    def limited_to(self, limit_bytes: int | None) -> "NodeMemory":
        """Apply a limit on the node's reservations. Memory beyond the limit serves as headroom."""
        if limit_bytes is None or limit_bytes >= self.free_bytes:
            return self
        margin_bytes = max(0, self.margin_bytes - (self.free_bytes - limit_bytes))
        return replace(self, free_bytes=max(0, limit_bytes), margin_bytes=margin_bytes)


class MemoryPools:
    """The budgets and reservations in one state. A device that shares the RAM counts in its own pool and in that."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._shards: defaultdict[str, list[tuple[Instance, Shard]]] = defaultdict(list)
        for instance, shard in _reserved_shards(state):
            if shard.node_id in state.nodes:
                self._shards[shard.node_id].append((instance, shard))
        self._reserved = {node_id: self.sum_charges(self._shards[node_id]) for node_id in state.nodes}
        self._hosts: defaultdict[str, list[str]] = defaultdict(list)
        for node_id, node in state.nodes.items():
            if node.facts.host is not None:
                self._hosts[node.facts.host.host_id].append(node_id)

    def _facts(self, node_id: str) -> NodeFacts:
        return self._state.nodes[node_id].facts

    def neighbors(self, node_id: str) -> list[str]:
        """Return the nodes on a node's host, including itself."""
        host = self._facts(node_id).host
        return [node_id] if host is None else self._hosts[host.host_id]

    def sum_charges(self, shards: Iterable[tuple[Instance, Shard]]) -> Counter[str]:
        """Return the bytes that shards take on each device and in the `RAM`."""
        charges = Counter[str]()
        for instance, shard in shards:
            facts, total_bytes = self._facts(shard.node_id), shard_bytes(instance, shard)
            on_devices = {each.device_id: each.memory_bytes for each in shard.devices}
            # A shard that was placed before format 5 names no device.
            if not on_devices and shard.offload is None and (device := default_device(instance.engine, facts)):
                on_devices = {device.device_id: total_bytes}
            in_ram = {device.device_id for device in facts.devices if device.shares_ram}
            charges.update(on_devices)
            charges[RAM] += total_bytes - sum(size for key, size in on_devices.items() if key not in in_ram)
        return charges

    def ram(self, node_id: str) -> NodeMemory:
        """Return a node's budget in its host's RAM."""
        facts = self._facts(node_id)
        if facts.host is None:
            return self._estimate_without_host(node_id, "llamacpp")
        # Nodes report at different times. The lowest free figure is the one that has seen every load.
        reports = [host for other in self.neighbors(node_id) if (host := self._facts(other).host)]
        budget = min(each.free_bytes for each in reports) + sum(each.runner_bytes for each in reports)
        return self._build_pool(node_id, RAM, min(budget, facts.memory_bytes), headroom_bytes(facts))

    def device(self, node_id: str, device: Device) -> NodeMemory:
        """Return a node's budget on one of its devices. If that shares the RAM, `ram` limits it too."""
        if device.shares_ram:
            budget, margin = device.memory_bytes, headroom_bytes(self._facts(node_id))
        else:
            devices = (each for other in self.neighbors(node_id) for each in self._facts(other).devices)
            reports = [each for each in devices if each.device_id == device.device_id]
            budget = min(each.free_bytes for each in reports) + sum(each.runner_bytes for each in reports)
            budget, margin = min(budget, device.memory_bytes), DEVICE_HEADROOM_BYTES
        return self._build_pool(node_id, device.device_id, budget, margin).limited_to(device.max_memory_bytes)

    def _build_pool(self, node_id: str, key: str, budget: int, margin: int) -> NodeMemory:
        facts, own_bytes = self._facts(node_id), self._reserved[node_id][key]
        all_bytes = sum(self._reserved[other][key] for other in self.neighbors(node_id))
        pool = (facts.host.host_id if facts.host else node_id, key)
        free_bytes = max(0, budget - (all_bytes - own_bytes))
        memory = NodeMemory(free_bytes, margin, own_bytes, pool, max(0, budget - margin - all_bytes))
        allowance = self.allowance_bytes(node_id)
        return memory if allowance is None else memory.limited_to(allowance + own_bytes)

    def allowance_bytes(self, node_id: str) -> int | None:
        """Return what `--max-memory` still lets a node reserve in all pools together; negative after `--force`."""
        limit = self._facts(node_id).max_memory_bytes
        return limit - sum(shard_bytes(*each) for each in self._shards[node_id]) if limit else None

    def for_engine(self, node_id: str, engine: str) -> NodeMemory:
        """Return a node's budget for a shard that is wholly on the engine's default device, or else in RAM."""
        facts = self._facts(node_id)
        if facts.host is None:
            return self._estimate_without_host(node_id, engine)
        if (device := default_device(engine, facts)) is None:
            return self.ram(node_id)
        pools = [self.device(node_id, device), *([self.ram(node_id)] if device.shares_ram else [])]
        return min(pools, key=lambda memory: memory.usable_bytes)

    def for_offload(self, node_id: str) -> NodeMemory:
        """Return a node's budget for a shard that may use its RAM and all the cards that llama.cpp can."""
        cards = (each for each in self._facts(node_id).devices if each.llamacpp_name and not each.shares_ram)
        pools = [self.ram(node_id), *(self.device(node_id, card) for card in cards)]
        margin, reserved = sum(each.margin_bytes for each in pools), sum(each.reserved_bytes for each in pools)
        total = NodeMemory(sum(each.free_bytes for each in pools), margin, reserved)
        allowance = self.allowance_bytes(node_id)
        return total if allowance is None else total.limited_to(allowance + reserved)

    def demands(self, node_id: str, shards: list[tuple[Instance, Shard]]) -> list[tuple[int, NodeMemory]]:
        """Return the bytes that a node's `shards` need in each pool, with that pool."""
        facts = self._facts(node_id)
        if facts.host is None:
            total_bytes = sum(shard_bytes(*each) for each in shards)
            return [(total_bytes, self.for_engine(node_id, instance.engine)) for instance, _ in shards[:1]]
        pools = {RAM: self.ram(node_id)} | {each.device_id: self.device(node_id, each) for each in facts.devices}
        missing_device = NodeMemory(0, 0, 0)
        return [(size, pools.get(key, missing_device)) for key, size in self.sum_charges(shards).items() if size]

    def _estimate_without_host(self, node_id: str, engine: str) -> NodeMemory:
        """Before protocol 5, a node had one pool, or on CUDA two: the card, and the RAM for engines on the CPU."""
        facts = self._facts(node_id)

        def bypasses_vram(name: str) -> bool:
            return "mlx_cuda" in facts.backends and runs_on_cpu(name, facts)

        reserved = loaded = 0
        for instance, shard in self._shards[node_id]:
            if bypasses_vram(instance.engine) == bypasses_vram(engine):
                runner, size = self._state.runners.get(shard.runner_id), shard_bytes(instance, shard)
                reserved += size
                loaded += size if runner is not None and runner.status.type in SERVING else 0
        free = None if bypasses_vram(engine) else facts.model_memory_bytes
        # The oldest nodes report only available memory, so add back the loaded shards.
        free = facts.memory_available_bytes + loaded if free is None else free
        return NodeMemory(free, headroom_bytes(facts), reserved).limited_to(facts.max_memory_bytes or None)


@dataclass(frozen=True, slots=True)
class Overcommitment:
    """A pool that cannot hold a shard. `pool` is a device ID, `RAM` or `NODE_LIMIT`.

    `reserved_bytes` is what other instances have reserved in the pool, on any node of the host.
    """

    node_id: str
    pool: str
    needed_bytes: int
    usable_bytes: int
    reserved_bytes: int


def find_overcommitments(state: State, instance: Instance) -> list[Overcommitment]:
    """Return the pools that a new instance would exceed, beside the reservations in `state`."""
    pools, taken, found = MemoryPools(state), Counter[tuple[str, str] | None](), list[Overcommitment]()
    for shard in instance.shards:
        if shard.node_id not in state.nodes:
            continue
        for size, memory in pools.demands(shard.node_id, [(instance, shard)]):
            usable_bytes, pool = memory.usable_bytes, memory.pool[1] if memory.pool else RAM
            if memory.pool_bytes is not None:
                usable_bytes = min(usable_bytes, max(0, memory.pool_bytes - taken[memory.pool]))
                taken[memory.pool] += size
            if size > usable_bytes:
                found.append(Overcommitment(shard.node_id, pool, size, usable_bytes, memory.reserved_bytes))
    return found


def node_memory(state: State, engine: str = "mlx") -> dict[str, NodeMemory]:
    """Return each node's budget for an engine, as `MemoryPools.for_engine` does."""
    pools = MemoryPools(state)
    return {node_id: pools.for_engine(node_id, engine) for node_id in state.nodes}


def device_memory(state: State) -> dict[str, dict[str, NodeMemory]]:
    """Return the budget on each device, by node ID and device ID."""
    pools = MemoryPools(state)
    return {
        node_id: {device.device_id: pools.device(node_id, device) for device in node.facts.devices}
        for node_id, node in state.nodes.items()
    }


def spare_cache_bytes(state: State, instance: Instance) -> tuple[int, ...]:
    """Return how much memory each rank's prefix cache may use beyond its reservation.

    A host's runners share half of what is neither reserved nor used by other programs. The other half absorbs changes
    that are not yet in the state. A budget includes what the runners hold, so placement sees this as free.
    """
    pools, n_runners = MemoryPools(state), Counter(shard.node_id for _, shard in _reserved_shards(state))

    def divide_spare_bytes(node_id: str) -> int:
        n_sharing = sum(n_runners[other] for other in pools.neighbors(node_id))
        return pools.for_engine(node_id, instance.engine).usable_bytes // (2 * max(1, n_sharing))

    return tuple(divide_spare_bytes(node_id) if node_id in state.nodes else 0 for node_id in instance.node_ids)


def headroom_bytes(facts: NodeFacts) -> int:
    """Return the RAM that placement leaves unused on a host."""
    return min(MAX_HEADROOM_BYTES, facts.memory_bytes // HEADROOM_DIVISOR)


def _reserved_shards(state: State) -> Iterator[tuple[Instance, Shard]]:
    for instance in state.instances.values():
        if not has_failed_permanently(state, instance):
            yield from ((instance, shard) for shard in instance.shards)


def has_failed_permanently(state: State, instance: Instance) -> bool:
    """Return whether an instance or its download has failed and will not be retried without a manual restart."""
    failures = state.failures.get(instance.instance_id)
    if failures is not None and failures.terminal:
        return True
    return any(download.kind == DownloadKind.FAILED and download.permanent for download in state.downloads_of(instance))
