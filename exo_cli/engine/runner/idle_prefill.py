"""While a runner is idle, prefill the history that a chat template rewrites once a user replies to an answer.

Idle prefill is no task, so nothing is logged or counted, and the runner stays ready. Any command interrupts it after
one short chunk. What it has prefilled stays in the prefix cache, and it continues when the runner is idle again.

The other ranks of an MLX split listen only during a task. So rank 0 *holds* them in the answer's task until the end.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Protocol

from exo_cli.engine.core.fair_share import is_background
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, GenerationParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineOutput, GenerationResult, GroupLostError, TextDelta
from exo_cli.engine.inference.cache_salt import use_salt
from exo_cli.engine.inference.health_check import is_suspect
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.inference.prefixes import IdlePrefillEngine
from exo_cli.engine.runner.oneshot import print_redacted_traceback

_DELAY_SECONDS = 0.5
"""A program that reads the answer, such as the parent of a subagent, sends its next request sooner."""
_MAX_PENDING = 8
_QUOTED_PART = slice(-120, -40)
"""The characters by which a summary is recognized. Agents remove its start, and the tags around it."""


class _Inbox(Protocol):
    """The part of the worker's `Inbox` that says when to give way."""

    is_idle_prefill_paused: bool

    def has_entry(self, wait_seconds: float = 0.0) -> bool: ...

    def is_stopping(self) -> bool: ...

    def call_between_steps(self, function: Callable[[], None]) -> None: ...


@dataclass(eq=False, slots=True)
class _Turn:
    """A chat request and its response so far."""

    params: ChatParams
    text: list[str] = field(default_factory=list)
    reasoning: list[str] = field(default_factory=list)

    @property
    def answer(self) -> ChatMessage:
        return ChatMessage(role="assistant", content="".join(self.text), reasoning="".join(self.reasoning) or None)

    def is_superseded_by(self, request: ChatParams) -> bool:
        """Return whether a request continues or repeats this one, or has its answer as a subagent's or a summary."""
        if request.cache_salt != self.params.cache_salt:
            return False
        messages = self.params.messages
        if request.messages[: len(messages)] == messages:
            return True
        answer = "".join(self.text).strip()
        quote = answer[_QUOTED_PART] if len(answer) > -_QUOTED_PART.start else answer
        latest = takewhile(lambda message: message.role != "assistant", reversed(request.messages))
        # A request for a title quotes the answer too, but under another system prompt.
        is_same_agent = request.messages[0] == messages[0]
        return any(quote in message.content for message in latest if is_same_agent or message.role == "tool")


class IdlePrefiller:
    """Collects the final answers of running tasks, and has the engine prefill their histories, the latest first."""

    def __init__(self, engine: object, inbox: _Inbox) -> None:
        self._engine = engine if isinstance(engine, IdlePrefillEngine) else None
        self._inbox = inbox
        self._running: dict[str, _Turn] = {}
        self._pending: list[_Turn] = []
        self._suspensions: set[object] = set()
        self.prefilled_tokens = 0

    @property
    def n_pending(self) -> int:
        return len(self._pending)

    def start_task(self, task_id: str, params: GenerationParams) -> None:
        """Forget the answers that a request supersedes, and collect its own if a user may reply to that."""
        if self._engine is None:
            return
        if isinstance(params, ChatParams) and not params.raw and not params.count_only:
            self._pending = [turn for turn in self._pending if not turn.is_superseded_by(params)]
            is_read_by_program = params.benchmark or params.json_schema or is_background(params.client_id)
            if not is_read_by_program and params.messages[-1].role != "assistant":
                self._running[task_id] = _Turn(params.model_copy(update={"checkpoint": None}))
        if self._running or self._pending:
            self._engine.hold_ranks(True)

    def add_output(self, task_id: str, output: EngineOutput) -> None:
        turn = self._running.get(task_id)
        if turn and isinstance(output, ToolCall):  # The turn goes on.
            del self._running[task_id]
        elif turn and isinstance(output, TextDelta) and output.kind in {"text", "reasoning"}:
            parts = turn.text if output.kind == "text" else turn.reasoning
            parts.append(output.text)

    def finish_task(self, task_id: str, result: GenerationResult) -> None:
        turn = self._running.pop(task_id, None)
        if self._engine is None or turn is None or result.reason != "stop" or not turn.answer.content.strip():
            return
        with _attempt(turn):
            if self._engine.rewrites_history(turn.params, turn.answer):
                self._pending = [*self._pending, turn][-_MAX_PENDING:]

    def run(self, on_progress: Callable[[], None]) -> None:
        """Prefill until a command arrives or no answer is left. No task may be running.

        Raises:
            GroupLostError: a rank or the engine's server was lost.
        """
        engine, inbox = self._engine, self._inbox
        if engine is None:
            return
        try:
            while self._pending and not self._is_paused() and not inbox.is_stopping():
                if not inbox.has_entry(wait_seconds=_DELAY_SECONDS):
                    self._prefill_latest(engine)
                    on_progress()
                elif not inbox.is_stopping():
                    return  # The ranks stay held, to continue after the command.
            engine.hold_ranks(False)
        except GroupLostError:
            if not inbox.is_stopping():  # Otherwise another rank was merely quicker to stop.
                raise

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """From another thread, keep all that was prefilled in the prefix cache, from which it can be exported."""
        token = object()
        self._suspensions.add(token)
        try:
            if self._pending:
                self._inbox.call_between_steps(lambda: None)  # Wait for the current chunk.
            yield
        finally:
            self._suspensions.remove(token)

    def _is_paused(self) -> bool:
        return self._inbox.is_idle_prefill_paused or bool(self._suspensions)

    def _prefill_latest(self, engine: IdlePrefillEngine) -> None:
        """Prefill the history of the latest answer. It stays pending only if a command interrupts that."""
        turn = self._pending[-1]
        is_interrupted = False
        with _attempt(turn):
            self.prefilled_tokens += engine.prefill_history(turn.params, turn.answer, self._inbox.has_entry)
            is_interrupted = self._inbox.has_entry()
        if not is_interrupted:
            self._pending.pop()


@contextmanager
def _attempt(turn: _Turn) -> Iterator[None]:
    """Work under the cache salt of a turn. An error only costs the next request its prefill."""
    try:
        with convert_panics(), use_salt(turn.params.cache_salt):
            yield
    except GroupLostError:
        raise
    except Exception as error:
        if is_suspect(error):
            print_redacted_traceback(error)
