"""The tasks that a runner works on: taken up from its line, gone on with step by step, each to its one Done.

It knows the engine and the frames, and not where orders come from. A task that fails fails alone; the loss of the group
ends them all, and is raised.

The child's way out: frames on a descriptor that nobody else writes to.

Libraries print on fd 1 when they like. `own_pipes` moves both pipes of the node away from fds 0 and 1 before anything
can print: what is printed then goes to standard error, and what reads standard input finds it empty.

The child's way in: a thread that reads orders, obeys at once what cannot wait, and lines up the rest.

What cannot wait: the end of the pipe (the node is gone: the process ends, wherever the main thread is), Cancel, and
Stop (which calls off everything before it). It knows which tasks are open, and refuses more than the bound.

Only rank 0 of a group refuses, and what it refuses still takes its turn in the line, so that the ranks, which hear of
every task in the same order, can be told to pass over it.
"""

import hashlib
import json
import os
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import cast

from pydantic import TypeAdapter, ValidationError

from exo_cli.engine.core.ids import AnId
from exo_cli.engine.core.images import Image
from exo_cli.engine.core.runners import Value
from exo_cli.engine.core.tasks import ChatParams, GenerationParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import Engine, EngineError, GroupLostError, Made, Piece, Result
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.runner import oneshot
from exo_cli.engine.runner.protocol import (
    ORDER_LIMIT_BYTES,
    ORDERS,
    Cancel,
    Done,
    Generate,
    Order,
    Step,
    StepImage,
    StepText,
    Stop,
    encode,
)

WAITING_TASKS = 64
_CHUNK_BYTES = 1 << 16
_TASK_ID: TypeAdapter[str] = TypeAdapter(AnId)


@dataclass(frozen=True, slots=True)
class Refusal:
    """A task that has its Done already; its turn in the line is kept."""

    task_id: str


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A line that is no order: why."""

    fault: str


Entry = Order | Refusal | Unreadable


class Inbox:
    """Orders in the order of their arrival, and what is known of open tasks. `start` begins to read."""

    def __init__(self, descriptor: int, answer: Callable[[Done], None]) -> None:
        """Read from `descriptor`; give refusals to `answer`, which may be called from the reading thread."""
        self._descriptor = descriptor
        self._answer = answer
        self._entries: queue.SimpleQueue[Entry] = queue.SimpleQueue()
        self._ahead: Entry | None = None
        self._open: dict[str, bool] = {}
        self._waiting: set[str] = set()
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self.may_refuse = True

    def start(self) -> None:
        """Begin to read, in a thread that never keeps the process alive."""
        threading.Thread(target=self._read, name="orders", daemon=True).start()

    def next(self) -> Entry:
        """The next order; waits for it. A request that was called off while it waited comes as a refusal."""
        entry, self._ahead = self._ahead or self._entries.get(), None
        if not isinstance(entry, Generate):
            return entry
        with self._lock:
            self._waiting.discard(entry.task_id)
            return entry if entry.task_id in self._open else Refusal(entry.task_id)

    def has_request(self) -> bool:
        """Whether a request is next in the line, or the turn of one that was refused."""
        if self._ahead is None:
            with suppress(queue.Empty):
                self._ahead = self._entries.get_nowait()
        return isinstance(self._ahead, Generate | Refusal)

    def is_idle(self) -> bool:
        """Whether no task is open, at work or in the line."""
        return not self._open

    def stopping(self) -> bool:
        """Whether Stop has arrived: nothing that came before it is wanted any more."""
        return self._stopping.is_set()

    def cancelled(self, task_id: str) -> bool:
        """Whether an open task is to end."""
        return self._stopping.is_set() or self._open.get(task_id, False)

    def finish(self, task_id: str) -> None:
        """A task is over."""
        with self._lock:
            self._open.pop(task_id, None)

    def _read(self) -> None:
        held = bytearray()
        while chunk := os.read(self._descriptor, _CHUNK_BYTES):
            held += chunk
            if b"\n" in chunk:
                *lines, held = held.split(b"\n")
                for line in lines:
                    self._take(bytes(line))
            if len(held) > ORDER_LIMIT_BYTES:
                self._entries.put(Unreadable(f"an order of more than {ORDER_LIMIT_BYTES} bytes"))
                held = bytearray()
        os._exit(0)

    def _take(self, line: bytes) -> None:
        try:
            order = ORDERS.validate_json(line)
        except ValidationError as error:
            self._take_unreadable(line, error)
            return
        match order:
            case Cancel():
                self._cancel(order.task_id)
            case Generate():
                self._admit(order)
            case Stop():
                self._stopping.set()
                self._entries.put(order)
            case _:
                self._entries.put(order)

    def _cancel(self, task_id: str) -> None:
        """One at work ends with its next step, one that waits at once."""
        with self._lock:
            waits = self.may_refuse and task_id in self._waiting
            if waits:
                del self._open[task_id]
                self._waiting.remove(task_id)
            elif task_id in self._open:
                self._open[task_id] = True
        if waits:
            self._answer(Done(task_id=task_id, reason="cancelled"))

    def _admit(self, order: Generate) -> None:
        with self._lock:
            if order.task_id in self._open:
                return
            busy = self.may_refuse and len(self._waiting) >= WAITING_TASKS
            if not busy:
                self._open[order.task_id] = False
                self._waiting.add(order.task_id)
        if busy:
            self._refuse(order.task_id, "busy", f"{WAITING_TASKS} tasks wait for this runner already")
        else:
            self._entries.put(order)

    def _refuse(self, task_id: str, code: str, error: str) -> None:
        self._answer(Done(task_id=task_id, reason="error", code=code, error=error))
        self._entries.put(Refusal(task_id))

    def _take_unreadable(self, line: bytes, error: ValidationError) -> None:
        """A request that makes no sense fails alone; any other order that does is a fault of the node."""
        first = error.errors(include_url=False, include_input=False)[0]
        fault = f"{'.'.join(map(str, first['loc']))}: {first['msg']}"
        try:
            fields = cast("dict[str, object]", json.loads(line))
            if fields["type"] == "Generate":
                self._refuse(_TASK_ID.validate_python(fields["task_id"]), "bad_request", fault)
                return
        except (ValueError, KeyError, TypeError, RecursionError):
            pass
        self._entries.put(Unreadable(fault))


def own_pipes() -> tuple[int, int]:
    """(orders, reports): descriptors that are ours alone and that no further process inherits."""
    orders, reports = os.dup(0), os.dup(1)
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.close(nothing)
    os.dup2(2, 1)
    return orders, reports


class Outgoing:
    """Writes frames whole, from any thread. When nobody reads any more the process is of no use and ends."""

    def __init__(self, descriptor: int) -> None:
        """Write to `descriptor`."""
        self._descriptor = descriptor
        self._lock = threading.Lock()

    def send(self, frame: Value) -> None:
        """Write one frame."""
        line = memoryview(encode(frame))
        with self._lock:
            try:
                while line:
                    line = line[os.write(self._descriptor, line) :]
            except BrokenPipeError:
                os._exit(0)


UNNAMED_CODE = "generation_failed"


class OrderError(Exception):
    """An order that makes no sense in this status."""


class Work:
    """What is at work on one engine, by task: the digest of what was asked."""

    def __init__(self, engine: Engine, rank: int, inbox: Inbox, outgoing: Outgoing) -> None:
        """Nothing is at work."""
        self._engine, self._rank = engine, rank
        self._inbox, self._outgoing = inbox, outgoing
        self._digests: dict[str, str] = {}
        self.prompt_tokens = self.cached_tokens = 0

    @property
    def count(self) -> int:
        """How many are at work."""
        return len(self._digests)

    @property
    def has_room(self) -> bool:
        """Whether one more may begin."""
        return self.count < self._engine.seats

    def take_up(self, order: Generate) -> None:
        """Begin with a task; on another rank than 0 return when it is over.

        Raises:
            GroupLostError: a rank is gone; the task has its Done.
        """
        self._digests[order.task_id] = ""
        try:
            if order.params is None:
                self._follow()
                self._end(order.task_id, Result("stop"))
                return
            self._digests[order.task_id] = _digest(order.params)
            if self._rank != 0:
                raise EngineError("only rank 0 takes the words of a request", "wrong_rank")
            with convert_panics():
                self._engine.begin(order.task_id, order.params, lambda: self._is_cancelled(order.task_id))
        except Exception as error:
            self._end(order.task_id, error)
            if isinstance(error, GroupLostError):
                raise

    def go_on(self) -> None:
        """One step of all. What they made leaves as one frame.

        Raises:
            GroupLostError: a rank is gone; all tasks have their Done.
        """
        try:
            with convert_panics():
                self._hand_out(list(self._engine.step()))
        except Exception as error:
            # Not one of them: the next ones would fail the same way.
            for task_id in list(self._digests):
                self._end(task_id, error)
            if isinstance(error, GroupLostError):
                raise

    def _is_cancelled(self, task_id: str) -> bool:
        # After a failed step the engine may still hold tasks that have already been reported as failed.
        return task_id not in self._digests or self._inbox.cancelled(task_id)

    def _follow(self) -> None:
        if self._rank == 0:
            raise EngineError("rank 0 was given a request without its words", "wrong_rank")
        self._engine.follow()

    def _hand_out(self, made: list[tuple[str, Made]]) -> None:
        pieces = [(task_id, each) for task_id, each in made if isinstance(each, Piece | ToolCall)]
        images = [StepImage(task_id=task_id, image=each) for task_id, each in made if isinstance(each, Image)]
        if pieces or images:
            texts = tuple(_said(task_id, each) for task_id, each in pieces)
            self._outgoing.send(Step(texts=texts, images=tuple(images)))
        for task_id, each in made:
            # A step that fails after a task has ended in it ends that once more.
            if isinstance(each, Result | Exception) and task_id in self._digests:
                self._end(task_id, each)

    def _end(self, task_id: str, ending: Result | Exception) -> None:
        """The one Done of a task."""
        if isinstance(ending, Exception):
            oneshot.print_stack(ending)
            code = ending.code if isinstance(ending, EngineError) else UNNAMED_CODE
            ending = Result("error", error=sentence(ending), code=code)
        self.prompt_tokens += ending.usage.prompt_tokens
        self.cached_tokens += ending.usage.cached_tokens
        digest = self._digests.pop(task_id)
        self._inbox.finish(task_id)
        self._outgoing.send(
            Done(
                task_id=task_id,
                reason=ending.reason,
                # A message may quote a lone surrogate, which cannot be encoded.
                error=ending.error and ending.error.encode(errors="replace").decode(),
                code=ending.code or (UNNAMED_CODE if ending.reason == "error" else None),
                usage=ending.usage,
                seed=ending.seed,
                digest=digest or None,
                stopped_by=ending.stopped_by,
            )
        )


def _said(task_id: str, said: Piece | ToolCall) -> StepText:
    if isinstance(said, ToolCall):
        return StepText(task_id=task_id, call=said)
    return StepText(task_id=task_id, text=said.text, tokens=said.tokens, kind=said.kind, logprobs=said.logprobs)


def sentence(error: BaseException) -> str:
    """An error as one line for people: what we say ourselves as it is, foreign ones with their class."""
    text = " ".join(str(error).split())[:2000]
    if isinstance(error, EngineError | OrderError):
        return text
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def _digest(params: GenerationParams) -> str:
    if isinstance(params, ChatParams):
        words: object = params.model_dump(include={"messages", "tools"}, exclude_defaults=True)
    else:
        words = [params.prompt, params.image]
    return hashlib.sha256(json.dumps(words).encode()).hexdigest()[:16]
