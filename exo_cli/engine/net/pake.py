"""Agreeing on a key: two that know the same short code get the same long key, and whoever listens learns nothing.

The exchange is SPAKE2. Who does not know the code can try one guess with each exchange, and no more afterwards; a
recorded one is of no use, because both halves are drawn anew. Nothing here touches the network.
"""

import base64
import binascii
import hmac
from typing import TYPE_CHECKING

from exo_cli.engine.core.protocol.invitation import Code

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

_NONCE = bytes(12)  # each key seals one text


class Key:
    """What both have when they know the same code."""

    def __init__(self, shared: bytes) -> None:
        """Take what the exchange gave."""
        self._shared = shared

    @property
    def proof(self) -> str:
        """What shows that somebody has it."""
        return _text(self._derived(b"exo proof"))

    def is_proven(self, proof: str) -> bool:
        """Whether somebody showed that."""
        return hmac.compare_digest(proof, self.proof)

    def seal(self, text: bytes) -> str:
        """A text for who has the key. Once."""
        return _text(self._cipher().encrypt(_NONCE, text, None))

    def unseal(self, sealed: str) -> bytes:
        """The way back. Raises ValueError: whoever sealed it has another key."""
        from cryptography.exceptions import InvalidTag

        try:
            return bytes(self._cipher().decrypt(_NONCE, _bytes(sealed), None))
        except InvalidTag:
            raise ValueError("it was sealed with another key") from None

    def _cipher(self) -> "ChaCha20Poly1305":
        from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

        return ChaCha20Poly1305(self._derived(b"exo seal"))

    def _derived(self, purpose: bytes) -> bytes:
        return hmac.digest(self._shared, purpose, "sha256")


class Exchange:
    """One side of an exchange, for one go."""

    def __init__(self, code: Code, *, at_door: bool) -> None:
        """Draw this side's half. Takes some milliseconds, as `key_with` does."""
        # A node that is never asked in does without: it takes as long as all of a short command.
        from spake2 import SPAKE2_A, SPAKE2_B

        side = SPAKE2_B if at_door else SPAKE2_A
        self._exchange = side(code.text.encode(), idA=b"exo join 1", idB=b"exo door 1")
        self.half = _text(self._exchange.start())

    def key_with(self, half: str) -> Key:
        """The key, from the other side's half. Raises ValueError: it is none."""
        try:
            return Key(self._exchange.finish(_bytes(half)))
        except Exception:  # the library has many for what somebody made up, without a common kind
            raise ValueError("it is no half of an exchange") from None


def _text(given: bytes) -> str:
    return base64.b64encode(given).decode()


def _bytes(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error:
        raise ValueError("it is not base64") from None
