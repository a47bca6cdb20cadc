"""The RAM that programs other than exo's runners use, and what a cluster would have without them."""

from dataclasses import replace

from exo_cli.engine.core.devices import SYSTEM_BYTES
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.placement.ledger import RAM, Ledger
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import shorten_node_name


def measure_other_programs(state: State) -> dict[str, int]:
    """Return the bytes that other programs use, by node. Nodes that run no more than the system are left out."""
    ledger = Ledger(state)
    used = dict[str, int]()
    for node_id, node in state.nodes.items():
        used_bytes = node.facts.memory_bytes - ledger.measure_pool(node_id, RAM)
        if node.facts.host and not node.facts.is_client and used_bytes > SYSTEM_BYTES:
            used[node_id] = used_bytes
    return used


def without_other_programs(state: State) -> State:
    """Return the state as it would be if only the system and exo's runners used each host's RAM."""
    nodes = dict(state.nodes)
    ledger = Ledger(state)
    used_by_host = {ledger.host_id(node_id): size for node_id, size in measure_other_programs(state).items()}
    for node_id, node in state.nodes.items():
        host = node.facts.host
        if host and host.host_id in used_by_host:
            emptied = copy_with(host, {"free_bytes": host.free_bytes + used_by_host[host.host_id] - SYSTEM_BYTES})
            nodes[node_id] = copy_with(node, {"facts": copy_with(node.facts, {"host": emptied})})
    return replace(state, nodes=nodes)


def describe_other_programs(state: State) -> str:
    """Return a clause such as `other programs use 13.1 GiB of 16.0 GiB on mini`, or "" if they use little."""
    parts = []
    for node_id, used_bytes in measure_other_programs(state).items():
        facts = state.nodes[node_id].facts
        name = shorten_node_name(facts.name)
        parts.append(f"{format_bytes(used_bytes)} of {format_bytes(facts.memory_bytes)} on {name}")
    return f"other programs use {' and '.join(parts)}" if parts else ""


def can_overcommit(state: State) -> bool:
    """Return whether `--overcommit` would give any node more memory."""
    now, overcommitted = Ledger(state), Ledger(state, overcommit=True)
    return any(overcommitted.measure_pool(node_id, RAM) > now.measure_pool(node_id, RAM) for node_id in state.nodes)
