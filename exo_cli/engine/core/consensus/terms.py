"""Term numbers, which encode (epoch counter, node tag, term within the epoch). The first epoch has tag 0."""

import hashlib

_TERMS_PER_EPOCH, _NODE_TAGS = 1 << 16, 1 << 16
"""The node tag, a hash of the node ID, distinguishes epochs that two nodes start concurrently."""


def term_epoch(term: int) -> int:
    """Return a term's epoch, including the node tag."""
    return term // _TERMS_PER_EPOCH


def next_epoch_term(term: int, node_id: str) -> int:
    """Return the first term of a new epoch above `term`, tagged with `node_id`."""
    node_tag = int.from_bytes(hashlib.sha256(node_id.encode()).digest()[:2])
    next_counter = term_epoch(term) // _NODE_TAGS + 1
    epoch = next_counter * _NODE_TAGS + node_tag
    return epoch * _TERMS_PER_EPOCH


def format_term(term: int) -> str:
    """Format a term as `EPOCH.TERM`, or as a plain number in the first epoch."""
    epoch = term_epoch(term) // _NODE_TAGS
    return f"{epoch}.{term % _TERMS_PER_EPOCH}" if epoch else str(term)
