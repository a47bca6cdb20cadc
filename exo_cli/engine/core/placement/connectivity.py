"""The sets of nodes that can reach each other. A pair without a measured link is presumed to be connected."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from exo_cli.engine.core.links import best_link, describe_blocked_port, describe_impairment
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import edge_key

NodeSet = tuple[str, ...]
_MAX_CLIQUES = 200


def ring_hops(node_ids: Sequence[str]) -> list[tuple[str, str]]:
    """Return the (source, sink) pairs that carry activations, in rank order."""
    return list(zip(node_ids, (*node_ids[1:], node_ids[0]), strict=True)) if len(node_ids) > 1 else []


def find_broken_links(state: State, node_ids: Collection[str]) -> list[tuple[str, str]]:
    """Return the (source, sink) pairs among `node_ids` whose every address is unreachable or has blocked ring ports."""
    members = {*node_ids}
    edges = state.edges.values()
    broken = {(edge.source, edge.sink) for edge in edges if not edge.carries_ring}
    if broken:  # A pair has an edge per address, and one working edge is enough.
        broken.difference_update((edge.source, edge.sink) for edge in edges if edge.carries_ring)
    # A pair is presumed to work until the source has tried the main address that the sink advertises.
    return sorted(pair for pair in broken if members.issuperset(pair) and _has_tried_main_address(state, *pair))


def _has_tried_main_address(state: State, source: str, sink: str) -> bool:
    """Return whether the sink's advertised address has been probed. Until then, it is presumed to work."""
    endpoints = state.nodes[sink].facts.endpoints if sink in state.nodes else ()
    return not endpoints or edge_key(source, sink, endpoints[0].address) in state.edges


def format_broken_link_suffix(state: State, node_ids: Collection[str]) -> str:
    """Return a suffix for an error message that names an unusable link among `node_ids`, or "" if there is none."""
    # A link is unusable if the sink is unreachable, or if the port on which the sink receives activations is blocked.
    if not (unusable_links := find_broken_links(state, node_ids)):
        return ""
    source, sink = unusable_links[0]
    edge = best_link(state, source, sink)
    if edge and not edge.is_broken:  # `is_broken` covers only an unreachable sink, so here the port must be blocked.
        return f"; {describe_blocked_port(state, edge)}"
    if edge and edge.impairment:
        return f"; {describe_impairment(state, edge)}"
    return f"; node {source} cannot reach {sink}"


def find_groups(node_ids: NodeSet, excluded_links: Iterable[tuple[str, str]]) -> list[NodeSet]:
    """Return the maximal sets of nodes that contain none of the `excluded_links`, each in the order of `node_ids`.

    The sets are cliques. A ring of working links is not enough, because rank 0 also dials every other rank.
    """
    excluded_pairs = [pair for pair in excluded_links if set(pair) <= set(node_ids)]
    # Search only among the nodes that have an excluded link. All the others belong to every set.
    affected = sorted({node_id for pair in excluded_pairs for node_id in pair})
    neighbors = {node_id: set(affected) - {node_id} for node_id in affected}
    for source, sink in excluded_pairs:
        neighbors[source].discard(sink)
        neighbors[sink].discard(source)
    unaffected = set(node_ids).difference(affected)
    groups = list[NodeSet]()
    for clique in _find_cliques(neighbors):
        members = clique | unaffected
        groups.append(tuple(node_id for node_id in node_ids if node_id in members))
    return groups


def find_meshes(group: NodeSet, links: Mapping[str, Collection[str]]) -> Iterator[NodeSet]:
    """Narrow a group to the sets of nodes that have one of the mutual `links` between every pair."""
    neighbors = {node_id: set(links[node_id]) & set(group) for node_id in group}
    for mesh in _find_cliques(neighbors):
        yield tuple(node_id for node_id in group if node_id in mesh)


def _find_cliques(neighbors: Mapping[str, set[str]]) -> Iterator[set[str]]:
    """Yield up to `_MAX_CLIQUES` maximal cliques (Bron-Kerbosch), which are all of them for up to 14 nodes."""
    count = 0
    # Each entry has a clique, the nodes that can extend it, and those that could but belong to another branch.
    stack: list[tuple[set[str], list[str], set[str]]] = [(set(), list(neighbors), set())]
    while stack and count < _MAX_CLIQUES:
        clique, candidates, excluded = stack.pop()
        if not candidates:
            if not excluded:  # No node can extend the clique, so it is maximal.
                count += 1
                yield clique
            continue
        # Each maximal clique has the pivot or one of its non-neighbors, so only those start a branch.
        pivot = max(candidates, key=lambda node_id: len(neighbors[node_id].intersection(candidates)))
        branch_nodes = [node_id for node_id in candidates if node_id not in neighbors[pivot]]
        for node_id in branch_nodes:
            adjacent = [other for other in candidates if other in neighbors[node_id]]
            stack.append(({*clique, node_id}, adjacent, excluded & neighbors[node_id]))
            candidates.remove(node_id)  # That branch covers all cliques with this node.
            excluded.add(node_id)
