"""Convert the content parts of a message, in any API, to the text that the model sees."""

import base64
from collections.abc import Sequence
from typing import Annotated, Any, Literal

from pydantic import JsonValue

from exo_cli.api import UsageError
from exo_serve.validation import ByType, OpaqueItem, RequestModel, warn_ignored

Fallback = Literal["reject", "placeholder", "skip"]
"""What to do with a part that has no text form."""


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


def choose_fallbacks(roles: Sequence[str]) -> list[Fallback]:
    """Return the fallback for each message of a conversation.

    Only the latest user message is rejected. Clients resend history, so rejecting that would block every later turn.
    """
    latest = max((index for index, role in enumerate(roles) if role == "user"), default=None)
    return [
        "reject" if index == latest else "placeholder" if role in {"user", "tool", "function"} else "skip"
        for index, role in enumerate(roles)
    ]


def flatten_content(content: str | Sequence[TextPart | OpaqueItem], fallback: Fallback = "placeholder") -> str:
    """Join content parts with newlines. Raises UsageError for a rejected part."""
    if isinstance(content, str):
        return content
    return _join(
        *(part.text if isinstance(part, TextPart) else _render(part.model_dump(), fallback) for part in content)
    )


def _render(part: Any, fallback: Fallback) -> str:
    match part:
        case {"type": "document", "source": {"type": "text", "data": body} | {"type": "content", "content": body}}:
            return _join(part.get("title"), part.get("context"), _render(body, fallback))
        case {"type": "search_result", "content": body}:
            return _join(part.get("title"), part.get("source"), _render(body, fallback))
        case {"file": {"file_data": str(url)}} | {"file_data": str(url)} if decoded := _decode_text_file(url):
            return decoded
        case str(text) | {"text": str(text)} | {"refusal": str(text)} | {"tool_name": str(text)}:
            return text
        case list():
            return _join(*(_render(child, fallback) for child in part))
        case {"type": str(part_type)}:
            return replace_unsupported(part_type, fallback)
        case _:
            return replace_unsupported("unknown", fallback)


def _join(*texts: object) -> str:
    return "\n".join(str(text) for text in texts if text)


def _decode_text_file(url: str) -> str | None:
    header, _, data = url.partition(";base64,")
    if not header.startswith(("data:text/", "data:application/json")):
        return None
    try:
        return base64.b64decode(data).decode()
    except ValueError:
        return None


def replace_unsupported(part_type: str, fallback: Fallback) -> str:
    """Return the text that stands in for an image or other non-text part. Raises UsageError if it is rejected."""
    kind = part_type.removeprefix("input_").removesuffix("_url")[:64]
    kind = f"non-text {kind}" if kind in {"document", "file"} else kind
    if fallback == "reject":
        raise UsageError(f"{kind} input is not supported: send text only", code="unsupported")
    warn_ignored("content of type", part_type)
    return f"[{kind} omitted: this model reads only text]" if fallback == "placeholder" else ""
