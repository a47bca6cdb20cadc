"""The interactive chat loop and its slash commands."""

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from exo_cli.api import (
    BadDataError,
    ExoError,
    Host,
)
from exo_cli.commands.chat.session import Conversation, stream_response
from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.system.files import open_atomic
from exo_cli.input_files import load_json
from exo_cli.ui.console import CANCELED_LINE

_MULTILINE_DELIMITER = '"""'
_ROLES = {role: role for role in ("system", "user", "assistant")}
"""Roles accepted by /load. Any other role would make the node reject every later request."""


def run_session(host: Host, client: Client, conversation: Conversation, lines: Iterator[str]) -> None:
    """Handle prompts and slash commands until /exit or Ctrl-D. An error ends only the current turn."""
    host.console.info("Ctrl-C cancels a response and discards its prompt, Ctrl-D exits, /help lists commands")
    for line in lines:
        text = "" if line == CANCELED_LINE else _read_message(line, lines)
        if line.lstrip().startswith("/"):  # triple-quoted text is always a prompt
            name, _, argument = text.partition(" ")
            if name == "/exit":
                return
            _run_slash_command(host, client, conversation, name, argument.strip())
        elif text:
            conversation.messages.append({"role": "user", "content": text})
            _run_turn(host, client, conversation)


def _read_message(line: str, lines: Iterator[str]) -> str:
    """Return `line`, or read the whole multiline message if it starts with triple quotes."""
    text = line.strip()
    if not text.startswith(_MULTILINE_DELIMITER):
        return text
    parts = [text.removeprefix(_MULTILINE_DELIMITER)]
    while not parts[-1].rstrip().endswith(_MULTILINE_DELIMITER) and (next_line := next(lines, None)) is not None:
        if next_line == CANCELED_LINE:
            return ""
        parts.append(next_line)
    return "\n".join(parts).rstrip().removesuffix(_MULTILINE_DELIMITER).strip()


def _run_turn(host: Host, client: Client, conversation: Conversation) -> bool:
    """Generate a response to the last message and return whether it succeeded.

    On failure, move that message from the history to `unanswered_prompt`.
    """
    conversation.start_turn()
    interrupted = host.interrupted
    try:
        text = _stream_with_reconnect(host, client, conversation)
    except KeyboardInterrupt:
        conversation.unanswered_prompt = conversation.messages.pop()
        if host.interrupted != interrupted:  # report work that continues in the background
            host.console.info(host.interrupted)
            host.interrupted = interrupted
        # The stream may have stopped mid-frame. Reconnecting cancels the request and resets the framing.
        with suppress(ExoError):  # the next request reports the error
            client.reconnect()
    except ExoError as error:
        conversation.unanswered_prompt = conversation.messages.pop()
        host.console.error(error, machine=host.machine)
    else:
        conversation.messages.append({"role": "assistant", "content": text})
        conversation.unanswered_prompt = None
        return True
    return False


def _stream_with_reconnect(host: Host, client: Client, conversation: Conversation) -> str:
    """Stream a response, reconnecting once if the connection was lost before any output (e.g. a node restart)."""
    try:
        return stream_response(host, client, conversation)
    except ExoError as error:
        if error.details.get("reason") != "lost" or error.details.get("begun"):
            raise
    client.reconnect()
    return stream_response(host, client, conversation)


def _run_slash_command(host: Host, client: Client, conversation: Conversation, name: str, argument: str) -> None:
    if name == "/again":
        _regenerate(host, client, conversation)
    elif (command := SLASH_COMMANDS.get(name)) and command[1]:
        try:
            host.console.info(command[1](conversation, argument))
        except ExoError as error:
            host.console.error(error, machine=host.machine)
        except KeyboardInterrupt:
            host.console.info("")
    else:
        if name != "/help":
            host.console.info(f"unknown command {name}; available commands:")
        for command_name, (description, _) in SLASH_COMMANDS.items():
            host.console.info(f"{command_name:16} {description}")


def _regenerate(host: Host, client: Client, conversation: Conversation) -> None:
    if conversation.unanswered_prompt is not None:
        conversation.messages.append(conversation.unanswered_prompt)
        _run_turn(host, client, conversation)
        return
    user_indices = [index for index, message in enumerate(conversation.messages) if message["role"] == "user"]
    if not user_indices:
        host.console.info("no prompt to retry")
        return
    saved_messages = list(conversation.messages)
    del conversation.messages[user_indices[-1] + 1 :]
    if not _run_turn(host, client, conversation):
        conversation.messages, conversation.unanswered_prompt = saved_messages, None


def _system_messages(conversation: Conversation) -> list[Message]:
    return [message for message in conversation.messages if message["role"] == "system"]


def _clear_history(conversation: Conversation, _argument: str) -> str:
    conversation.messages, conversation.unanswered_prompt = _system_messages(conversation), None
    return "history cleared"


def _show_or_set_system_prompt(conversation: Conversation, argument: str) -> str:
    if not argument:
        return "".join(str(message["content"]) for message in _system_messages(conversation)) or "no system prompt set"
    rest = [message for message in conversation.messages if message["role"] != "system"]
    conversation.messages = [{"role": "system", "content": argument}, *rest]
    return "system prompt updated"


def _save_conversation(conversation: Conversation, argument: str) -> str:
    path = _parse_path_argument(argument, "/save chat.json")
    with open_atomic(path, replace=True) as file:
        file.write(f"{json.dumps(conversation.messages, ensure_ascii=False, indent=1)}\n".encode())
    return f"saved {format_count(len(conversation.messages), 'message')} to {path}"


def _load_conversation(conversation: Conversation, argument: str) -> str:
    path = _parse_path_argument(argument, "/load chat.json")
    document = load_json(str(path.absolute()), "/load", "/save chat.json")
    if (messages := _parse_messages(document)) is None:
        raise BadDataError(f"{path} is not a saved conversation", "/save chat.json")
    conversation.messages, conversation.unanswered_prompt = messages, None
    return f"loaded {format_count(len(messages), 'message')}"


def _parse_messages(document: Any) -> list[Message] | None:
    """Return the messages of a saved conversation, or None if the document is malformed."""
    try:
        messages = [
            {"role": _ROLES[entry["role"]], "content": _replace_lone_surrogates(str(entry["content"]))}
            for entry in document
        ]
    except (TypeError, KeyError):
        return None
    return messages if isinstance(document, list) else None


def _replace_lone_surrogates(text: str) -> str:
    """Replace lone surrogates, which JSON allows but UTF-8 cannot encode."""
    return text.encode("utf-8", "replace").decode()


def _parse_path_argument(argument: str, hint: str) -> Path:
    if not argument:
        raise BadDataError("missing file name", hint)
    try:
        return Path(argument).expanduser()
    except RuntimeError:
        raise BadDataError(f"{argument}: no such user", hint) from None


SlashHandler = Callable[[Conversation, str], str]
SLASH_COMMANDS: dict[str, tuple[str, SlashHandler | None]] = {
    "/again": ("regenerate the last response", None),
    "/clear": ("clear the conversation history", _clear_history),
    "/system": ("show or set the system prompt", _show_or_set_system_prompt),
    "/save": ("save the conversation to a file", _save_conversation),
    "/load": ("load a conversation from a file", _load_conversation),
    _MULTILINE_DELIMITER: ("start or end a multiline message", None),
    "/exit": ("exit the session", None),
}
"""Help text and handler by command name. A handler takes the command's argument and returns the message to print."""
