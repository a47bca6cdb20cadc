"""Detection of a node that cannot take part in its cluster: its secret is rejected, or it has no quorum."""

import trio

from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.log.journal import MISSING_VOTERS_ENTRY
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.discovery import KnownPeerTracker
from exo_cli.engine.node.event_loop import EventLoop

CHECK_SECONDS = 1.0
ROTATION_SECONDS = 4.0
"""A node that missed only the second phase of a rotation takes up to this long to switch by itself."""


async def watch_contact(event_loop: EventLoop, known_peers: KnownPeerTracker, board: ConditionBoard) -> None:
    """Report LOCKED_OUT, and journal the voters that a quorum lacks, because no master can log their loss.

    The nodes that rotate the secret forget the peers that they exclude, so only those peers report the mismatch.
    """
    replica = event_loop.replica
    rejected_since = event_loop.network.secret_rejected_since
    journaled: dict[str, object] = {}
    while True:
        await trio.sleep(CHECK_SECONDS)
        now = trio.current_time()
        peers = known_peers.peers
        silent = {address: key for key, address in peers.addresses.items() if not replica.membership.is_alive(key, now)}
        conditions = []
        for address, since in list(rejected_since.items()):
            if (node_id := silent.get(address)) is None:
                del rejected_since[address]  # It must not count against a peer that joins there and later stops.
            elif now - since > ROTATION_SECONDS:
                condition = board.build(ConditionKind.LOCKED_OUT, peer_id=node_id)
                conditions.append(copy_with(condition, {"peer_host": peers.names.get(node_id, "")}))
        board.report("secret", *conditions[:1])

        voters = replica.blocking_voters(now)
        state = replica.state
        has_lost_master = state.master not in {"", replica.context.node_id} and not replica.follower.hears_master(now)
        if has_lost_master and replica.facts.is_client and not state.is_strict:  # Any other node would take over.
            voters = [state.master]
        entry: dict[str, object] = {"voters": voters, "index": state.index if voters else None}
        if entry != journaled:
            event_loop.diagnostics.journal.record(MISSING_VOTERS_ENTRY, **entry)
            journaled = entry
