"""Convert the content parts of a message, in any API, to the text and images that the model sees."""

import base64
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import JsonValue

from exo_cli.api import BadDataError, UsageError, decode_text_file
from exo_serve.validation import ByType, OpaqueItem, RequestModel, warn_ignored

Fallback = Literal["reject", "placeholder", "skip"]
"""How to handle a part that the model cannot read: fail the request, insert a note in its place, or drop it."""


class TextPart(RequestModel):
    """A text part of a message."""

    type: Literal["text", "input_text", "output_text"]
    text: str = ""
    # Accepted but ignored.
    annotations: list[Any] | None = None
    cache_control: dict[str, JsonValue] | None = None
    citations: Any = None
    logprobs: list[Any] | None = None


Content = str | list[Annotated[TextPart | OpaqueItem, ByType()]]


@dataclass(frozen=True, slots=True)
class InlineImage:
    """A base64 image. The node replaces an `optional` one with a note if the model cannot read it."""

    data: str
    optional: bool


Parts = list[str | InlineImage]
_INLINE_IMAGE = re.compile(r"(?:data:[^,]{0,256};base64,)?([A-Za-z0-9+/=\s]++)")
_placeholders = ContextVar[list[str] | None]("placeholders", default=None)


@contextmanager
def accept_any_content() -> Iterator[list[str]]:
    """Reject no part while converting a request in this block. Yield the list that receives the placeholders.

    An agent keeps a refused message and adds its next prompts to it, so one rejection would end the session.
    """
    placeholders = list[str]()
    with _placeholders.set(placeholders):
        yield placeholders


def choose_fallbacks(roles: Sequence[str]) -> list[Fallback]:
    """Choose how each message's unsupported parts are handled, given the roles of a conversation.

    The instructions and the current turn can fail the request. That turn starts after the last reply that precedes the
    latest user message. Clients resend the history, so rejecting an earlier turn would block every later one. Its
    messages get a placeholder, and the assistant's messages drop the part. A tool result always gets a placeholder,
    because the model asked for it and no user can take it back.
    """
    latest_user_index = max((index for index, role in enumerate(roles) if role == "user"), default=0)
    turn_start = max((index + 1 for index in range(latest_user_index) if roles[index] == "assistant"), default=0)
    may_reject = _placeholders.get() is None
    fallbacks = list[Fallback]()
    for index, role in enumerate(roles):
        if role == "assistant":
            fallbacks.append("skip")
        elif role in {"tool", "function"}:
            fallbacks.append("placeholder")
        elif may_reject and (index >= turn_start or role in {"system", "developer"}):
            fallbacks.append("reject")
        else:
            fallbacks.append("placeholder")
    return fallbacks


def flatten_system_prompt(content: Content) -> str:
    """Return the text of a system prompt that cannot have images. Raises UsageError for a rejected part."""
    [fallback] = choose_fallbacks(["system"])
    parts = convert_content(content, fallback)
    return "\n".join(
        part if isinstance(part, str) else _replace_unsupported("system image", fallback) for part in parts
    )


def convert_content(content: str | Sequence[TextPart | OpaqueItem], fallback: Fallback) -> Parts:
    """Return the non-empty texts and the images, in order. Raises UsageError for a rejected part."""
    if isinstance(content, str):
        return _non_empty_texts(content)
    raw_parts = [part.text if isinstance(part, TextPart) else part.model_dump() for part in content]
    return _convert_json_part(raw_parts, fallback)


def convert_image(source: object, fallback: Fallback) -> Parts:
    """Convert an image given as base64 or a data URL. Links and paths are never fetched or opened.

    With `fallback` "skip", any image is dropped. Otherwise a source that is not inline raises UsageError ("reject") or
    becomes a note ("placeholder").
    """
    if fallback == "skip":
        warn_ignored("content of type", "image")
        return []
    if isinstance(source, str) and (match := _INLINE_IMAGE.fullmatch(source)):
        return [InlineImage(match[1], optional=fallback != "reject")]
    if fallback == "reject":
        raise UsageError(
            "an image must be base64 or a base64 data: URL, not a link, path or file ID", code="unsupported"
        )
    return [_create_placeholder("image", "it was not sent inline")]


def build_content_fields(content: str | Parts) -> dict[str, Any]:
    """Build the `content` and `images` of a node message.

    Consecutive texts are joined with newlines. Each image records its character `offset` in the joined text.
    """
    texts = list[str]()
    images = list[dict[str, Any]]()
    text_length = 0
    separator = ""
    parts = [content] if isinstance(content, str) else content
    for part in parts:
        if isinstance(part, str):
            texts.append(separator + part)
            text_length += len(separator) + len(part)
            separator = "\n"
        else:
            images.append({"data": part.data, "offset": text_length, "optional": part.optional})
            separator = ""
    fields: dict[str, Any] = {"content": "".join(texts)}
    if images:
        fields["images"] = images
    return fields


def _convert_json_part(part: Any, fallback: Fallback) -> Parts:
    """Convert the JSON of a content part in any API, or a list of parts, to texts and images."""
    match part:
        case {"type": "image_url" | "input_image" | "image"}:
            # OpenAI's APIs put the image under `image_url`, and Anthropic's under `source`.
            source = part.get("image_url") or part.get("source") or part
            if isinstance(source, dict):
                source = source.get("url") or source.get("data")
            return convert_image(source, fallback)
        case {"type": "document", "source": {"type": "text", "data": body} | {"type": "content", "content": body}}:
            return _non_empty_texts(part.get("title"), part.get("context")) + _convert_json_part(body, fallback)
        case {"type": "compaction", "content": str(summary)}:
            return _non_empty_texts(summary)
        case {"type": "search_result", "content": body}:
            return _non_empty_texts(part.get("title"), part.get("source")) + _convert_json_part(body, fallback)
        case {"file": {"file_data": str(url)}} | {"file_data": str(url)} if decoded := _decode_text_file(url):
            return [decoded]  # A file that is not text falls through, to be treated as unsupported.
        case str(text) | {"text": str(text)} | {"refusal": str(text)} | {"tool_name": str(text)}:
            return _non_empty_texts(text)
        case list():
            return [rendered for child in part for rendered in _convert_json_part(child, fallback)]
        case {"type": str(part_type)}:
            return _non_empty_texts(_replace_unsupported(part_type, fallback))
        case _:
            return _non_empty_texts(_replace_unsupported("unknown", fallback))


def _non_empty_texts(*texts: object) -> Parts:
    return [str(text) for text in texts if text]


def _decode_text_file(url: str) -> str | None:
    """Return the content of a base64 data URL that holds text or JSON, or None for any other URL."""
    header, base64_marker, data = url.partition(";base64,")
    if not base64_marker or not header.startswith(("data:text/", "data:application/json")):
        return None
    try:
        return decode_text_file(base64.b64decode(data), Path("file_data"), max_bytes=len(data))
    except ValueError, BadDataError:
        return None


def _replace_unsupported(part_type: str, fallback: Fallback) -> str:
    """Return a note about an unsupported part ("placeholder") or "" ("skip"), or raise UsageError ("reject")."""
    label = part_type.removeprefix("input_").removesuffix("_url")[:64]
    if label in {"document", "file"}:
        label = f"non-text {label}"
    if fallback == "reject":
        raise UsageError(f"{label} input is not supported: send text or images", code="unsupported")
    warn_ignored("content of type", part_type)
    return _create_placeholder(label, "not supported") if fallback == "placeholder" else ""


def _create_placeholder(label: str, reason: str) -> str:
    text = f"[{label} omitted: {reason}]"
    if (placeholders := _placeholders.get()) is not None:
        placeholders.append(text)
    return text
