"""Selection of the best placement plan and of the instances to evict for it.

The context is the longest that fits, up to a default. Plans are then ranked by fewest nodes, most files downloaded,
fewest stranded nodes and most free memory. The search is polynomial in nodes and layers.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.placement.feasibility import (
    Group,
    Offer,
    Room,
    carry,
    contexts,
    cut,
    held,
    largest,
    led,
    offered,
    partners,
    preferred,
    refused,
    stranded,
)
from exo_cli.engine.core.placement.plan import Plan, planned
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State


def choose(state: State, wish: PlaceInstance) -> Plan | Refused:
    """Return the best plan, with `missing_bytes` set if none fits, or a rejection if more memory would not help."""
    problem = offered(state, wish)
    if isinstance(problem, Refused):
        return problem
    return _as_told(problem, wish.layers) if wish.layers is not None else best(problem)


def best(offer: Offer) -> Plan | Refused:
    """Return the preferred plan at the longest context that fits, else the best overcommitted plan."""
    lengths = contexts(offer.wish)
    if not _fits(offer, lengths[0]):
        return _least_lacking(offer, lengths[0])
    # Binary search, trying the longest context first because it usually fits.
    low, high = 0, len(lengths)
    while low + 1 < high:
        middle = high - 1 if high == len(lengths) else (low + high) // 2
        low, high = (middle, high) if _fits(offer, lengths[middle]) else (low, middle)
    return _liked(offer, lengths[low])


@dataclass(frozen=True, slots=True)
class _Carriers:
    """A group in which `size` nodes can hold the model. `capacities` is in preference or ring order."""

    size: int
    group: Group
    rooms: list[Room]


def _carriers(offer: Offer, context_tokens: int) -> Iterator[_Carriers]:
    """Yield each group and node count that can hold the model, fewest nodes first."""
    tp_size, candidates = 0, list[tuple[Group, list[Room], list[Room]]]()
    for size in offer.sizes:
        if offer.rules.parts(size) != tp_size:
            tp_size, capacities = offer.rules.parts(size), offer.rooms(context_tokens, size)
            members = [(group, [capacities[node_id] for node_id in group.node_ids]) for group in offer.groups]
            candidates = [(group, nodes, largest(nodes)) for group, nodes in members]
        for group, nodes, by_size in candidates:
            if group.allows(size) and carry(by_size[:size], offer.card.n_layers, offer.rules):
                yield _Carriers(size, group, nodes)


def _fits(offer: Offer, context_tokens: int) -> bool:
    return next(_carriers(offer, context_tokens), None) is not None


def _liked(offer: Offer, context_tokens: int) -> Plan:
    """Return the highest-ranked plan among those with the fewest nodes."""
    n_layers, rules = offer.card.n_layers, offer.rules
    position = {node_id: index for index, node_id in enumerate(offer.node_ids)}
    options: list[tuple[tuple[float, int, list[int]], list[Room]]] = []
    neighbors, size = partners(offer.state, offer.node_ids) if len(offer.groups) > 1 else {}, 0
    for candidate in _carriers(offer, context_tokens):
        if size not in (0, candidate.size):
            break
        size, is_ring = candidate.size, candidate.group.is_ring
        capacities = candidate.rooms if is_ring else preferred(candidate.rooms, n_layers, rules, size)
        names = [capacity.node_id for capacity in capacities]
        downloaded = 0.0 if offer.wish.nodes else sum(held(offer.state, node_id, offer.card) for node_id in names)
        score = (-downloaded, stranded(neighbors, names), sorted(position[node_id] for node_id in names))
        options.append((score, led(capacities, n_layers, rules, is_ring=is_ring)))
    return _cut(offer, context_tokens, min(options, key=lambda option: option[0])[1])


def _cut(offer: Offer, context_tokens: int, ranks: Sequence[Room]) -> Plan:
    layers = cut(ranks, offer.card.n_layers, offer.rules)
    assert layers is not None, "the selected nodes must be able to hold the model"
    return planned(offer, context_tokens, [capacity.node_id for capacity in ranks], layers)


def _least_lacking(offer: Offer, context_tokens: int) -> Plan | Refused:
    """Plan across all nodes that can hold at least one layer, ignoring their memory limits."""
    options: list[list[Room]] = []
    for group in offer.groups:
        sizes = [size for size in offer.sizes if group.allows(size)]
        if not sizes:
            continue
        capacities = offer.rooms(context_tokens, sizes[0])
        members = [capacities[node_id] for node_id in group.node_ids]
        n_usable = sum(capacity.most > 0 for capacity in members)
        size = max((size for size in sizes if size <= n_usable), default=sizes[0])
        options.append(members if group.is_ring else largest(members)[:size])
    if not options:
        return refused(f"no {offer.sizes[0]} nodes can reach each other", "exo node list")
    ranks = max(options, key=lambda capacities: sum(capacity.spare_bytes for capacity in capacities))
    n_layers = offer.card.n_layers
    return _cut(offer, context_tokens, [replace(capacity, most=n_layers, most_first=n_layers) for capacity in ranks])


def _as_told(offer: Offer, counts: Sequence[int]) -> Plan | Refused:
    """Validate the layer counts given with --layers and build their plan."""
    card, names = offer.card, offer.wish.nodes
    if not len(counts) == len(names) == len({*names}) > 0:
        return _unusable("--layers: list each node once, with its layer count")
    if offer.rules.parts(len(names)) > 1:
        return _unusable(f"--layers requires the pipeline strategy, not {offer.strategy}")
    if sum(counts) != card.n_layers:
        breakdown = f" ({' + '.join(map(str, counts))})" if len(counts) > 1 else ""
        return _unusable(f"--layers: {sum(counts)} layers{breakdown}, but {card.model_id} has {card.n_layers}")
    if not any(group.joins(names) for group in offer.groups):
        return refused(f"--layers: {', '.join(names)} cannot reach each other in this order", "exo node list")
    ends = [sum(counts[: rank + 1]) for rank in range(len(counts))]
    layers = [range(end - count, end) for end, count in zip(ends, counts, strict=True)]
    plans = [planned(offer, context_tokens, names, layers) for context_tokens in contexts(offer.wish)]
    return next((plan for plan in reversed(plans) if plan.missing_bytes == 0), plans[0])


def _unusable(reason: str) -> Refused:
    return Refused("usage", reason, "exo place --help", ExitCode.USAGE)


def without(state: State, gone: Collection[Instance]) -> State:
    """Return a copy of the state without the `evicted` instances."""
    names = {instance.instance_id for instance in gone}
    return replace(state, instances={name: instance for name, instance in state.instances.items() if name not in names})


def in_the_way(state: State, wish: PlaceInstance, candidates: Sequence[Instance]) -> tuple[Instance, ...] | None:
    """Return a minimal set of candidates to evict so that the model fits, preferring earlier candidates.

    The result is empty if the model already fits, and None if evicting all candidates is not enough.
    """

    def fits(gone: Sequence[Instance]) -> bool:
        plan = choose(without(state, gone), wish)
        return isinstance(plan, Plan) and plan.missing_bytes == 0

    # Evicting more never hurts, so bisect for the shortest sufficient prefix.
    count = bisect_left(range(len(candidates) + 1), True, key=lambda count: fits(candidates[:count]))
    if count > len(candidates):
        return None
    evicted = list(candidates[:count])
    for instance in reversed(candidates[:count]):
        if fits(remaining := [other for other in evicted if other is not instance]):
            evicted = remaining
    return tuple(evicted)


def with_those_in_use(refusal: Refused, state: State, wish: PlaceInstance, idle: Sequence[Instance]) -> Refused:
    """Add to a rejection the in-use instances whose eviction would make the model fit."""
    others = [instance for instance in state.instances.values() if instance not in idle]
    blockers = in_the_way(without(state, idle), wish, others)
    if not blockers:
        return refusal
    names = [instance.instance_id for instance in blockers]
    description = ", ".join(f"{instance.instance_id} ({instance.model_card.model_id})" for instance in blockers)
    reason = f"{refusal.reason}\nblocked by instances in use: {description}"
    return replace(refusal, reason=reason, details={**refusal.details, "in_use": names})
