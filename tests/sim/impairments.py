"""Faults that leave a node half working. Each function starts its fault, or ends it if `is_on` is false."""

from collections.abc import Callable
from functools import partial

from exo_cli.engine.core.health import ConditionKind
from tests.sim.node import SimNode

LOSS_PROBABILITY = 0.2


def _toggle(members: set, items: set, is_on: bool) -> None:
    (members.update if is_on else members.difference_update)(items)


def _inbound(node: SimNode) -> set[tuple[str, str]]:
    return {(peer, node.name) for peer in node.world.nodes if peer != node.name}


def _outbound(node: SimNode) -> set[tuple[str, str]]:
    return {pair[::-1] for pair in _inbound(node)}


def make_disk_read_only(node: SimNode, is_on: bool) -> None:
    node.disk.is_read_only = is_on


def fail_appends(node: SimNode, is_on: bool) -> None:
    node.disk.is_failing = is_on


def hang_disk(node: SimNode, is_on: bool) -> None:
    node.disk.is_hung, node.resumed_at = is_on, node.world.now


def drop_large_messages(node: SimNode, is_on: bool) -> None:
    _toggle(node.world.small_mtu, _inbound(node) | _outbound(node), is_on)


def refuse_connections(node: SimNode, is_on: bool) -> None:
    _toggle(node.world.refusing, {node.name}, is_on)


def drop_inbound(node: SimNode, is_on: bool) -> None:
    _toggle(node.world.partitions, _inbound(node), is_on)


def drop_outbound(node: SimNode, is_on: bool) -> None:
    _toggle(node.world.partitions, _outbound(node), is_on)


def lose_packets(node: SimNode, is_on: bool) -> None:
    directions = sorted(_inbound(node) | _outbound(node))  # A set's order would make a seed depend on the hash seed.
    node.world.packet_loss |= dict.fromkeys(directions, LOSS_PROBABILITY * is_on)


def suspend_runners(node: SimNode, is_on: bool) -> None:
    """Stop the node's ready runners, like SIGSTOP. Their replacements work."""
    for process in node.executor.processes.values() if node.is_alive else ():
        process.is_suspended = is_on and process.status in {"Ready", "Running"}


def impair_host(kind: ConditionKind, node: SimNode, is_on: bool) -> None:
    _toggle(node.host_faults, {kind}, is_on)


IMPAIRMENTS: dict[str, Callable[[SimNode, bool], None]] = {
    "read_only_disk": make_disk_read_only,
    "failing_appends": fail_appends,
    "hung_disk": hang_disk,
    "small_mtu": drop_large_messages,
    "refused_connections": refuse_connections,
    "no_inbound": drop_inbound,
    "no_outbound": drop_outbound,
    "packet_loss": lose_packets,
    "stalled_runner": suspend_runners,
    "memory_pressure": partial(impair_host, ConditionKind.MEMORY_PRESSURE),
    "cpu_throttled": partial(impair_host, ConditionKind.CPU_THROTTLED),
}


def set_impairment(node: SimNode, kind: str, is_on: bool) -> None:
    node.world.log_trace(node.name, kind, "starts" if is_on else "ends")
    IMPAIRMENTS[kind](node, is_on)
