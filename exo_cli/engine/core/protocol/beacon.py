"""Discovery beacons: signed datagrams that announce a node's address to nodes with the same cluster secret.

A beacon cannot be forged or modified without the secret. It can be replayed, so the address is not trusted: the peer
must still authenticate when contacted.
"""

import hmac
import struct

from exo_cli.engine.core.protocol.messages import InvalidMessageError
from exo_cli.engine.core.protocol.secret import Secret

MAX_BEACON_BYTES = 512
MAX_CLOCK_SKEW_SECONDS = 3600.0
_MAGIC = b"exo-beacon-1"
_HEADER = struct.Struct(f">{len(_MAGIC)}s16sd")
_BODY_OFFSET = len(_MAGIC) + 16


def derive_beacon_key(secret: Secret) -> bytes:
    """Derive the key used only for signing beacons from the cluster secret."""
    return hmac.digest(secret.key, b"exo beacon", "sha256")


def encode_beacon(key: bytes, address: str, now: float) -> bytes:
    """Build a signed beacon that announces `address` at Unix time `now`."""
    body = struct.pack(">d", now) + address.encode()
    return _MAGIC + _sign(key, body) + body


def read_beacon(key: bytes, datagram: bytes) -> tuple[str, float]:
    """Verify a beacon's signature, and return its address as unvalidated text and the sender's Unix time.

    Raises:
        InvalidMessageError: `beacon_malformed`, or `beacon_other_cluster` (wrong secret or forged).
    """
    if not _HEADER.size < len(datagram) <= MAX_BEACON_BYTES or not datagram.startswith(_MAGIC):
        raise InvalidMessageError("beacon_malformed")
    _, signature, sent_at = _HEADER.unpack_from(datagram)
    if not hmac.compare_digest(signature, _sign(key, datagram[_BODY_OFFSET:])):
        raise InvalidMessageError("beacon_other_cluster")
    return datagram[_HEADER.size :].decode(errors="replace"), sent_at


def decode_beacon(key: bytes, datagram: bytes, now: float) -> str:
    """Return the address of a recent beacon. Raises the errors of `read_beacon`, and `beacon_old`."""
    address, sent_at = read_beacon(key, datagram)
    if not abs(now - sent_at) <= MAX_CLOCK_SKEW_SECONDS:
        raise InvalidMessageError("beacon_old")
    return address


def _sign(key: bytes, body: bytes) -> bytes:
    return hmac.digest(key, body, "sha256")[:16]
