"""The ledger: the one account of what fits in each memory pool, in bytes.

A pool is a host's RAM, one of its GPUs, or a node's `--max-memory`. Nodes on one host share its RAM and GPUs, and a GPU
that uses the RAM counts in both pools. An instance reserves its full cost, including an empty KV cache, from placement
until deletion or permanent failure, loaded or not. A pool's budget therefore includes what the runners use now.
An engine that reports larger buffers than it reserved is charged those, and a pool that has run out gets a limit.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import Device, DeviceReservation
from exo_cli.engine.core.engines import engine_profile, find_server
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.failure_causes import PASSING_CAUSES
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.lib.apportionment import water_fill
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.memory_limits import MemoryLimit
from exo_cli.engine.core.placement.engines import default_device, is_offloaded, list_usable_gpus
from exo_cli.engine.core.placement.memory import shard_bytes
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts

# Each pool keeps headroom because free memory is an estimate and changes below 1/16 are not reported.
HEADROOM_DIVISOR, MAX_HEADROOM_BYTES = 32, 1 << 30
DEVICE_HEADROOM_BYTES = 640 << 20
"""On a card, it also absorbs the needs of a desktop."""
RAM, NODE_LIMIT = "", "--max-memory"
"""The names of the pools that are not devices."""

Budget = Mapping[str, int]
"""The bytes that a new shard may take, by pool. `NODE_LIMIT` is absent on a node that has no limit."""


@dataclass(frozen=True, slots=True)
class NodeMemory:
    """A node's memory in one pool: `free_bytes`, which includes a safety margin and the node's own reservations."""

    free_bytes: int
    margin_bytes: int
    reserved_bytes: int

    @property
    def usable_bytes(self) -> int:
        """The memory available to a new placement."""
        return max(0, self.free_bytes - self.margin_bytes - self.reserved_bytes)

    def limited_to(self, limit_bytes: int | None) -> NodeMemory:
        """Return a copy with `free_bytes` capped at `limit_bytes`, or this object if it is within the limit."""
        if limit_bytes is None or limit_bytes >= self.free_bytes:
            return self
        # The bytes above the limit stay unused, so they already provide safety and a smaller margin is enough.
        bytes_above_limit = self.free_bytes - limit_bytes
        margin_bytes = max(0, self.margin_bytes - bytes_above_limit)
        return replace(self, free_bytes=max(0, limit_bytes), margin_bytes=margin_bytes)


class Claim(NamedTuple):
    """The memory that one shard needs. `devices` has the parts of `memory_bytes` that are on GPUs."""

    node_id: str
    memory_bytes: int
    devices: Sequence[DeviceReservation] = ()


@dataclass(frozen=True, slots=True)
class Overcommitment:
    """A pool that cannot hold a shard. `pool` is a device ID, `RAM` or `NODE_LIMIT`.

    `reserved_bytes` is what other instances have reserved in the pool, on any node that shares it.
    """

    node_id: str
    pool: str
    needed_bytes: int
    usable_bytes: int
    reserved_bytes: int

    @property
    def missing_bytes(self) -> int:
        return self.needed_bytes - self.usable_bytes

    def describe(self) -> str:
        """Name the pool for a message, e.g. `gpu0 of node n-1`."""
        return f"{self.pool or 'the RAM'} of node {self.node_id}"


class _Account(NamedTuple):
    """A pool as one node sees it. `unreserved_bytes` is what all its nodes may still take, whatever their limits."""

    memory: NodeMemory
    unreserved_bytes: int


class Ledger:
    """The budgets and reservations in one state. A node's neighbors are all nodes on its host, including itself."""

    def __init__(self, state: State, model_id: str | None = None, *, overcommit: bool = False) -> None:
        """Sum each node's reservations by pool. Learned limits apply if they are for `model_id` or for all models.

        With `overcommit`, a Mac's RAM includes what macOS could take from other programs.
        """
        self._overcommit = overcommit
        self._state = state
        self._limits = [limit for limit in state.memory_limits if limit.model_id in (None, model_id)]
        self._facts = {node_id: node.facts for node_id, node in state.all_nodes().items()}
        self._hosts = defaultdict[str, list[str]](list)
        for node_id in self._facts:
            self._hosts[self.host_id(node_id)].append(node_id)
        self._reserved = {node_id: Counter[str]() for node_id in self._facts}
        for instance, shard in _reserved_shards(state):
            if shard.node_id in self._facts:
                claim = self.read_claim(instance, shard)
                self._reserved[shard.node_id].update(self.list_charges(claim))
                for pool in self._list_exclusive_pools(instance, shard):
                    reserved = self._reserved[shard.node_id]
                    reserved[pool] = max(reserved[pool], self.measure_pool(shard.node_id, pool))
        self._accounts = dict[str, dict[str, _Account]]()  # This and `_budgets` are caches, by node ID.
        self._budgets = dict[str, Budget]()

    def host_id(self, node_id: str) -> str:
        """Return the ID of a node's host. In a log from before format 5, every node is a host of its own."""
        host = self._facts[node_id].host
        return node_id if host is None else host.host_id

    def neighbors(self, node_id: str) -> list[str]:
        """Return the nodes on a node's host, including itself."""
        return self._hosts[self.host_id(node_id)]

    # What a shard needs

    def read_claim(self, instance: Instance, shard: Shard) -> Claim:
        """Return the memory that a placed shard takes: its reservation, plus any excess GPU use that was reported."""
        total_bytes = shard_bytes(instance, shard)
        default_gpu = default_device(instance.engine, self._facts[shard.node_id])
        # Older releases logged neither `devices` nor llama.cpp's `offload` plan, and always used the default GPU.
        lacks_device_fields = not shard.devices and shard.offload is None
        if default_gpu and lacks_device_fields:  # The ledger counts only bytes, so `n_layers` below is a placeholder.
            whole_on_gpu = DeviceReservation(device_id=default_gpu.device_id, memory_bytes=total_bytes, n_layers=0)
            return Claim(shard.node_id, total_bytes, (whole_on_gpu,))
        excess_by_device = count_excess_bytes(self._state, shard)
        if not any(excess_by_device):
            return Claim(shard.node_id, total_bytes, shard.devices)
        enlarged_reservations = tuple(
            copy_with(reservation, {"memory_bytes": reservation.memory_bytes + excess})
            for reservation, excess in zip(shard.devices, excess_by_device, strict=True)
        )
        return Claim(shard.node_id, total_bytes + sum(excess_by_device), enlarged_reservations)

    def _list_exclusive_pools(self, instance: Instance, shard: Shard) -> list[str]:
        """Return the pools that a hosted server holds whole, and so also whatever becomes free in them later."""
        facts = self._facts[shard.node_id]
        server = find_server(instance.engine, instance.model_card.model_id, facts)
        if server is None or facts.max_memory_bytes:  # That limit does not change, and the server has all of it.
            return []
        cards = [gpu.device_id for gpu in shard.devices] if server.vram_bytes is None else []
        return [RAM, *cards] if server.ram_bytes is None else cards

    def list_charges(self, claim: Claim) -> dict[str, int]:
        """Return the bytes that a shard takes from each pool. What is on a discrete GPU is not charged to the RAM."""
        charges = {RAM: claim.memory_bytes, NODE_LIMIT: claim.memory_bytes}
        for reservation in claim.devices:
            charges[reservation.device_id] = reservation.memory_bytes
            if not self._shares_ram(claim.node_id, reservation.device_id):
                charges[RAM] -= reservation.memory_bytes
        return charges

    def _shares_ram(self, node_id: str, pool: str) -> bool:
        if pool == RAM:
            return True
        return any(device.shares_ram for device in self._facts[node_id].devices if device.device_id == pool)

    # What a node has

    def ram(self, node_id: str) -> NodeMemory:
        """Return a node's budget in its host's RAM."""
        return self._get_accounts(node_id)[RAM].memory

    def device(self, node_id: str, device: Device) -> NodeMemory:
        """Return a node's budget on one of its devices. If that shares the RAM, `ram` limits it too."""
        return self._get_accounts(node_id)[device.device_id].memory

    def list_pools(self, node_id: str, engine: str, card: ModelCard | None = None) -> list[str]:
        """Return the pools (`RAM` and device IDs) from which an engine's shard on a node can take memory."""
        facts = self._facts[node_id]
        if card is not None and is_offloaded(engine, card):  # llama.cpp can spread a shard over all of them.
            return [RAM, *(device.device_id for device in facts.devices if device.llamacpp_name)]
        if engine_profile(engine).memory == "budget":
            return [RAM, *(device.device_id for device in list_usable_gpus(engine, facts))]
        if (device := default_device(engine, facts)) is None:
            return [RAM]
        return [device.device_id, RAM] if device.shares_ram else [device.device_id]

    def for_engine(self, node_id: str, engine: str, card: ModelCard | None = None) -> NodeMemory:
        """Return a node's budget for one shard of an engine, over the pools that `list_pools` names."""
        accounts = self._get_accounts(node_id)
        pools = self.list_pools(node_id, engine, card)
        has_budget = engine_profile(engine).memory == "budget"
        is_spread_over_pools = has_budget or (card is not None and is_offloaded(engine, card))
        if not is_spread_over_pools:  # The whole shard counts in each pool, so the tightest one decides.
            return min((accounts[pool].memory for pool in pools), key=lambda memory: memory.usable_bytes)
        # The shard is spread over its pools, so they add up. A GPU that shares the RAM adds nothing to it.
        distinct_pools = [pool for pool in pools if pool == RAM or not self._shares_ram(node_id, pool)]
        parts = [accounts[pool].memory for pool in distinct_pools]
        total = NodeMemory(
            free_bytes=sum(part.free_bytes for part in parts),
            margin_bytes=sum(part.margin_bytes for part in parts),
            reserved_bytes=sum(part.reserved_bytes for part in parts),
        )
        return self._apply_node_limit(node_id, total)

    def measure_pool(self, node_id: str, pool: str) -> int:
        """Return the bytes that a node reports as available to runners in a pool, before headroom or learned limits."""
        if pool == RAM:
            return self._measure_ram(node_id)
        device = next((device for device in self._facts[node_id].devices if device.device_id == pool), None)
        if device is None:
            return 0
        return min(self._measure_gpu_capacity(node_id, device), device.max_memory_bytes or device.memory_bytes)

    def find_limit(self, node_id: str, pool: str) -> MemoryLimit | None:
        """Return the lowest limit on a pool that was learned from running out of memory and still applies, or None."""
        applicable = list[MemoryLimit]()
        for limit in self._limits:
            is_for_pool = limit.node_id == node_id and (limit.device_id or RAM) == pool
            if is_for_pool and limit.holds_at(self.measure_pool(node_id, pool)):
                applicable.append(limit)
        return min(applicable, key=lambda limit: limit.limit_bytes, default=None)

    def _get_accounts(self, node_id: str) -> dict[str, _Account]:
        """Return a node's view of its RAM and of each of its GPUs, by pool. The result is cached."""
        if node_id not in self._accounts:
            facts = self._facts[node_id]
            accounts = {RAM: self._build_account(node_id, RAM, self._measure_ram(node_id), headroom_bytes(facts))}
            for device in facts.devices:
                accounts[device.device_id] = self._build_device_account(node_id, device)
            self._accounts[node_id] = accounts
        return self._accounts[node_id]

    def _measure_ram(self, node_id: str) -> int:
        """Return the free RAM of a node's host, plus what the runners on that host hold."""
        facts = self._facts[node_id]
        if facts.host is None:  # An older log says nothing about a node's host.
            # Its `model_memory_bytes`, if present, already includes what its runners hold.
            return facts.memory_available_bytes if facts.model_memory_bytes is None else facts.model_memory_bytes
        free_reports = list[int]()
        runner_bytes = 0
        for neighbor_id in self.neighbors(node_id):  # All nodes on the same host, including this node.
            neighbor = self._facts[neighbor_id]
            if neighbor.host:
                runner_bytes += neighbor.host.runner_bytes
                # A neighbor with less total memory was put under a cgroup limit, and reports only that cgroup.
                if neighbor.memory_bytes >= facts.memory_bytes:
                    free_reports.append(neighbor.host.free_bytes)
        # Nodes report at different times. The lowest free figure is the one that has seen every load.
        free_bytes = min(free_reports)
        overcommit_limit_bytes = facts.host.overcommit_limit_bytes if self._overcommit else 0
        return min(max(free_bytes + runner_bytes, overcommit_limit_bytes), facts.memory_bytes)

    def _measure_gpu_capacity(self, node_id: str, device: Device) -> int:
        """Return how much of a GPU's memory is available to exo, including what exo's runners already hold."""
        if device.shares_ram:  # Return only the GPU's upper limit, because the RAM pool tracks what is free.
            return device.memory_bytes
        reports = list[Device]()
        for other in self.neighbors(node_id):  # All nodes on the same host, including this node.
            reports += [report for report in self._facts[other].devices if report.device_id == device.device_id]
        free_bytes = min(report.free_bytes for report in reports)  # Nodes report at different times, so be cautious.
        runner_bytes = sum(report.runner_bytes for report in reports)
        return min(free_bytes + runner_bytes, device.memory_bytes)

    def _build_device_account(self, node_id: str, device: Device) -> _Account:
        margin_bytes = headroom_bytes(self._facts[node_id]) if device.shares_ram else DEVICE_HEADROOM_BYTES
        capacity_bytes = self._measure_gpu_capacity(node_id, device)
        account = self._build_account(node_id, device.device_id, capacity_bytes, margin_bytes)
        return account._replace(memory=account.memory.limited_to(device.max_memory_bytes))

    def _build_account(self, node_id: str, pool: str, size_bytes: int, margin_bytes: int) -> _Account:
        """Build a node's view of a pool (the RAM or a GPU) that it shares with the other nodes on its host.

        `margin_bytes` is the part of `size_bytes` that must stay unused for safety.
        """
        if self._limits and (oom_limit := self.find_limit(node_id, pool)):
            # The pool has run out of memory before, so its reservations are capped. The cap excludes the margin.
            size_bytes = min(size_bytes, oom_limit.limit_bytes + margin_bytes)
        own_reserved = self._reserved[node_id][pool]
        host_reserved = self.count_reserved(node_id, pool)
        others_reserved = host_reserved - own_reserved
        # This node can have what the other nodes have not reserved, up to its own `--max-memory`.
        memory = NodeMemory(max(0, size_bytes - others_reserved), margin_bytes, reserved_bytes=own_reserved)
        memory = self._apply_node_limit(node_id, memory)
        # All nodes on the host together can still reserve this much.
        left_on_host = max(0, size_bytes - margin_bytes - host_reserved)
        return _Account(memory, unreserved_bytes=left_on_host)

    def count_reserved(self, node_id: str, pool: str) -> int:
        """Return what the instances have reserved in a pool, on all nodes that share it."""
        sharing = [node_id] if pool == NODE_LIMIT else self.neighbors(node_id)
        return sum(self._reserved[other][pool] for other in sharing)

    def _remaining_node_limit(self, node_id: str) -> int | None:
        """Return what `--max-memory` still lets a node reserve, which is negative after `--force`."""
        limit_bytes = self._facts[node_id].max_memory_bytes
        return limit_bytes - self._reserved[node_id][NODE_LIMIT] if limit_bytes else None

    def _apply_node_limit(self, node_id: str, memory: NodeMemory) -> NodeMemory:
        allowance = self._remaining_node_limit(node_id)
        return memory if allowance is None else memory.limited_to(allowance + memory.reserved_bytes)

    # What fits

    def budget(self, node_id: str, earlier: Iterable[Claim] = ()) -> Budget:
        """Return the bytes that a new shard may take from each memory pool of a node.

        `earlier` has the memory needs of the shards that the same plan has already placed, which are subtracted.
        """
        initial_budget = self._get_full_budget(node_id)
        nodes_on_host = self.neighbors(node_id)  # This includes the node itself.
        earlier_on_host = [shard for shard in earlier if shard.node_id in nodes_on_host]
        if not earlier_on_host:
            return initial_budget
        budget = dict(initial_budget)
        taken_on_host = Counter[str]()
        for shard in earlier_on_host:
            taken_by_pool = self.list_charges(shard)
            taken_on_host.update(taken_by_pool)
            # The budget reflects per-node limits such as `--max-memory`, which other nodes' shards do not use up.
            if shard.node_id == node_id:
                budget = {pool: max(0, size - taken_by_pool.get(pool, 0)) for pool, size in budget.items()}
        # The nodes on a host share its RAM and GPUs, so the budget also cannot exceed what is left on the whole host.
        for pool, account in self._get_accounts(node_id).items():
            left_on_host = account.unreserved_bytes - taken_on_host[pool]
            budget[pool] = max(0, min(budget[pool], left_on_host))
        return budget

    def _get_full_budget(self, node_id: str) -> Budget:
        """Return a node's budget before any shard of the plan. The result is cached."""
        if node_id not in self._budgets:
            usable = {pool: account.memory.usable_bytes for pool, account in self._get_accounts(node_id).items()}
            if (allowance := self._remaining_node_limit(node_id)) is not None:
                usable[NODE_LIMIT] = max(0, allowance)
            self._budgets[node_id] = usable
        return self._budgets[node_id]

    def share(self, pools_by_node: Mapping[str, Collection[str]]) -> dict[str, Budget]:
        """Return a budget for each node, given the pools that its rank uses, such that all ranks fit together.

        Ranks on one host divide a pool equally. What a rank cannot use, because of its own limit, goes to the others.
        """
        budgets = {node_id: self.budget(node_id) for node_id in pools_by_node}
        nodes_by_host_pool = defaultdict[tuple[str, str], list[str]](list)
        for node_id, pools in pools_by_node.items():
            nodes_on_host = self.neighbors(node_id)
            if len(nodes_on_host) > 1:  # A node that is alone on its host keeps its whole budget.
                for pool in pools:
                    nodes_by_host_pool[self.host_id(node_id), pool].append(node_id)
        for (_, pool), node_ids in nodes_by_host_pool.items():
            # Each node's account has that node's estimate of the pool's unreserved bytes. Use the lowest estimate.
            total_bytes = min(self._get_accounts(node_id)[pool].unreserved_bytes for node_id in node_ids)
            limits = [budgets[node_id][pool] for node_id in node_ids]
            sizes = water_fill(total_bytes, weights=[1.0] * len(limits), limits=limits)
            for node_id, size in zip(node_ids, sizes, strict=True):
                budgets[node_id] = {**budgets[node_id], pool: int(size)}
        return budgets

    def check(self, claims: Sequence[Claim]) -> list[list[Overcommitment]]:
        """Return for each shard the pools that it would exceed, after the shards before it. Empty lists mean a fit."""
        results = list[list[Overcommitment]]()
        for rank, claim in enumerate(claims):
            budget = self.budget(claim.node_id, claims[:rank])
            exceeded = list[Overcommitment]()
            for pool, needed_bytes in self.list_charges(claim).items():
                if pool == NODE_LIMIT and pool not in budget:  # The node has no limit.
                    continue
                usable_bytes = budget.get(pool, 0)  # A device that the node no longer lists has no room.
                if needed_bytes > usable_bytes:
                    reserved_bytes = self.count_reserved(claim.node_id, pool)
                    exceeded.append(Overcommitment(claim.node_id, pool, needed_bytes, usable_bytes, reserved_bytes))
            results.append(exceeded)
        return results

    def count_missing_bytes(self, exceeded: Iterable[Overcommitment]) -> int:
        """Return how much more memory one shard needs, given the pools that it exceeds.

        Shortfalls on discrete GPUs add up. The RAM and a GPU that shares it count the same bytes, so only their largest
        shortfall is added. `--max-memory` covers all of these pools, so the result is at least its shortfall.
        """
        on_discrete_gpus = 0
        in_ram = 0
        over_node_limit = 0
        for shortfall in exceeded:
            if shortfall.pool == NODE_LIMIT:
                over_node_limit = shortfall.missing_bytes
            elif self._shares_ram(shortfall.node_id, shortfall.pool):
                in_ram = max(in_ram, shortfall.missing_bytes)
            else:
                on_discrete_gpus += shortfall.missing_bytes
        return max(on_discrete_gpus + in_ram, over_node_limit)


def find_overcommitments(state: State, instance: Instance, *, is_requested: bool = False) -> list[Overcommitment]:
    """Return the pools that a new instance would exceed, beside the reservations in `state`.

    Limits learned from running out of memory are ignored. They steer new plans, but must not keep an instance from
    restarting or resuming. The instance's `--overcommit` counts only for a load that a user has requested.
    """
    unlimited = replace(state, memory_limits=()) if state.memory_limits else state
    ledger = Ledger(unlimited, overcommit=is_requested and instance.overcommits)
    claims = [ledger.read_claim(instance, shard) for shard in instance.shards if shard.node_id in state.nodes]
    return [overcommitment for exceeded in ledger.check(claims) for overcommitment in exceeded]


def find_over_limit(state: State, node_id: str, facts: NodeFacts) -> Iterator[Instance]:
    """Yield the instances that a node may not load under the options in its new `facts`. The oldest keep their room."""
    limits = {NODE_LIMIT: facts.max_memory_bytes} | {gpu.device_id: gpu.max_memory_bytes for gpu in facts.devices}
    ledger = Ledger(replace(state, runners={}))  # Only reservations count, since the node's runners have exited.
    reserved = Counter[str]()
    for instance in state.instances.values():
        if (shard := instance.shard_on_node(node_id)) is None:
            continue
        if instance.overcommits:  # That consent was for one load.
            yield instance
            continue
        needed = reserved.copy()
        if not instance.placement.force:
            needed.update(ledger.list_charges(ledger.read_claim(instance, shard)))
        if facts.is_client or any(limit and needed[pool] > limit for pool, limit in limits.items()):
            yield instance
        else:
            reserved = needed


def count_excess_bytes(state: State, shard: Shard) -> list[int]:
    """Return by how much a shard's buffers and the driver's context exceed the reservation on each of its GPUs.

    The list is empty if the engine has not reported its buffers.
    """
    runner = state.runners.get(shard.runner_id)
    if runner is None or runner.device_bytes is None or len(runner.device_bytes) != len(shard.devices):
        return []
    node = state.nodes.get(shard.node_id)
    driver_bytes = {device.device_id: device.driver_bytes for device in node.facts.devices} if node else {}
    return [
        max(0, buffer_bytes + driver_bytes.get(reservation.device_id, 0) - reservation.memory_bytes)
        for reservation, buffer_bytes in zip(shard.devices, runner.device_bytes, strict=True)
    ]


def spare_cache_bytes(state: State, instance: Instance) -> tuple[int, ...]:
    """Return how much memory each rank's prefix cache may use beyond its reservation.

    A host's runners equally share half of the memory that is neither reserved nor used by other programs. The other
    half absorbs changes that are not yet in the state. Placement still counts the borrowed memory as free.
    """
    ledger = Ledger(state, instance.model_card.model_id)
    n_runners = Counter(
        shard.node_id
        for each, shard in _reserved_shards(state)
        if engine_profile(each.engine, state.iter_facts()).memory != "none"
    )

    def divide_spare_bytes(node_id: str) -> int:
        n_sharing = sum(n_runners[other] for other in ledger.neighbors(node_id))
        return ledger.for_engine(node_id, instance.engine).usable_bytes // (2 * max(1, n_sharing))

    return tuple(divide_spare_bytes(node_id) if node_id in state.nodes else 0 for node_id in instance.node_ids)


def headroom_bytes(facts: NodeFacts) -> int:
    """Return the RAM that placement leaves unused on a host."""
    return min(MAX_HEADROOM_BYTES, facts.memory_bytes // HEADROOM_DIVISOR)


def without_instances(state: State, removed: Collection[Instance]) -> State:
    """Return a copy of the state in which these instances reserve nothing."""
    names = {instance.instance_id for instance in removed}
    return replace(state, instances={name: instance for name, instance in state.instances.items() if name not in names})


def _reserved_shards(state: State) -> Iterator[tuple[Instance, Shard]]:
    for instance in state.instances.values():
        if not has_failed_permanently(state, instance):
            yield from ((instance, shard) for shard in instance.shards)


def has_failed_permanently(state: State, instance: Instance) -> bool:
    """Return whether an instance or one of its downloads has failed and will not be retried."""
    failures = state.failures.get(instance.instance_id)
    if failures is not None and failures.terminal:
        return True
    for download in state.downloads_of(instance):
        has_transient_cause = download.cause in PASSING_CAUSES  # For example, a full disk.
        is_retryable = has_transient_cause or not download.permanent  # A transient cause overrides `permanent`.
        if download.kind == DownloadKind.FAILED and not is_retryable:
            return True
    return False
