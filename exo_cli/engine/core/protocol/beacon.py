"""Beacons: datagrams by which nodes with one secret find each other. Each says where its sender is, and nothing else.

Whoever has not the secret can neither make one nor change it; one that is long over is as good as none. An address
proves nothing: whoever is greeted there has to show the secret itself.
"""

import hmac
import struct

from exo_cli.engine.core.protocol.messages import ForeignMessageError
from exo_cli.engine.core.protocol.secret import Secret

LIMIT_BYTES = 512
FRESH_SECONDS = 3600.0
"""So far the clocks of two machines may be apart."""
_MARK = b"exo-beacon-1"
_HEAD = struct.Struct(f">{len(_MARK)}s16sd")
_SIGNED_FROM = len(_MARK) + 16


def beacon_key(secret: Secret) -> bytes:
    """The key of a cluster's beacons: it opens nothing else."""
    return hmac.digest(secret.key, b"exo beacon", "sha256")


def seal(key: bytes, address: str, seconds: float) -> bytes:
    """The datagram that says at this time (since 1970) that its sender is at `address`."""
    body = struct.pack(">d", seconds) + address.encode()
    return _MARK + _mark_of(key, body) + body


def opened(key: bytes, datagram: bytes, seconds: float) -> str:
    """The address in a datagram, which may be any text.

    Raises:
        ForeignMessageError: `beacon_malformed`, `beacon_other_cluster` (another secret, or forged), or `beacon_old`.
    """
    if not _HEAD.size < len(datagram) <= LIMIT_BYTES or not datagram.startswith(_MARK):
        raise ForeignMessageError("beacon_malformed")
    _, signature, sent_at = _HEAD.unpack_from(datagram)
    if not hmac.compare_digest(signature, _mark_of(key, datagram[_SIGNED_FROM:])):
        raise ForeignMessageError("beacon_other_cluster")
    if not abs(seconds - sent_at) <= FRESH_SECONDS:
        raise ForeignMessageError("beacon_old")
    return datagram[_HEAD.size :].decode(errors="replace")


def _mark_of(key: bytes, body: bytes) -> bytes:
    return hmac.digest(key, body, "sha256")[:16]
