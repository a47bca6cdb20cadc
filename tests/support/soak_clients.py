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

READ_TIMEOUT_SECONDS = 90.0


@dataclass
class FaultWindow:
    """The nodes affected by a fault, and the interval from injection to recovery."""

    start_time: float
    nodes: set[int]
    end_time: float = math.inf


@dataclass
class Chat:
    """A chat as observed by its client. `violations` lists errors that no injected fault can explain."""

    entry_node: int
    start_time: float = field(default_factory=time.monotonic)
    serving_node: int | None = None
    task_id: str = ""
    text: str = ""
    outcome: str = ""
    succeeded: bool = False
    violations: list[str] = field(default_factory=list)
    end_time: float = 0.0


class History:
    """The injected faults and chat outcomes of a soak run."""

    verbose = False

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.n_completed = self.n_interrupted = 0
        self.lossy_node: int | None = None
        self._start_time = time.monotonic()
        self._faults: list[FaultWindow] = []
        self._chats: list[Chat] = []
        self._lock = threading.Lock()

    def log(self, message: str) -> None:
        """Append a timestamped log line."""
        self.lines.append(f"{time.monotonic() - self._start_time:7.1f} s  {message}")
        if self.verbose:
            print(self.lines[-1], flush=True)

    def begin_fault(self, node_index: int) -> FaultWindow:
        fault = FaultWindow(time.monotonic(), {node_index})
        self._faults.append(fault)
        return fault

    def set_fault_targets(self, *node_indexes: int) -> None:
        """Replace the set of nodes affected by the latest fault."""
        self._faults[-1].nodes = set(node_indexes)

    def end_fault(self, fault: FaultWindow) -> None:
        fault.end_time = time.monotonic()

    def add(self, chat: Chat) -> None:
        """Record a finished chat."""
        chat.end_time = time.monotonic()
        with self._lock:
            self._chats.append(chat)

    def check_chats(self) -> None:
        """Assert that each finished chat has no violations, and either succeeded or overlapped a fault."""
        with self._lock:
            chats, self._chats = self._chats, []
        for chat in chats:
            assert not chat.violations, f"{chat.violations}: {chat}"
            assert chat.succeeded or self._overlaps_fault(chat), f"chat failed without a fault on its route: {chat}"
            self.n_completed += chat.succeeded
            self.n_interrupted += not chat.succeeded

    def _overlaps_fault(self, chat: Chat) -> bool:
        """Return whether a fault hit the chat's entry or serving node, or any node if the chat never started."""
        route = {chat.entry_node, chat.serving_node}
        if chat.serving_node is None and self.lossy_node is not None:
            return True
        return any(
            fault.start_time <= chat.end_time
            and chat.start_time <= fault.end_time
            and (chat.serving_node is None or fault.nodes & route)
            for fault in self._faults
            if fault.nodes
        )


class ChatClient(threading.Thread):
    """A thread that sends chats through random nodes until stopped."""

    def __init__(self, history: History, homes: list[Home], node_ids: list[str], rng: random.Random) -> None:
        super().__init__(daemon=True)
        self.is_stopping = False
        self._history, self._homes, self._node_ids, self._rng = history, homes, node_ids, rng

    def run(self) -> None:
        while not self.is_stopping:
            chat = Chat(self._rng.randrange(len(self._homes)))
            try:
                self._chat(chat, self._rng.choice([1, 20, 100, 300]))
            except OSError as error:
                chat.outcome = f"{type(error).__name__}: {error}"
                if isinstance(error, TimeoutError):
                    chat.violations.append(f"no response for {READ_TIMEOUT_SECONDS:g} s")
            except Exception as error:
                chat.violations.append(repr(error))
            self._history.add(chat)
            if not chat.succeeded:
                time.sleep(0.2)  # back off while the node is down

    def stop(self) -> None:
        """Wait for the current chat to finish, then check the outcomes."""
        self.is_stopping = True
        self.join(READ_TIMEOUT_SECONDS)
        assert not self.is_alive(), "the last chat did not finish"
        self._history.check_chats()

    def _chat(self, chat: Chat, tokens: int) -> None:
        params = {"model": "steady", "place": True, "messages": [{"role": "user", "content": "hello"}]}
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(READ_TIMEOUT_SECONDS)
            connection.connect(str(self._homes[chat.entry_node].paths.control_socket))
            with connection.makefile("rwb") as stream:
                _send_request(stream, 1, "chat", {**params, "sampling": {"max_tokens": tokens}})
                while not chat.outcome:
                    self._handle_frame(chat, _read_frame(stream), tokens)
                _send_request(stream, 2, "node", {})
                with suppress(OSError):
                    if (frame := _read_frame(stream)).get("id") != 2:
                        chat.violations.append(f"unexpected frame after the final frame: {frame}")

    def _handle_frame(self, chat: Chat, message: Item, tokens: int) -> None:
        if "hello" in message:
            return
        event = message.get("event", {})
        if event.get("type") == "started":
            chat.serving_node, chat.task_id = self._node_ids.index(event["node_id"]), event["task_id"]
        chat.text += event.get("text", "") if event.get("type") == "chunk" else ""
        if "error" in message:
            chat.outcome = f"{message['error'].get('code')}: {message['error'].get('message')}"
        if "result" in message:
            chat.outcome, chat.succeeded = message["result"]["item"]["finish_reason"], True
        if chat.outcome:
            words = chat.text.split()
            if words != [f"w{number}" for number in range(len(words))]:
                chat.violations.append("gaps in the output")
            if chat.succeeded and (chat.outcome, len(words)) != ("length", tokens):
                chat.violations.append(f"{len(words)} words instead of {tokens}")


def _send_request(stream, request_id: int, method: str, params: Item) -> None:
    stream.write(json.dumps({"id": request_id, "method": method, "params": params}).encode() + b"\n")
    stream.flush()


def _read_frame(stream) -> Item:
    if not (line := stream.readline()):
        raise ConnectionError("the node closed the connection")
    return json.loads(line)
