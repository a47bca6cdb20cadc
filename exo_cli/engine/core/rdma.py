"""RDMA over Thunderbolt: match the ports that nodes report into cables and a device matrix for MLX's jaccl backend."""

from collections.abc import Mapping, Sequence
from itertools import permutations
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # Runners import this module, and need none of the cluster's types.
    from exo_cli.engine.core.state import State
    from exo_cli.engine.core.topology import NodeFacts

MAX_RDMA_RANKS = 8
JACCL_BACKEND = "mlx_jaccl"
"""An entry of `NodeFacts.backends`, after the compute backends."""
DeviceMatrix = tuple[tuple[str | None, ...], ...]
"""Entry [i][j] is the device of rank i that leads to rank j. The diagonal is None."""


def _identify_cable(port_key: tuple[str, str, str]) -> list[str]:
    uuid, peer_uuid, _os_version = port_key
    return sorted((uuid, peer_uuid))


def rdma_links(nodes: Mapping[str, NodeFacts]) -> dict[str, dict[str, str]]:
    """Return `links[node_id][peer_id]`, the local RDMA device whose cable leads to that peer.

    A cable counts only if both ends report it and run the same OS version.
    """
    ports = {
        (port.uuid, port.peer_uuid, facts.rdma.os_version): (node_id, port.device)
        for node_id, facts in nodes.items()
        if facts.rdma
        for port in facts.rdma.ports
    }
    links = {node_id: dict[str, str]() for node_id in nodes}
    # Both ends must choose the same one of parallel cables, so sort by a key that is the same from either end.
    for uuid, peer_uuid, os_version in sorted(ports, key=_identify_cable):
        node_id, device = ports[uuid, peer_uuid, os_version]
        opposite_port = ports.get((peer_uuid, uuid, os_version))
        if opposite_port is None:
            continue
        peer_id, _ = opposite_port
        if peer_id != node_id:  # Ignore a cable between two ports of one node.
            links[node_id].setdefault(peer_id, device)
    return links


def explain_incomplete_mesh(nodes: Mapping[str, NodeFacts]) -> str | None:
    """Return why the nodes are not a full RDMA mesh, or None if they are."""
    links = rdma_links(nodes)
    unlinked_pairs = [(nodes[a], nodes[b]) for a, b in permutations(nodes, 2) if b not in links[a]]
    if not unlinked_pairs:
        return None
    # Explain the pair with the most nodes started with --rdma, since those are the ones that the user means to connect.
    first, second = max(unlinked_pairs, key=lambda pair: sum(1 for facts in pair if facts.rdma is not None))
    for facts in (first, second):
        if facts.rdma and facts.rdma.problem:
            return f"{facts.name}: {facts.rdma.problem}"
    if first.rdma is None or second.rdma is None:
        without_rdma = second if first.rdma else first
        return f"{without_rdma.name} was not started with --rdma"
    if first.rdma.os_version != second.rdma.os_version:
        return f"{first.name} has macOS {first.rdma.os_version}, but {second.name} has {second.rdma.os_version}"
    return f"no Thunderbolt 5 cable connects {first.name} and {second.name}"


def device_matrix(state: State, node_ids: Sequence[str]) -> DeviceMatrix:
    """Return the device matrix for nodes in rank order. Raises ValueError unless they are a full mesh."""
    if lost := [node_id for node_id in node_ids if node_id not in state.nodes]:
        raise ValueError(f"node {lost[0]} is not in the cluster")
    nodes = {node_id: state.nodes[node_id].facts for node_id in node_ids}
    if reason := explain_incomplete_mesh(nodes):
        raise ValueError(reason)
    links = rdma_links(nodes)
    return tuple(tuple(links[source].get(sink) for sink in node_ids) for source in node_ids)
