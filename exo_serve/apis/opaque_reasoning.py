"""Carry reasoning in the opaque strings that clients send back: `signature` and `encrypted_content`.

They are encoded, not encrypted, so they stay valid on any server and after a restart.
"""

import base64
from contextlib import suppress

_PREFIX = b"exo1:"


def encode_reasoning(text: str) -> str:
    """Return a string that is never empty, and is valid base64 like those of the providers."""
    return base64.b64encode(_PREFIX + text.encode(errors="replace")).decode()


def decode_reasoning(value: object) -> str:
    """Return the reasoning in a string from `encode_reasoning`, and "" for anything else, such as a provider's own."""
    if not isinstance(value, str):
        return ""
    with suppress(ValueError):
        data = base64.b64decode(value)
        if data.startswith(_PREFIX):
            return data.removeprefix(_PREFIX).decode()
    return ""
