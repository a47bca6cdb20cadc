"""Selection of the best measured link between two nodes.

A pair of nodes has one edge per direction and address. A pair without edges is not measured yet, and is presumed to be
connected at the advertised address. The ring is the cycle of connections between the ranks of a split instance.
"""

from collections.abc import Iterable

from exo_cli.engine.core.diagnostics import LINK_LOST, PORT_BLOCKED, Diagnostic
from exo_cli.engine.core.health import CONDITION_TYPES, ConditionKind
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import RING_PORTS, Edge, Endpoint, address_host, edge_key

_REFERENCE_BYTES = 256 << 10  # between the activations of a decode step and those of a prefill chunk
_RESTART_SPEEDUP = 3.0  # moving a ring reloads the model, so the gain must be far above measurement noise
_RESTART_GAIN_SECONDS = 0.001


def _transfer_seconds(edge: Edge) -> float:
    return (edge.rtt_seconds or 0.0) / 2 + _REFERENCE_BYTES / (edge.bytes_per_second or 1.0)


def _sort_key(edge: Edge) -> tuple[bool, bool, bool, bool, float, str]:
    """Sort the best link first: by its worst fault, then by `--prefer-link`, then by speed."""
    faults = edge.is_broken, not edge.carries_ring, edge.impairment is not None
    return *faults, not edge.is_preferred, _transfer_seconds(edge), edge.address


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


def rank_addresses(state: State, source: str, sink: str, addresses: Iterable[str]) -> list[str]:
    """Order addresses of `sink`: working links from best to worst, then unmeasured ones, then broken ones."""
    edges = {address: state.edges.get(edge_key(source, sink, address)) for address in addresses}
    measured = sorted(filter(None, edges.values()), key=_sort_key)
    return [
        *(edge.address for edge in measured if not edge.is_broken),
        *(address for address, edge in edges.items() if edge is None),
        *(edge.address for edge in measured if edge.is_broken),
    ]


def find_better_address(state: State, node_id: str) -> str | None:
    """Return another address for a node to advertise, if some peer has never reached its advertised one.

    The address must work for every peer that has a working link to the node. Return None if there is no such address,
    or no need for one.
    """
    working_edges = [edge for edge in state.edges.values() if edge.sink == node_id and not edge.is_broken]
    if not working_edges or node_id not in state.nodes:
        return None
    addresses = state.nodes[node_id].facts.all_addresses
    if not addresses:
        return None
    advertised, *alternatives = addresses
    peers = {edge.source for edge in working_edges}
    if not any(_has_never_reached(state, peer, node_id, advertised) for peer in peers):
        return None
    for address in alternatives:
        reached_from = {edge.source for edge in working_edges if edge.address == address}
        if reached_from == peers:
            return address
    return None


def _has_never_reached(state: State, source: str, sink: str, address: str) -> bool:
    """Return whether the state shows that node `source` has never reached node `sink` at `address`."""
    source_addresses = state.nodes[source].facts.all_addresses if source in state.nodes else ()
    source_unadvertised_addresses = source_addresses[1:]  # A node advertises only its first address.
    if address in source_unadvertised_addresses:
        return True  # Both nodes have this address, e.g. on a container bridge, so the source would reach itself.
    edge = state.edges.get(edge_key(source, sink, address))
    return edge is not None and edge.is_broken and edge.rtt_seconds is None  # No round trip was ever measured.


def diagnose_link(edge: Edge, source: str, sink: str) -> Diagnostic:
    """Diagnose an edge that is broken or has a `blocked_port`. `source` and `sink` are its nodes' display names."""
    sink_address = address_host(edge.address)
    if edge.blocked_port and not edge.is_broken:
        ports = f"{RING_PORTS[0]}-{RING_PORTS[-1]}"
        return PORT_BLOCKED.fill(peer=source, host=sink, link=sink_address, port=edge.blocked_port, ports=ports)
    link = ", ".join(filter(None, (edge.interface, sink_address)))
    return LINK_LOST.fill(peer=source, host=sink, link=link)


def describe_blocked_port(state: State, edge: Edge) -> str:
    """Name the host, port and likely firewall of an edge with a `blocked_port`."""
    return diagnose_link(edge, state.name_of(edge.source), state.name_of(edge.sink)).cause


def describe_impairment(state: State, edge: Edge) -> str:
    """Describe the `impairment` of an edge, e.g. "the link from mini to studio (10.0.0.2) loses packets"."""
    source_name = state.name_of(edge.source)
    sink_name = state.name_of(edge.sink)
    # Reuse the message of the matching health warning, which calls the two ends of a link {peer} and {host}.
    template = CONDITION_TYPES[ConditionKind(f"link_{edge.impairment}")].template
    diagnostic = template.fill(peer=source_name, host=f"{sink_name} ({address_host(edge.address)})")
    return diagnostic.cause  # A diagnostic also has a remedy, which is left out here.


def find_blocked_hop(state: State, instance: Instance) -> Edge | None:
    """Return the first link of an instance's ring that has a blocked port and no better alternative, or None."""
    edges = (ring_link(state, instance, rank) for rank in range(len(instance.shards)))
    return next((edge for edge in edges if edge and edge.blocked_port), None)


def candidate_endpoints(state: State, source: str, sink: str) -> list[Endpoint]:
    """Return the endpoints at which `source` may reach `sink`, the advertised one first.

    An address that `source` also has, such as a container bridge's, leads back to `source` and is left out.
    """
    if source == sink or source not in state.nodes or sink not in state.nodes:
        return []
    source_endpoints = state.nodes[source].facts.endpoints
    sink_endpoints = state.nodes[sink].facts.endpoints
    source_hosts = {entry.host for entry in source_endpoints}
    source_addresses = {entry.address for entry in source_endpoints}
    # The two nodes may share a machine, so the advertised endpoint is excluded only if its port is the same too.
    advertised = [endpoint for endpoint in sink_endpoints[:1] if endpoint.address not in source_addresses]
    others = [endpoint for endpoint in sink_endpoints[1:] if endpoint.host not in source_hosts]
    return [*advertised, *others]


def ring_link(state: State, instance: Instance, rank: int) -> Edge | None:
    """Return the best link to `rank` from the rank that dials it. `rank` should listen at that link's address.

    Return None if no working link is measured, or if the instance uses RDMA.
    """
    if instance.transport == "rdma":
        return None  # All ranks dial the same address of rank 0, so a link that suits only one of them will not do.
    # With llama.cpp's RPC, rank 0 dials all others. Nobody dials rank 0, which has no link to itself and gets None.
    # In MLX's ring, the previous rank dials. For rank 0, the index -1 selects the last rank.
    dialing_rank = 0 if instance.uses_rpc else rank - 1
    edge = best_link(state, instance.shards[dialing_rank].node_id, instance.shards[rank].node_id)
    return edge if edge and not edge.is_broken else None


def should_move_ring(state: State, instance: Instance, rank: int, ring_endpoint: str, *, is_idle: bool) -> bool:
    """Return whether a rank that listens at `ring_endpoint` should restart to listen on the best link instead."""
    current_host = address_host(ring_endpoint)
    best = ring_link(state, instance, rank)
    if best is None or address_host(best.address) == current_host:
        return False
    endpoints = candidate_endpoints(state, best.source, best.sink)
    address = next((endpoint.address for endpoint in endpoints if endpoint.host == current_host), None)
    if address is None:  # The node no longer has the ring's address, so move if it has any other.
        return len(endpoints) > 0
    current = state.edges.get(edge_key(best.source, best.sink, address))
    if current is None:  # Not measured yet.
        return False
    return _is_worth_restart(current, best, is_idle=is_idle)


def _is_worth_restart(current: Edge, best: Edge, *, is_idle: bool) -> bool:
    """Return whether `best` avoids a fault of `current`, or, for an idle rank, is much faster or preferred."""
    avoids_blocked_port = best.carries_ring and not current.carries_ring
    avoids_impairment = current.impairment is not None and best.impairment is None
    if current.is_broken or avoids_blocked_port or avoids_impairment:
        return True
    is_much_faster = _transfer_seconds(current) > _RESTART_SPEEDUP * _transfer_seconds(best) + _RESTART_GAIN_SECONDS
    gains_preference = best.is_preferred and not current.is_preferred
    return is_idle and (is_much_faster or gains_preference)
