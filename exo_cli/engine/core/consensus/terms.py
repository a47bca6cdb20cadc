"""Term numbers, which encode (epoch counter, epoch tag, round, nonce). The first epoch has counter and tag 0.

The *round* is Raft's term: each election within an epoch advances it, and a node votes once in each. A node that was
restored from a backup has forgotten rounds and epochs, and repeats them. The *nonce*, which every process draws at
random, keeps the new term apart from the forgotten one.

Scripts build cursors from JSON numbers, so terms stay below 2**53 for the first 32,000 epochs. Before log format 9,
a term had no nonce, and 16 bits each for the tag and the round. Those terms occupy ranges that later ones skip.
"""

N_EPOCH_TAGS = 1 << 6  # as in `core.state`, whose import of pydantic would slow down `exo status`
N_NONCES = 1 << 16
_N_ROUNDS = 1 << 16
_TERMS_PER_EPOCH = _N_ROUNDS * N_NONCES
_N_FORMAT_8_TAGS = 1 << 16
_LATER_EPOCHS_START = 1 << 47


def _decode(term: int) -> tuple[int, int]:
    """Return a term's epoch and round. The term -1, which stands for none, is in epoch -1."""
    if term >= _LATER_EPOCHS_START:
        return divmod((term - _LATER_EPOCHS_START) // N_NONCES, _N_ROUNDS)
    if term >= _TERMS_PER_EPOCH:  # a later epoch before format 9
        counter, tag = divmod(term // _N_ROUNDS, _N_FORMAT_8_TAGS)
        return counter * N_EPOCH_TAGS + tag % N_EPOCH_TAGS, term % _N_ROUNDS
    if term >= N_NONCES:
        return 0, term // N_NONCES
    return divmod(term, _N_ROUNDS)  # the first epoch before format 9


def _encode(epoch: int, round_number: int, nonce: int) -> int:
    start = _LATER_EPOCHS_START if epoch > 0 else 0
    return start + epoch * _TERMS_PER_EPOCH + round_number * N_NONCES + nonce


def term_epoch(term: int) -> int:
    """Return a term's epoch: its counter and tag."""
    epoch, _round_number = _decode(term)
    return epoch


def next_term(term: int, nonce: int = 0) -> int:
    """Return the term of the round after that of `term`. Without a nonce, it is the lowest of that round."""
    epoch, round_number = _decode(term)
    return _encode(epoch, round_number + 1, nonce)


def next_epoch_term(term: int, tag: int, nonce: int = 0) -> int:
    """Return the first term of the epoch that the node with `tag` may start after `term`."""
    counter = term_epoch(term) // N_EPOCH_TAGS + 1
    return _encode(counter * N_EPOCH_TAGS + tag, 0, nonce)


def format_term(term: int) -> str:
    """Format a term as `COUNTER.ROUND`, or as its round in the first epoch."""
    epoch, round_number = _decode(term)
    counter = epoch // N_EPOCH_TAGS
    return f"{counter}.{round_number}" if counter else str(round_number)
