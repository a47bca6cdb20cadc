"""A 32-byte key. The cluster secret, or outside a cluster the user's key, grants full access to the nodes."""

import base64
import hashlib
import hmac
from collections.abc import Sequence

SECRET_BYTES = 32
_PREFIX = "exo-secret-1-"


class Secret:
    """A wrapper that keeps the cluster key out of logs, errors and `repr`."""

    __slots__ = ("key",)

    def __init__(self, key: bytes) -> None:
        """Wrap `key`. Raise ValueError if it has the wrong length."""
        if len(key) != SECRET_BYTES:
            raise ValueError(f"secret must be {SECRET_BYTES} bytes, got {len(key)}")
        self.key = key

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and self.key == other.key

    def __hash__(self) -> int:
        return hash(self.key)

    def __repr__(self) -> str:
        return f"<Secret {self.fingerprint}>"

    def derive_ring_key(self, instance_id: str) -> Secret:
        """Return the key for one instance's ranks, which admits neither to the cluster nor to another instance."""
        return Secret(hmac.digest(self.key, f"exo ring {instance_id}".encode(), "sha256"))

    def derive_hop_key(self, ports: Sequence[int], receiver: int) -> Secret:
        """Derive from a ring key the key for connections to one rank, in the group that listens on `ports`."""
        return Secret(hmac.digest(self.key, f"exo hop {receiver} of {','.join(map(str, ports))}".encode(), "sha256"))

    @property
    def fingerprint(self) -> str:
        """Eight hex digits that let users compare secrets without revealing them."""
        return hashlib.sha256(b"exo fingerprint" + self.key).hexdigest()[:8]

    @property
    def text(self) -> str:
        """The encoded secret, as stored in the secret file."""
        return _PREFIX + base64.urlsafe_b64encode(self.key).decode().rstrip("=")


def parse_secret(text: str) -> Secret:
    """Parse the encoding produced by `Secret.text`. Raise ValueError, without echoing the input, if invalid."""
    prefix = text[: len(_PREFIX)]
    encoded = text[len(_PREFIX) :].strip()
    try:
        key = base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
    except ValueError:
        key = b""
    if prefix != _PREFIX or len(key) != SECRET_BYTES:
        raise ValueError("not a valid cluster secret")
    return Secret(key)
