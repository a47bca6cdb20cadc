"""Beacons: what who has the secret says is heard for a while, and nothing else ever."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.protocol.beacon import FRESH_SECONDS, LIMIT_BYTES, beacon_key, opened, seal
from exo_cli.engine.core.protocol.messages import ForeignMessageError
from exo_cli.engine.core.protocol.secret import BYTES, Secret

KEY, OTHER = beacon_key(Secret(b"a" * BYTES)), beacon_key(Secret(b"b" * BYTES))
NOW = 1_800_000_000.0


def test_it_says_where_its_sender_is_as_long_as_it_is_fresh():
    datagram = seal(KEY, "[fe80::1]:7101", NOW)
    assert opened(KEY, datagram, NOW + FRESH_SECONDS - 1) == "[fe80::1]:7101"
    for late in (NOW + FRESH_SECONDS + 1, NOW - FRESH_SECONDS - 1):
        with pytest.raises(ForeignMessageError, match="beacon_old"):
            opened(KEY, datagram, late)


def test_another_secret_and_any_change_make_it_foreign():
    datagram = seal(KEY, "a:1", NOW)
    with pytest.raises(ForeignMessageError, match="beacon_other_cluster"):
        opened(OTHER, datagram, NOW)
    for place in range(len(datagram)):
        changed = datagram[:place] + bytes([datagram[place] ^ 1]) + datagram[place + 1 :]
        with pytest.raises(ForeignMessageError):
            opened(KEY, changed, NOW)


def test_a_time_that_is_no_number_is_old():
    with pytest.raises(ForeignMessageError, match="beacon_old"):
        opened(KEY, seal(KEY, "a:1", float("nan")), NOW)


@given(st.binary(max_size=2 * LIMIT_BYTES))
def test_anything_else_is_refused(datagram):
    for begun in (datagram, seal(KEY, "", NOW)[:12] + datagram):
        with pytest.raises(ForeignMessageError):
            opened(KEY, begun, NOW)
