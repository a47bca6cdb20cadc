"""The `context` of Ollama's `/api/generate`: integers that a client sends back to continue a conversation.

They encode the turns' text rather than token IDs, so they need no tokenizer and the chat template still applies.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import batched

from exo_serve.body_limits import MAX_BODY_OBJECTS
from exo_serve.validation import field_error

_BYTES_PER_INTEGER = 3
"""Clients may store them as signed 32-bit integers."""
_END_OF_TURN = b"\xff"
"""UTF-8 never contains this byte."""


def encode_context(turns: Sequence[str]) -> list[int]:
    """Encode alternating prompts and responses."""
    data = b"".join(turn.encode(errors="replace") + _END_OF_TURN for turn in turns)
    data += b" " * (-len(data) % _BYTES_PER_INTEGER)
    return [int.from_bytes(group) for group in batched(data, _BYTES_PER_INTEGER, strict=True)]


def decode_context(context: Sequence[int]) -> list[str]:
    """Invert `encode_context`. Raises UsageError for other integers, such as Ollama's own."""
    with suppress(OverflowError, UnicodeDecodeError):
        data = bytearray()
        for number in context:
            data += number.to_bytes(_BYTES_PER_INTEGER)
        *turns, padding = data.split(_END_OF_TURN, MAX_BODY_OBJECTS)
        if len(turns) % 2 == 0 and not padding.strip():
            return [turn.decode() for turn in turns]
    raise field_error("context", "not from a response of exo; resend the full history to /api/chat")
