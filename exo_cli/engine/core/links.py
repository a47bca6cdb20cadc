"""Selection of the best measured link between two nodes.

A pair of nodes has one edge per direction and address. A pair without edges is not measured yet, and is presumed to be
connected at the advertised address.
"""

from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Edge

_REFERENCE_BYTES = 256 << 10  # between the activations of a decode step and those of a prefill chunk


def _sort_key(edge: Edge) -> tuple[bool, bool, float, str]:
    seconds = (edge.rtt_seconds or 0.0) / 2 + _REFERENCE_BYTES / (edge.bytes_per_second or 1.0)
    return edge.is_broken, not edge.is_preferred, seconds, edge.address


def best_link(state: State, source: str, sink: str) -> Edge | None:
    """Return the edge that `source` uses to reach `sink`, or None if unmeasured. It is broken only if all are."""
    edges = (edge for edge in state.edges.values() if edge.source == source and edge.sink == sink)
    return min(edges, key=_sort_key, default=None)


def best_links(state: State) -> dict[tuple[str, str], Edge]:
    """Return the `best_link` of every measured (source, sink) pair, in one pass."""
    links: dict[tuple[str, str], Edge] = {}
    for edge in state.edges.values():
        best = links.setdefault((edge.source, edge.sink), edge)
        if best is not edge and _sort_key(edge) < _sort_key(best):
            links[edge.source, edge.sink] = edge
    return links


def best_address(state: State, source: str, sink: str) -> str | None:
    """Return the address that `source` should dial: the best working link, else the one that `sink` advertises."""
    if (node := state.nodes.get(sink)) is None:
        return None
    edge = best_link(state, source, sink)
    return edge.address if edge and not edge.is_broken else next(iter(node.facts.addresses), None)
