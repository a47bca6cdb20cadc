"""Forward each task to an adopted server. An outage fails the runner, so ordinary recovery and routing apply."""

import queue
import re
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from exo_cli.engine.core.failure_causes import SERVER_UNAVAILABLE
from exo_cli.engine.core.tasks import ChatParams, GenerationParams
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
from exo_cli.engine.inference.adopted.request import build_request
from exo_cli.engine.inference.adopted.response import ResponseParser
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.json_http import parse_object
from exo_cli.engine.system.random_ids import random_seed
from exo_cli.engine.system.remote_server import MAX_REPLY_BYTES, RemoteServer, StatusError
from exo_cli.engine.system.server_probe import find_model, read_limits

POLL_SECONDS = 5.0
BUSY_SECONDS, RETRY_SECONDS = 5.0, 0.5
_STEP_SECONDS = 0.03
_BUSY_STATUSES = frozenset({429, 503})
_REQUEST_ERROR_CODES = {400: "bad_request", 413: "bad_request", 422: "bad_request", 500: "generation_failed"}
_OVERFLOW = re.compile(r"context (?:length|size|window)|maximum model length", re.IGNORECASE)


@dataclass(slots=True)
class _Task:
    route: str
    body: dict[str, Any]
    parser: ResponseParser
    cancelled: Cancelled
    connection: socket.socket | None = None
    is_refused: bool = False

    def set_connection(self, connection: socket.socket) -> None:
        self.connection = connection
        if self.cancelled():
            self.hang_up()

    def hang_up(self) -> None:
        """End the request on the server, and wake the thread that reads it."""
        if self.connection:
            with suppress(OSError):
                socket.socket.shutdown(self.connection, socket.SHUT_RDWR)  # A TLS socket's own is not thread-safe.


class AdoptedEngine:
    """Runs a thread per task, and one that polls the server while it sends nothing."""

    cache_bytes = 0

    def __init__(self, config: EngineConfig, _argument: str) -> None:
        self._config = config
        self._server = RemoteServer.load(find_paths(), config.instance.engine)
        self.max_concurrent_requests = self._server.n_slots
        self._tasks = dict[str, _Task]()
        self._outputs = queue.SimpleQueue[tuple[str, EngineOutput]]()
        self._last_event_at = 0.0
        self._closed = threading.Event()

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Do nothing: there is one rank."""

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        self.check_health(cancelled)
        return LoadResult(model_bytes=0, note=f"adopted from {self._server.kind}")

    def warmup(self, cancelled: Cancelled) -> None:
        threading.Thread(target=self._watch_server, daemon=True).start()

    def check_health(self, cancelled: Cancelled) -> None:
        """Raise EngineError unless the server still runs the model, with the context that clients were promised."""
        try:
            n_tokens = read_limits(self._server).context_tokens
            if n_tokens and n_tokens < self._config.instance.context_tokens:
                raise ConnectionError(f"its context has shrunk to {n_tokens} tokens")
        except OSError as error:
            raise EngineError(self._describe_outage(error)) from None

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        if not isinstance(params, ChatParams):
            raise EngineError("an adopted model only generates text", "unsupported")
        seed = random_seed() if params.sampling.seed is None else params.sampling.seed
        route, body = build_request(self._server, params, seed)
        task = self._tasks[task_id] = _Task(route, body, ResponseParser(self._server.kind, params, seed), cancelled)
        threading.Thread(target=self._run_task, args=(task_id, task), daemon=True).start()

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
        raise EngineError("an adopted model cannot be split", "unsupported_strategy")

    def close(self) -> None:
        self._closed.set()

    def _run_task(self, task_id: str, task: _Task) -> None:
        failure: Exception
        try:
            for output in self._generate(task):
                self._outputs.put((task_id, output))
            return
        except StatusError as error:
            if code := _REQUEST_ERROR_CODES.get(error.status):
                code = "context_overflow" if _OVERFLOW.search(error.detail) else code
                failure = EngineError(f"{self._server.kind}: {error.detail or error}", code)
            else:
                failure = GroupLostError(self._describe_outage(error))
        except OSError as error:
            failure = GroupLostError(self._describe_outage(error))
        except Exception as error:
            failure = EngineError(f"{self._server.kind} sent a malformed response ({type(error).__name__})")
        self._outputs.put((task_id, failure))

    def _generate(self, task: _Task) -> Iterator[EngineOutput]:
        """Yield a task's outputs. A busy server is asked again, until it has served no task for `BUSY_SECONDS`."""
        started_at = time.monotonic()
        while not task.cancelled():
            task.is_refused = False
            try:
                with self._server.request(task.route, task.body, task.set_connection) as response:
                    while line := response.readline(MAX_REPLY_BYTES):
                        data = line.removeprefix(b"data:").strip()
                        if not data.startswith(b"{"):
                            continue
                        event = parse_object(data)
                        if event.get("error"):
                            raise StatusError(500, self._server.read_error(event))
                        self._last_event_at = time.monotonic()
                        yield from task.parser.feed(event)
                yield from task.parser.finish()
                return
            except StatusError as error:
                task.is_refused = True
                are_all_refused = all(other.is_refused for other in list(self._tasks.values()))
                is_overdue = time.monotonic() - max(started_at, self._last_event_at) > BUSY_SECONDS
                if error.status not in _BUSY_STATUSES or (are_all_refused and is_overdue):
                    raise
            time.sleep(RETRY_SECONDS)

    def _watch_server(self) -> None:
        """Fail the runner once the server is gone or frozen. Until then, tell the node that silent tasks are alive."""
        while not self._closed.wait(POLL_SECONDS):
            if time.monotonic() - self._last_event_at < POLL_SECONDS:
                continue
            try:
                find_model(self._server)
            except OSError as error:
                if not (isinstance(error, StatusError) and error.status == 429):
                    outage = GroupLostError(self._describe_outage(error))
                    self._outputs.put(("", outage))
                    self._config.resources.on_failure(outage)
                    return
            for task_id in list(self._tasks):
                self._outputs.put((task_id, TextDelta("", 0)))

    def _describe_outage(self, error: OSError) -> str:
        return f"{SERVER_UNAVAILABLE}: {self._server.url} ({error.strerror or error})"
