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
    """Return the `state` of `rpc.Link` for a probed edge to the sink's `endpoint`."""
    if edge.is_broken:
        return edge.impairment or _classify_failure(state, edge, endpoint)
    if edge.blocked_port:
        return "blocked"
    return edge.impairment or "up"


def _classify_failure(state: State, edge: Edge, endpoint: Endpoint) -> str:
    """Return `broken` or `one-way` for a fault, or `unreachable` for an address that the source need not reach."""
    source = state.nodes[edge.source].facts
    sink = state.nodes[edge.sink].facts
    is_advertised = edge.address in sink.addresses
    source_interfaces = {own.interface for own in source.endpoints}
    has_lost_interface = edge.interface is not None and edge.interface not in source_interfaces
    if has_lost_interface and not is_advertised:
        return "unreachable"  # the source was unplugged, and the sink kept its address
    if _is_one_way(state, edge.source, edge.sink, endpoint.interface):
        return "one-way"
    has_ever_worked = bool(edge.rtt_seconds)
    return "broken" if has_ever_worked or is_advertised else "unreachable"


def _is_one_way(state: State, source: str, sink: str, sink_interface: str | None) -> bool:
    """Return whether the sink reaches the source through an interface at which the source cannot reach the sink."""
    on_interface = (endpoint for endpoint in state.nodes[sink].facts.endpoints if endpoint.interface == sink_interface)
    if any(_working_edge(state, source, sink, endpoint) for endpoint in on_interface):
        return False
    reverse_edges = (_working_edge(state, sink, source, endpoint) for endpoint in state.nodes[source].facts.endpoints)
    return any(edge.interface == sink_interface for edge in reverse_edges if edge)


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
