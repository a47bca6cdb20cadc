"""Convert the content parts of a message, in any API, to the text and images that the model sees."""

import base64
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from pydantic import JsonValue

from exo_cli.api import UsageError
from exo_serve.validation import ByType, OpaqueItem, RequestModel, warn_ignored

Fallback = Literal["reject", "placeholder", "skip"]
"""What to do with a part that the model cannot read."""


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


def choose_fallbacks(roles: Sequence[str]) -> list[Fallback]:
    """Return the fallback for each message of a conversation.

    Only the latest user message is rejected. Clients resend history, so rejecting that would block every later turn.
    """
    latest = max((index for index, role in enumerate(roles) if role == "user"), default=None)
    fallbacks = list[Fallback]()
    for index, role in enumerate(roles):
        if index == latest:
            fallbacks.append("reject")
        elif role in {"user", "tool", "function"}:
            fallbacks.append("placeholder")
        else:
            fallbacks.append("skip")
    return fallbacks


def flatten_content(content: Content) -> str:
    """Return the text of content that cannot have images, such as a system prompt."""
    parts = convert_content(content)
    return "\n".join(part if isinstance(part, str) else _replace_unsupported("image", "placeholder") for part in parts)


def convert_content(content: str | Sequence[TextPart | OpaqueItem], fallback: Fallback = "placeholder") -> Parts:
    """Return the non-empty texts and the images, in order. Raises UsageError for a rejected part."""
    if isinstance(content, str):
        return _texts(content)
    raw_parts = [part.text if isinstance(part, TextPart) else part.model_dump() for part in content]
    return _render(raw_parts, fallback)


def convert_image(source: object, fallback: Fallback) -> Parts:
    """Convert base64 or a data URL. Any other source is never fetched or opened; it is handled as `fallback` says."""
    if fallback == "skip":
        return _texts(_replace_unsupported("image", fallback))
    if isinstance(source, str) and (match := _INLINE_IMAGE.fullmatch(source)):
        return [InlineImage(match[1], optional=fallback != "reject")]
    if fallback == "reject":
        raise UsageError(
            "an image must be base64 or a base64 data: URL, not a link, path or file ID", code="unsupported"
        )
    return ["[image omitted: it was not sent inline]"]


def build_content_fields(content: str | Parts) -> dict[str, Any]:
    """Build the `content` and `images` of a node message. Consecutive texts are joined with newlines."""
    texts = list[str]()
    images = list[dict[str, Any]]()
    length = 0
    separator = ""
    parts = [content] if isinstance(content, str) else content
    for part in parts:
        if isinstance(part, str):
            texts.append(separator + part)
            length += len(separator) + len(part)
            separator = "\n"
        else:
            images.append({"data": part.data, "offset": length, "optional": part.optional})
            separator = ""
    fields: dict[str, Any] = {"content": "".join(texts)}
    if images:
        fields["images"] = images
    return fields


def _render(part: Any, fallback: Fallback) -> Parts:
    """Convert the JSON of a content part in any API, or a list of parts, to texts and images."""
    match part:
        case {"type": "image_url" | "input_image" | "image"}:
            source = part.get("image_url") or part.get("source") or part
            if isinstance(source, dict):
                source = source.get("url") or source.get("data")
            return convert_image(source, fallback)
        case {"type": "document", "source": {"type": "text", "data": body} | {"type": "content", "content": body}}:
            return _texts(part.get("title"), part.get("context")) + _render(body, fallback)
        case {"type": "compaction", "content": str(summary)}:
            return _texts(summary)
        case {"type": "search_result", "content": body}:
            return _texts(part.get("title"), part.get("source")) + _render(body, fallback)
        case {"file": {"file_data": str(url)}} | {"file_data": str(url)} if decoded := _decode_text_file(url):
            return [decoded]
        case str(text) | {"text": str(text)} | {"refusal": str(text)} | {"tool_name": str(text)}:
            return _texts(text)
        case list():
            return [rendered for child in part for rendered in _render(child, fallback)]
        case {"type": str(part_type)}:
            return _texts(_replace_unsupported(part_type, fallback))
        case _:
            return _texts(_replace_unsupported("unknown", fallback))


def _texts(*texts: object) -> Parts:
    return [str(text) for text in texts if text]


def _decode_text_file(url: str) -> str | None:
    """Return the content of a base64 data URL that holds text or JSON, or None for any other URL."""
    header, _, data = url.partition(";base64,")
    if not header.startswith(("data:text/", "data:application/json")):
        return None
    try:
        return base64.b64decode(data).decode()
    except ValueError:
        return None


def _replace_unsupported(part_type: str, fallback: Fallback) -> str:
    """Return the text that stands in for an unsupported part. Raises UsageError if it is rejected."""
    label = part_type.removeprefix("input_").removesuffix("_url")[:64]
    if label in {"document", "file"}:
        label = f"non-text {label}"
    if fallback == "reject":
        raise UsageError(f"{label} input is not supported: send text or images", code="unsupported")
    warn_ignored("content of type", part_type)
    return f"[{label} omitted: not supported]" if fallback == "placeholder" else ""
