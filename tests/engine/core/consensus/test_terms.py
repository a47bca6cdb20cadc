"""Term numbers, including those of logs before format 9."""

import pytest

from exo_cli.engine.core.consensus.terms import (
    N_EPOCH_TAGS,
    N_NONCES,
    format_term,
    next_epoch_term,
    next_term,
    term_epoch,
)

FORMAT_8_TAKEOVER = (3 << 32) + (0xBEEF << 16) + 2
LABELS = {
    0: ("0", "1", "1.0"),
    7: ("7", "8", "1.0"),
    FORMAT_8_TAKEOVER: ("3.2", "3.3", "4.0"),
    next_term(7, N_NONCES - 1): ("8", "9", "1.0"),
    next_epoch_term(7, N_EPOCH_TAGS - 1, N_NONCES - 1): ("1.0", "1.1", "2.0"),
}


@pytest.mark.parametrize("nonce", [0, N_NONCES - 1])
@pytest.mark.parametrize("term", LABELS)
def test_election_stays_in_its_epoch_and_below_any_takeover(term, nonce):
    elected, takeover = next_term(term, nonce), next_epoch_term(term, 0)
    assert term < elected < takeover
    assert term_epoch(term) == term_epoch(elected) < term_epoch(takeover)
    assert tuple(map(format_term, (term, elected, takeover))) == LABELS[term]


@pytest.mark.parametrize("term", LABELS)
def test_each_nonce_gives_another_term(term):
    assert next_term(term, 1) != next_term(term, 2)
    assert next_epoch_term(term, 5, 1) != next_epoch_term(term, 5, 2)


def test_first_epoch_stays_below_a_takeover_of_format_8():
    """A strict cluster that was recovered before the upgrade must still prevail over its former voters."""
    assert next_term(60_000, N_NONCES - 1) < 1 << 32


def test_terms_of_32000_epochs_are_exact_as_json_numbers():
    term = 0
    for _ in range(32_000):
        term = next_epoch_term(term, N_EPOCH_TAGS - 1, N_NONCES - 1)
    assert term < 2**53


def test_every_term_follows_that_of_an_empty_vote():
    assert next_term(-1) == 0
