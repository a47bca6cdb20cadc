"""Save a conversation as JSON or Markdown, and load one that exo or an OpenAI-style client saved."""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from exo_cli.api import BadDataError
from exo_cli.config.input_files import format_unknown_keys, parse_json, read_text
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.limits import MAX_REQUEST_BYTES
from exo_cli.engine.system.filesystem.files import open_atomic, quote_path

_ROLES = {"system": "system", "developer": "system", "user": "user", "assistant": "assistant"}
_MESSAGE_KEYS = ("role", "content", "images")


def encode_transcript(messages: Sequence[JsonObject]) -> bytes:
    """Return the content of a saved conversation."""
    return f"{json.dumps(messages, ensure_ascii=False, indent=1)}\n".encode()


def format_markdown(messages: Sequence[JsonObject]) -> str:
    """Return a conversation for people to read. Images are only counted."""
    sections = []
    for message in messages:
        attachments = f" ({format_count(len(message['images']), 'image')})" if message.get("images") else ""
        sections.append(f"## {message['role']}{attachments}\n\n{message['content']}\n\n")
    return "".join(sections)


def is_markdown(path: Path) -> bool:
    """Return whether `save_transcript` writes Markdown to a path."""
    return path.suffix.lower() in (".md", ".markdown")


def save_transcript(path: Path, messages: Sequence[JsonObject]) -> None:
    """Atomically write an owner-only file, in Markdown if its name says so. Raises ExoError."""
    with open_atomic(path, replace=True) as file:
        file.write(format_markdown(messages).encode() if is_markdown(path) else encode_transcript(messages))


def load_transcript(
    path: Path, warn: Callable[[str], None], option: str = "/load", known_fields: Sequence[str] = ()
) -> JsonObject:
    """Load a JSON list of messages, an object with `messages`, or the JSON of `exo history show`.

    Return the `messages`, with an object's `known_fields` or an export's `model` and `settings`. Warn about the keys
    that are ignored. `option` names the flag or slash command in errors. Raises NotFoundError or BadDataError.
    """
    file = str(path.absolute())
    hint = f"head -c 500 {quote_path(path)}"
    match parse_json(read_text(file, option, MAX_REQUEST_BYTES), file, hint, option=option):
        case list(entries):
            fields = JsonObject()
        case {"messages": list(entries), **other_fields}:
            fields = {str(key): value for key, value in other_fields.items()}
        case {"item": {"messages": list(entries), **other_fields}}:
            known_fields = ("model", "settings")
            fields = {key: other_fields.get(key) for key in known_fields}
        case _:
            raise BadDataError(f"{path} is not a saved conversation: expected a list of messages", hint)
    messages = []
    message_keys = list[str]()
    for number, entry in enumerate(entries, 1):
        try:
            messages.append(_parse_message(entry))
        except ValueError as error:
            raise BadDataError(f"{path} is not a saved conversation: message {number}: {error}", hint) from None
        # A key with an empty value gets no warning, because ignoring it loses nothing.
        message_keys += [str(key) for key, value in entry.items() if value]
    for warning in format_unknown_keys(str(path), fields, known=known_fields):
        warn(warning)
    for warning in format_unknown_keys(str(path), message_keys, known=_MESSAGE_KEYS):
        warn(warning)
    return {key: fields[key] for key in known_fields if key in fields} | {"messages": messages}


def is_transcript(file: str) -> bool:
    """Return whether a file starts like one that `save_transcript` wrote."""
    with suppress(OSError, ValueError):
        if Path(file).is_file():
            with Path(file).open("rb") as stream:
                beginning = b"".join(stream.read(32).split())  # without whitespace
                return beginning.startswith((b'[{"role"', b"[]"))
    return False


def _parse_message(entry: object) -> JsonObject:
    """Convert a saved entry to a message with a role, text and any images. Raises ValueError if it is invalid.

    An invalid message in the history would make the node reject every later request.
    """
    match entry:
        case {"role": "tool"} | {"tool_calls": [_, *_]}:
            raise ValueError("interactive sessions do not support tool calls")
        case {"role": str(role), "content": content, **other_fields} if role in _ROLES:
            # JSON allows lone surrogates, which UTF-8 cannot encode.
            message: JsonObject = {
                "role": _ROLES[role],
                "content": _extract_text(content).encode(errors="replace").decode(),
            }
            if images := other_fields.get("images"):
                message["images"] = _check_images(images)
            return message
        case {"role": _, "content": _}:
            raise ValueError(f"role must be one of {', '.join(_ROLES)}")
        case _:
            raise ValueError("expected an object with role and content")


def _extract_text(content: object) -> str:
    """Return the text of OpenAI-style content: null, a string, or a list of text parts. Raises ValueError."""
    match content:
        case None:
            return ""
        case str(text) | {"text": str(text)}:
            return text
        case list(parts):
            return "\n".join(map(_extract_text, parts))
        case {"type": str(kind)}:
            raise ValueError(f"unsupported content of type {kind[:40]!a}")
        case _:
            raise ValueError("content must be a string or a list of text parts")


def _check_images(images: object) -> object:
    if isinstance(images, list) and all(
        isinstance(image, dict) and isinstance(image.get("data"), str) for image in images
    ):
        return images
    raise ValueError("images must be a list of objects with base64 data")
