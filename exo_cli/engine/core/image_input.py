"""Replace the images of a chat request with text."""

from collections.abc import Callable

from exo_cli.engine.core.images import InputImage
from exo_cli.engine.core.tasks import ChatMessage, ChatParams


def replace_images(params: ChatParams, to_text: Callable[[InputImage], str]) -> ChatParams:
    """Return the request with `to_text(image)` in place of each image."""

    def convert(message: ChatMessage) -> ChatMessage:
        parts = list[str]()
        start = 0
        for image in sorted(message.images, key=lambda image: image.offset):
            parts.append(message.content[start : image.offset])
            parts.append(to_text(image))
            start = image.offset
        parts.append(message.content[start:])
        return message.model_copy(update={"content": "".join(parts), "images": ()})

    return params.model_copy(update={"messages": tuple(map(convert, params.messages))})


def describe_omission(reason: str = "this model reads only text") -> str:
    """Return what the model reads instead of an optional image."""
    return f"[image omitted: {reason}]"
