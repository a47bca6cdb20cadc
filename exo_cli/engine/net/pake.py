"""Password-authenticated key exchange (SPAKE2): derive a strong session key from a short join code. Sans-IO.

An eavesdropper learns nothing, and an active attacker gets one guess per exchange and none offline. Both messages are
randomized, so a recorded exchange cannot be replayed.
"""

import base64
import binascii
import hmac
from typing import TYPE_CHECKING

from exo_cli.engine.core.protocol.invitation import JoinCode

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

_NONCE = bytes(12)  # safe because each key encrypts one message


class SessionKey:
    """The key that both sides derive if they know the same join code."""

    def __init__(self, shared_secret: bytes) -> None:
        self._shared_secret = shared_secret

    @property
    def proof(self) -> str:
        """The key confirmation tag, which proves possession of this key."""
        return _encode_base64(self._derive_subkey(b"exo proof"))

    def verify_proof(self, proof: str) -> bool:
        """Check the peer's key confirmation tag in constant time."""
        return hmac.compare_digest(proof, self.proof)

    def encrypt(self, plaintext: bytes) -> str:
        """Encrypt and base64-encode a message. The nonce is fixed, so call this at most once per key."""
        return _encode_base64(self._cipher().encrypt(_NONCE, plaintext, None))

    def decrypt(self, ciphertext: str) -> bytes:
        """Decrypt the output of `encrypt`. Raises ValueError if it was encrypted with another key."""
        from cryptography.exceptions import InvalidTag

        try:
            return bytes(self._cipher().decrypt(_NONCE, _decode_base64(ciphertext), None))
        except InvalidTag:
            raise ValueError("decryption failed: wrong key") from None

    def _cipher(self) -> ChaCha20Poly1305:
        from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

        return ChaCha20Poly1305(self._derive_subkey(b"exo seal"))

    def _derive_subkey(self, purpose: bytes) -> bytes:
        return hmac.digest(self._shared_secret, purpose, "sha256")


class KeyExchange:
    """One side of a single-use SPAKE2 exchange."""

    def __init__(self, code: JoinCode, *, is_server: bool) -> None:
        """Generate this side's `message`. Like `finish`, this takes several milliseconds of CPU time."""
        # Deferred because the import takes as long as a whole short command.
        from spake2 import SPAKE2_A, SPAKE2_B

        side = SPAKE2_B if is_server else SPAKE2_A
        self._spake2 = side(code.text.encode(), idA=b"exo join 1", idB=b"exo door 1")
        self.message = _encode_base64(self._spake2.start())

    def finish(self, peer_message: str) -> SessionKey:
        """Derive the session key from the peer's message. Raises ValueError if the message is invalid."""
        try:
            return SessionKey(self._spake2.finish(_decode_base64(peer_message)))
        except Exception:  # spake2's errors for malformed input have no common base class
            raise ValueError("invalid key exchange message") from None


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _decode_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error:
        raise ValueError("invalid base64") from None
