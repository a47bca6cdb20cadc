"""Forward each task to a hosted or adopted server. An outage fails the runner, so ordinary recovery applies."""

import json
import queue
import re
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from exo_cli.engine.core.adoption import ServerStatus
from exo_cli.engine.core.engines import ADOPTED, engine_name
from exo_cli.engine.core.failure_causes import SERVER_UNAVAILABLE, FailureCause
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.tasks import ChatParams, GenerationParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import (
    Cancelled,
    EngineConfig,
    EngineError,
    EngineOutput,
    GenerationResult,
    GroupLostError,
    LoadResult,
    Progress,
    TextDelta,
)
from exo_cli.engine.inference.cache_salt import use_salt
from exo_cli.engine.inference.hosted.process import HostedProcess
from exo_cli.engine.inference.hosted.request import OVERFLOW, build_request, find_refused_option
from exo_cli.engine.inference.hosted.response import EndingError, ResponseParser
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.json_http import parse_object
from exo_cli.engine.system.random_ids import random_seed
from exo_cli.engine.system.remote_server import MAX_REPLY_BYTES, RemoteServer, StatusError
from exo_cli.engine.system.server_probe import poll_model, run_model, take_turn

POLL_SECONDS = 5.0
BUSY_SECONDS, RETRY_SECONDS = 5.0, 0.5
_STEP_SECONDS = 0.03
_BUSY_STATUSES = frozenset({429, 502, 503})
_TRUNCATING_KINDS = frozenset({"lm-studio", "openai"})
"""These may cut a long prompt in silence, so a client would not notice that the context has shrunk."""
_TOKEN = re.compile(r"(?:\\[nt] *)+|[A-Z]?[a-z]{1,8}|[A-Z]{1,3}|[\u0100-\u07ff]{1,3}|[^\w\s]{1,3}|\S")
"""About one token of a prompt in JSON: a line break with its indent, a part of a word, punctuation or a character.

These servers cannot count a prompt without cutting it first.
"""


@dataclass(slots=True)
class _Task:
    seed: int
    cancelled: Cancelled
    dropped_options: list[str] = field(default_factory=list)
    connection: socket.socket | None = None
    is_refused: bool = False

    def set_connection(self, connection: socket.socket) -> None:
        self.connection = connection
        if self.cancelled():
            self.hang_up()

    def hang_up(self) -> None:
        """End the request on the server, and wake the thread that reads it."""
        self.cancelled = lambda: True  # The runner forgets a task that has ended.
        if self.connection:
            with suppress(OSError):
                socket.socket.shutdown(self.connection, socket.SHUT_RDWR)  # A TLS socket's own is not thread-safe.


class HostedEngine:
    """Runs a thread per task, and one that polls the server. Only a failed poll or health check is an outage.

    An adopted server is the case without a process.
    """

    cache_bytes = 0
    _server: RemoteServer
    _as_loaded: RemoteServer

    def __init__(self, config: EngineConfig, server_name: str) -> None:
        self._config = config
        self._server_name = server_name
        self._process: HostedProcess | None = None
        self._is_adopted = engine_name(config.instance.engine) == ADOPTED
        if self._is_adopted:
            self._server = self._as_loaded = RemoteServer.load(find_paths(), config.instance.engine)
        self._tasks = dict[str, _Task]()
        self._outputs = queue.SimpleQueue[tuple[str, EngineOutput]]()
        self._last_event_at = 0.0
        self._closed = threading.Event()

    @property
    def max_concurrent_requests(self) -> int:
        return self._server.n_slots

    @property
    def child_pid(self) -> int | None:
        return self._process.pid if self._process else None

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Do nothing: there is one rank."""

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        if not self._is_adopted:
            self._process = HostedProcess(self._server_name, self._config.instance.model_card.model_id)
            self._as_loaded = self._process.wait_until_ready(on_progress, cancelled)
            self._update_server(self._as_loaded)
            return LoadResult(model_bytes=0, note=f"hosted as {self._server_name}")
        if outage := self._poll():
            raise EngineError(str(outage)) from outage
        if self._server.is_loaded:  # Otherwise a node's start would make the server load each of its models.
            self.check_health(cancelled)
        return LoadResult(model_bytes=0, note=f"adopted from {self._server.name}")

    def warmup(self, cancelled: Cancelled) -> None:
        threading.Thread(target=self._watch_server, daemon=True).start()
        if self._process:
            threading.Thread(target=self._watch_process, args=(self._process,), daemon=True).start()

    def check_health(self, cancelled: Cancelled) -> None:
        """Raise EngineError unless the server still runs the model."""
        try:
            with take_turn(find_paths(), self._server) as server:
                self._update_server(run_model(server))
        except OSError as error:
            outage = self._explain_outage(error)
            raise EngineError(str(outage), cause=outage.cause, signal=outage.signal) from None

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        if not isinstance(params, ChatParams):
            raise EngineError("another program's server only generates text", "unsupported")
        seed = random_seed() if params.sampling.seed is None else params.sampling.seed
        task = self._tasks[task_id] = _Task(seed, cancelled)
        threading.Thread(target=self._run_task, args=(task_id, task, params), daemon=True).start()

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Yield what arrives within `_STEP_SECONDS`, or until a task ends. Raises GroupLostError in an outage."""
        for task_id, task in list(self._tasks.items()):
            if task.cancelled():
                self._tasks.pop(task_id).hang_up()
                yield task_id, GenerationResult("cancelled")
                return
        deadline = time.monotonic() + _STEP_SECONDS
        with suppress(queue.Empty):
            while (seconds := deadline - time.monotonic()) > 0:
                task_id, output = self._outputs.get(timeout=seconds)
                if task_id and task_id not in self._tasks:
                    continue
                if isinstance(output, GroupLostError):
                    raise output
                yield task_id, output
                if isinstance(output, GenerationResult | Exception):
                    del self._tasks[task_id]
                    return

    def skip(self) -> None:
        """Do nothing: there is one rank."""

    def follow(self) -> None:
        raise EngineError("another program's server cannot be split", "unsupported_strategy")

    def close(self) -> None:
        self._closed.set()
        if self._process:
            self._process.close()

    def _run_task(self, task_id: str, task: _Task, params: ChatParams) -> None:
        try:
            with take_turn(find_paths(), self._server) as server, use_salt(params.cache_salt):
                self._update_server(server)
                for output in self._answer(task, params):
                    self._outputs.put((task_id, output))
        except EngineError as error:
            self._outputs.put((task_id, error))
        except OSError as error:
            if not task.cancelled():
                self._outputs.put((task_id, self._classify_failure(error)))
        except Exception as error:
            message = f"{self._server.name} sent a malformed response ({type(error).__name__})"
            self._outputs.put((task_id, EngineError(message)))

    def _classify_failure(self, error: OSError) -> EngineOutput:
        """Return the last output of a failed task. An EngineError without a code makes the runner check the model."""
        message = f"{self._server.name}: {error.strerror or error}"
        if isinstance(error, StatusError):
            message = f"{self._server.name}: {error.detail or error}"
            if OVERFLOW.search(error.detail):
                return EngineError(message, "context_overflow")
            if error.status in {400, 413, 422} or "jinja" in error.detail.lower():  # A template's refusal gets 500.
                return EngineError(message, "bad_request")
        if outage := self._poll():
            return outage
        if isinstance(error, EndingError):
            return GenerationResult("error", error=message, code="generation_failed")
        return EngineError(message)

    def _answer(self, task: _Task, params: ChatParams) -> Iterator[EngineOutput]:
        """Yield a task's outputs, which may take several requests."""
        if params.json_schema and params.enabled_tools:
            # A server's schema rules out calls. Offer the tools first, and apply the schema if the model calls none.
            is_answered = params.must_call or bool(params.count_only)
            for output in self._answer(task, params.model_copy(update={"json_schema": None})):
                is_answered = is_answered or isinstance(output, ToolCall)
                yield output if is_answered and not isinstance(output, TextDelta) else TextDelta("", 0)
            if is_answered:
                return
            params = params.model_copy(update={"tools": ()})
        parser = ResponseParser(self._server, params, task.seed)
        for output in self._generate(task, params, parser):
            if isinstance(output, GenerationResult) and parser.has_stopped:  # Only a stream's end has the usage.
                for count in self._answer(task, params.model_copy(update={"count_only": True})):
                    assert isinstance(count, GenerationResult), "a count has no other output"
                    usage = output.usage.model_copy(update={"prompt_tokens": count.usage.prompt_tokens})
                    yield replace(output, usage=usage)
            else:
                yield output

    def _generate(self, task: _Task, params: ChatParams, parser: ResponseParser) -> Iterator[EngineOutput]:
        """Yield the outputs of one request.

        It is sent again without an option that the server refuses, and to a busy server until that has served no task
        for `BUSY_SECONDS`.
        """
        started_at = time.monotonic()
        has_begun = False
        while not task.cancelled():
            task.is_refused = False
            route, body = build_request(self._server, params, task.seed, task.dropped_options)
            self._reject_prompt_that_may_be_cut(body)
            try:
                with self._server.request(route, body, task.set_connection) as response:
                    while not parser.has_stopped and (line := response.readline(MAX_REPLY_BYTES)):
                        data = line.removeprefix(b"data:").strip()
                        if not data.startswith(b"{"):
                            continue
                        event = parse_object(data)
                        if event.get("error"):
                            raise StatusError(500, self._server.read_error(event))
                        self._last_event_at = time.monotonic()
                        has_begun = True
                        yield from parser.feed(event)
                has_model_changed = self._as_loaded.digest not in {None, self._server.digest}
                yield from parser.finish(task.dropped_options, has_model_changed=has_model_changed)
                return
            except StatusError as error:
                option = find_refused_option(body, error.detail)
                if option and option not in task.dropped_options and not has_begun:
                    task.dropped_options.append(option)
                    continue
                task.is_refused = True
                are_all_refused = all(other.is_refused for other in list(self._tasks.values()))
                is_overdue = time.monotonic() - max(started_at, self._last_event_at) > BUSY_SECONDS
                if error.status not in _BUSY_STATUSES or (are_all_refused and is_overdue):
                    raise
            time.sleep(RETRY_SECONDS)

    def _reject_prompt_that_may_be_cut(self, body: JsonObject) -> None:
        if self._server.kind not in _TRUNCATING_KINDS:
            return
        text = json.dumps([body.get(key) for key in ("messages", "tools", "prompt")], ensure_ascii=False)
        n_tokens = len(_TOKEN.findall(text))
        context_tokens = self._server.context_tokens or self._config.instance.context_tokens
        if n_tokens > context_tokens:
            message = f"{self._server.name} might cut a prompt of about {n_tokens} tokens"
            raise EngineError(f"{message}; the context length is {context_tokens}", "context_overflow")

    def _watch_server(self) -> None:
        """Fail the runner once the server is gone or frozen. Until then, tell the node that silent tasks are alive."""
        while not self._closed.wait(POLL_SECONDS):
            outage = self._poll()
            if outage and not self._is_streaming:
                self._fail(outage)
                return
            for task_id in list(self._tasks):
                self._outputs.put((task_id, TextDelta("", 0)))

    def _watch_process(self, process: HostedProcess) -> None:
        loss = process.explain_loss(seconds=None)
        if not self._closed.is_set():
            self._fail(loss)

    def _fail(self, outage: GroupLostError) -> None:
        self._outputs.put(("", outage))
        self._config.resources.on_failure(outage)

    @property
    def _is_streaming(self) -> bool:
        return time.monotonic() - self._last_event_at < POLL_SECONDS

    def _poll(self) -> GroupLostError | None:
        """Learn how the server now runs the model, and return any outage."""
        try:
            self._update_server(poll_model(self._server, is_in_use=self._is_streaming))
        except OSError as error:
            if not (isinstance(error, StatusError) and error.status == 429):
                return self._explain_outage(error)
        return None

    def _update_server(self, server: RemoteServer) -> None:
        n_tokens = server.context_tokens or self._config.instance.context_tokens
        if server.kind in _TRUNCATING_KINDS and n_tokens < (self._as_loaded.context_tokens or 0):
            raise ConnectionError(f"its context has shrunk to {n_tokens} tokens")
        self._server = server
        status = ServerStatus(**server.traits, n_slots=server.n_slots, context_tokens=n_tokens)
        self._config.resources.on_server_status(status)

    def _explain_outage(self, error: OSError) -> GroupLostError:
        if self._process:
            return self._process.explain_loss()
        message = f"{SERVER_UNAVAILABLE}: {self._server.url} ({error.strerror or error})"
        return GroupLostError(message, cause=FailureCause.SERVER)
