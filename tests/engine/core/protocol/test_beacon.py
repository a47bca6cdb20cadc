"""Beacons: what who has the secret says is heard for a while, and nothing else ever."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.protocol.beacon import (
    MAX_BEACON_BYTES,
    MAX_CLOCK_SKEW_SECONDS,
    decode_beacon,
    derive_beacon_key,
    encode_beacon,
)
from exo_cli.engine.core.protocol.messages import InvalidMessageError
from exo_cli.engine.core.protocol.secret import SECRET_BYTES, Secret

KEY, OTHER = derive_beacon_key(Secret(b"a" * SECRET_BYTES)), derive_beacon_key(Secret(b"b" * SECRET_BYTES))
NOW = 1_800_000_000.0


def test_it_says_where_its_sender_is_as_long_as_it_is_fresh():
    datagram = encode_beacon(KEY, "[fe80::1]:7101", NOW)
    assert decode_beacon(KEY, datagram, NOW + MAX_CLOCK_SKEW_SECONDS - 1) == "[fe80::1]:7101"
    for late in (NOW + MAX_CLOCK_SKEW_SECONDS + 1, NOW - MAX_CLOCK_SKEW_SECONDS - 1):
        with pytest.raises(InvalidMessageError, match="beacon_old"):
            decode_beacon(KEY, datagram, late)


def test_another_secret_and_any_change_make_it_foreign():
    datagram = encode_beacon(KEY, "a:1", NOW)
    with pytest.raises(InvalidMessageError, match="beacon_other_cluster"):
        decode_beacon(OTHER, datagram, NOW)
    for place in range(len(datagram)):
        changed = datagram[:place] + bytes([datagram[place] ^ 1]) + datagram[place + 1 :]
        with pytest.raises(InvalidMessageError):
            decode_beacon(KEY, changed, NOW)


def test_a_time_that_is_no_number_is_old():
    with pytest.raises(InvalidMessageError, match="beacon_old"):
        decode_beacon(KEY, encode_beacon(KEY, "a:1", float("nan")), NOW)


@given(st.binary(max_size=2 * MAX_BEACON_BYTES))
def test_anything_else_is_refused(datagram):
    for begun in (datagram, encode_beacon(KEY, "", NOW)[:12] + datagram):
        with pytest.raises(InvalidMessageError):
            decode_beacon(KEY, begun, NOW)
