"""JSON views of the measured topology. Scripts depend on their keys.

An edge is the probed connection from a source node to one address of a sink node. A node has an endpoint for each of
its addresses, and advertises one of those addresses to the whole cluster. The JSON calls an edge a link.
"""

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
    """Return the `state` of `rpc.Link` for a probed edge to the sink's `endpoint`."""
    if edge.is_broken:
        return edge.impairment or _classify_failure(state, edge, endpoint)
    if edge.blocked_port:
        return "blocked"
    return edge.impairment or "up"


def _classify_failure(state: State, edge: Edge, endpoint: Endpoint) -> str:
    """Classify an edge that fails to connect as `broken`, `one-way` or `unreachable`.

    `broken` and `one-way` are faults. `unreachable` is not a fault: the address is just on a network that the source is
    not on. Every node should be able to reach the sink's advertised address, so a failure there is always a fault.
    """
    source = state.nodes[edge.source].facts
    sink = state.nodes[edge.sink].facts
    is_advertised = edge.address in sink.addresses
    source_interfaces = {source_endpoint.interface for source_endpoint in source.endpoints}
    # The source's network interface for this edge is gone, for example because its cable was unplugged.
    has_source_left_network = edge.interface is not None and edge.interface not in source_interfaces
    if has_source_left_network and not is_advertised:
        return "unreachable"
    if _is_one_way(state, edge.source, edge.sink, endpoint.interface):
        return "one-way"
    has_ever_worked = bool(edge.rtt_seconds)
    return "broken" if has_ever_worked or is_advertised else "unreachable"


def _is_one_way(state: State, source: str, sink: str, sink_interface: str | None) -> bool:
    """Return whether connections between two nodes can go out through `sink_interface`, but cannot come in."""
    sink_endpoints = state.nodes[sink].facts.endpoints
    interface_endpoints = (endpoint for endpoint in sink_endpoints if endpoint.interface == sink_interface)
    incoming_edges = (_working_edge(state, endpoint, sender=source, receiver=sink) for endpoint in interface_endpoints)
    if any(incoming_edges):
        return False
    source_endpoints = state.nodes[source].facts.endpoints
    outgoing_edges = (_working_edge(state, endpoint, sender=sink, receiver=source) for endpoint in source_endpoints)
    # An edge's `interface` is that of its sender, which here is the sink.
    return any(edge.interface == sink_interface for edge in outgoing_edges if edge)


def _working_edge(state: State, endpoint: Endpoint, *, sender: str, receiver: str) -> Edge | None:
    """Return the edge from `sender` to an endpoint of `receiver`, or None if that edge is broken or was not probed."""
    edge = state.edges.get(edge_key(sender, receiver, endpoint.address))
    return edge if edge and not edge.is_broken else None


def link_problem_items(state: State) -> Iterator[rpc.BrokenLink]:
    """Describe each link that has a fault, with the address that requests between its nodes use (`fallback`)."""
    if not any(edge.is_broken or edge.blocked_port is not None or edge.impairment for edge in state.edges.values()):
        return  # Avoid building the list of links in a healthy cluster.
    links = link_items(state)
    selected_addresses = {(link["source"], link["sink"]): link["address"] for link in links if link["selected"]}
    for link in links:
        problem = _describe_problem(state, link)
        if problem is None:
            continue
        # This is None if no address works. It can be the faulty link's own address, if that link still works.
        fallback = selected_addresses.get((link["source"], link["sink"]))
        if fallback is not None and fallback != link["address"]:
            problem += f", using {fallback}"
        yield {"id": link["source"], "what": problem, "fallback": fallback}


def _describe_problem(state: State, link: rpc.Link) -> str | None:
    """Describe a link's fault, starting with its source's name in parentheses, or return None if it has none."""
    source_label = f"({link['source_name']})"
    key = edge_key(link["source"], link["sink"], link["address"])
    has_client = any(state.nodes[end].facts.is_client for end in (link["source"], link["sink"]))
    # Only the ranks of a split model use the blocked ports, and a client node runs none.
    if link["state"] == "blocked" and not has_client:
        sentence = describe_blocked_port(state, state.edges[key])  # It names the source without parentheses.
        return sentence.replace(link["source_name"], source_label, 1)
    if link["state"] in get_args(Impairment):
        return f"{source_label} reports that {describe_impairment(state, state.edges[key])}"
    if link["state"] not in {"broken", "one-way"}:
        return None
    text = f"{source_label} cannot reach {link['sink_name']} at {link['address']}: {link['state']} link"
    if link["state"] == "one-way":
        text += f" (check the firewall on {link['sink_name']})"
    return text
