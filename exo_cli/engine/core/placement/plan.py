"""A placement problem, and the plans that engines propose for it.

A pool is a host's RAM or one of its GPUs. `is_offloaded` means that llama.cpp runs the model, and may spread a shard
over several pools. Ranks are sliced if each holds a part of every layer (tensor parallelism).
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from exo_cli.engine.core.devices import DeviceReservation, OffloadPlan
from exo_cli.engine.core.ids import derive_instance_id, make_runner_id
from exo_cli.engine.core.instance import Instance, Precision, Shard
from exo_cli.engine.core.placement.common_scale import RequestPrediction, compare_times
from exo_cli.engine.core.placement.connectivity import NodeSet
from exo_cli.engine.core.placement.disk import downloaded_fraction, has_full_disk, storable_layers
from exo_cli.engine.core.placement.engines import is_offloaded
from exo_cli.engine.core.placement.ledger import Budget, Claim, Ledger
from exo_cli.engine.core.placement.replicas import ReplicaCounter, Sharing
from exo_cli.engine.core.placement.speed import SpeedModel, SpeedSource
from exo_cli.engine.core.placement.workloads import choose_workload
from exo_cli.engine.core.placement_options import InstanceOptions, option_values
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY, load_strategy

_BUCKETS_PER_DOUBLING = 4
"""Free memory is compared in logarithmic buckets, so that small fluctuations do not reorder similar machines."""


class Scope(NamedTuple):
    """What a caller knows about a placement besides its command.

    Attributes:
        former: The shards of each instance that this one replaces. Their nodes are expected to still have the files.
        strategy: Consider only this strategy, whatever the command's.
        n_nodes: Consider only plans on this many nodes.
        node_id: Consider only the plan on this one node.
        memo: Where proposers keep partial results, for a caller that plans one command with changing reservations.
    """

    former: Sequence[Sequence[Shard]] = ()
    strategy: str | None = None
    n_nodes: int | None = None
    node_id: str | None = None
    memo: dict[object, Any] | None = None


class PlacementProblem:
    """A command with one engine, format and strategy, and the nodes that may run it.

    `node_ids` is in order of preference: as requested, else by downloaded files, free memory, link speed and join
    order. `memory` has the budget of each for one shard.
    """

    def __init__(self, state: State, command: PlaceInstance, strategy: str, node_ids: NodeSet, scope: Scope) -> None:
        self.state = state
        self.command = command
        self.strategy = strategy
        self.scope = scope
        self.card = command.model_card
        self.rules = load_strategy(strategy)
        self.is_offloaded = is_offloaded(command.engine, self.card)
        self.is_auto = command.strategy == AUTO_STRATEGY
        self.ledger = ledger = Ledger(state, self.card.model_id, overcommit=command.overcommit)
        self.speed = SpeedModel(state, command, ledger)
        self.workload = choose_workload(command.context_tokens, is_default_context=command.is_default_context)
        self.memory = {node_id: ledger.for_engine(node_id, command.engine, self.card) for node_id in node_ids}
        self.pools = {node_id: self._list_pools(node_id) for node_id in node_ids}
        self.node_ids = node_ids if command.nodes else tuple(sorted(node_ids, key=self._node_sort_key))
        self.positions = {node_id: position for position, node_id in enumerate(self.node_ids)}
        self._replicas = ReplicaCounter(state, command, ledger) if command.new else None

    def _list_pools(self, node_id: str) -> list[str]:
        unused = {device.device_id for device in self.speed.list_unwanted_gpus(node_id)}
        return [pool for pool in self.ledger.list_pools(node_id, self.command.engine, self.card) if pool not in unused]

    def _node_sort_key(self, node_id: str) -> tuple[float, int, int]:
        memory_bucket = int(_BUCKETS_PER_DOUBLING * math.log2(1 + self.memory[node_id].usable_bytes))
        link_megabits = self.state.nodes[node_id].facts.link_megabits or 0
        return -downloaded_fraction(self.state, node_id, self.card), -memory_bucket, -link_megabits

    @property
    def cuts(self) -> tuple[int, ...] | None:
        """The only layers with which a rank after the first can start, if there is such a limit."""
        return self.card.cuts if self.strategy == "pipeline" else None

    def is_sliced(self, n_nodes: int) -> bool:
        """Return whether `n_nodes` ranks would each hold a slice of every layer."""
        return self.rules.tensor_parallel_size(n_nodes) > 1

    def share_memory(self, node_ids: Sequence[str]) -> dict[str, Budget]:
        """Return a budget for each of these ranks, such that all fit together."""
        return self.ledger.share({node_id: self.pools[node_id] for node_id in node_ids})

    def measure_sharing(self, node_ids: Sequence[str]) -> Sharing:
        """Return what an additional replica on `node_ids` would share with the others. A first one shares nothing."""
        return self._replicas.measure_sharing(node_ids) if self._replicas else Sharing()


class PlannedShard(NamedTuple):
    """One node's layers in a plan. Its other fields are those of a `Shard`."""

    node_id: str
    layers: range
    memory_bytes: int
    devices: tuple[DeviceReservation, ...] = ()
    offload: OffloadPlan | None = None
    precision: Precision | None = None
    share: int = 1

    @property
    def claim(self) -> Claim:
        return Claim(self.node_id, self.memory_bytes, self.devices)

    @property
    def has_cpu_layers(self) -> bool:
        """Whether any layer runs on the CPU, not counting experts."""
        has_gpu_head = self.offload is not None and self.offload.has_gpu_head
        return sum(device.n_layers for device in self.devices) < len(self.layers) + has_gpu_head


@dataclass(frozen=True)
class Plan:
    """A candidate for a placement, with its shards in rank order. An engine proposes it, and the ledger judges it.

    A plan may replace earlier instances of its model, for example after a node was lost. The files that those instances
    downloaded are called leftover files. `file_shards` says which layers each node needs to have on disk.
    """

    problem: PlacementProblem
    context_tokens: int
    shards: tuple[PlannedShard, ...]

    @cached_property
    def missing_bytes(self) -> int:
        """The total memory shortfall; 0 if the plan fits."""
        ledger = self.problem.ledger
        return sum(map(ledger.count_missing_bytes, ledger.check([shard.claim for shard in self.shards])))

    @cached_property
    def node_ids(self) -> NodeSet:
        """The nodes in rank order."""
        return tuple(shard.node_id for shard in self.shards)

    @property
    def shares(self) -> tuple[int, ...]:
        """Each rank's share of every layer with tensor parallelism, and otherwise nothing."""
        return tuple(shard.share for shard in self.shards) if self.problem.is_sliced(len(self.shards)) else ()

    @property
    def mapped_bytes(self) -> int:
        """The size of the experts that stay on disk."""
        return sum(shard.offload.mapped_bytes for shard in self.shards if shard.offload)

    @cached_property
    def gpu_fraction(self) -> float:
        """The part of a token's weights that GPUs read."""
        return self.problem.speed.gpu_fraction(self.shards)

    @property
    def uses_gpu(self) -> bool:
        return self.gpu_fraction > 0

    @property
    def relies_on_gpus(self) -> bool:
        """Whether GPUs read at least a quarter of a token's weights, so that they clearly speed the plan up."""
        return 4 * self.gpu_fraction >= 1

    @cached_property
    def expected_seconds(self) -> float:
        """The mean time of a request, with what its drafts gain."""
        problem = self.problem
        return problem.speed.estimate_mean(self.shards, problem.workload, with_drafts=True).seconds

    @cached_property
    def prediction(self) -> RequestPrediction:
        """The same time with its evidence, by which `compare_plans` compares."""
        problem = self.problem
        return problem.speed.predict(self.shards, problem.workload, with_drafts=True)

    @cached_property
    def plain_prediction(self) -> RequestPrediction:
        """The prediction for text that no draft speeds up."""
        return self.problem.speed.predict(self.shards, self.problem.workload)

    @cached_property
    def speed_source(self) -> SpeedSource:
        """What the predicted times rest on."""
        return self.problem.speed.find_source(self.shards)

    @cached_property
    def may_win_on_speed(self) -> bool:
        """Whether its predicted speed alone can justify this split of a model that fits fewer nodes."""
        problem = self.problem
        if not problem.is_auto or problem.is_offloaded:  # llama.cpp's splits lose features, such as default drafts.
            return False
        declaration = problem.state.declarations.get(problem.command.served_card.model_id)
        if declaration and declaration.n_replicas > 1:  # Replicas are meant to fail independently.
            return False
        if self.uses_gpu and not self.shares:  # No prediction for a pipeline of GPUs has been checked.
            return False
        return self.speed_source != "estimated"

    @property
    def tokens_per_second(self) -> float | None:
        """The predicted decode rate to show to users, if the plan fits and has one."""
        return None if self.missing_bytes else self.problem.speed.tokens_per_second(self.shards)

    # Files

    @property
    def file_shards(self) -> Sequence[PlannedShard]:
        """The layers whose files each node needs. With llama.cpp, rank 0 needs all, and sends them on."""
        if self.problem.is_offloaded:
            return [self.shards[0]._replace(layers=range(self.problem.card.n_layers))]
        return self.shards

    def _list_replaced_shards(self, node_id: str) -> list[Shard]:
        """Return a node's shards in the instances that this plan replaces."""
        replaced_instances = self.problem.scope.former
        return [shard for shards in replaced_instances for shard in shards if shard.node_id == node_id]

    def _list_leftover_file_ranges(self, node_id: str) -> list[range]:
        """Return the layer ranges whose files a node should still have from the instances that this plan replaces.

        The download records in the cluster state are not enough, because they are dropped when a node is lost.
        """
        replaced_shards = self._list_replaced_shards(node_id)
        if self.problem.is_offloaded:  # With llama.cpp, rank 0 had the whole file, and the other ranks had none.
            return [range(shard.n_layers) for shard in replaced_shards if shard.rank == 0]
        return [shard.layers for shard in replaced_shards]

    def _list_leftover_cached_ranges(self, node_id: str) -> list[range]:
        """Return the layers that llama.cpp's rank 0 sent to a node for the instances that this plan replaces."""
        return [shard.layers for shard in self._list_replaced_shards(node_id) if shard.rank > 0]

    @cached_property
    def shards_without_disk(self) -> list[PlannedShard]:
        """The shards whose nodes lack the disk space for the files that they must still download."""
        state = self.problem.state
        card = self.problem.card
        without_disk = list[PlannedShard]()
        for shard in self.file_shards:
            fits_on_disk = len(shard.layers) <= storable_layers(state, shard.node_id, card)
            if fits_on_disk:
                continue
            # A node that had exactly this layer range is assumed to need no download, unless one has failed for space.
            had_same_range = shard.layers in self._list_leftover_file_ranges(shard.node_id)
            if not had_same_range or has_full_disk(state, shard.node_id, card):
                without_disk.append(shard)
        return without_disk

    @cached_property
    def download_fraction(self) -> float:
        """How much all nodes together must fetch from the hub or from each other: 2.0 is twice the model's size."""
        n_missing_layers = sum(map(self._count_missing_layers, self.file_shards))
        if self.problem.is_offloaded:
            # With llama.cpp, only rank 0 downloads files. It sends each other rank the layers that the rank has not
            # cached from a replaced instance.
            for shard in self.shards[1:]:
                cached_ranges = self._list_leftover_cached_ranges(shard.node_id)
                n_missing_layers += len(_exclude_ranges(shard.layers, cached_ranges))
        return n_missing_layers / self.problem.card.n_layers

    @property
    def download_bytes(self) -> int:
        return int(self.download_fraction * self.problem.card.storage_bytes)

    def _count_missing_layers(self, shard: PlannedShard) -> float:
        """Return how many of a shard's layers its node must fetch, prorated if only the downloaded bytes are known."""
        state = self.problem.state
        card = self.problem.card
        leftover_ranges = self._list_leftover_file_ranges(shard.node_id)  # Still on disk from replaced instances.
        missing = _exclude_ranges(shard.layers, leftover_ranges)
        progress = state.downloads.get(shard.node_id, {}).get(card.model_id)
        if progress is not None and progress.layers is not None:
            downloaded_ranges = [range(start, end) for start, end in progress.layers]
            return len(_exclude_ranges(missing, downloaded_ranges))
        return len(missing) * (1 - downloaded_fraction(state, shard.node_id, card))

    # The instance

    def to_instance(self, command_id: str, predecessor: Instance | None = None) -> Instance:
        """Create this plan's instance, with IDs from `command_id`. `predecessor` is the instance that it replaces."""
        instance_id = derive_instance_id(command_id)
        card = self.problem.card
        shards = tuple(
            Shard(
                runner_id=make_runner_id(instance_id, rank),
                node_id=shard.node_id,
                rank=rank,
                world_size=len(self.shards),
                start_layer=shard.layers.start,
                end_layer=shard.layers.stop,
                n_layers=card.n_layers,
                memory_bytes=shard.memory_bytes,
                precision=shard.precision,
                share=shard.share,
                devices=shard.devices,
                offload=shard.offload,
            )
            for rank, shard in enumerate(self.shards)
        )
        options = option_values(self.problem.command, InstanceOptions)
        options["threads"] = self._select_threads(predecessor)
        return Instance(
            instance_id=instance_id,
            model_card=card,
            strategy=self.problem.strategy,
            engine=self.problem.command.engine,
            context_tokens=self.context_tokens,
            shards=shards,
            keep_alive_seconds=self.problem.command.keep_alive_seconds,
            overcommits=self.problem.command.overcommit,
            **options,
        )

    def _select_threads(self, predecessor: Instance | None) -> int | None:
        """Return the command's thread count, or None (the default) if the instance moves to a node with fewer cores."""
        threads = self.problem.command.threads
        nodes = self.problem.state.nodes
        if threads is None or predecessor is None or predecessor.node_ids == self.node_ids:
            return threads
        has_enough_cores = all(threads <= nodes[node_id].facts.cores for node_id in self.node_ids)
        return threads if has_enough_cores else None


def _exclude_ranges(layers: Iterable[int], ranges: Iterable[range]) -> set[int]:
    """Return the `layers` that are in none of the `ranges`."""
    return set(layers).difference(*ranges)


def compare_plans(plans: Sequence[Plan]) -> list[float]:
    """Return each plan's seconds per request on one scale, whichever of them requests have been timed on."""
    return [time.seconds for time in compare_times([plan.prediction for plan in plans])]
