"""Random IDs and seeds. The core is deterministic and derives its IDs from its inputs instead."""

import base64
import os


def random_id(prefix: str) -> str:
    """Return `prefix-` followed by 12 base32 characters (60 random bits)."""
    return f"{prefix}-{base64.b32encode(os.urandom(10))[:12].decode().lower()}"


def random_seed() -> int:
    """Return a random 32-bit seed."""
    return int.from_bytes(os.urandom(4), "big")
