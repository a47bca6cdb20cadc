"""Discovery beacons: signed datagrams that announce a node's address to nodes with the same cluster secret.

A beacon cannot be forged or modified without the secret, and expired beacons are ignored. The address itself is not
trusted: the peer must still authenticate when contacted.
"""

import hmac
import struct

from exo_cli.engine.core.protocol.messages import ForeignMessageError
from exo_cli.engine.core.protocol.secret import Secret

LIMIT_BYTES = 512
FRESH_SECONDS = 3600.0
_MARK = b"exo-beacon-1"
_HEAD = struct.Struct(f">{len(_MARK)}s16sd")
_SIGNED_FROM = len(_MARK) + 16


def beacon_key(secret: Secret) -> bytes:
    """Derive the key used only for signing beacons from the cluster secret."""
    return hmac.digest(secret.key, b"exo beacon", "sha256")


def seal(key: bytes, address: str, seconds: float) -> bytes:
    """Build a signed beacon that announces `address` at Unix time `now`."""
    body = struct.pack(">d", seconds) + address.encode()
    return _MARK + _mark_of(key, body) + body


def opened(key: bytes, datagram: bytes, seconds: float) -> str:
    """Verify a beacon's signature and age, and return its address as unvalidated text.

    Raises:
        InvalidMessageError: `beacon_malformed`, `beacon_other_cluster` (wrong secret or forged) or `beacon_old`.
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
