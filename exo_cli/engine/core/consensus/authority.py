"""The one order of claims to be master, by which followers, candidates, rival masters and takeovers all decide."""

from collections.abc import Sequence
from typing import NamedTuple

from exo_cli.engine.core.consensus.terms import term_epoch


class Claim(NamedTuple):
    """A node's claim to be master. `follower_count` includes the node itself, and is 0 unless it is a master.

    `since` is the term in which it became master. Unlike `term`, that does not rise when it outbids a rival.
    """

    node_id: str
    term: int
    follower_count: int = 0
    since: float = float("inf")
    head: int = -1
    can_lead: bool = True
    can_vote: bool = True


def choose_master(claims: Sequence[Claim], *, is_strict: bool) -> str:
    """Return the node with the best claim.

    A higher term deposes a master of the same epoch, or of any epoch in a strict cluster. Of the remaining masters,
    the one with more followers wins, and then the earlier one. If none remains, the fit node with the latest log wins.
    """

    def rank(claim: Claim) -> tuple[object, ...]:
        terms = (other.term for other in claims if is_strict or term_epoch(other.term) == term_epoch(claim.term))
        is_master = claim.follower_count > 0 and claim.term == max(terms)
        incumbency = (claim.follower_count, -claim.since) if is_master else ()
        return incumbency, claim.can_lead, claim.term, claim.head, claim.can_vote, claim.node_id

    return max(claims, key=rank).node_id
