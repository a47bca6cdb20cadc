"""Carry reasoning in the opaque strings that clients send back: `signature` and `encrypted_content`.

They are encoded, not encrypted, so they stay valid on any server and after a restart.
"""

import base64
from contextlib import suppress

_PREFIX = b"exo1:"


def encode_reasoning(text: str) -> str:
    """Encode reasoning as base64, like the providers' own strings. The result is never empty."""
    return base64.b64encode(_PREFIX + text.encode(errors="replace")).decode()


def decode_reasoning(value: object) -> str:
    """Decode a string from `encode_reasoning`. Return "" for any other value, such as a real provider's signature."""
    if not isinstance(value, str):
        return ""
    with suppress(ValueError):
        data = base64.b64decode(value)
        if data.startswith(_PREFIX):
            return data.removeprefix(_PREFIX).decode()
    return ""
