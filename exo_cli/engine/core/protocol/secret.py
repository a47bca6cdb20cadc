"""The secret of a cluster: 32 bytes that each of its nodes has, and nobody else. Whoever has them can do all it can."""

import base64
import binascii
import hashlib

BYTES = 32
_PREFIX = "exo-secret-1-"


class Secret:
    """The bytes, which no log, error or `repr` shows."""

    __slots__ = ("key",)

    def __init__(self, key: bytes) -> None:
        """Keep them. Raises ValueError: not that many."""
        if len(key) != BYTES:
            raise ValueError(f"a secret has {BYTES} bytes, not {len(key)}")
        self.key = key

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and self.key == other.key

    def __hash__(self) -> int:
        return hash(self.key)

    def __repr__(self) -> str:
        return f"<Secret {self.fingerprint}>"

    @property
    def fingerprint(self) -> str:
        """What people may compare, and what says nothing of the secret: 8 hexadecimal digits."""
        return hashlib.sha256(b"exo fingerprint" + self.key).hexdigest()[:8]

    @property
    def text(self) -> str:
        """As its file holds it."""
        return _PREFIX + base64.urlsafe_b64encode(self.key).decode().rstrip("=")


def parse_secret(text: str) -> Secret:
    """The way back from `text`. Raises ValueError, which does not say what was written there."""
    prefix, encoded = text[: len(_PREFIX)], text[len(_PREFIX) :].strip()
    try:
        key = base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
    except (binascii.Error, ValueError):
        key = b""
    if prefix != _PREFIX or len(key) != BYTES:
        raise ValueError("it holds no secret of a cluster")
    return Secret(key)
