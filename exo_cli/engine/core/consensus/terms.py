"""Term numbers, which encode (epoch counter, node tag, term within the epoch). The first epoch has tag 0."""

import hashlib

_TERMS, _MARKS = 1 << 16, 1 << 16
"""The node tag, a hash of the node ID, distinguishes epochs that two nodes start concurrently."""


def epoch_of(term: int) -> int:
    """Return a term's epoch, including the node tag."""
    return term // _TERMS


def epoch_above(term: int, node_id: str) -> int:
    """Return the first term of a new epoch above `term`, tagged with `node_id`."""
    node_tag = int.from_bytes(hashlib.sha256(node_id.encode()).digest()[:2])
    return ((epoch_of(term) // _MARKS + 1) * _MARKS + node_tag) * _TERMS


def term_said(term: int) -> str:
    """Format a term as `EPOCH.TERM`, or as a plain number in the first epoch."""
    epoch = epoch_of(term) // _MARKS
    return f"{epoch}.{term % _TERMS}" if epoch else str(term)
