"""A session: turn after turn on one connection. An error ends a turn, not the session.

Lines that begin with / are for the session and not for the model. `COMMANDS` is the table of them.

One answer: asked for, shown as it comes, and the model placed first where it is not.

Which model a chat is with, and placing it where it is not: the node refuses, this does what would help.

The model that somebody chatted with last is kept in the state folder, for those who name none.

A talk: what goes with every turn, how long one may take, and the turns so far.
"""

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
    """See the module. `named`: the model as somebody asked for it, and could place it again.

    `wishes` are what else the node is told of each answer: the tools that are offered, whether to think, a schema.
    `unanswered`: the last question, if its answer was cut short; it is in no later turn unless it is asked again.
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
        """A turn begins, and its time runs: placing the model is part of it."""
        self._ends_at = None if self.timeout_seconds is None else time.monotonic() + self.timeout_seconds

    @property
    def left_seconds(self) -> float | None:
        """What is left of the turn's time, to a tenth; None: it may take as long as it takes."""
        return None if self._ends_at is None else max(0.0, round(self._ends_at - time.monotonic(), 1))


DEFAULT_MODEL = "smollm2"
"""The small model: it is fetched when somebody first asks it something."""
LOAD_SECONDS = 900.0
TURN_SECONDS = 1.0
_NAME_BYTES = 4096


def prepare(host: Host, client: Client, talk: Talk) -> None:
    """On a node that is there for chats alone: put the model there before anything is asked of it."""
    if not client.hello.get("solo") or not talk.may_place:
        return
    instances: list[Message] = client.call("instances").get("items") or []
    if talk.model is None and instances:
        _wait_ready(host, client, talk, instances[0])
    else:
        _place(host, client, talk, talk.model or last_model(host) or DEFAULT_MODEL)


def mend(host: Host, client: Client, talk: Talk, refused: ExoError) -> None:
    """Do what lets a refused chat begin: choose the model that was used last, or place the one that is missing; of none
    that was ever named the small one.

    Raises the refusal where nothing would help, or nothing may be placed.
    """
    wanted = talk.model or last_model(host) or (DEFAULT_MODEL if refused.code == "no_instance" else None)
    if refused.code not in {"no_instance", "several_models"} or wanted is None:
        raise refused
    talk.named = wanted
    if refused.code == "several_models":
        talk.model = wanted
    elif talk.may_place:
        _place(host, client, talk, wanted)
    else:
        raise NotFoundError(f"{wanted} is not placed", f"exo place {wanted}", code=refused.code)


def _place(host: Host, client: Client, talk: Talk, model: str) -> None:
    found = _placed(host, client, talk, model)
    talk.named, talk.model = model, str(found.get("preset") or found["model"])
    for instance_id in found.get("evicted") or ():
        host.console.say(f"{instance_id} is idle, and goes for it")
    if found.get("context_tokens"):
        host.console.say(views.place_line(found))
    _wait_ready(host, client, talk, found)


def _placed(host: Host, client: Client, talk: Talk, model: str) -> Message:
    """The instance. Where another model is in use, and in the way, this one waits its turn."""
    while True:
        try:
            wish = {"model": model, "evict": True, "again": True, **host.command()}
            item: Message = client.call("place", deadline_seconds=60, **wish)["item"]
        except InfeasibleError as refused:
            in_use = refused.details.get("in_use")
            if not isinstance(in_use, list):
                raise
            names = ", ".join(map(str, cast("list[object]", in_use)))
            if talk.left_seconds == 0:
                what = f"{model} had no turn within {talk.timeout_seconds:g} s: {names} is in use, and in the way"
                raise WaitTimeoutError(what, "exo runners", *refused.hints) from None
            host.console.progress(f"{model} waits its turn: {names} is in use, and in the way")
            time.sleep(TURN_SECONDS if talk.left_seconds is None else min(TURN_SECONDS, talk.left_seconds))
        else:
            host.console.end_progress()
            return item


def _wait_ready(host: Host, client: Client, talk: Talk, item: Message) -> None:
    if item.get("status") != "ready":
        left_seconds = talk.left_seconds
        host.bring_up(client, item, LOAD_SECONDS if left_seconds is None else min(LOAD_SECONDS, left_seconds))


def _kept(host: Host) -> Path:
    return host.config.state / "last-model"


def last_model(host: Host) -> str | None:
    """What was chatted with last in this home; None when nobody did, or nobody can tell."""
    with suppress(OSError, UnicodeDecodeError), _kept(host).open("rb") as file:
        return file.read(_NAME_BYTES).decode().strip() or None
    return None


def remember(host: Host, model: str) -> None:
    """Keep it for the next chat. One that cannot be kept is in nobody's way."""
    if last_model(host) != model:
        with suppress(OSError, ExoError):
            made_folder(host.config.state)
            _kept(host).write_text(f"{model}\n")


_TRIES = 4
"""What was placed for a chat may have had to go again before it began, if many want their models at once."""


def answer(host: Host, client: Client, talk: Talk) -> str:
    """Show one answer as it comes; its text. If it ends early, what has come so far stays, on a line of its own."""
    for _ in range(_TRIES - 1):
        try:
            return _answer(host, client, talk)
        except ExoError as error:
            if error.details.get("begun"):
                raise
            mend(host, client, talk, error)
    return _answer(host, client, talk)


def _answer(host: Host, client: Client, talk: Talk) -> str:
    left_seconds = talk.left_seconds
    asking = client.stream(
        "chat",
        model=talk.model,
        messages=talk.messages,
        sampling=talk.sampling,
        stop=talk.stop,
        deadline_seconds=left_seconds,
        timeout_seconds=left_seconds,
        client=PRODUCT,
        **talk.wishes,
    )
    writer = AnswerWriter(host.console, talk.format)
    try:
        result = _pump(host, asking, writer, talk)
    except ExoError as error:
        error = _of_option(error, talk)
        if isinstance(error, WaitTimeoutError) and talk.timeout_seconds is not None:
            error = WaitTimeoutError(
                f"no whole answer within {talk.timeout_seconds:g} s, in which a model is also loaded",
                f"exo chat --timeout {2 * talk.timeout_seconds or 60:g}",
            )
        error.details["begun"] = writer.has_begun
        raise error from None
    finally:
        asking.close()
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
    """What the node does not take of a request, in the words of who typed it."""
    field, _, why = error.message.partition(": ")
    name = field.partition(".")[0]
    if not isinstance(error, UsageError) or error.hints or name not in {"stop", *talk.wishes}:
        return error
    return UsageError(f"--{name.replace('_', '-')}: {why}", "exo chat --help", code=error.code)


def _cut_off(item: Message, talk: Talk) -> str:
    """Which of the two lengths ended an answer that the model had not ended."""
    tokens = (item.get("usage") or {}).get("tokens")
    why = "--max-tokens" if tokens == talk.sampling["max_tokens"] else "the context is full"
    return f"stopped at {tokens} tokens ({why})"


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
"""Those of a session. A turn of anybody else would have every later question refused."""


def converse(host: Host, client: Client, talk: Talk, lines: Iterator[str]) -> None:
    """What a person types, until /exit or Ctrl-D."""
    host.console.say("Ctrl-C ends an answer and takes its question back, Ctrl-D ends the session; /help lists the rest")
    for line in lines:
        text = "" if line == CLEARED else _whole(line, lines)
        if line.lstrip().startswith("/"):  # what is quoted is for the model, whatever it begins with
            name, _, argument = text.partition(" ")
            if name == "/exit":
                return
            _obey(host, client, talk, name, argument.strip())
        elif text:
            talk.messages.append({"role": "user", "content": text})
            _turn(host, client, talk)


def _whole(line: str, more: Iterator[str]) -> str:
    """A line, or all lines from one that begins with three quotes to one that ends with them."""
    text = line.strip()
    if not text.startswith(_LONG):
        return text
    parts = [text.removeprefix(_LONG)]
    while not parts[-1].rstrip().endswith(_LONG) and (following := next(more, None)) is not None:
        if following == CLEARED:
            return ""
        parts.append(following)
    return "\n".join(parts).rstrip().removesuffix(_LONG).strip()


def _turn(host: Host, client: Client, talk: Talk) -> bool:
    """Have the last message answered; whether it was. One that was not is put aside."""
    talk.begin()
    interrupted = host.interrupted
    try:
        text = _answered(host, client, talk)
    except KeyboardInterrupt:
        talk.unanswered = talk.messages.pop()
        if host.interrupted != interrupted:  # what goes on nevertheless
            host.console.say(host.interrupted)
            host.interrupted = interrupted
        # Where a line was cut off nobody knows: a new connection ends the answer and starts clean.
        with suppress(ExoError):  # the next question says what is wrong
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
    """The answer. A node that started anew since the last one is asked on a new connection."""
    try:
        return answer(host, client, talk)
    except ExoError as error:
        if error.details.get("reason") != "lost" or error.details.get("begun"):
            raise
    client.renew()
    return answer(host, client, talk)


# -- what is for the session ------------------------------------------------------------------------------------------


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
            host.console.say(f"there is no {name}; there are:")
        for each, (said, _) in COMMANDS.items():
            host.console.say(f"{each:16} {said}")


def _again(host: Host, client: Client, talk: Talk) -> None:
    if talk.unanswered is not None:
        talk.messages.append(talk.unanswered)
        _turn(host, client, talk)
        return
    asked = [at for at, message in enumerate(talk.messages) if message["role"] == "user"]
    if not asked:
        host.console.say("nothing was asked yet")
        return
    before = list(talk.messages)
    del talk.messages[asked[-1] + 1 :]
    if not _turn(host, client, talk):
        talk.messages, talk.unanswered = before, None


def _system(talk: Talk) -> list[Message]:
    return [message for message in talk.messages if message["role"] == "system"]


def _clear(talk: Talk, _argument: str) -> str:
    talk.messages, talk.unanswered = _system(talk), None
    return "forgotten"


def _instruct(talk: Talk, argument: str) -> str:
    if not argument:
        return "".join(str(message["content"]) for message in _system(talk)) or "there are no instructions"
    rest = [message for message in talk.messages if message["role"] != "system"]
    talk.messages = [{"role": "system", "content": argument}, *rest]
    return "from now on"


def _save(talk: Talk, argument: str) -> str:
    path = _path(argument, "/save talk.json")
    with whole_file(path, replace=True) as file:
        file.write(f"{json.dumps(talk.messages, ensure_ascii=False, indent=1)}\n".encode())
    return f"{len(talk.messages)} messages are in {path}"


def _load(talk: Talk, argument: str) -> str:
    path = _path(argument, "/load talk.json")
    found = document_in(str(path.absolute()), "/load", "/save talk.json")
    if (messages := _conversation(found)) is None:
        raise BadDataError(f"{path} holds no conversation", "/save talk.json")
    talk.messages, talk.unanswered = messages, None
    return f"{len(messages)} messages go on"


def _conversation(found: Any) -> list[Message] | None:
    """The turns in a document; None where it has none."""
    try:
        turns = [{"role": _ROLES[each["role"]], "content": _whole_text(str(each["content"]))} for each in found]
    except (TypeError, KeyError):
        return None
    return turns if isinstance(found, list) else None


def _whole_text(text: str) -> str:
    """JSON may have half a character, which no text has."""
    return text.encode("utf-8", "replace").decode()


def _path(argument: str, hint: str) -> Path:
    if not argument:
        raise BadDataError("which file?", hint)
    try:
        return Path(argument).expanduser()
    except RuntimeError:
        raise BadDataError(f"{argument}: there is no such user", hint) from None


Command = Callable[[Talk, str], str]
COMMANDS: dict[str, tuple[str, Command | None]] = {
    "/again": ("answer the last question anew", None),
    "/clear": ("forget the turns so far", _clear),
    "/system": ("show the instructions, or with a text replace them", _instruct),
    "/save": ("write the conversation to a file", _save),
    "/load": ("go on with a conversation from a file", _load),
    _LONG: ("begins and ends a text of several lines", None),
    "/exit": ("leave", None),
}
"""What each does, said in a line, and who does it: from its argument to what is said of it."""
