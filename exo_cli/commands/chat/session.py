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
from exo_cli.engine.client.endpoint import Answering, Message
from exo_cli.engine.system.files import whole_file
from exo_cli.engine.system.paths import made_folder
from exo_cli.input_files import document_in
from exo_cli.ui import views
from exo_cli.ui.console import CLEARED


@dataclass(slots=True)
class Talk:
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
    may_place: bool
    messages: list[Message] = field(default_factory=list[Message])
    unanswered: Message | None = None
    named: str | None = None
    wishes: Message = field(default_factory=dict[str, object])
    _ends_at: float | None = None

    def begin(self) -> None:
        """Start the timeout for one turn, which includes placing the model."""
        self._ends_at = None if self.timeout_seconds is None else time.monotonic() + self.timeout_seconds

    @property
    def left_seconds(self) -> float | None:
        """Time until the turn's deadline, rounded to 0.1 s, or None if there is no timeout."""
        return None if self._ends_at is None else max(0.0, round(self._ends_at - time.monotonic(), 1))


DEFAULT_MODEL = "smollm2"
"""A small model that is downloaded on first use."""
LOAD_SECONDS = 900.0
TURN_SECONDS = 1.0
_NAME_BYTES = 4096


def prepare(host: Host, client: Client, talk: Talk) -> None:
    """On a temporary (solo) node, place the model and wait for it before the first request."""
    if not client.hello.get("solo") or not talk.may_place:
        return
    instances: list[Message] = client.call("instances").get("items") or []
    if talk.model is None and instances:
        _wait_ready(host, client, talk, instances[0])
    else:
        _place(host, client, talk, talk.model or last_model(host) or DEFAULT_MODEL)


def mend(host: Host, client: Client, talk: Talk, refused: ExoError) -> None:
    """Prepare a rejected request for retry by selecting the last used model or placing the missing one.

    Place `DEFAULT_MODEL` if no model was ever named. Raise if the rejection has another cause or placement is disabled.
    """
    model = talk.model or last_model(host) or (DEFAULT_MODEL if refused.code == "no_instance" else None)
    if refused.code not in {"no_instance", "several_models"} or model is None:
        raise refused
    talk.named = model
    if refused.code == "several_models":
        talk.model = model
    elif talk.may_place:
        _place(host, client, talk, model)
    else:
        raise NotFoundError(f"{model} is not placed", f"exo place {model}", code=refused.code)


def _place(host: Host, client: Client, talk: Talk, model: str) -> None:
    instance = _placed(host, client, talk, model)
    talk.named, talk.model = model, str(instance.get("preset") or instance["model"])
    for instance_id in instance.get("evicted") or ():
        host.console.say(f"evicting idle instance {instance_id}")
    if instance.get("context_tokens"):
        host.console.say(views.place_line(instance))
    _wait_ready(host, client, talk, instance)


def _placed(host: Host, client: Client, talk: Talk, model: str) -> Message:
    """Place the model and return its instance, retrying while busy models hold the memory it needs."""
    while True:
        try:
            params = {"model": model, "evict": True, "again": True, **host.command()}
            item: Message = client.call("place", deadline_seconds=60, **params)["item"]
        except InfeasibleError as rejection:
            in_use = rejection.details.get("in_use")
            if not isinstance(in_use, list):
                raise
            names = ", ".join(map(str, cast("list[object]", in_use)))
            if talk.left_seconds == 0:
                message = f"could not place {model} within {talk.timeout_seconds:g} s: memory is in use by {names}"
                raise WaitTimeoutError(message, "exo runners", *rejection.hints) from None
            host.console.progress(f"waiting to place {model}: memory is in use by {names}")
            time.sleep(TURN_SECONDS if talk.left_seconds is None else min(TURN_SECONDS, talk.left_seconds))
        else:
            host.console.end_progress()
            return item


def _wait_ready(host: Host, client: Client, talk: Talk, item: Message) -> None:
    if item.get("status") != "ready":
        remaining_seconds = talk.left_seconds
        host.bring_up(client, item, LOAD_SECONDS if remaining_seconds is None else min(LOAD_SECONDS, remaining_seconds))


def _kept(host: Host) -> Path:
    return host.config.state / "last-model"


def last_model(host: Host) -> str | None:
    """Read the last used model from the state directory, or return None if it is missing or unreadable."""
    with suppress(OSError, UnicodeDecodeError), _kept(host).open("rb") as file:
        return file.read(_NAME_BYTES).decode().strip() or None
    return None


def remember(host: Host, model: str) -> None:
    """Save the model as the default for the next chat, ignoring write errors."""
    if last_model(host) != model:
        with suppress(OSError, ExoError):
            made_folder(host.config.state)
            _kept(host).write_text(f"{model}\n")


_TRIES = 4
"""Under contention, a newly placed model can be evicted before the request starts."""


def answer(host: Host, client: Client, talk: Talk) -> str:
    """Stream one response to the console and return its text, placing the model first if needed.

    If the response fails, its partial output remains and ends with a newline.
    """
    for _ in range(_TRIES - 1):
        try:
            return _answer(host, client, talk)
        except ExoError as error:
            if error.details.get("begun"):
                raise
            mend(host, client, talk, error)
    return _answer(host, client, talk)


def _answer(host: Host, client: Client, talk: Talk) -> str:
    remaining_seconds = talk.left_seconds
    stream = client.stream(
        "chat",
        model=talk.model,
        messages=talk.messages,
        sampling=talk.sampling,
        stop=talk.stop,
        deadline_seconds=remaining_seconds,
        timeout_seconds=remaining_seconds,
        client=PRODUCT,
        **talk.wishes,
    )
    writer = AnswerWriter(host.console, talk.format)
    try:
        result = _pump(host, stream, writer, talk)
    except ExoError as error:
        error = _of_option(error, talk)
        if isinstance(error, WaitTimeoutError) and talk.timeout_seconds is not None:
            error = WaitTimeoutError(
                f"response timed out after {talk.timeout_seconds:g} s (including model loading)",
                f"exo chat --timeout {2 * talk.timeout_seconds or 60:g}",
            )
        error.details["begun"] = writer.has_begun
        raise error from None
    finally:
        stream.close()
        host.console.end_progress()
        writer.end()
    item: Message = result.get("item") or {}
    writer.finish(item)
    if item.get("finish_reason") == "length":
        host.console.say(_cut_off(item, talk))
    if talk.stats:
        host.console.say(views.chat_figures(item))
    return writer.text


def _of_option(error: ExoError, talk: Talk) -> ExoError:
    """Rewrite a node's "FIELD: problem" validation error to name the command-line option."""
    field, _, reason = error.message.partition(": ")
    name = field.partition(".")[0]
    if not isinstance(error, UsageError) or error.hints or name not in {"stop", *talk.wishes}:
        return error
    return UsageError(f"--{name.replace('_', '-')}: {reason}", "exo chat --help", code=error.code)


def _cut_off(item: Message, talk: Talk) -> str:
    """Explain whether `--max-tokens` or the context length truncated the response."""
    tokens = (item.get("usage") or {}).get("tokens")
    reason = "--max-tokens" if tokens == talk.sampling["max_tokens"] else "the context is full"
    return f"stopped at {tokens} tokens ({reason})"


def _pump(host: Host, asking: Answering, writer: AnswerWriter, talk: Talk) -> Message:
    while True:
        try:
            event = next(asking)
        except StopIteration as end:
            result: Message = end.value
            return result
        match event.get("type"):
            case "waiting":
                host.console.progress(str(event.get("text", "")))
            case "started":
                host.console.end_progress()
                writer.about = event
                remember(host, talk.named or str(event.get("model")))
            case "chunk":
                writer.chunk(str(event.get("text", "")), event.get("logprobs"))
            case "reasoning":
                writer.think(str(event.get("text", "")), event.get("logprobs"))
            case "call":
                writer.call(event)
            case _:
                pass


_LONG = '"""'
_ROLES = {role: role for role in ("system", "user", "assistant")}
"""Roles accepted by /load. Any other role would make the node reject every later request."""


def converse(host: Host, client: Client, talk: Talk, lines: Iterator[str]) -> None:
    """Handle prompts and slash commands until /exit or Ctrl-D. An error ends only the current turn."""
    host.console.say("Ctrl-C cancels a response and discards its prompt, Ctrl-D exits, /help lists commands")
    for line in lines:
        text = "" if line == CLEARED else _whole(line, lines)
        if line.lstrip().startswith("/"):  # triple-quoted text is always a prompt
            name, _, argument = text.partition(" ")
            if name == "/exit":
                return
            _obey(host, client, talk, name, argument.strip())
        elif text:
            talk.messages.append({"role": "user", "content": text})
            _turn(host, client, talk)


def _whole(line: str, more: Iterator[str]) -> str:
    """Return `line`, or read the whole multiline message if it starts with triple quotes."""
    text = line.strip()
    if not text.startswith(_LONG):
        return text
    parts = [text.removeprefix(_LONG)]
    while not parts[-1].rstrip().endswith(_LONG) and (next_line := next(more, None)) is not None:
        if next_line == CLEARED:
            return ""
        parts.append(next_line)
    return "\n".join(parts).rstrip().removesuffix(_LONG).strip()


def _turn(host: Host, client: Client, talk: Talk) -> bool:
    """Generate a response to the last message and return whether it succeeded.

    On failure, move that message from the history to `unanswered_prompt`.
    """
    talk.begin()
    interrupted = host.interrupted
    try:
        text = _answered(host, client, talk)
    except KeyboardInterrupt:
        talk.unanswered = talk.messages.pop()
        if host.interrupted != interrupted:  # report work that continues in the background
            host.console.say(host.interrupted)
            host.interrupted = interrupted
        # The stream may have stopped mid-frame. Reconnecting cancels the request and resets the framing.
        with suppress(ExoError):  # the next request reports the error
            client.renew()
    except ExoError as error:
        talk.unanswered = talk.messages.pop()
        host.console.error(error, machine=host.machine)
    else:
        talk.messages.append({"role": "assistant", "content": text})
        talk.unanswered = None
        return True
    return False


def _answered(host: Host, client: Client, talk: Talk) -> str:
    """Stream a response, reconnecting once if the connection was lost before any output (e.g. a node restart)."""
    try:
        return answer(host, client, talk)
    except ExoError as error:
        if error.details.get("reason") != "lost" or error.details.get("begun"):
            raise
    client.renew()
    return answer(host, client, talk)


def _obey(host: Host, client: Client, talk: Talk, name: str, argument: str) -> None:
    if name == "/again":
        _again(host, client, talk)
    elif (command := COMMANDS.get(name)) and command[1]:
        try:
            host.console.say(command[1](talk, argument))
        except ExoError as error:
            host.console.error(error, machine=host.machine)
        except KeyboardInterrupt:
            host.console.say("")
    else:
        if name != "/help":
            host.console.say(f"unknown command {name}; available commands:")
        for command_name, (description, _) in COMMANDS.items():
            host.console.say(f"{command_name:16} {description}")


def _again(host: Host, client: Client, talk: Talk) -> None:
    if talk.unanswered is not None:
        talk.messages.append(talk.unanswered)
        _turn(host, client, talk)
        return
    user_indices = [index for index, message in enumerate(talk.messages) if message["role"] == "user"]
    if not user_indices:
        host.console.say("no prompt to retry")
        return
    saved_messages = list(talk.messages)
    del talk.messages[user_indices[-1] + 1 :]
    if not _turn(host, client, talk):
        talk.messages, talk.unanswered = saved_messages, None


def _system(talk: Talk) -> list[Message]:
    return [message for message in talk.messages if message["role"] == "system"]


def _clear(talk: Talk, _argument: str) -> str:
    talk.messages, talk.unanswered = _system(talk), None
    return "history cleared"


def _instruct(talk: Talk, argument: str) -> str:
    if not argument:
        return "".join(str(message["content"]) for message in _system(talk)) or "no system prompt set"
    rest = [message for message in talk.messages if message["role"] != "system"]
    talk.messages = [{"role": "system", "content": argument}, *rest]
    return "system prompt updated"


def _save(talk: Talk, argument: str) -> str:
    path = _path(argument, "/save chat.json")
    with whole_file(path, replace=True) as file:
        file.write(f"{json.dumps(talk.messages, ensure_ascii=False, indent=1)}\n".encode())
    return f"saved {len(talk.messages)} messages to {path}"


def _load(talk: Talk, argument: str) -> str:
    path = _path(argument, "/load chat.json")
    document = document_in(str(path.absolute()), "/load", "/save chat.json")
    if (messages := _conversation(document)) is None:
        raise BadDataError(f"{path} is not a saved conversation", "/save chat.json")
    talk.messages, talk.unanswered = messages, None
    return f"loaded {len(messages)} messages"


def _conversation(found: Any) -> list[Message] | None:
    """Return the messages of a saved conversation, or None if the document is malformed."""
    try:
        messages = [{"role": _ROLES[entry["role"]], "content": _whole_text(str(entry["content"]))} for entry in found]
    except (TypeError, KeyError):
        return None
    return messages if isinstance(found, list) else None


def _whole_text(text: str) -> str:
    """Replace lone surrogates, which JSON allows but UTF-8 cannot encode."""
    return text.encode("utf-8", "replace").decode()


def _path(argument: str, hint: str) -> Path:
    if not argument:
        raise BadDataError("missing file name", hint)
    try:
        return Path(argument).expanduser()
    except RuntimeError:
        raise BadDataError(f"{argument}: no such user", hint) from None


Command = Callable[[Talk, str], str]
COMMANDS: dict[str, tuple[str, Command | None]] = {
    "/again": ("regenerate the last response", None),
    "/clear": ("clear the conversation history", _clear),
    "/system": ("show or set the system prompt", _instruct),
    "/save": ("save the conversation to a file", _save),
    "/load": ("load a conversation from a file", _load),
    _LONG: ("start or end a multiline message", None),
    "/exit": ("exit the session", None),
}
"""Help text and handler by command name. A handler takes the command's argument and returns the message to print."""
