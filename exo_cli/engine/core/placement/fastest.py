"""The search behind `--strategy auto`: the nodes, rank order and layer split with the highest predicted decode rate.

That rate includes speculation. Up to `_MAX_EXHAUSTIVE_NODES`, every ordered subset is tried. Larger clusters grow rings
greedily from their fastest nodes.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise, permutations

from exo_cli.engine.core.placement.capability_match import has_multimodal
from exo_cli.engine.core.placement.cuts import align_to_cuts
from exo_cli.engine.core.placement.eligibility import is_draining
from exo_cli.engine.core.placement.feasibility import (
    NodeCapacity,
    PlacementProblem,
    assign_ranks,
    can_hold_model,
    can_hold_with_rank0,
    layer_limits,
    split_layers,
)
from exo_cli.engine.core.placement.plan import Plan, build_plan
from exo_cli.engine.core.placement.tensor_shares import split_shares
from exo_cli.engine.core.placement.throughput import DecodeModel

TOLERANCE = 1.05
"""Plans this close to the fastest tie, and the usual preferences decide: fewer nodes, then downloaded files."""
_MAX_EXHAUSTIVE_NODES, _MAX_SEEDS = 5, 3


@dataclass(frozen=True, slots=True)
class _Candidate:
    seconds: float
    problem: PlacementProblem
    node_ids: Sequence[str]
    layers: Sequence[range]
    shares: Sequence[int]


def fastest_plan(defaults: Sequence[Plan]) -> Plan:
    """Improve on the default plans, one per strategy, which all fit and have the same context length.

    Only measured nodes are considered. If they cannot hold the model, the first default plan is returned.
    """
    state, command, context_tokens = defaults[0].problem.state, defaults[0].problem.command, defaults[0].context_tokens
    model = DecodeModel(state, command)
    # Replicas run at the same time, so those on one node share its speed.
    staying = (each for each in state.instances.values() if not is_draining(state, each))
    replicas = (each for each in staying if each.model_card.model_id == command.model_card.model_id)
    for node_id, count in Counter(node_id for each in replicas for node_id in each.node_ids).items():
        if node_id in model.rates:
            model.rates[node_id] /= 1 + count
    candidates = [
        _Candidate(model.speculative_seconds(node_ids, layers, shares), plan.problem, node_ids, layers, shares)
        for plan in defaults
        for node_ids in dict.fromkeys(_rank_orders(plan, model))
        for wanted, shares in _splits(plan, node_ids, model.rates)
        if (layers := align_to_cuts(wanted, plan.problem.cuts, layer_limits(_capacities(plan, node_ids))))
    ]
    if not candidates:
        return defaults[0]
    if command.model_card.supports("vision"):  # Rank 0 encodes the images.
        candidates = [each for each in candidates if has_multimodal(state.nodes[each.node_ids[0]].facts)] or candidates
    limit = TOLERANCE * min(candidate.seconds for candidate in candidates)
    best = min((each for each in candidates if each.seconds <= limit), key=lambda each: len(each.node_ids))
    return build_plan(best.problem, context_tokens, best.node_ids, best.layers, best.shares)


def _rank_orders(default: Plan, model: DecodeModel) -> Iterator[tuple[str, ...]]:
    """Yield connected sequences of measured nodes, in order of preference."""
    problem = default.problem
    measured = [node_id for node_id in problem.node_ids if node_id in model.rates]
    if all(node_id in model.rates for node_id in default.node_ids):
        yield default.node_ids
    is_small = len(measured) <= _MAX_EXHAUSTIVE_NODES
    for size in problem.node_counts:
        if is_small or size == 1:
            orders = permutations(measured, size)
            yield from (order for order in orders if any(group.connects(order) for group in problem.groups))
    if is_small:
        return
    capacities = problem.capacities(default.context_tokens, problem.node_counts[-1])
    min_layers = problem.card.n_layers if problem.is_sliced(problem.node_counts[-1]) else 1
    usable = {node_id: capacities[node_id] for node_id in measured if capacities[node_id].max_layers >= min_layers}
    for seed in sorted(usable, key=lambda node_id: -model.rates[node_id])[:_MAX_SEEDS]:
        cliques = (group.node_ids for group in problem.groups if not group.is_ring and seed in group.node_ids)
        members = [usable[node_id] for node_id in max(cliques, key=len, default=()) if node_id in usable]
        yield from _grow_ring(default, model, seed, members)


def _grow_ring(
    default: Plan, model: DecodeModel, seed: str, members: Sequence[NodeCapacity]
) -> Iterator[tuple[str, ...]]:
    """Repeatedly append the node with the lowest time per layer, including its link. Yield each ring that fits."""
    problem, n_layers, ring = default.problem, default.problem.card.n_layers, [seed]
    tp_size = problem.rules.tensor_parallel_size(problem.node_counts[-1])
    layer_seconds = {
        node.node_id: model.compute_seconds(node.node_id, range(n_layers)) / tp_size / n_layers
        for node in members
        if node.node_id != seed
    }
    hops_per_layer = {node.node_id: 2 * (tp_size - 1) or 1 / node.max_layers for node in members}

    def cost(node_id: str) -> float:
        return layer_seconds[node_id] + hops_per_layer[node_id] * model.transfer_seconds(ring[-1], node_id)

    while layer_seconds and len(ring) < problem.node_counts[-1]:
        ring.append(min(layer_seconds, key=cost))
        del layer_seconds[ring[-1]]
        if len(ring) in problem.node_counts and can_hold_model(
            ranks := _capacities(default, ring), n_layers, problem.rules
        ):
            yield tuple(rank.node_id for rank in assign_ranks(ranks, n_layers, problem.rules, is_ring=True))
            if tp_size == 1:
                return  # Further stages would be slower ones.


def _capacities(default: Plan, node_ids: Sequence[str]) -> list[NodeCapacity]:
    capacities = default.problem.capacities(default.context_tokens, len(node_ids))
    return [capacities[node_id] for node_id in node_ids]


def _splits(
    default: Plan, node_ids: Sequence[str], rates: Mapping[str, float]
) -> Iterator[tuple[list[range], Sequence[int]]]:
    """Yield layers and shares: the balanced split, which is best for prefill, then the fastest stages filled first."""
    problem, ranks = default.problem, _capacities(default, node_ids)
    n_layers, rules = problem.card.n_layers, problem.rules
    if (
        not can_hold_with_rank0(ranks[0], ranks, n_layers, rules)
        or (balanced := split_layers(ranks, n_layers, rules)) is None
    ):
        return
    if problem.is_sliced(len(ranks)):
        yield balanced, split_shares(problem, ranks)
        return
    yield balanced, ()
    if len(ranks) > 1:
        counts, limits = [1] * len(ranks), layer_limits(ranks)
        for rank in sorted(range(len(ranks)), key=lambda rank: -rates[node_ids[rank]]):
            counts[rank] = min(limits[rank], 1 + n_layers - sum(counts))
        yield [range(start, end) for start, end in pairwise(accumulate(counts, initial=0))], ()
