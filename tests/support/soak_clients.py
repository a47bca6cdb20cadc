"""Chat clients for `tests/soak.py`, and the history that checks their outcomes against injected faults.

Clients use the raw control protocol so that a duplicate final frame is visible. A chat may fail only if a fault hit a
node on its route, and its partial output must have no gaps.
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
    """The nodes affected by a fault, and the interval from injection to recovery."""

    began: float
    nodes: set[int]
    ended: float = math.inf


@dataclass
class Chat:
    """A chat as observed by its client. `violations` lists errors that no injected fault can explain."""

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
    """The injected faults and chat outcomes of a soak run."""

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
        """Append a timestamped log line."""
        self.lines.append(f"{time.monotonic() - self._began:7.1f} s  {what}")
        if self.is_loud:
            print(self.lines[-1], flush=True)

    def begin(self, number: int) -> Trouble:
        fault = Trouble(time.monotonic(), {number})
        self._troubles.append(fault)
        return fault

    def strikes(self, *node_indexes: int) -> None:
        """Replace the set of nodes affected by the latest fault."""
        self._troubles[-1].nodes = set(node_indexes)

    def end(self, trouble: Trouble) -> None:
        trouble.ended = time.monotonic()

    def add(self, chat: Chat) -> None:
        """Record a finished chat."""
        chat.ended = time.monotonic()
        with self._lock:
            self._chats.append(chat)

    def judge(self) -> None:
        """Assert that each finished chat has no violations, and either succeeded or overlapped a fault."""
        with self._lock:
            chats, self._chats = self._chats, []
        for chat in chats:
            assert not chat.faults, f"{chat.faults}: {chat}"
            assert chat.is_well or self._is_excused(chat), f"chat failed without a fault on its route: {chat}"
            self.ended += chat.is_well
            self.broken_off += not chat.is_well

    def _is_excused(self, chat: Chat) -> bool:
        """Return whether a fault hit the chat's entry or serving node, or any node if the chat never started."""
        route = {chat.through, chat.on}
        if chat.on is None and self.lossy is not None:
            return True
        return any(
            fault.began <= chat.ended and chat.began <= fault.ended and (chat.on is None or fault.nodes & route)
            for fault in self._troubles
            if fault.nodes
        )


class Chatter(threading.Thread):
    """A thread that sends chats through random nodes until stopped."""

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
                    chat.faults.append(f"no response for {SILENCE_SECONDS:g} s")
            except Exception as error:
                chat.faults.append(repr(error))
            self._diary.add(chat)
            if not chat.is_well:
                time.sleep(0.2)  # back off while the node is down

    def leave(self) -> None:
        """Wait for the current chat to finish, then check the outcomes."""
        self.is_leaving = True
        self.join(SILENCE_SECONDS)
        assert not self.is_alive(), "the last chat did not finish"
        self._diary.judge()

    def _chat(self, chat: Chat, tokens: int) -> None:
        params = {"model": "steady", "place": True, "messages": [{"role": "user", "content": "hello"}]}
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(SILENCE_SECONDS)
            connection.connect(str(self._homes[chat.through].paths.control_socket))
            with connection.makefile("rwb") as stream:
                _ask(stream, 1, "chat", {**params, "sampling": {"max_tokens": tokens}})
                while not chat.end:
                    self._hear(chat, _next(stream), tokens)
                _ask(stream, 2, "node", {})
                with suppress(OSError):
                    if (frame := _next(stream)).get("id") != 2:
                        chat.faults.append(f"unexpected frame after the final frame: {frame}")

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
                chat.faults.append("gaps in the output")
            if chat.is_well and (chat.end, len(words)) != ("length", tokens):
                chat.faults.append(f"{len(words)} words instead of {tokens}")


def _ask(lines, number: int, method: str, params: Item) -> None:
    lines.write(json.dumps({"id": number, "method": method, "params": params}).encode() + b"\n")
    lines.flush()


def _next(lines) -> Item:
    if not (line := lines.readline()):
        raise ConnectionError("the node closed the connection")
    return json.loads(line)
