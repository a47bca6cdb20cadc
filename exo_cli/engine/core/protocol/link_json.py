"""JSON views of the measured topology. Scripts depend on their keys."""

from collections.abc import Iterator
from itertools import permutations

from exo_cli.engine.core.links import best_links, candidate_endpoints
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Edge, Endpoint, edge_key


def link_items(state: State) -> list[rpc.Link]:
    """List one link per ordered pair of nodes and address of the sink."""
    best, items = best_links(state), list[rpc.Link]()
    for source, sink in permutations(state.nodes, 2):
        for endpoint in candidate_endpoints(state, source, sink):
            edge = state.edges.get(edge_key(source, sink, endpoint.address))
            working = edge if edge and not edge.is_broken else None
            items.append(
                {
                    "source": source,
                    "source_name": state.nodes[source].facts.name,
                    "source_interface": edge.interface if edge else None,
                    "sink": sink,
                    "sink_name": state.nodes[sink].facts.name,
                    "sink_interface": endpoint.interface,
                    "address": endpoint.address,
                    "state": _link_state(state, edge, endpoint) if edge else "unmeasured",
                    "rtt_seconds": working.rtt_seconds if working else None,
                    "bytes_per_second": working.bytes_per_second if working else None,
                    "selected": working is not None and working is best[source, sink],
                    "preferred": edge.is_preferred if edge else endpoint.is_preferred,
                }
            )
    return items


def _link_state(state: State, edge: Edge, endpoint: Endpoint) -> str:
    """Classify an edge. `unreachable` is normal: an extra address on a network that the source is not attached to."""
    if not edge.is_broken:
        return "up"
    source, sink = state.nodes[edge.source].facts, state.nodes[edge.sink].facts
    is_advertised = edge.address in sink.addresses
    if not is_advertised and edge.interface not in {None, *(own.interface for own in source.endpoints)}:
        return "unreachable"  # the source was unplugged, and the sink kept its address
    aliases = (other for other in sink.endpoints if other.interface == endpoint.interface)
    is_interface_reachable = any(_working_edge(state, edge.source, edge.sink, alias) for alias in aliases)
    reverse_edges = (_working_edge(state, edge.sink, edge.source, own) for own in source.endpoints)
    if not is_interface_reachable and any(each and each.interface == endpoint.interface for each in reverse_edges):
        return "one-way"
    return "broken" if edge.rtt_seconds or is_advertised else "unreachable"


def _working_edge(state: State, source: str, sink: str, endpoint: Endpoint) -> Edge | None:
    edge = state.edges.get(edge_key(source, sink, endpoint.address))
    return edge if edge and not edge.is_broken else None


def link_problem_items(state: State) -> Iterator[rpc.BrokenLink]:
    """Describe each broken or one-way link. `fallback` is the address used instead, or None if there is none."""
    if not any(edge.is_broken for edge in state.edges.values()):
        return
    links = link_items(state)
    selected = {(link["source"], link["sink"]): link["address"] for link in links if link["selected"]}
    for link in links:
        if link["state"] in {"broken", "one-way"}:
            fallback = selected.get((link["source"], link["sink"]))
            what = (
                f"({link['source_name']}) cannot reach {link['sink_name']} at {link['address']}: {link['state']} link"
            )
            yield {
                "id": link["source"],
                "what": f"{what}, using {fallback}" if fallback else what,
                "fallback": fallback,
            }
