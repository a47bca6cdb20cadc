"""Term numbers, which encode (epoch counter, epoch tag, term within the epoch). The first epoch has tag 0."""

N_EPOCH_TAGS = 1 << 16  # as in `core.state`, whose import of pydantic would slow down `exo status`
_TERMS_PER_EPOCH = 1 << 16


def term_epoch(term: int) -> int:
    """Return a term's epoch: its counter and tag."""
    return term // _TERMS_PER_EPOCH


def next_epoch_term(term: int, tag: int) -> int:
    """Return the first term of the epoch that the node with `tag` may start after `term`."""
    counter = term_epoch(term) // N_EPOCH_TAGS + 1
    return (counter * N_EPOCH_TAGS + tag) * _TERMS_PER_EPOCH


def format_term(term: int) -> str:
    """Format a term as `EPOCH.TERM`, or as a plain number in the first epoch."""
    epoch = term_epoch(term) // N_EPOCH_TAGS
    return f"{epoch}.{term % _TERMS_PER_EPOCH}" if epoch else str(term)
