"""Selection of the best measured link between two nodes.

A pair of nodes has one edge per direction and address. A pair without edges is not measured yet, and is presumed to be
connected at the advertised address.
"""

from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Edge, Endpoint, address_host, edge_key

_REFERENCE_BYTES = 256 << 10  # between the activations of a decode step and those of a prefill chunk
_RESTART_SPEEDUP = 3.0  # moving a ring reloads the model, so the gain must be far above measurement noise
_RESTART_GAIN_SECONDS = 0.001


def _transfer_seconds(edge: Edge) -> float:
    return (edge.rtt_seconds or 0.0) / 2 + _REFERENCE_BYTES / (edge.bytes_per_second or 1.0)


def _sort_key(edge: Edge) -> tuple[bool, bool, float, str]:
    return edge.is_broken, not edge.is_preferred, _transfer_seconds(edge), edge.address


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


def candidate_endpoints(state: State, source: str, sink: str) -> list[Endpoint]:
    """Return the endpoints of `sink`, except extra ones whose IP `source` has too, such as a container bridge's."""
    if source == sink or source not in state.nodes or sink not in state.nodes:
        return []
    own_hosts = {endpoint.host for endpoint in state.nodes[source].facts.endpoints}
    endpoints = state.nodes[sink].facts.endpoints
    return [*endpoints[:1], *(endpoint for endpoint in endpoints[1:] if endpoint.host not in own_hosts)]


def ring_link(state: State, instance: Instance, rank: int) -> Edge | None:
    """Return the working link that a rank should listen on, if one is measured.

    In MLX's ring, a rank binds its own hostfile entry and dials that of the next rank. Only the previous rank connects
    to an entry, so one shared hostfile can describe a different subnet for every hop.
    """
    if instance.transport == "rdma":
        return None  # All ranks dial the coordinator on rank 0, and a cable reaches only one of them.
    edge = best_link(state, instance.shards[rank - 1].node_id, instance.shards[rank].node_id)
    return edge if edge and not edge.is_broken else None


def should_move_ring(state: State, instance: Instance, rank: int, ring_endpoint: str, *, is_idle: bool) -> bool:
    """Return whether a rank must restart on another link: its own is gone, or it is idle and one is much better."""
    host, best = address_host(ring_endpoint), ring_link(state, instance, rank)
    if best is None or address_host(best.address) == host:
        return False
    endpoints = candidate_endpoints(state, best.source, best.sink)
    if (address := next((endpoint.address for endpoint in endpoints if endpoint.host == host), None)) is None:
        return bool(endpoints)
    if (current := state.edges.get(edge_key(best.source, best.sink, address))) is None:
        return False
    is_much_faster = _transfer_seconds(current) > _RESTART_SPEEDUP * _transfer_seconds(best) + _RESTART_GAIN_SECONDS
    return current.is_broken or (is_idle and (is_much_faster or best.is_preferred > current.is_preferred))
