"""Numbers of terms: an epoch, the mark of the node that began it, and the term in it. The first epoch has no mark."""

import hashlib

_TERMS, _MARKS = 1 << 16, 1 << 16
"""Terms in an epoch, and marks of nodes: of two that begin epochs at the same time each has its own."""


def epoch_of(term: int) -> int:
    """The epoch that a term belongs to."""
    return term // _TERMS


def epoch_above(term: int, node_id: str) -> int:
    """The first term of an epoch that this node begins, above `term`."""
    mark = int.from_bytes(hashlib.sha256(node_id.encode()).digest()[:2])
    return ((epoch_of(term) // _MARKS + 1) * _MARKS + mark) * _TERMS


def term_said(term: int) -> str:
    """A term for people: its number, and which epoch if it is not the first."""
    epoch = epoch_of(term) // _MARKS
    return f"{epoch}.{term % _TERMS}" if epoch else str(term)
