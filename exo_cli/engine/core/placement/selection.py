"""Evicting: which instances have to go so that a wish fits: those that come first, as few as will do, none in vain.

Choosing: the best plan for a wish, or the one that lacks least.

Fewer nodes come first, then nodes that hold the files, then those whose use leaves nobody alone, then free memory. The
context is as long as fits, up to a default. The work is polynomial in nodes and layers.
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
    """The best plan for a wish; with `missing_bytes` where none fits, a refusal where memory would not help."""
    offer = offered(state, wish)
    if isinstance(offer, Refused):
        return offer
    return _as_told(offer, wish.layers) if wish.layers is not None else best(offer)


def best(offer: Offer) -> Plan | Refused:
    """The best plan of an offer, as `choose` says."""
    sizes = contexts(offer.wish)
    if not _fits(offer, sizes[0]):
        return _least_lacking(offer, sizes[0])
    # More context never fits better: the longest that fits is found by halves, and is most often the last.
    fits, fails = 0, len(sizes)
    while fits + 1 < fails:
        middle = fails - 1 if fails == len(sizes) else (fits + fails) // 2
        fits, fails = (middle, fails) if _fits(offer, sizes[middle]) else (fits, middle)
    return _liked(offer, sizes[fits])


@dataclass(frozen=True, slots=True)
class _Carriers:
    """A group of which `size` nodes can carry the model; its rooms in order of preference, or of the ring."""

    size: int
    group: Group
    rooms: list[Room]


def _carriers(offer: Offer, context_tokens: int) -> Iterator[_Carriers]:
    """All of them, those with the fewest nodes first."""
    parts, found = 0, list[tuple[Group, list[Room], list[Room]]]()
    for size in offer.sizes:
        if offer.rules.parts(size) != parts:
            parts, rooms = offer.rules.parts(size), offer.rooms(context_tokens, size)
            own = [(group, [rooms[node_id] for node_id in group.node_ids]) for group in offer.groups]
            found = [(group, each, largest(each)) for group, each in own]
        for group, each, by_size in found:
            if group.allows(size) and carry(by_size[:size], offer.card.n_layers, offer.rules):
                yield _Carriers(size, group, each)


def _fits(offer: Offer, context_tokens: int) -> bool:
    return next(_carriers(offer, context_tokens), None) is not None


def _liked(offer: Offer, context_tokens: int) -> Plan:
    """Of the plans with the fewest nodes the one that is liked most."""
    n_layers, rules = offer.card.n_layers, offer.rules
    place = {node_id: number for number, node_id in enumerate(offer.node_ids)}
    options: list[tuple[tuple[float, int, list[int]], list[Room]]] = []
    pairs, size = partners(offer.state, offer.node_ids) if len(offer.groups) > 1 else {}, 0
    for able in _carriers(offer, context_tokens):
        if size not in (0, able.size):
            break
        size, is_ring = able.size, able.group.is_ring
        rooms = able.rooms if is_ring else preferred(able.rooms, n_layers, rules, size)
        names = [room.node_id for room in rooms]
        files = 0.0 if offer.wish.nodes else sum(held(offer.state, each, offer.card) for each in names)
        liking = (-files, stranded(pairs, names), sorted(place[each] for each in names))
        options.append((liking, led(rooms, n_layers, rules, is_ring=is_ring)))
    return _cut(offer, context_tokens, min(options, key=lambda option: option[0])[1])


def _cut(offer: Offer, context_tokens: int, ranks: Sequence[Room]) -> Plan:
    layers = cut(ranks, offer.card.n_layers, offer.rules)
    assert layers is not None, "rooms are cut only when they can carry the model"
    return planned(offer, context_tokens, [room.node_id for room in ranks], layers)


def _least_lacking(offer: Offer, context_tokens: int) -> Plan | Refused:
    """The plan over all nodes that have room for a layer at least, as if they had room for the rest too."""
    options: list[list[Room]] = []
    for group in offer.groups:
        sizes = [size for size in offer.sizes if group.allows(size)]
        if not sizes:
            continue
        rooms = offer.rooms(context_tokens, sizes[0])
        own = [rooms[node_id] for node_id in group.node_ids]
        n_able = sum(room.most > 0 for room in own)
        size = max((size for size in sizes if size <= n_able), default=sizes[0])
        options.append(own if group.is_ring else largest(own)[:size])
    if not options:
        return refused(f"no {offer.sizes[0]} of the nodes reach each other", "exo node list")
    ranks = max(options, key=lambda rooms: sum(room.spare_bytes for room in rooms))
    most = offer.card.n_layers
    return _cut(offer, context_tokens, [replace(room, most=most, most_first=most) for room in ranks])


def _as_told(offer: Offer, counts: Sequence[int]) -> Plan | Refused:
    """The plan that the wish spells out, if it makes sense."""
    card, names = offer.card, offer.wish.nodes
    if not len(counts) == len(names) == len({*names}) > 0:
        return _unusable("--layers: each node is named once, with its number of layers")
    if offer.rules.parts(len(names)) > 1:
        return _unusable(f"--layers is for the strategy pipeline, not for {offer.strategy}")
    if sum(counts) != card.n_layers:
        added = f" ({' + '.join(map(str, counts))})" if len(counts) > 1 else ""
        return _unusable(f"--layers: {sum(counts)} layers{added}, {card.model_id} has {card.n_layers}")
    if not any(group.joins(names) for group in offer.groups):
        return refused(f"--layers: {', '.join(names)} do not reach each other in this order", "exo node list")
    ends = [sum(counts[: rank + 1]) for rank in range(len(counts))]
    layers = [range(end - count, end) for end, count in zip(ends, counts, strict=True)]
    plans = [planned(offer, context_tokens, names, layers) for context_tokens in contexts(offer.wish)]
    return next((plan for plan in reversed(plans) if plan.missing_bytes == 0), plans[0])


def _unusable(reason: str) -> Refused:
    return Refused("usage", reason, "exo place --help", ExitCode.USAGE)


def without(state: State, gone: Collection[Instance]) -> State:
    """The state as it would be if these were not placed."""
    names = {each.instance_id for each in gone}
    return replace(state, instances={name: each for name, each in state.instances.items() if name not in names})


def in_the_way(state: State, wish: PlaceInstance, candidates: Sequence[Instance]) -> tuple[Instance, ...] | None:
    """Those of the candidates that have to go; none when the wish fits as it is, None when not all would be enough."""

    def fits(gone: Sequence[Instance]) -> bool:
        plan = choose(without(state, gone), wish)
        return isinstance(plan, Plan) and plan.missing_bytes == 0

    # With more of them gone it never fits worse, so how many of the first it takes is found by halves.
    count = bisect_left(range(len(candidates) + 1), True, key=lambda count: fits(candidates[:count]))
    if count > len(candidates):
        return None
    gone = list(candidates[:count])
    for each in reversed(candidates[:count]):
        if fits(left := [other for other in gone if other is not each]):
            gone = left
    return tuple(gone)


def with_those_in_use(refusal: Refused, state: State, wish: PlaceInstance, idle: Sequence[Instance]) -> Refused:
    """A refusal that also says which instances would have had to go, and are in use."""
    others = [each for each in state.instances.values() if each not in idle]
    needed = in_the_way(without(state, idle), wish, others)
    if not needed:
        return refusal
    names = [each.instance_id for each in needed]
    said = ", ".join(f"{each.instance_id} ({each.model_card.model_id})" for each in needed)
    reason = f"{refusal.reason}\nin use, and in the way: {said}"
    return replace(refusal, reason=reason, details={**refusal.details, "in_use": names})
