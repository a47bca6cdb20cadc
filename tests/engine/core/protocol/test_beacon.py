"""Authentication and expiry of discovery beacons."""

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

KEY, OTHER_KEY = derive_beacon_key(Secret(b"a" * SECRET_BYTES)), derive_beacon_key(Secret(b"b" * SECRET_BYTES))
NOW = 1_800_000_000.0


def test_beacon_is_valid_only_within_clock_skew():
    datagram = encode_beacon(KEY, "[fe80::1]:7101", NOW)
    assert decode_beacon(KEY, datagram, NOW + MAX_CLOCK_SKEW_SECONDS - 1) == "[fe80::1]:7101"
    for skewed_time in (NOW + MAX_CLOCK_SKEW_SECONDS + 1, NOW - MAX_CLOCK_SKEW_SECONDS - 1):
        with pytest.raises(InvalidMessageError, match="beacon_old"):
            decode_beacon(KEY, datagram, skewed_time)


def test_wrong_key_or_tampering_is_rejected():
    datagram = encode_beacon(KEY, "a:1", NOW)
    with pytest.raises(InvalidMessageError, match="beacon_other_cluster"):
        decode_beacon(OTHER_KEY, datagram, NOW)
    for offset in range(len(datagram)):
        tampered = datagram[:offset] + bytes([datagram[offset] ^ 1]) + datagram[offset + 1 :]
        with pytest.raises(InvalidMessageError):
            decode_beacon(KEY, tampered, NOW)


def test_nan_timestamp_is_treated_as_expired():
    with pytest.raises(InvalidMessageError, match="beacon_old"):
        decode_beacon(KEY, encode_beacon(KEY, "a:1", float("nan")), NOW)


@given(st.binary(max_size=2 * MAX_BEACON_BYTES))
def test_random_datagram_is_rejected(datagram):
    for payload in (datagram, encode_beacon(KEY, "", NOW)[:12] + datagram):
        with pytest.raises(InvalidMessageError):
            decode_beacon(KEY, payload, NOW)
