"""Request handling inside a runner process: the command inbox, the report writer and the worker."""

import hashlib
import json
import os
import queue
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, cast

from pydantic import TypeAdapter, ValidationError

from exo_cli.engine.core.fair_share import MAX_WAITING_TASKS, ClientId, FairQueue
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.images import Image, ImageProgress
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.tasks import ChatParams, EmbeddingParams, GenerationParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import (
    Engine,
    EngineError,
    EngineOutput,
    GenerationResult,
    GroupLostError,
    HostedServerError,
    ServerEngine,
    TextDelta,
)
from exo_cli.engine.inference.cache_salt import use_salt
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.runner import oneshot
from exo_cli.engine.runner.health import HealthCheckError, HealthJudge
from exo_cli.engine.runner.idle_prefill import IdlePrefiller
from exo_cli.engine.runner.protocol import (
    COMMAND_ADAPTER,
    MAX_COMMAND_BYTES,
    Cancel,
    Disconnect,
    Done,
    Generate,
    LimitCache,
    LimitThreads,
    PauseIdlePrefill,
    Ping,
    RunnerCommand,
    Step,
    StepImage,
    StepText,
    Stop,
    Transfer,
    encode,
)
from exo_cli.engine.system.machine.cpu_threads import thread_limit

_CHUNK_BYTES = 1 << 16
_UNKNOWN_CLIENT: ClientId = ()
_TASK_ID: TypeAdapter[str] = TypeAdapter(Identifier)


@dataclass(frozen=True, slots=True)
class SkippedTask:
    """The queue entry of a rejected or cancelled task whose Done has already been sent.

    All ranks count their tasks, so rank 0 keeps the entry to tell the others to skip the task.
    """

    task_id: str


@dataclass(frozen=True, slots=True)
class MalformedCommand:
    """An input line that could not be parsed as a command."""

    error: str


@dataclass(frozen=True, slots=True)
class EngineFailure:
    """A fatal error that an engine noticed between calls."""

    error: Exception


@dataclass(frozen=True, slots=True)
class _RequestPlaceholder:
    """The position of a request among the commands. The fair queue decides which request, once the batch has room."""


@dataclass(frozen=True, slots=True)
class Wakeup:
    """Makes an idle main loop run the calls that other threads have queued, and report what they have changed."""


InboxEntry = RunnerCommand | SkippedTask | MalformedCommand | EngineFailure | Wakeup


class Inbox:
    """A FIFO of commands, filled by a reader thread, and the set of open tasks. Requests leave in fair order.

    The thread acts immediately on Cancel, Ping, Transfer and LimitThreads, on Stop and Disconnect (which cancel all
    earlier commands) and on EOF (which exits the process). When the queue is full, rank 0 rejects a request of the
    client that has the most. A task is open from its arrival until `finish`.

    A request waits in the fair queue `_waiting`, and adds an anonymous `_RequestPlaceholder` to the FIFO `_entries`.
    When a placeholder reaches the front, the fair queue picks which request gets a *slot*, a place in the engine's
    running batch. A request that is cancelled or rejected while it waits is *skipped*: it moves to `_skipped`, and the
    next placeholder yields a `SkippedTask` for it. Rank 0 then tells the other ranks to skip that request too.
    """

    def __init__(self, descriptor: int, send_done: Callable[[Done], None]) -> None:
        """Read commands from `descriptor`. The reader thread calls `send_done` for rejected or cancelled requests."""
        self._descriptor = descriptor
        self._send_done = send_done
        self._entries: queue.SimpleQueue[InboxEntry | _RequestPlaceholder] = queue.SimpleQueue()
        self._peeked: InboxEntry | _RequestPlaceholder | None = None
        self._open_tasks: dict[str, bool] = {}  # Whether each one has been cancelled.
        self._waiting = FairQueue[Generate]()
        self._skipped = deque[SkippedTask]()
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self.is_disconnecting = False
        self.may_reject = True  # Only rank 0 may drop a waiting task. The other ranks follow its decisions.
        self.is_idle_prefill_paused = False
        self.cache_limit: LimitCache | None = None
        self.on_ping: Callable[[], None] = lambda: None
        self.on_transfer: Callable[[Transfer], None] = lambda _: None
        self._calls = deque[tuple[Callable[[], Any], Future[Any]]]()

    def start(self) -> None:
        threading.Thread(target=self._read_commands, name="commands", daemon=True).start()

    def next(self) -> InboxEntry:
        """Block for the next entry. A request that was skipped (cancelled or rejected) comes as a `SkippedTask`."""
        entry = self._peeked or self._entries.get()
        self._peeked = None
        if not isinstance(entry, _RequestPlaceholder):
            return entry
        with self._lock:
            # A placeholder stands for any one request. Skipped requests go first, then the waiting ones in fair order.
            if self._skipped:
                return self._skipped.popleft()
            return self._waiting.start_next()  # This dequeues the request and counts it as running.

    def has_entry(self, wait_seconds: float = 0.0) -> bool:
        """Return whether `next` has an entry, after waiting at most `wait_seconds` for one."""
        if self._peeked is None:  # The queue cannot peek, so keep its first entry in `_peeked` until `next` takes it.
            with suppress(queue.Empty):
                self._peeked = self._entries.get(timeout=wait_seconds)
        return self._peeked is not None

    def has_request(self, n_free_slots: int, n_spare_slots: int) -> bool:
        """Return whether `next` has an entry that can be handled while a batch is running. This never blocks.

        A request qualifies if the batch has a free slot. A client with no running request may also take one of
        `n_spare_slots` extra slots. `SkippedTask`, `LimitCache` and `Wakeup` need no slot, so they always qualify.
        """
        if not self.has_entry():
            return False
        if not isinstance(self._peeked, _RequestPlaceholder):
            return isinstance(self._peeked, SkippedTask | LimitCache | Wakeup)
        with self._lock:
            will_yield_skipped_task = bool(self._skipped)
            return will_yield_skipped_task or self._waiting.can_start(n_free_slots, n_spare_slots)

    def is_idle(self) -> bool:
        return not self._open_tasks

    def is_stopping(self) -> bool:
        """Return whether Stop or Disconnect has arrived, cancelling all earlier commands."""
        return self._stopping.is_set() or self.is_disconnecting

    def is_cancelled(self, task_id: str) -> bool:
        return self.is_stopping() or self._open_tasks.get(task_id, False)

    def fail(self, error: Exception) -> None:
        """Queue a fatal error, from any thread."""
        self._entries.put(EngineFailure(error))

    def call_between_steps[T](self, function: Callable[[], T]) -> T:
        """From another thread, run a function on the main thread, ahead of any waiting requests."""
        future = Future[T]()
        self._calls.append((function, future))
        self.wake()
        return future.result()

    def wake(self) -> None:
        self._entries.put(Wakeup())

    def run_calls(self) -> None:
        while self._calls:
            function, future = self._calls.popleft()
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)

    def finish(self, task_id: str) -> None:
        with self._lock:
            self._open_tasks.pop(task_id, None)
            self._waiting.remove(task_id)

    def _read_commands(self) -> None:
        """Read and handle command lines. EOF means that the node has died, and exits the process."""
        buffer = bytearray()
        while chunk := os.read(self._descriptor, _CHUNK_BYTES):
            buffer += chunk
            if b"\n" in chunk:
                *lines, buffer = buffer.split(b"\n")
                for line in lines:
                    self._handle_line(bytes(line))
            if len(buffer) > MAX_COMMAND_BYTES:
                self._entries.put(MalformedCommand(f"command exceeds {MAX_COMMAND_BYTES} bytes"))
                buffer = bytearray()
        os._exit(0)

    def _handle_line(self, line: bytes) -> None:
        try:
            command = COMMAND_ADAPTER.validate_json(line)
        except ValidationError as error:
            self._handle_malformed_line(line, error)
            return
        match command:
            case Cancel():
                self._cancel(command.task_id)
            case Ping():
                self.on_ping()
            case Transfer():
                self.on_transfer(command)
            case Generate():
                self._admit_request(command)
            case LimitCache():
                self.cache_limit = command  # A full batch must not delay it.
                self._entries.put(command)
            case LimitThreads():
                thread_limit.count = command.threads
            case PauseIdlePrefill():
                self.is_idle_prefill_paused = command.is_paused
                self.wake()
            case Disconnect():
                self.is_disconnecting = True
                self._entries.put(command)
            case Stop():
                self._stopping.set()
                self._entries.put(command)
            case _:
                self._entries.put(command)

    def _cancel(self, task_id: str) -> None:
        """Skip a waiting task at once if this rank may, or else flag the task to stop at its next step."""
        with self._lock:
            can_skip = self.may_reject and task_id in self._waiting
            if can_skip:
                self._skip_waiting_task(task_id)
            elif task_id in self._open_tasks:
                self._open_tasks[task_id] = True  # Flag it as cancelled.
        if can_skip:
            self._send_done(Done(task_id=task_id, reason="cancelled"))

    def _admit_request(self, command: Generate) -> None:
        """Queue a request, unless its task is already open.

        If the queue overflows, rank 0 rejects the newest request of the client that has the most requests waiting.
        """
        with self._lock:
            if command.task_id in self._open_tasks:
                return
            self._open_tasks[command.task_id] = False  # Not cancelled.
            client_id = command.params.client_id if command.params else _UNKNOWN_CLIENT  # Only rank 0 gets `params`.
            self._waiting.add(command.task_id, client_id, command)
            is_full = self.may_reject and len(self._waiting) > MAX_WAITING_TASKS
            rejected_id = self._waiting.select_excess() if is_full else None
            if rejected_id:
                self._skip_waiting_task(rejected_id)
        if rejected_id:
            error = f"the runner's queue is full ({MAX_WAITING_TASKS} tasks waiting), and this client has its share"
            self._send_done(Done(task_id=rejected_id, reason="error", code="busy", error=error))
        # Every request needs a placeholder, even a rejected one, which `next` will return as a `SkippedTask`.
        self._entries.put(_RequestPlaceholder())

    def _skip_waiting_task(self, task_id: str) -> None:
        """Close a waiting task, and move it from the fair queue to `_skipped`. The caller holds the lock."""
        del self._open_tasks[task_id]
        self._waiting.remove(task_id)
        self._skipped.append(SkippedTask(task_id))

    def _reject_request(self, task_id: str, code: str, error: str) -> None:
        self._send_done(Done(task_id=task_id, reason="error", code=code, error=error))
        self._entries.put(SkippedTask(task_id))

    def _handle_malformed_line(self, line: bytes, error: ValidationError) -> None:
        """Reject a malformed request. Any other malformed command is a bug in the node and fails the runner."""
        first_error = error.errors(include_url=False, include_input=False)[0]
        message = f"{'.'.join(map(str, first_error['loc']))}: {first_error['msg']}"
        with suppress(ValueError, KeyError, TypeError, RecursionError):  # The line has no readable type or task ID.
            fields = cast("dict[str, object]", json.loads(line))
            if fields["type"] == "Generate":
                task_id = _TASK_ID.validate_python(fields["task_id"])
                self._reject_request(task_id, "bad_request", message)
                return
        self._entries.put(MalformedCommand(message))


def detach_stdio_pipes() -> tuple[int, int]:
    """Move the command and report pipes off fds 0 and 1, and return their new non-inheritable descriptors.

    Library output then goes to stderr and stdin is empty, so neither can corrupt the protocol.
    """
    command_fd = os.dup(0)
    report_fd = os.dup(1)
    null_fd = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null_fd, 0)
    os.close(null_fd)
    os.dup2(2, 1)
    return command_fd, report_fd


class ReportWriter:
    """A thread-safe frame writer. It exits the process if the node closes the pipe."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._lock = threading.Lock()

    def send(self, frame: FrozenModel) -> None:
        line = memoryview(encode(frame))
        with self._lock:
            try:
                while line:
                    n_written = os.write(self._descriptor, line)
                    line = line[n_written:]
            except BrokenPipeError:
                os._exit(0)


DEFAULT_ERROR_CODE = "generation_failed"
_NO_PROMPT_DIGEST = ""


class RunnerCommandError(Exception):
    """A command that is malformed or invalid in the runner's current status."""


class Worker:
    """Runs tasks on an engine and sends exactly one Done for each.

    A task error fails only that task, unless `HealthJudge` finds that the engine is broken and raises HealthCheckError.
    The loss of a rank fails all tasks and is re-raised.

    Every Done goes through the health judge. If a task's error suggests a broken engine, the judge may hold back that
    task's Done until the engine produces another token or passes a health check. The check runs once no task is left.
    """

    def __init__(self, engine: Engine, rank: int, inbox: Inbox, writer: ReportWriter) -> None:
        self._engine = engine
        self._rank = rank
        self._inbox = inbox
        self._writer = writer
        self._health_judge = HealthJudge(engine, rank, writer.send)
        self._running_tasks: dict[str, str] = {}  # Maps each task's ID to a hash of its prompt, for the task's Done.
        # An engine may ask for its tokens to be collected for this long and sent together. 0 sends after every step.
        self._report_interval_seconds: float = getattr(engine, "report_seconds", 0.0)
        self._engine_uses_server = isinstance(engine, ServerEngine)
        self._next_report_at = 0.0
        self.prompt_tokens = self.cached_tokens = 0
        self.idle_prefiller = IdlePrefiller(engine if rank == 0 else None, inbox)

    @property
    def n_running(self) -> int:
        return len(self._running_tasks)

    def can_admit(self) -> bool:
        """Return whether the inbox's next entry can be handled while tasks are running."""
        is_draining_for_health_check = self._health_judge.is_in_doubt
        if is_draining_for_health_check:
            return False
        n_free_slots = self._engine.max_concurrent_requests - self.n_running
        # Some engines allow extra slots beyond that maximum, only for clients that have no request running.
        n_spare_slots = getattr(self._engine, "spare_slots", 0)
        return self._inbox.has_request(n_free_slots, n_spare_slots)

    def add_request(self, command: Generate) -> None:
        """Start a task. On a nonzero rank, block until it finishes.

        Raises:
            GroupLostError: a rank was lost; the task's Done has been sent.
        """
        # Register the task before anything can fail, because `_finish_task` works only on a running task.
        self._running_tasks[command.task_id] = _NO_PROMPT_DIGEST
        self._next_report_at = 0.0  # Report the next step without delay.
        try:
            if command.params is None:  # This is a nonzero rank, since only rank 0 receives a request's parameters.
                self._follow_rank0()
                self._finish_task(command.task_id, GenerationResult("stop"))
                return
            self._submit_to_engine(command.task_id, command.params)
        except Exception as error:
            self._finish_task(command.task_id, error)
            if isinstance(error, GroupLostError):
                raise
        self._check_health()

    def _submit_to_engine(self, task_id: str, params: GenerationParams) -> None:
        self._running_tasks[task_id] = _prompt_digest(params)
        if self._rank != 0:
            raise EngineError("only rank 0 accepts request parameters", "wrong_rank")
        self.idle_prefiller.start_task(task_id, params)
        with convert_panics(), use_salt(params.cache_salt):
            self._engine.add_request(task_id, params, lambda: self._is_cancelled(task_id))

    def step(self) -> None:
        """Run at least one engine step, and send the outputs of all tasks as one frame.

        While the tasks only produce tokens, keep stepping until the next report is due.

        Raises:
            GroupLostError: a rank was lost; every task's Done has been sent.
        """
        try:
            with convert_panics():
                self._step_and_report()
        except Exception as error:
            # The error is not specific to one task, so fail them all.
            for task_id in list(self._running_tasks):
                self._finish_task(task_id, error)
            if isinstance(error, GroupLostError):
                # No health check can run without the group, so send each Done that was held back for a check.
                self._health_judge.release()
                raise
        self._check_health()

    def _step_and_report(self) -> None:
        outputs: list[tuple[str, EngineOutput]] = []
        try:
            may_continue = self._step_engine(outputs)
            while may_continue and time.monotonic() < self._next_report_at:
                may_continue = self._step_engine(outputs)
        finally:  # Even if a step fails, send the outputs of the earlier ones.
            self._send_outputs(outputs)

    def _check_health(self) -> None:
        if not self._running_tasks:
            self._health_judge.check_if_due(self._inbox.is_stopping)

    def _step_engine(self, outputs: list[tuple[str, EngineOutput]]) -> bool:
        """Run one engine step and append its outputs. Return whether another step may run before they are sent.

        The outputs may wait only if they are all tokens and the next step will be quick.
        """
        step_outputs = list(self._engine.step())
        outputs.extend(step_outputs)
        are_only_tokens = all(isinstance(output, TextDelta) and output.tokens for _, output in step_outputs)
        if not are_only_tokens:
            return False
        if self._engine_uses_server:  # A step is always quick: it only collects what the server process has computed.
            return True
        # A running task that produced no token may still be prefilling, which would make the next step slow.
        tasks_with_tokens = {task_id for task_id, _ in step_outputs}
        return tasks_with_tokens == set(self._running_tasks)

    def _is_cancelled(self, task_id: str) -> bool:
        # After a failed step the engine may still hold tasks that have already been reported as failed.
        return task_id not in self._running_tasks or self._inbox.is_cancelled(task_id)

    def _follow_rank0(self) -> None:
        if self._rank == 0:
            raise EngineError("rank 0 received a request without parameters", "wrong_rank")
        self._engine.follow()

    def _send_outputs(self, outputs: list[tuple[str, EngineOutput]]) -> None:
        """Send the text, progress and images in `outputs` as one Step, then a Done for each task that has ended.

        If the runner is stopping, send no text, and report each task that ended without an exception as cancelled.
        """
        texts, images, results = self._split_outputs(outputs)  # `texts` includes the progress updates.
        if self._inbox.is_stopping():
            # A stopping engine flushes partial stop strings and tool calls, which would corrupt a task that resumes.
            texts = []
            results = [
                (task_id, replace(result, reason="cancelled") if isinstance(result, GenerationResult) else result)
                for task_id, result in results
            ]
        if texts or images:
            self._send_step(texts, images)
        self._send_results(results)

    def _send_step(self, texts: list[StepText], images: list[StepImage]) -> None:
        """Send a Step, and schedule the next one. Only a Step with tokens delays the next, so that tokens batch up."""
        self._writer.send(Step(texts=tuple(texts), images=tuple(images)))
        if any(text.tokens for text in texts):
            self._next_report_at = time.monotonic() + self._report_interval_seconds
            # Tokens prove that the engine works, so send each failed task's Done that was waiting for that proof.
            self._health_judge.release()
        else:
            self._next_report_at = 0.0  # This time has already passed, so there is no delay.

    def _split_outputs(
        self, outputs: list[tuple[str, EngineOutput]]
    ) -> tuple[list[StepText], list[StepImage], list[tuple[str, GenerationResult | Exception]]]:
        texts: list[StepText] = []
        images: list[StepImage] = []
        results: list[tuple[str, GenerationResult | Exception]] = []
        for task_id, output in outputs:
            if isinstance(output, TextDelta | ToolCall):
                self.idle_prefiller.add_output(task_id, output)
                texts.append(_to_step_text(task_id, output))
                if isinstance(output, TextDelta) and output.prefill:
                    texts.append(StepText(task_id=task_id, progress=output.prefill))
            elif isinstance(output, ImageProgress):
                texts.append(StepText(task_id=task_id, progress=output))
            elif isinstance(output, Image):
                images.append(StepImage(task_id=task_id, image=output))
            else:
                results.append((task_id, output))
        return texts, images, results

    def _send_results(self, results: list[tuple[str, GenerationResult | Exception]]) -> None:
        """Finish each running task that has a result."""
        for task_id, result in results:
            if task_id in self._running_tasks:
                self._finish_task(task_id, result)
            else:
                # A step that fails after a task has finished gives that task a second result. No second Done is sent,
                # but the error may still call for a health check.
                self._health_judge.note_late_output(result)

    def _finish_task(self, task_id: str, outcome: GenerationResult | Exception) -> None:
        """Close a task, add its tokens to the cache counters, and pass its Done to the health judge to send."""
        error: Exception | None = None
        if isinstance(outcome, Exception):
            error = outcome
            if not isinstance(error, HostedServerError):
                oneshot.print_redacted_traceback(error)
            if not isinstance(error, GroupLostError):  # A later crash quotes the traceback as its last output.
                sys.stderr.write("the runner handled this error and continued\n")
            code = error.code if isinstance(error, EngineError) else DEFAULT_ERROR_CODE
            result = GenerationResult("error", error=format_exception(error), code=code)
        else:
            result = outcome
        has_run_prefill = result.usage.tokens or result.usage.first_token_seconds is not None
        if has_run_prefill:  # A request that only counts tokens must not appear as a cache miss.
            self.prompt_tokens += result.usage.prompt_tokens
            self.cached_tokens += result.usage.cached_tokens
        self.idle_prefiller.finish_task(task_id, result)
        digest = self._running_tasks.pop(task_id)
        self._inbox.finish(task_id)
        self._health_judge.report(_to_done(task_id, result, digest), error)


def _to_done(task_id: str, result: GenerationResult, digest: str) -> Done:
    return Done(
        task_id=task_id,
        reason=result.reason,
        # A message may quote a lone surrogate, which cannot be encoded.
        error=result.error and result.error.encode(errors="replace").decode(),
        code=result.code or (DEFAULT_ERROR_CODE if result.reason == "error" else None),
        usage=result.usage,
        seed=result.seed,
        digest=digest or None,
        stopped_by=result.stopped_by,
        queue_seconds=result.queue_seconds,
        embeddings=result.embeddings,
        prompt_checksums=result.prompt_checksums,
        generated_text=result.generated_text,
    )


def _to_step_text(task_id: str, output: TextDelta | ToolCall) -> StepText:
    if isinstance(output, ToolCall):
        return StepText(task_id=task_id, call=output)
    return StepText(
        task_id=task_id,
        text=output.text,
        tokens=output.tokens,
        kind=output.kind,
        logprobs=output.logprobs,
        prompt_usage=output.prompt_usage,
        generated=output.generated,
    )


def format_exception(error: BaseException) -> str:
    """Format an exception as one line, prefixed with its class unless it is an engine or command error."""
    text = " ".join(str(error).split())[:2000]
    if isinstance(error, EngineError | RunnerCommandError | HealthCheckError):
        return text
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def _prompt_digest(params: GenerationParams) -> str:
    """Return a short hash of a request's input, without its sampling settings."""
    if isinstance(params, ChatParams):
        content: object = params.model_dump(
            include={"messages", "tools", "suffix", "prompt_token_ids"}, exclude_defaults=True
        )
    elif isinstance(params, EmbeddingParams):
        content = [params.query, params.model_dump(include={"inputs"})["inputs"]]
    else:
        content = [params.prompt, params.image]
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()[:16]
