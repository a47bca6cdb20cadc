"""Turn the node's events for one tool call into the deltas that a client appends."""

from contextlib import suppress

from pydantic_core import from_json

from exo_cli.api import rpc
from exo_serve.apis.chat_types import extract_custom_input


class StreamedCall:
    """Tracks one tool call, and how much of its arguments the client has received.

    The node sends a `call_start` event, `arguments` fragments and the complete `call`, or only the `call`. `header` is
    the first of these events. A custom tool takes free text, so its deltas are its `input` string instead of JSON.
    """

    def __init__(self, header: rpc.GenerationEvent, *, is_custom: bool = False) -> None:
        self.header = header
        self.is_custom = is_custom
        self.arguments = ""
        self._sent_characters = 0

    def is_continued_by(self, event: rpc.GenerationEvent) -> bool:
        """Whether `event` extends or completes this call."""
        if event["type"] == "arguments":
            return True
        return self.header["type"] == "call_start" and event["type"] == "call" and event["id"] == self.header["id"]

    def add_event(self, event: rpc.GenerationEvent) -> str:
        """Update the arguments from a fragment or the complete call, and return the text that is new to the client."""
        if event["type"] == "call":
            self.arguments = event["arguments"]
            text = extract_custom_input(self.arguments) if self.is_custom else self.arguments
        else:
            self.arguments += event.get("text", "")
            text = _extract_partial_input(self.arguments) if self.is_custom else self.arguments
        delta = text[self._sent_characters :]
        self._sent_characters += len(delta)
        return delta


def _extract_partial_input(arguments: str) -> str:
    """Return the `input` string, as far as it goes, from the incomplete JSON of a custom tool's arguments."""
    with suppress(ValueError):
        text = from_json(arguments, allow_partial="trailing-strings").get("input")
        if isinstance(text, str):
            return text
    return ""
