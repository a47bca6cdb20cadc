"""Detection of members that cannot work together: their secrets differ, or they have no quorum."""

import trio

from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.log.journal import MISSING_VOTERS_ENTRY
from exo_cli.engine.net.interfaces import is_loopback_address
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.discovery import Discovery
from exo_cli.engine.node.event_loop import EventLoop

CHECK_SECONDS = 1.0
ROTATION_SECONDS = 4.0
"""A node that missed only the second phase of a rotation takes up to this long to switch by itself."""


async def watch_secrets(
    event_loop: EventLoop, discovery: Discovery, board: ConditionBoard, *, has_cluster_secret: bool
) -> None:
    """Report the known peers that do not share this node's secret, with one condition of each kind."""
    replica = event_loop.replica
    mismatched = event_loop.network.mismatched_addresses
    failing_since = dict[str, float]()  # by address
    while True:
        await trio.sleep(CHECK_SECONDS)
        now = trio.current_time()
        peers = discovery.known_peers.peers
        silent = {address: key for key, address in peers.addresses.items() if not replica.membership.is_alive(key, now)}
        # Old evidence must not count against a peer that joins at that address and later stops.
        discovery.outdated_addresses.intersection_update(silent)
        mismatched.intersection_update(silent)
        if not has_cluster_secret:  # Only a node that once had one knows another machine, which may be off now.
            mismatched.update(address for address in silent if not is_loopback_address(address))
        failing_since = {address: failing_since.get(address, now) for address in sorted(mismatched)}
        conditions = dict[ConditionKind, Condition]()
        for address, since in failing_since.items():
            if now - since <= ROTATION_SECONDS:
                continue
            node_id, peer_id = silent[address], replica.node_id
            if not has_cluster_secret:
                kind = ConditionKind.SECRET_MISSING
                node_id, peer_id = peer_id, node_id
            elif address in discovery.outdated_addresses:
                kind = ConditionKind.LOCKED_OUT
            else:  # Having rotated proves nothing, because the peer may have rotated since.
                kind = ConditionKind.SECRET_MISMATCH
            names = {"host": peers.names.get(node_id, ""), "peer_host": peers.names.get(peer_id, "")}
            conditions.setdefault(kind, copy_with(board.build(kind, node_id=node_id, peer_id=peer_id), names))
        board.report("secret", *conditions.values())


async def watch_quorum(event_loop: EventLoop) -> None:
    """Journal the voters that a quorum lacks, because no master can log their loss."""
    replica = event_loop.replica
    journaled: dict[str, object] = {}
    while True:
        await trio.sleep(CHECK_SECONDS)
        now = trio.current_time()
        voters = replica.blocking_voters(now)
        state = replica.state
        has_lost_master = state.master not in {"", replica.context.node_id} and not replica.follower.hears_master(now)
        if has_lost_master and replica.facts.is_client and not state.is_strict:  # Any other node would take over.
            voters = [state.master]
        entry: dict[str, object] = {"voters": voters, "index": state.index if voters else None}
        if entry != journaled:
            event_loop.diagnostics.journal.record(MISSING_VOTERS_ENTRY, **entry)
            journaled = entry
