"""Those who chat while `tests/soak.py` does bad things to the nodes, and the diary that knows what was done when.

A chat speaks with its node in plain lines, below the client, so that nothing hides a second end. It may be broken off
by what was done to a node on its way, and by nothing else; what came until then has no holes.
"""

import json
import math
import random
import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field

from tests.e2e.cluster import Home, Item

SILENCE_SECONDS = 90.0


@dataclass
class Trouble:
    """A bad thing: from when until all was well again, and to which nodes."""

    began: float
    nodes: set[int]
    ended: float = math.inf


@dataclass
class Chat:
    """One chat as its client saw it. `faults` is what nothing excuses."""

    through: int
    began: float = field(default_factory=time.monotonic)
    on: int | None = None
    task_id: str = ""
    text: str = ""
    end: str = ""
    is_well: bool = False
    faults: list[str] = field(default_factory=list)
    ended: float = 0.0


class Diary:
    """What was done, and how the chats ended meanwhile."""

    is_loud = False

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.ended = self.broken_off = 0
        self.lossy: int | None = None
        self._began = time.monotonic()
        self._troubles: list[Trouble] = []
        self._chats: list[Chat] = []
        self._lock = threading.Lock()

    def note(self, what: str) -> None:
        """Write a line with the time."""
        self.lines.append(f"{time.monotonic() - self._began:7.1f} s  {what}")
        if self.is_loud:
            print(self.lines[-1], flush=True)

    def begin(self, number: int) -> Trouble:
        """Something is about to happen to a node."""
        trouble = Trouble(time.monotonic(), {number})
        self._troubles.append(trouble)
        return trouble

    def strikes(self, *numbers: int) -> None:
        """The latest bad thing happens to these instead; to none, if it is none."""
        self._troubles[-1].nodes = set(numbers)

    def end(self, trouble: Trouble) -> None:
        """All is well again."""
        trouble.ended = time.monotonic()

    def add(self, chat: Chat) -> None:
        """A chat that is over."""
        chat.ended = time.monotonic()
        with self._lock:
            self._chats.append(chat)

    def judge(self) -> None:
        """Raise AssertionError for the first chat that ended as it may not."""
        with self._lock:
            chats, self._chats = self._chats, []
        for chat in chats:
            assert not chat.faults, f"{chat.faults}: {chat}"
            assert chat.is_well or self._is_excused(chat), f"nothing was done to a node on its way: {chat}"
            self.ended += chat.is_well
            self.broken_off += not chat.is_well

    def _is_excused(self, chat: Chat) -> bool:
        """Until a chat has begun it needs the cluster, and then the node that is asked and the one that answers."""
        way = {chat.through, chat.on}
        if chat.on is None and self.lossy is not None:
            return True
        return any(
            trouble.began <= chat.ended and chat.began <= trouble.ended and (chat.on is None or trouble.nodes & way)
            for trouble in self._troubles
            if trouble.nodes
        )


class Chatter(threading.Thread):
    """Somebody who chats through one node after another until told to leave."""

    def __init__(self, diary: Diary, homes: list[Home], node_ids: list[str], dice: random.Random) -> None:
        super().__init__(daemon=True)
        self.is_leaving = False
        self._diary, self._homes, self._node_ids, self._dice = diary, homes, node_ids, dice

    def run(self) -> None:
        while not self.is_leaving:
            chat = Chat(self._dice.randrange(len(self._homes)))
            try:
                self._chat(chat, self._dice.choice([1, 20, 100, 300]))
            except OSError as error:
                chat.end = f"{type(error).__name__}: {error}"
                if isinstance(error, TimeoutError):
                    chat.faults.append(f"not a word for {SILENCE_SECONDS:g} s")
            except Exception as error:
                chat.faults.append(repr(error))
            self._diary.add(chat)
            if not chat.is_well:
                time.sleep(0.2)  # nobody there: not as fast as it goes

    def leave(self) -> None:
        """Have it end its last chat."""
        self.is_leaving = True
        self.join(SILENCE_SECONDS)
        assert not self.is_alive(), "a chat does not end"
        self._diary.judge()

    def _chat(self, chat: Chat, tokens: int) -> None:
        asked = {"model": "steady", "place": True, "messages": [{"role": "user", "content": "hello"}]}
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(SILENCE_SECONDS)
            connection.connect(str(self._homes[chat.through].paths.control_socket))
            with connection.makefile("rwb") as lines:
                _ask(lines, 1, "chat", {**asked, "sampling": {"max_tokens": tokens}})
                while not chat.end:
                    self._hear(chat, _next(lines), tokens)
                _ask(lines, 2, "node", {})
                with suppress(OSError):
                    if (more := _next(lines)).get("id") != 2:
                        chat.faults.append(f"something came after its end: {more}")

    def _hear(self, chat: Chat, message: Item, tokens: int) -> None:
        if "hello" in message:
            return
        event = message.get("event", {})
        if event.get("type") == "started":
            chat.on, chat.task_id = self._node_ids.index(event["node_id"]), event["task_id"]
        chat.text += event.get("text", "") if event.get("type") == "chunk" else ""
        if "error" in message:
            chat.end = f"{message['error'].get('code')}: {message['error'].get('message')}"
        if "result" in message:
            chat.end, chat.is_well = message["result"]["item"]["finish_reason"], True
        if chat.end:
            words = chat.text.split()
            if words != [f"w{number}" for number in range(len(words))]:
                chat.faults.append("holes in its text")
            if chat.is_well and (chat.end, len(words)) != ("length", tokens):
                chat.faults.append(f"{len(words)} words instead of {tokens}")


def _ask(lines, number: int, method: str, params: Item) -> None:
    lines.write(json.dumps({"id": number, "method": method, "params": params}).encode() + b"\n")
    lines.flush()


def _next(lines) -> Item:
    if not (line := lines.readline()):
        raise ConnectionError("the node ended the connection")
    return json.loads(line)
