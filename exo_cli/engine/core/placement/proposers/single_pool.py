"""Proposals for MLX and every other engine that keeps a whole shard in one place: a node's GPU, or else its RAM.

A pipeline gives each rank a range of layers. In a tensor split, the ranks are "sliced": each holds a part of every
layer, in proportion to its integer share. Shares can be uneven only if the model's card has `tensor_units`, which says
how finely a layer divides. A member is a node that is considered as a rank, and its `runner` has the settings that
determine its memory cost. `is_first` means rank 0, which also holds the embeddings. A pool is RAM or a GPU's memory.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import replace
from fractions import Fraction
from functools import cache
from itertools import islice, permutations
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import DeviceReservation
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.instance import Precision
from exo_cli.engine.core.lib.apportionment import to_ranges
from exo_cli.engine.core.models.architectures import BASELINE_ARCHITECTURES
from exo_cli.engine.core.models.tensor_split import WHOLE, TensorSlice
from exo_cli.engine.core.placement.adapter import estimate_adapter_bytes
from exo_cli.engine.core.placement.auto_tensor import suits_auto_tensor
from exo_cli.engine.core.placement.capability_match import has_multimodal
from exo_cli.engine.core.placement.connectivity import NodeSet, find_meshes
from exo_cli.engine.core.placement.cpu_kernels import have_fast_kernels
from exo_cli.engine.core.placement.disk import storable_layers
from exo_cli.engine.core.placement.draft import estimate_mtp_bytes
from exo_cli.engine.core.placement.engines import default_device, runs_on_cpu
from exo_cli.engine.core.placement.memory import MemoryCost, count_cuda_bytes, estimate_draft_bytes, estimate_memory
from exo_cli.engine.core.placement.node_filter import reject_infeasible
from exo_cli.engine.core.placement.plan import PlacementProblem, Plan, PlannedShard
from exo_cli.engine.core.placement.proposers.capacity import RankCapacity, can_hold_model, split_layers
from exo_cli.engine.core.placement.proposers.contract import Layout
from exo_cli.engine.core.placement.proposers.cuts import align_to_cuts
from exo_cli.engine.core.placement.proposers.tensor_shares import split_shares
from exo_cli.engine.core.placement.runtime_memory import FusedPrefill
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.rdma import MAX_RDMA_RANKS, explain_incomplete_mesh, rdma_links
from exo_cli.engine.core.strategies import load_strategy

_MAX_PERMUTED_NODES = 3
"""`--strategy auto` tries every rank order of a split over at most this many nodes of unequal speed."""
_MAX_PERMUTATIONS = 120
_SMALLEST_SHARE = 1


def validate_sharding(command: PlaceInstance, strategy: str, n_nodes: int) -> str | None:
    """Return why the strategy cannot shard the model across `n_nodes`, regardless of memory, or None."""
    profile = engine_profile(command.engine)
    # A star gets here only with a card that lacks the GGUF layout, which its own proposer needs for a split.
    if n_nodes > 1 and profile.splitting != "ring":
        return f"the {command.engine} engine cannot split a model"
    if command.transport == "rdma" and (strategy != "tensor" or n_nodes > MAX_RDMA_RANKS):
        return f"RDMA requires the tensor strategy and at most {MAX_RDMA_RANKS} nodes"
    checks_architecture = n_nodes > 1 and profile.architectures is not None
    if checks_architecture and (reason := _validate_architecture(command.model_card, strategy)):
        return reason
    return load_strategy(strategy).validate(command.model_card, n_nodes)


def _validate_architecture(card: ModelCard, strategy: str) -> str | None:
    """Return why the model's architecture cannot be split with `strategy`, or None if it can."""
    if card.split_refusal is not None and strategy == "pipeline":  # A trial split by layer has failed for this reason.
        return f"{card.model_id} cannot be split by layer: {card.split_refusal}"
    if not _supports_family(card, strategy):
        return f"{card.model_id} has architecture {card.family}, which does not support {strategy} sharding"

    # A card is marked unsplittable if the model runs remote code, fails its trial split, or has no layer to cut at.
    is_marked_unsplittable = card.splittable is False  # None means unknown.
    if is_marked_unsplittable and card.own_code:
        return f"{card.model_id} cannot be split, because it runs remote code"
    if is_marked_unsplittable and strategy != "tensor":  # Shared state is harmless if every rank has every layer.
        cause = "its layers share KV caches, attention indexers or per-layer embeddings"
        return f"{card.model_id} cannot be split by layer, because {cause}"
    return None


def _supports_family(card: ModelCard, strategy: str) -> bool:
    """Return whether `strategy` has an implementation for the model's architecture family."""
    # A card without `splittable`, as from exo 0.1.0, is limited to the architectures that 0.1.0 could split.
    if card.splittable is None and card.family not in BASELINE_ARCHITECTURES:
        return False
    if card.family in load_strategy(strategy).architectures:
        return True
    return strategy == "pipeline" and bool(card.splittable)  # A generic pipeline covers other splittable models.


class _Runner(NamedTuple):
    """Everything about a rank that determines its memory cost, apart from its layers."""

    context_tokens: int
    on_cpu: bool
    fast_kernels: bool
    gguf_kernels: bool
    has_vision: bool
    fused_prefill: FusedPrefill
    cuda_bytes: int
    tensor_slice: TensorSlice = WHOLE
    precision: Precision | None = None


class _Member(NamedTuple):
    """A node as a member of one set of ranks."""

    node_id: str
    runner: _Runner
    usable_bytes: int
    max_layers: int


class SinglePoolProposer:
    """Implements `Proposer`.

    A slow CPU lacks exo's fast CPU kernels, and therefore needs more memory. All ranks of a split use the same cache
    and prefill settings, so if one rank is a slow CPU, every rank must reserve the larger amount of memory.
    """

    def __init__(self, problem: PlacementProblem) -> None:
        self._problem = problem
        self._card = problem.card
        self._facts = {node_id: problem.state.nodes[node_id].facts for node_id in problem.node_ids}
        engine = problem.command.engine
        self._profile = engine_profile(engine, self._facts.values())
        self._cpu_ids = {node_id for node_id, facts in self._facts.items() if runs_on_cpu(engine, facts)}
        self._slow_cpu_ids = {node_id for node_id in self._cpu_ids if not have_fast_kernels(problem.state, [node_id])}
        if problem.command.has_float32_cache:  # The fast kernels need a float16 cache.
            self._slow_cpu_ids = self._cpu_ids
        self._fused_prefill = dict[str, FusedPrefill]()
        for node_id, facts in self._facts.items():
            gpu = default_device(engine, facts)
            self._fused_prefill[node_id] = FusedPrefill.for_gpu(gpu.compute_capability if gpu else None)
        self._vision_ids = set[str]()
        if self._card.supports("vision"):
            self._vision_ids = {node_id for node_id, facts in self._facts.items() if has_multimodal(facts)}
        self._get_cost = cache(self._estimate_cost)
        self._get_capacity = cache(self._find_capacity)
        self._get_share_cost = cache(self._estimate_share_cost)
        self.min_bytes = self._card.weight_bytes
        if self._card.native_bytes:  # A GGUF file may be smaller if it is used without conversion.
            self.min_bytes = min(self.min_bytes, sum(self._card.native_bytes))

    # Which nodes can work together

    def check_node_count(self, n_nodes: int) -> str | None:
        return validate_sharding(self._problem.command, self._problem.strategy, n_nodes)

    @property
    def _forbids_gpu_cpu_mix(self) -> bool:
        """Whether the ranks must all be GPUs or all be CPUs, as in a tensor split on MLX.

        Metal aborts a command buffer that waits a few seconds for a slower rank, and the activation types differ.
        """
        is_tensor_parallel = self._problem.is_sliced(n_nodes=2)  # Any count above one gives the same answer.
        return self._profile.architectures == "decoder" and is_tensor_parallel

    @property
    def _is_optional_tensor_split(self) -> bool:
        """Whether `--strategy auto` is considering a tensor split of a model that a pipeline can split too."""
        problem = self._problem
        if not problem.is_auto or not problem.is_sliced(n_nodes=2):
            return False
        return validate_sharding(problem.command, "pipeline", n_nodes=2) is None

    def divide_group(self, group: NodeSet) -> Iterator[NodeSet]:
        """Yield the subsets of a group of connected nodes from which the ranks of a split can be drawn."""
        if self._is_optional_tensor_split:
            state, command = self._problem.state, self._problem.command
            group = tuple(node_id for node_id in group if suits_auto_tensor(state, command, node_id))
        subsets = [group]
        if self._forbids_gpu_cpu_mix:
            gpu_node_ids = tuple(node_id for node_id in group if node_id not in self._cpu_ids)
            cpu_node_ids = tuple(node_id for node_id in group if node_id in self._cpu_ids)
            subsets = [gpu_node_ids, cpu_node_ids]
        if self._problem.command.transport == "rdma":
            links = rdma_links(self._facts)
            subsets = [mesh for subset in subsets for mesh in find_meshes(subset, links)]
        for subset in subsets:
            yield subset
            # Also offer the subset without its slow CPUs, because the remaining ranks may then need less memory.
            yield tuple(node_id for node_id in subset if node_id not in self._slow_cpu_ids)

    def reject_order(self, node_ids: NodeSet) -> Rejection | None:
        """Return None, since any node can take any rank."""

    def reject_nodes(self, node_ids: NodeSet) -> Rejection | None:
        """Return why these nodes cannot form a split (GPUs mixed with CPUs, or a missing RDMA link), or None."""
        is_mixed = 0 < len(self._cpu_ids.intersection(node_ids)) < len(node_ids)
        if self._forbids_gpu_cpu_mix and is_mixed:
            n_needed = max(2, self._problem.command.min_nodes)
            reason = f"tensor parallelism cannot mix GPU and CPU nodes, and needs {n_needed} of one kind"
            return reject_infeasible(reason, "exo node list")
        if self._problem.command.transport != "rdma":
            return None
        cause = explain_incomplete_mesh({node_id: self._facts[node_id] for node_id in node_ids})
        return reject_infeasible(f"cannot use RDMA: {cause}", Hint("exo doctor", "on each Mac")) if cause else None

    # Proposals

    def propose(self, node_ids: NodeSet, context_tokens: int) -> Iterator[Plan]:
        """Yield the plans on all of these nodes. If one lacks disk space, also yield splits that fit on the disks."""
        if len(node_ids) == 1:
            yield self.build(Layout(node_ids, [range(self._card.n_layers)]), context_tokens)
            return
        members = self._list_members(node_ids, context_tokens)
        plans = self._propose_splits(members)
        yield from plans
        if any(plan.shards_without_disk for plan in plans):
            yield from self._propose_splits([self._limit_to_disk(member, len(members)) for member in members])

    def _propose_splits(self, members: Sequence[_Member]) -> list[Plan]:
        """Return the plans that split the model over `members`, or an empty list if no rank order can hold it."""
        node_ids = [member.node_id for member in members]
        speed = self._problem.speed
        if self._problem.is_auto and not self._problem.command.nodes and speed.list_distinct_speeds(node_ids):
            if len(members) <= _MAX_PERMUTED_NODES:
                return [plan for order in permutations(members) for plan in self._divide(order)]
            # There are too many orders to try them all, so prefer the fastest nodes for the first ranks.
            members = sorted(members, key=lambda member: -speed.best_rate(member.node_id).bytes_per_second)
        # Try variations of the members' order, such as another node as rank 0, until one can hold the model.
        for order in self._list_rank_orders(members):
            if plans := list(self._divide(order)):
                return plans
        return []

    def _list_rank_orders(self, members: Sequence[_Member]) -> Iterator[Sequence[_Member]]:
        """Yield the rank orders that are worth trying, or nothing if the members cannot hold the model in any order."""
        best_case_capacities = self._list_capacities(members, with_rank0_costs=False)
        if not can_hold_model(best_case_capacities, self._card.n_layers, self._problem.rules):
            return
        # Try each member as rank 0. Rank 0 encodes the images, so start with the nodes that support vision.
        vision_first = sorted(members, key=lambda member: member.node_id not in self._vision_ids)
        for rank0 in vision_first:
            others = [member for member in members if member is not rank0]
            yield [rank0, *others]
        # Some models can be split only at certain layers (`cuts`). With such uneven stages, the whole order matters.
        if self._problem.cuts is not None:
            yield from islice(permutations(members), _MAX_PERMUTATIONS)

    def _divide(self, order: Sequence[_Member]) -> Iterator[Plan]:
        """Yield the plans for one rank order, if it can hold the model.

        The first plan balances the ranks' times, which is best for prefill. For a pipeline with `--strategy auto` on
        nodes of unequal speed, a second plan fills the fastest ranks first.
        """
        problem = self._problem
        n_layers = self._card.n_layers
        capacities = self._list_capacities(order)
        if not can_hold_model(capacities, n_layers, problem.rules):
            return
        node_ids = tuple(capacity.node_id for capacity in capacities)
        max_layers = [capacity.max_layers for capacity in capacities]
        speeds = problem.speed.list_distinct_speeds(node_ids)  # One per rank, or None if they do not clearly differ.
        tensor_shares = split_shares(problem, capacities)
        is_pipeline = not problem.is_sliced(len(order))
        candidate_ranges = [split_layers(capacities, speeds, n_layers, problem.rules)]
        if problem.is_auto and is_pipeline and speeds:
            candidate_ranges.append(self._fill_fastest_first(node_ids, max_layers))
        for ranges in candidate_ranges:
            if not ranges:  # `split_layers` found none.
                continue
            # Some models can be cut only before certain layers, so move the boundaries to those.
            if aligned_ranges := align_to_cuts(ranges, problem.cuts, max_layers):
                yield self._build_plan(order, aligned_ranges, tensor_shares)

    def _fill_fastest_first(self, node_ids: NodeSet, limits: Sequence[int]) -> list[range]:
        """Give each rank one layer, and the rest to the fastest ranks, up to their limits."""
        counts = [1] * len(node_ids)
        rates = [self._problem.speed.best_rate(node_id) for node_id in node_ids]
        for rank in sorted(range(len(node_ids)), key=lambda rank: -rates[rank].bytes_per_second):
            n_unassigned = self._card.n_layers - sum(counts)
            counts[rank] = min(limits[rank], 1 + n_unassigned)
        return to_ranges(counts)

    def overcommit(self, group: NodeSet, sizes: Sequence[int], context_tokens: int) -> Plan:
        """Return the split that comes closest to fitting on the nodes of `group`, for use when no plan fits.

        `sizes` has the allowed node counts, ascending. The split uses as many nodes as can hold a layer. It follows
        their memory, because a split by speed would add to the shortfall.
        """
        problem = self._problem
        n_layers = self._card.n_layers
        largest_first = sorted(self._list_members(group, context_tokens), key=lambda member: -member.usable_bytes)
        n_nodes = self._choose_node_count(largest_first, sizes)
        chosen_ids = tuple(member.node_id for member in largest_first[:n_nodes])
        members = self._list_members(chosen_ids, context_tokens)  # List them again: budgets depend on the other ranks.
        # Lift each rank's layer limit, since the model is not expected to fit.
        capacities = [replace(capacity, max_layers=n_layers) for capacity in self._list_capacities(members)]
        ranges = split_layers(capacities, speeds=None, n_layers=n_layers, rules=problem.rules)
        if ranges:  # Some models can be cut only before certain layers, so move the boundaries to those.
            ranges = align_to_cuts(ranges, problem.cuts, limits=[n_layers] * n_nodes)
        assert ranges, "`check_node_count` allows only sizes for which a split exists"
        tensor_shares = split_shares(problem, capacities)
        return self._build_plan(members, ranges, tensor_shares)

    def _choose_node_count(self, members: Sequence[_Member], allowed_counts: Sequence[int]) -> int:
        """Return the largest allowed node count for which enough members can hold a layer, or else the smallest."""
        min_count = min(allowed_counts)
        # Neither the node count nor rank 0 is chosen yet, so judge each member as a later rank of the smallest split.
        capacities = [self._get_capacity(member, min_count, is_first=False) for member in members]
        n_usable_members = sum(capacity.max_layers > 0 for capacity in capacities)
        return max((count for count in allowed_counts if count <= n_usable_members), default=min_count)

    def build(self, layout: Layout, context_tokens: int) -> Plan:
        return self._build_plan(self._list_members(layout.node_ids, context_tokens), layout.layers, layout.shares)

    def finish(self, plan: Plan, *, may_move_layers: bool) -> Plan:
        return plan

    def _build_plan(self, order: Sequence[_Member], layers: Sequence[range], shares: Sequence[int]) -> Plan:
        """Build the plan in which each member has its `layers` and, in a tensor split, its share of them."""
        slices = self._card.tensor_slices(shares) if shares else [WHOLE] * len(order)
        shards = list[PlannedShard]()
        for rank, member in enumerate(order):
            shard = self._build_shard(member, layers[rank], slices[rank], is_first=rank == 0)
            shards.append(shard._replace(share=shares[rank]) if shares else shard)
        return Plan(self._problem, order[0].runner.context_tokens, tuple(shards))

    def _build_shard(
        self, member: _Member, layers: range, tensor_slice: TensorSlice, *, is_first: bool
    ) -> PlannedShard:
        """Build a member's shard: choose the precision of its weights, and reserve the memory that it then needs."""
        engine = self._problem.command.engine
        facts = self._facts[member.node_id]

        def count_bytes(precision: Precision | None) -> int:
            cost = self._get_cost(member.runner._replace(tensor_slice=tensor_slice, precision=precision))
            return cost.total_bytes(len(layers), is_first=is_first, start=layers.start)

        # `facts.widens` means that the node's CPU backend upcasts weights to float32 when memory allows.
        prefers_float32_weights = member.runner.on_cpu and self._profile.architectures == "decoder" and facts.widens
        precision: Precision | None = None  # By default, the plan does not dictate a precision.
        if prefers_float32_weights:  # If float32 weights do not fit, the node must keep the weights' stored dtype.
            precision = "float32" if count_bytes("float32") <= member.usable_bytes else "stored"
        elif member.runner.on_cpu and self._problem.command.has_float32_cache:
            precision = "stored"
        memory_bytes = count_bytes(precision)
        devices = list[DeviceReservation]()
        if device := default_device(engine, facts):
            devices.append(
                DeviceReservation(device_id=device.device_id, memory_bytes=memory_bytes, n_layers=len(layers))
            )
        return PlannedShard(member.node_id, layers, memory_bytes, tuple(devices), precision=precision)

    # Costs and capacities

    def _list_members(self, node_ids: NodeSet, context_tokens: int) -> list[_Member]:
        """Return a member for each node, with the settings and memory that the node has in a split over `node_ids`."""
        has_no_slow_cpu = self._slow_cpu_ids.isdisjoint(node_ids)
        fused_prefill = min(self._fused_prefill[node_id] for node_id in node_ids)
        budgets = self._problem.share_memory(node_ids)
        members = list[_Member]()
        for node_id in node_ids:
            runner = _Runner(
                context_tokens,
                on_cpu=node_id in self._cpu_ids,
                fast_kernels=has_no_slow_cpu,
                gguf_kernels=has_no_slow_cpu and self._facts[node_id].gguf_kernels,
                has_vision=node_id in self._vision_ids,
                fused_prefill=fused_prefill,
                cuda_bytes=count_cuda_bytes(self._profile, self._facts[node_id]),
            )
            usable_bytes = min(budgets[node_id][pool] for pool in self._problem.pools[node_id])
            members.append(_Member(node_id, runner, usable_bytes, max_layers=self._card.n_layers))
        return members

    def _limit_to_disk(self, member: _Member, n_nodes: int) -> _Member:
        """Limit a node to the layers that its disk has room for. With tensor parallelism, it needs every file."""
        n_layers = storable_layers(self._problem.state, member.node_id, self._card)
        is_short = n_layers < self._card.n_layers
        return member._replace(max_layers=0 if is_short and self._problem.is_sliced(n_nodes) else n_layers)

    def _list_capacities(self, order: Sequence[_Member], *, with_rank0_costs: bool = True) -> list[RankCapacity]:
        """Return what each member can hold. `with_rank0_costs` charges the first member for rank 0's extra memory."""
        n_nodes = len(order)
        is_tensor_split = self._problem.is_sliced(n_nodes)
        allows_uneven_shares = self._card.tensor_units is not None
        capacity_depends_on_node_count = is_tensor_split and not allows_uneven_shares
        # If the exact count does not matter, treat 3 or more nodes as 2, so that `_get_capacity` hits its cache.
        equivalent_n_nodes = n_nodes if capacity_depends_on_node_count else min(n_nodes, 2)
        return [
            self._get_capacity(member, equivalent_n_nodes, is_first=with_rank0_costs and rank == 0)
            for rank, member in enumerate(order)
        ]

    def _find_capacity(self, member: _Member, n_nodes: int, *, is_first: bool) -> RankCapacity:
        """Return the memory that a member has left for layers, and how many layers it can hold.

        For an uneven tensor split, the result also has the largest fraction of every layer that the member can hold.
        """
        units = self._card.tensor_units
        max_fraction: Fraction | int = 1
        if not self._problem.is_sliced(n_nodes):  # The member holds whole layers.
            cost = self._get_cost(member.runner)
        elif units is None:  # An even tensor split.
            even_slice = TensorSlice.even(self._problem.rules.tensor_parallel_size(n_nodes))
            cost = self._get_cost(member.runner._replace(tensor_slice=even_slice))
        else:  # An uneven tensor split. Count the layers that fit with the smallest share.
            cost = self._get_share_cost(member.runner, _SMALLEST_SHARE)
            max_fraction = self._find_max_fraction(member, units.total_share, is_first=is_first)
        spare_bytes = member.usable_bytes - cost.total_bytes(n_layers=0, is_first=is_first)
        max_layers = min(member.max_layers, cost.max_layers(member.usable_bytes, is_first=is_first))
        return RankCapacity(member.node_id, spare_bytes, max_layers, max_fraction)

    def _find_max_fraction(self, member: _Member, n_parts: int, *, is_first: bool) -> Fraction:
        """Return the largest fraction of every layer that fits in a member's memory, in steps of 1 / `n_parts`."""

        def count_bytes(n_held_parts: int) -> int:
            return self._get_share_cost(member.runner, n_held_parts).total_bytes(self._card.n_layers, is_first=is_first)

        part_counts = range(1, n_parts)  # The other ranks hold at least one part.
        # Binary search for how many of the counts fit. If the counts 1 to 3 fit, the member can hold 3 parts.
        max_parts = bisect_right(part_counts, member.usable_bytes, key=count_bytes)
        return Fraction(max_parts, n_parts)

    def _estimate_share_cost(self, runner: _Runner, share: int) -> MemoryCost:
        """Return the most that a rank with this share of an uneven tensor split can cost."""
        assert self._card.tensor_units is not None, "only a card with tensor units has shares"
        return self._get_cost(runner._replace(tensor_slice=self._card.tensor_units.largest_slice(share)))

    def _estimate_cost(self, runner: _Runner) -> MemoryCost:
        """Estimate a rank's memory cost for the model, with any adapter and, on rank 0, any draft source."""
        command = self._problem.command
        card = self._card
        if card.supports("vision") and not runner.has_vision:  # This node would not load the image encoder.
            card = card.model_copy(update={"capabilities": None})
        cost = estimate_memory(
            card,
            command.engine,
            runner.context_tokens,
            tensor_slice=runner.tensor_slice,
            on_cpu=runner.on_cpu,
            precision=runner.precision,
            options=command,
            fast_kernels=runner.fast_kernels,
            gguf_kernels=runner.gguf_kernels,
            fused_prefill=runner.fused_prefill,
            nodes=self._facts.values(),
        )
        if self._profile.memory == "none":  # Neither does an adapter or a draft take any.
            return cost
        adapter_bytes = estimate_adapter_bytes(card, command.adapter, on_cpu=runner.on_cpu) if command.adapter else 0
        return replace(
            cost,
            runner_bytes=cost.runner_bytes + runner.cuda_bytes + adapter_bytes,
            # Only rank 0 is charged `embedding_bytes`, and only it loads the draft.
            embedding_bytes=cost.embedding_bytes + self._estimate_draft_bytes(card, runner),
        )

    def _estimate_draft_bytes(self, card: ModelCard, runner: _Runner) -> int:
        draft = self._problem.command.draft
        if draft == "mtp":
            return estimate_mtp_bytes(card, on_cpu=runner.on_cpu, precision=runner.precision)
        if not isinstance(draft, ModelCard):
            return 0
        return estimate_draft_bytes(
            draft,
            self._problem.command.engine,
            runner.context_tokens,
            on_cpu=runner.on_cpu,
            precision=runner.precision,
            gguf_kernels=runner.gguf_kernels and runner.tensor_slice == WHOLE,
            fused_prefill=runner.fused_prefill,
        )
