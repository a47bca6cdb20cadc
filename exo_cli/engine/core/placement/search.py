"""The search for candidates: the sets of nodes for which an engine is asked to propose plans.

Among a few connected nodes, every set is tried. Among more, sets grow along several orders of the nodes. One of those
has the largest first, so a fit is found if there is one. A group is a set of nodes that can all work together.

The proposer builds one engine's plans. A layout fixes the nodes of a plan and the layers of each node. A split is a
plan on several nodes, and it is "sliced" if it is tensor-parallel. A memory pool is a host's RAM or one of its GPUs.
Nodes that run on the same host share that host's pools.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate, combinations

from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.instance import Shard
from exo_cli.engine.core.lib.apportionment import to_ranges
from exo_cli.engine.core.placement.connectivity import NodeSet, find_broken_links, find_groups
from exo_cli.engine.core.placement.disk import storable_layers
from exo_cli.engine.core.placement.impairments import list_impairments
from exo_cli.engine.core.placement.ledger import RAM
from exo_cli.engine.core.placement.node_filter import reject_infeasible, reject_too_few_nodes, reject_unreachable
from exo_cli.engine.core.placement.plan import PlacementProblem, Plan
from exo_cli.engine.core.placement.proposers import create_proposer
from exo_cli.engine.core.placement.proposers.contract import Layout
from exo_cli.engine.core.placement.replicas import Sharing
from exo_cli.engine.core.placement.score import TIME_TOLERANCE

MAX_EXHAUSTIVE_NODES = 4


class Search:
    """The candidates of one problem. `check` must have passed before the other methods are called."""

    def __init__(self, problem: PlacementProblem) -> None:
        self.problem = problem
        self.proposer = create_proposer(problem)
        command = problem.command
        n_suitable = len(problem.node_ids)
        if problem.scope.n_nodes:  # The caller wants only plans on exactly this many nodes.
            self._min_nodes = self._max_nodes = problem.scope.n_nodes
        elif command.layers:  # The user assigned layers to the named nodes, so all of them take part.
            self._min_nodes = self._max_nodes = len(command.nodes)
        else:  # Try every count from the user's minimum up to all suitable nodes.
            self._min_nodes = command.min_nodes
            self._max_nodes = n_suitable
        sizes = range(self._min_nodes, self._max_nodes + 1)
        self._supported_node_counts = [size for size in sizes if self.proposer.check_node_count(size) is None]

    def check(self) -> Rejection | None:
        """Return why no plan is possible however much memory the nodes have, or None if some plan is possible."""
        problem = self.problem
        if reason := self._check_engine_support():
            return reject_infeasible(reason, "exo node list")
        if problem.command.layers:
            return self._check_explicit_layers(problem.command.layers)
        if len(problem.node_ids) < self._min_nodes:
            return reject_too_few_nodes(problem.state, problem.command, self._min_nodes, len(problem.node_ids))
        can_run_on_one_node = 1 in self._supported_node_counts
        if can_run_on_one_node or self._connected_groups:
            return None
        n_needed = self._supported_node_counts[0]  # With no supported count, an earlier check would have failed.
        return self._reject_nodes(problem.node_ids, f"no {n_needed} nodes can reach each other")

    def _check_engine_support(self) -> str | None:
        """Return the engine's reason if it supports none of the requested node counts, or else None."""
        if self._supported_node_counts:
            return None
        # Ask about two nodes if possible. The reason for one node may only be that the strategy needs at least two.
        n_nodes = 2 if self._min_nodes <= 2 <= self._max_nodes else self._min_nodes
        return self.proposer.check_node_count(n_nodes)

    def _reject_nodes(self, node_ids: NodeSet, reason: str) -> Rejection:
        return self.proposer.reject_nodes(node_ids) or reject_unreachable(self.problem.state, node_ids, reason)

    def _check_explicit_layers(self, counts: Sequence[int]) -> Rejection | None:
        names = self.problem.command.nodes
        if reason := _validate_layer_counts(self.problem, counts):
            return Rejection("usage", f"--layers: {reason}", "exo place --help", ExitCode.USAGE)
        if self._is_connected(names):
            return self.proposer.reject_order(names)
        return self._reject_nodes(names, f"--layers: {', '.join(names)} cannot reach each other")

    @cached_property
    def _connected_groups(self) -> list[NodeSet]:
        """The sets of connected, compatible nodes from which a split can be drawn, first those with healthy links."""
        state = self.problem.state
        node_ids = self.problem.node_ids
        min_split_size = next((size for size in self._supported_node_counts if size > 1), None)
        if min_split_size is None:
            return []
        broken_links = find_broken_links(state, node_ids)
        conditions = list_impairments(state, node_ids)
        impaired_links = [(condition.peer_id, condition.node_id) for condition in conditions if condition.peer_id]
        connected = find_groups(node_ids, broken_links)
        if impaired_links:
            healthy = find_groups(node_ids, [*broken_links, *impaired_links])
            connected = [*healthy, *connected]
        compatible = (subset for group in connected for subset in self.proposer.divide_group(group))
        return [group for group in dict.fromkeys(compatible) if len(group) >= min_split_size]

    def _is_connected(self, node_ids: NodeSet) -> bool:
        members = {*node_ids}
        if len(members) == 1:
            return members <= {*self.problem.node_ids}
        return any(members <= {*group} for group in self._connected_groups)

    # Given layouts

    @cached_property
    def _fixed_layouts(self) -> list[Layout]:
        """The fixed layouts to try: the one that `--layers` gives, or else those of the instances being replaced."""
        problem = self.problem
        command = problem.command
        if command.layers:
            is_tensor_parallel = problem.is_sliced(n_nodes=len(command.layers))
            if is_tensor_parallel:  # Every rank has all layers, so `--layers` gives shares instead of layer counts.
                all_layers = range(problem.card.n_layers)
                return [Layout(command.nodes, layers=[all_layers] * len(command.layers), shares=command.layers)]
            return [Layout(command.nodes, layers=to_ranges(command.layers))]
        layouts = list[Layout]()
        shards_per_replaced_instance = problem.scope.former
        for shards in shards_per_replaced_instance:
            for layout in self._adapt_replaced_layout(shards):
                if len(layout.node_ids) not in self._supported_node_counts or not self._is_connected(layout.node_ids):
                    continue
                if self.proposer.reject_order(layout.node_ids) is None:
                    layouts.append(layout)
        return layouts

    def _adapt_replaced_layout(self, shards: Sequence[Shard]) -> Iterator[Layout]:
        """Yield the layouts that reuse the `shards` of an instance that is being replaced.

        If all the old nodes are still available, yield the old layout. If exactly one is unavailable, yield a layout
        for each node that could take its place. Yield nothing if more are unavailable, or if the strategy has changed.
        """
        problem = self.problem
        node_ids = tuple(shard.node_id for shard in shards)
        was_tensor_parallel = len(shards) > 1 and len(shards[0].layers) == shards[0].n_layers  # A rank had all layers.
        will_be_tensor_parallel = problem.is_sliced(len(shards))
        if was_tensor_parallel != will_be_tensor_parallel:  # This can happen with `--strategy auto`.
            return
        shares = [shard.share for shard in shards] if was_tensor_parallel else []
        layout = Layout(node_ids, [shard.layers for shard in shards], shares)
        unavailable_ids = [node_id for node_id in node_ids if node_id not in problem.node_ids]
        if not unavailable_ids:
            yield layout
        elif len(unavailable_ids) == 1:
            for substitute in problem.node_ids:
                if substitute not in node_ids:
                    new_node_ids = tuple(substitute if node_id in unavailable_ids else node_id for node_id in node_ids)
                    yield layout._replace(node_ids=new_node_ids)

    # Candidates

    def list_fitting(self, context_tokens: int) -> Iterator[Plan]:
        """Yield the candidate plans that fit in memory with a context of `context_tokens`."""
        # Try the layout that the user gave with `--layers`, or else the layouts of the instances being replaced.
        for layout in self._fixed_layouts:
            plan = self.proposer.build(layout, context_tokens)
            if not plan.missing_bytes:
                yield plan
        if self.problem.command.layers:
            return  # The user's layout is the only one allowed.
        tried = dict[frozenset[str], list[Plan]]()  # Caches the plans for each set of nodes.
        # Try each single node, and every subset of each small group.
        for node_ids in self._list_small_sets():
            yield from self._try_set(node_ids, context_tokens, tried)
        # A large group has too many subsets, so add its nodes one at a time, in several different orders.
        for node_order in self._growth_orders:
            yield from self._grow(node_order, context_tokens, tried)

    def list_overcommitted(self, context_tokens: int) -> Iterator[Plan]:
        """Yield the plans that come closest to fitting: each fixed layout, each single node, and a split per group."""
        yield from (self.proposer.build(layout, context_tokens) for layout in self._fixed_layouts)
        if self.problem.command.layers:
            return
        for node_id in self._list_single_nodes():
            yield self.proposer.build(Layout((node_id,), [range(self.problem.card.n_layers)]), context_tokens)
        for group in self._connected_groups:
            yield self.proposer.overcommit(group, self._list_split_sizes(group), context_tokens)

    def _list_single_nodes(self) -> list[str]:
        if 1 not in self._supported_node_counts:
            return []
        return [node_id for node_id in self.problem.node_ids if self.problem.scope.node_id in (None, node_id)]

    def _list_split_sizes(self, group: NodeSet) -> list[int]:
        return [size for size in self._supported_node_counts if 1 < size <= len(group)]

    def _can_try_all_subsets(self, group: NodeSet) -> bool:
        return len(group) <= MAX_EXHAUSTIVE_NODES or self._list_split_sizes(group) == [len(group)]

    def _list_small_sets(self) -> list[NodeSet]:
        """Return each single node, and every subset of the groups that are small enough to search exhaustively."""
        sets: list[NodeSet] = [(node_id,) for node_id in self._list_single_nodes()]
        for group in self._connected_groups:
            if self._can_try_all_subsets(group):
                for size in self._list_split_sizes(group):
                    sets += combinations(group, size)
        return list(dict.fromkeys(sets))

    def _try_set(self, node_ids: NodeSet, context_tokens: int, tried: dict[frozenset[str], list[Plan]]) -> list[Plan]:
        """Return the fitting plans that use all of these nodes. `tried` caches the result for each set."""
        problem = self.problem
        node_set = frozenset(node_ids)
        usable_bytes = (problem.memory[node_id].usable_bytes for node_id in node_set)
        if len(node_set) > 1 and sum(usable_bytes) < self.proposer.min_bytes:
            return []
        if node_set not in tried:
            by_preference = tuple(sorted(node_set, key=problem.positions.__getitem__))
            plans = self.proposer.propose(by_preference, context_tokens)
            tried[node_set] = [plan for plan in plans if not plan.missing_bytes]
        return tried[node_set]

    def _grow(self, order: NodeSet, context_tokens: int, tried: dict[frozenset[str], list[Plan]]) -> Iterator[Plan]:
        """Add the nodes of `order` one by one until the model fits, and then for as long as each makes it faster."""
        previous_seconds = math.inf  # It stays infinite until the model fits.
        for size in self._list_split_sizes(order):
            plans = self._try_set(order[:size], context_tokens, tried)
            seconds = min((plan.prediction.prior_seconds for plan in plans), default=math.inf)
            yield from plans
            has_fit_before = previous_seconds < math.inf
            is_clearly_faster = TIME_TOLERANCE * seconds < previous_seconds
            if has_fit_before and not is_clearly_faster:
                return
            previous_seconds = seconds

    @cached_property
    def _growth_orders(self) -> list[NodeSet]:
        """The orders in which to add nodes to a plan, for each group that is too large to try every subset."""
        orders = list[NodeSet]()
        for group in self._connected_groups:
            if not self._can_try_all_subsets(group):
                orders += self._list_node_orders(group)
        return list(dict.fromkeys(orders))

    def _list_node_orders(self, group: NodeSet) -> list[NodeSet]:
        """Sort a group's nodes best first in several ways, since no single order always leads to the best plan."""
        problem = self.problem
        by_memory = sorted(group, key=lambda node_id: -problem.memory[node_id].usable_bytes)
        by_vram = sorted(by_memory, key=lambda node_id: -self._count_gpu_bytes(node_id))  # Ties go by memory.
        by_speed = sorted(by_vram, key=lambda node_id: -problem.speed.best_rate(node_id).bytes_per_second)
        by_link = sorted(group, key=self._link_sort_key)
        # To find a fit, add memory as fast as possible. A second node on the same host may add no memory.
        orders = [tuple(by_memory), *map(self._move_shared_memory_nodes_last, (by_memory, by_vram))]
        # To find a good plan, put last the nodes with drawbacks: too little disk, poor health or an existing replica.
        for order in (group, by_memory, by_vram, by_speed, by_link):
            drawbacks_last = sorted(order, key=self._drawback_sort_key)
            orders.append(tuple(drawbacks_last))
        return orders

    def _move_shared_memory_nodes_last(self, node_ids: Sequence[str]) -> NodeSet:
        """Move a node to the end if earlier nodes already use all of its memory pools, since it may add no memory."""
        problem = self.problem
        used_pools = set[tuple[str, str]]()
        redundant_ids = set[str]()
        for node_id in node_ids:
            pools = {(problem.ledger.host_id(node_id), pool) for pool in problem.pools[node_id]}
            if pools <= used_pools:
                redundant_ids.add(node_id)
            used_pools |= pools
        return tuple(sorted(node_ids, key=lambda node_id: node_id in redundant_ids))  # Stable, with False before True.

    def _drawback_sort_key(self, node_id: str) -> tuple[bool, int, Sharing]:
        problem = self.problem
        lacks_disk = storable_layers(problem.state, node_id, problem.card) < problem.card.n_layers
        return lacks_disk, len(list_impairments(problem.state, [node_id])), problem.measure_sharing([node_id])

    def _count_gpu_bytes(self, node_id: str) -> int:
        budget = self.problem.ledger.budget(node_id)
        return sum(budget[pool] for pool in self.problem.pools[node_id] if pool != RAM)

    def _link_sort_key(self, node_id: str) -> int:
        """Rank a node by the order of magnitude of its best link, which tells a cable from Wi-Fi."""
        return -round(math.log10(self.problem.speed.find_best_bandwidth(node_id)))


def _validate_layer_counts(problem: PlacementProblem, counts: Sequence[int]) -> str | None:
    """Return why the counts of `--layers` are invalid, or None. With tensor parallelism, they are shares."""
    card = problem.card
    names = problem.command.nodes
    if len(counts) != len(names) or len({*names}) != len(names):
        return "list each node once, with its layer count"
    if problem.is_sliced(len(names)):
        is_uneven = len({*counts}) > 1 and card.tensor_units is None
        return f"tensor parallelism can split {card.model_id} only into equal shares" if is_uneven else None
    if sum(counts) != card.n_layers:
        breakdown = f" ({' + '.join(map(str, counts))})" if len(counts) > 1 else ""
        return f"{sum(counts)} layers{breakdown}, but {card.model_id} has {card.n_layers}"
    if problem.cuts is None:  # The model can be cut after any layer.
        return None
    invalid_cuts = set(accumulate(counts[:-1])) - set(problem.cuts)
    if not invalid_cuts:
        return None
    first_invalid = min(invalid_cuts)
    nearest = min(problem.cuts, key=lambda cut: abs(cut - first_invalid))
    return (
        f"{card.model_id} cannot be cut after {first_invalid} layers, where layers share state; "
        f"the nearest cut is after {nearest}"
    )
