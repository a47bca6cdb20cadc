"""Term numbers, which encode (epoch counter, node tag, term within the epoch). The first epoch has tag 0.

epoch = epoch_counter * _N_NODE_TAGS + node_tag
term = epoch * _TERMS_PER_EPOCH + term_within_epoch
"""

import hashlib

_TERMS_PER_EPOCH = 1 << 16
_NODE_TAG_BYTES = 2
_N_NODE_TAGS = 1 << (8 * _NODE_TAG_BYTES)
"""The node tag, a hash of the node ID, distinguishes epochs that two nodes start concurrently."""


def term_epoch(term: int) -> int:
    """Return a term's epoch, including the node tag."""
    return term // _TERMS_PER_EPOCH


def next_epoch_term(term: int, node_id: str) -> int:
    """Return the first term of a new epoch, which has the next epoch counter after `term` and the tag of `node_id`."""
    node_tag = int.from_bytes(hashlib.sha256(node_id.encode()).digest()[:_NODE_TAG_BYTES])
    epoch_counter, _old_node_tag = divmod(term_epoch(term), _N_NODE_TAGS)
    new_epoch = (epoch_counter + 1) * _N_NODE_TAGS + node_tag
    return new_epoch * _TERMS_PER_EPOCH


def format_term(term: int) -> str:
    """Format a term as `EPOCH.TERM`, or as a plain number in the first epoch."""
    epoch = term_epoch(term) // _N_NODE_TAGS
    return f"{epoch}.{term % _TERMS_PER_EPOCH}" if epoch else str(term)
