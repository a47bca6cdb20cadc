"""Markers that carry images through conversation rewrites and the chat template as text.

They contain a random value, so that no message can be mistaken for one.
"""

import re
import secrets
from typing import Any

_PREFIX = f"exoimage{secrets.token_hex(8)}"
IMAGE_MARKER = re.compile(rf"{_PREFIX}(?P<index>\d+)(?P<kind>text|part)")
KIND_AFTER_PLACEHOLDER = "part"
"""The kind of a marker that follows an image part, for which the chat template writes its own placeholder token."""
_PRINTED_PART = re.compile(rf"""text["']: ?["']{_PREFIX}\d+{KIND_AFTER_PLACEHOLDER}""")


def format_marker(index: int) -> str:
    """Return the marker for an image of a request."""
    return f"{_PREFIX}{index}text"


def with_image_parts(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Convert the markers of user messages to image parts. Many templates drop such parts for other roles."""
    return [turn | {"content": _to_parts(turn["content"])} if turn["role"] == "user" else turn for turn in messages]


def renders_parts(prompt: str, messages: list[dict[str, Any]]) -> bool:
    """Whether a prompt has the images of the messages. A template for strings drops parts, or prints their list."""
    user_texts = (turn["content"] for turn in messages if turn["role"] == "user")
    indexes = {marker["index"] for text in user_texts for marker in IMAGE_MARKER.finditer(text)}
    rendered_indexes = {marker["index"] for marker in IMAGE_MARKER.finditer(prompt)}
    return indexes <= rendered_indexes and not _PRINTED_PART.search(prompt)


def _to_parts(content: str) -> str | list[dict[str, str]]:
    """Split content at its image markers into text and image parts. Content without markers stays a string.

    The chat template will render an image part as a placeholder token, which does not say which image is meant. Each
    image part is therefore followed by a new marker with the image's index.
    """
    parts = list[dict[str, str]]()
    start = 0
    for marker in IMAGE_MARKER.finditer(content):
        parts += _text_part(content[start : marker.start()])
        parts.append({"type": "image"})
        parts += _text_part(f"{_PREFIX}{marker['index']}{KIND_AFTER_PLACEHOLDER}")
        start = marker.end()
    if not parts:
        return content
    return parts + _text_part(content[start:])


def _text_part(text: str) -> list[dict[str, str]]:
    return [{"type": "text", "text": text}] if text else []
