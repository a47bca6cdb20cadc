"""JSON views of the measured topology. Scripts depend on their keys."""

from collections.abc import Iterator
from itertools import permutations
from typing import get_args

from exo_cli.engine.core.links import best_links, candidate_endpoints, describe_blocked_port, describe_impairment
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Edge, Endpoint, Impairment, edge_key


def link_items(state: State) -> list[rpc.Link]:
    """Return the JSON view of each link: one for every ordered pair of nodes and every address of the sink."""
    best_edges = best_links(state)
    items = list[rpc.Link]()
    for source, sink in permutations(state.nodes, 2):
        for endpoint in candidate_endpoints(state, source, sink):
            edge = state.edges.get(edge_key(source, sink, endpoint.address))
            working_edge = edge if edge and not edge.is_broken else None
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
                    "rtt_seconds": working_edge.rtt_seconds if working_edge else None,
                    "bytes_per_second": working_edge.bytes_per_second if working_edge else None,
                    "selected": working_edge is not None and working_edge is best_edges[source, sink],
                    "preferred": edge.is_preferred if edge else endpoint.is_preferred,
                }
            )
    return items


def _link_state(state: State, edge: Edge, endpoint: Endpoint) -> str:
    """Return the `state` of `rpc.Link` for a probed edge to the sink's `endpoint`.

    A failed edge is `one-way` if only the reverse direction works on that interface, and `broken` if it once worked or
    leads to the advertised address. Otherwise it is `unreachable`, which is normal: an extra address on a network that
    the source is not attached to.
    """
    if not edge.is_broken:
        if edge.blocked_port:
            return "blocked"
        return edge.impairment or "up"
    if edge.impairment:
        return edge.impairment
    source = state.nodes[edge.source].facts
    sink = state.nodes[edge.sink].facts
    is_advertised = edge.address in sink.addresses
    has_lost_interface = edge.interface not in {None, *(own.interface for own in source.endpoints)}
    if has_lost_interface and not is_advertised:
        return "unreachable"  # the source was unplugged, and the sink kept its address

    same_interface = (other for other in sink.endpoints if other.interface == endpoint.interface)
    is_interface_reachable = any(_working_edge(state, edge.source, edge.sink, other) for other in same_interface)
    if not is_interface_reachable:
        for source_endpoint in source.endpoints:
            reverse_edge = _working_edge(state, edge.sink, edge.source, source_endpoint)
            if reverse_edge and reverse_edge.interface == endpoint.interface:
                return "one-way"
    return "broken" if edge.rtt_seconds or is_advertised else "unreachable"  # a round-trip time means it once worked


def _working_edge(state: State, source: str, sink: str, endpoint: Endpoint) -> Edge | None:
    edge = state.edges.get(edge_key(source, sink, endpoint.address))
    return edge if edge and not edge.is_broken else None


def link_problem_items(state: State) -> Iterator[rpc.BrokenLink]:
    """Describe each link that has a fault. `fallback` is the address that requests use, if any works."""
    if all(edge.carries_ring and not edge.impairment for edge in state.edges.values()):
        return  # fast path: every edge is healthy
    links = link_items(state)
    selected_addresses = {(link["source"], link["sink"]): link["address"] for link in links if link["selected"]}
    for link in links:
        problem = _describe_problem(state, link)
        if problem is None:
            continue
        fallback = selected_addresses.get((link["source"], link["sink"]))
        if fallback not in {None, link["address"]}:
            problem += f", using {fallback}"
        yield {"id": link["source"], "what": problem, "fallback": fallback}


def _describe_problem(state: State, link: rpc.Link) -> str | None:
    """Describe a link's fault, starting with its source's name in parentheses, or return None if it has none."""
    source_label = f"({link['source_name']})"
    key = edge_key(link["source"], link["sink"], link["address"])
    has_client = any(state.nodes[end].facts.is_client for end in (link["source"], link["sink"]))
    # Only the ranks of a split model use the blocked ports, and a client node runs none.
    if link["state"] == "blocked" and not has_client:
        return describe_blocked_port(state, state.edges[key]).replace(link["source_name"], source_label, 1)
    if link["state"] in get_args(Impairment):
        return f"{source_label} reports that {describe_impairment(state, state.edges[key])}"
    if link["state"] not in {"broken", "one-way"}:
        return None
    text = f"{source_label} cannot reach {link['sink_name']} at {link['address']}: {link['state']} link"
    if link["state"] == "one-way":
        text += f" (check the firewall on {link['sink_name']})"
    return text
