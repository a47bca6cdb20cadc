"""The wire format of embedding vectors, and the size of an embedding task."""

import base64
import struct
from collections.abc import Iterable, Iterator

DEFAULT_EMBEDDING_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
MAX_TASK_INPUTS = 128
"""Clients split larger requests. Their parts run on all replicas, and each result fits in one frame."""
_MAX_TASK_CHARACTERS = 1 << 20


def decode_vector(data: str) -> tuple[float, ...]:
    """Decode base64 little-endian float32 values, the format of the OpenAI API."""
    raw = base64.b64decode(data)
    return struct.unpack(f"<{len(raw) // 4}f", raw)


def split_inputs(texts: Iterable[str]) -> Iterator[list[str]]:
    """Group consecutive texts into the inputs of tasks."""
    group = list[str]()
    size = 0
    for text in texts:
        if group and (len(group) == MAX_TASK_INPUTS or size + len(text) > _MAX_TASK_CHARACTERS):
            yield group
            group = []
            size = 0
        group.append(text)
        size += len(text)
    if group:
        yield group
