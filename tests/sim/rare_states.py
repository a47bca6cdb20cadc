"""Counts of rare protocol states, which show that the seeds and the search still reach them."""

from collections import Counter
from collections.abc import Iterator
from enum import StrEnum
from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import Effects
from exo_cli.engine.core.consensus.terms import next_term
from exo_cli.engine.core.events import InstanceCreated, PlacementRestored, TermStarted

if TYPE_CHECKING:
    from tests.sim.node import SimNode


class RareState(StrEnum):
    SPLIT_VOTE = "split vote"
    UNWRITTEN_VOTE = "vote on a full disk"
    TAKEOVER = "takeover without a quorum"
    TWO_MASTERS = "two masters"
    THREE_MASTERS = "three masters"
    OUTBID_RIVAL = "master outbids a rival"
    TWO_VOTERS = "new term during a change of voters"
    FAILED_APPEND = "failed append"
    TORN_APPEND = "torn append"
    REPAIRED_LOG = "diverged log repaired"
    UNWRITTEN_SNAPSHOT = "snapshot on a full disk"
    UNDONE_COMMAND = "command rolled back"
    MERGED_PLACEMENT = "placement merged from a losing side"
    RESUMED_INSTANCE = "paused instance resumed"


_BY_JOURNAL_KIND = {
    "took over": RareState.TAKEOVER,
    "goes on": RareState.OUTBID_RIVAL,
    "append failed": RareState.FAILED_APPEND,
    "undone": RareState.UNDONE_COMMAND,
}


def find_rare_states(node: SimNode, effects: Effects) -> Iterator[RareState]:
    """Yield the rare states that the effects of one step show. `Disk` counts those of its own."""
    peers = [peer for peer in node.world.nodes.values() if peer.is_alive and peer is not node]
    yield from (_BY_JOURNAL_KIND[entry.kind] for entry in effects.journal if entry.kind in _BY_JOURNAL_KIND)
    vote, peer_votes = effects.vote, [peer.disk.vote for peer in peers]
    if vote and any(next_term(other.term) == next_term(vote.term) and other != vote for other in peer_votes):
        yield RareState.SPLIT_VOTE
    for record in effects.records if node.replica.is_master else ():
        match record.event:
            case TermStarted():
                if n_rivals := sum(peer.replica.is_master for peer in peers):
                    yield RareState.TWO_MASTERS if n_rivals == 1 else RareState.THREE_MASTERS
                if len(node.replica.state.voters) == 2:
                    yield RareState.TWO_VOTERS
            case PlacementRestored():
                yield RareState.MERGED_PLACEMENT
            case InstanceCreated(instance=instance) if instance.is_resumed:
                yield RareState.RESUMED_INSTANCE


def format_counts(counts: Counter[RareState]) -> str:
    return "\n".join(f"{counts[state]:8} {state}" for state in RareState)


def list_unreached(counts: Counter[RareState]) -> list[str]:
    return [state.value for state in RareState if not counts[state]]
