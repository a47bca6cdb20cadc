"""Run a chat: select and place the model, stream responses, and handle the interactive loop and slash commands."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from exo_cli.api import (
    PRODUCT,
    AnswerFormat,
    AnswerWriter,
    BadDataError,
    ExoError,
    Host,
    InfeasibleError,
    NotFoundError,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Message, ResponseStream
from exo_cli.engine.client.placement import call_place
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.system.files import open_atomic
from exo_cli.engine.system.paths import ensure_dir
from exo_cli.input_files import load_json
from exo_cli.ui import views
from exo_cli.ui.console import CANCELED_LINE


@dataclass(slots=True)
class Conversation:
    """The message history and request settings of a chat.

    `requested_model` is the name the user gave, which can be used to place the model again. `request_options` holds the
    other request parameters, such as tools, reasoning and the JSON schema. `unanswered_prompt` is the last prompt if
    its response failed or was canceled; it stays out of the history unless retried with /again.
    """

    model: str | None
    sampling: Message
    stop: list[str]
    timeout_seconds: float | None
    format: AnswerFormat
    stats: bool
    auto_place: bool
    messages: list[Message] = field(default_factory=list[Message])
    unanswered_prompt: Message | None = None
    requested_model: str | None = None
    request_options: Message = field(default_factory=dict[str, object])
    _deadline: float | None = None

    def start_turn(self) -> None:
        """Start the timeout for one turn, which includes placing the model."""
        self._deadline = None if self.timeout_seconds is None else time.monotonic() + self.timeout_seconds

    @property
    def remaining_seconds(self) -> float | None:
        """Time until the turn's deadline, rounded to 0.1 s, or None if there is no timeout."""
        return None if self._deadline is None else max(0.0, round(self._deadline - time.monotonic(), 1))


DEFAULT_MODEL = "smollm2"
"""A small model that is downloaded on first use."""
PLACEMENT_RETRY_SECONDS = 1.0
_MAX_MODEL_NAME_BYTES = 4096


def preload_model(host: Host, client: Client, conversation: Conversation) -> None:
    """On a temporary (solo) node, place the model and wait for it before the first request."""
    if not client.hello.get("solo") or not conversation.auto_place:
        return
    instances: list[Message] = client.call("instances").get("items") or []
    if conversation.model is None and instances:
        _wait_ready(host, client, conversation, instances[0])
    else:
        _place_and_wait(host, client, conversation, conversation.model or load_last_model(host) or DEFAULT_MODEL)


def recover_from_rejection(host: Host, client: Client, conversation: Conversation, rejection: ExoError) -> None:
    """Prepare a rejected request for retry by selecting the last used model or placing the missing one.

    Place `DEFAULT_MODEL` if no model was ever named. Raise if the rejection has another cause or placement is disabled.
    """
    model = conversation.model or load_last_model(host) or (DEFAULT_MODEL if rejection.code == "no_instance" else None)
    if rejection.code not in {"no_instance", "several_models"} or model is None:
        raise rejection
    conversation.requested_model = model
    if rejection.code == "several_models":
        conversation.model = model
    elif conversation.auto_place:
        _place_and_wait(host, client, conversation, model)
    else:
        raise NotFoundError(f"{model} is not placed", f"exo place {model}", code=rejection.code)


def _place_and_wait(host: Host, client: Client, conversation: Conversation, model: str) -> None:
    instance = _request_placement(host, client, conversation, model)
    conversation.requested_model, conversation.model = model, str(instance.get("preset") or instance["model"])
    for instance_id in instance.get("evicted") or ():
        host.console.info(f"evicting idle instance {instance_id}")
    if instance.get("context_tokens"):
        host.console.info(views.format_placement(instance))
    _wait_ready(host, client, conversation, instance)


def _request_placement(host: Host, client: Client, conversation: Conversation, model: str) -> Message:
    """Place the model and return its instance, retrying while busy models hold the memory it needs."""
    while True:
        try:
            params = {"model": model, "evict": True, "again": True, **host.command_metadata()}
            item: Message = call_place(client, host.console.info, **params)["item"]
        except InfeasibleError as rejection:
            in_use = rejection.details.get("in_use")
            if not isinstance(in_use, list):
                raise
            names = ", ".join(map(str, cast("list[object]", in_use)))
            if conversation.remaining_seconds == 0:
                message = (
                    f"could not place {model} within {conversation.timeout_seconds:g} s: memory is in use by {names}"
                )
                raise WaitTimeoutError(message, "exo runners", *rejection.hints) from None
            host.console.progress(f"waiting to place {model}: memory is in use by {names}")
            time.sleep(
                PLACEMENT_RETRY_SECONDS
                if conversation.remaining_seconds is None
                else min(PLACEMENT_RETRY_SECONDS, conversation.remaining_seconds)
            )
        else:
            host.console.end_progress()
            return item


def _wait_ready(host: Host, client: Client, conversation: Conversation, item: Message) -> None:
    if item.get("status") != "ready":
        host.wait_until_ready(client, item, conversation.remaining_seconds)


def _last_model_path(host: Host) -> Path:
    return host.config.state / "last-model"


def load_last_model(host: Host) -> str | None:
    """Read the last used model from the state directory, or return None if it is missing or unreadable."""
    with suppress(OSError, UnicodeDecodeError), _last_model_path(host).open("rb") as file:
        return file.read(_MAX_MODEL_NAME_BYTES).decode().strip() or None
    return None


def save_last_model(host: Host, model: str) -> None:
    """Save the model as the default for the next chat, ignoring write errors."""
    if load_last_model(host) != model:
        with suppress(OSError, ExoError):
            ensure_dir(host.config.state)
            _last_model_path(host).write_text(f"{model}\n")


_MAX_ATTEMPTS = 4
"""Under contention, a newly placed model can be evicted before the request starts."""


def stream_response(host: Host, client: Client, conversation: Conversation) -> str:
    """Stream one response to the console and return its text, placing the model first if needed.

    If the response fails, its partial output remains and ends with a newline.
    """
    for _ in range(_MAX_ATTEMPTS - 1):
        try:
            return _stream_response_once(host, client, conversation)
        except ExoError as error:
            if error.details.get("begun"):
                raise
            recover_from_rejection(host, client, conversation, error)
    return _stream_response_once(host, client, conversation)


def _stream_response_once(host: Host, client: Client, conversation: Conversation) -> str:
    remaining_seconds = conversation.remaining_seconds
    stream = client.stream(
        "chat",
        model=conversation.model,
        messages=conversation.messages,
        sampling=conversation.sampling,
        stop=conversation.stop,
        deadline_seconds=remaining_seconds,
        timeout_seconds=remaining_seconds,
        client=PRODUCT,
        **conversation.request_options,
    )
    writer = AnswerWriter(host.console, conversation.format)
    try:
        result = _consume_stream(host, stream, writer, conversation)
    except ExoError as error:
        error = _to_option_error(error, conversation)
        if isinstance(error, WaitTimeoutError) and conversation.timeout_seconds is not None:
            error = WaitTimeoutError(
                f"response timed out after {conversation.timeout_seconds:g} s (including model loading)",
                f"exo chat --timeout {2 * conversation.timeout_seconds or 60:g}",
            )
        error.details["begun"] = writer.has_output
        raise error from None
    finally:
        stream.close()
        host.console.end_progress()
        writer.end()
    item: Message = result.get("item") or {}
    writer.finish(item)
    if item.get("finish_reason") == "length":
        host.console.info(_format_length_notice(item, conversation))
    if conversation.stats:
        host.console.info(views.format_chat_stats(item))
    return writer.text


def _to_option_error(error: ExoError, conversation: Conversation) -> ExoError:
    """Rewrite a node's "FIELD: problem" validation error to name the command-line option."""
    field, _, reason = error.message.partition(": ")
    name = field.partition(".")[0]
    if not isinstance(error, UsageError) or error.hints or name not in {"stop", *conversation.request_options}:
        return error
    return UsageError(f"--{name.replace('_', '-')}: {reason}", "exo chat --help", code=error.code)


def _format_length_notice(item: Message, conversation: Conversation) -> str:
    """Explain whether `--max-tokens` or the context length truncated the response."""
    tokens = (item.get("usage") or {}).get("tokens")
    reason = "--max-tokens" if tokens == conversation.sampling["max_tokens"] else "the context is full"
    return f"stopped at {tokens} tokens ({reason})"


def _consume_stream(host: Host, stream: ResponseStream, writer: AnswerWriter, conversation: Conversation) -> Message:
    while True:
        try:
            event = next(stream)
        except StopIteration as end:
            result: Message = end.value
            return result
        match event.get("type"):
            case "waiting":
                writer.pause()
                host.console.progress(str(event.get("text", "")))
            case "started" if writer.has_output:  # The request migrated. Its chunks keep their ID.
                host.console.end_progress()
            case "started":
                host.console.end_progress()
                if event.get("warning"):
                    host.console.info(views.format_model_warning(event))
                writer.about = event
                save_last_model(host, conversation.requested_model or str(event.get("model")))
            case "chunk":
                writer.write_text(str(event.get("text", "")), event.get("logprobs"))
            case "reasoning":
                writer.write_reasoning(str(event.get("text", "")), event.get("logprobs"))
            case "call":
                writer.write_tool_call(event)
            case _:
                pass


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
