"""Keep the replicas of a model supplied with rows, and retry those that a fault of the cluster interrupts."""

import math
import time
from contextlib import suppress

import trio

from exo_cli.api import ExoError, Host, InternalError, JsonObject, NotFoundError, UnavailableError, rpc
from exo_serve.apis.embeddings import EmbeddingRequest
from exo_serve.batch.index import RowIndex
from exo_serve.batch.journal import Journal
from exo_serve.batch.replicas import select_matches
from exo_serve.batch.requests import RowRequest
from exo_serve.batch.rows import format_position
from exo_serve.generation import ChoiceDelta, Generation

MAX_REPORTED_ROWS = 10
MAX_OUTAGE_SECONDS = 300.0
_ROWS_PER_REPLICA = 32
"""Twice an engine's largest batch. The rest queue in the runner, so a free slot is refilled in the same step."""
_MAX_CONCURRENT_ROWS = 192
"""Each has a socket, and macOS allows 256 open files by default."""
_POLL_SECONDS, _RETRY_SECONDS = 1.0, 1.0
_STALL_SECONDS = 15.0
_OUTAGE_CODES = frozenset({"instance_deleted", "node_lost", "node_stopping", "not_ready"})
_CRASH_CODES = frozenset({"group_lost", "runner_failed"})
_MAX_CRASHES = 2
"""Retries per row. A runner crash fails all its rows, so a single crash does not show which row caused it."""


class Dispatcher:
    """Runs pending rows (inputs without a result) and appends their records (results or errors) to the output file."""

    def __init__(self, host: Host, file: str, index: RowIndex, journal: Journal, n_pending: int) -> None:
        self._console = host.console
        self._node = host.async_client()
        self._file = file
        self._index = index
        self._journal = journal
        self._n_pending = n_pending
        self.n_done = index.n_rows - n_pending
        self.n_failed = 0
        # Limits how many rows run at once. `_monitor` raises the limit when it finds ready replicas.
        self._window = trio.CapacityLimiter(1)
        self._started_at = math.inf  # `run` keeps its earliest start time here with `min`, so any time replaces this.
        self._last_progress_at = time.monotonic()
        self._wait_reason = ""
        self._warnings = set[str]()

    def run(self, model: str, capability: str) -> None:
        """Run the pending rows of a model. Raises ExoError or OSError if the job cannot go on."""
        self._started_at = min(self._started_at, time.monotonic())  # The ETA counts from the first model's start.
        self._last_progress_at = time.monotonic()
        try:
            trio.run(self._dispatch, model, capability)
        except BaseExceptionGroup as group:
            error: BaseException = group  # Each nursery wraps errors in a group. Raise the first one by itself.
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            raise error from None
        finally:
            self._console.end_progress()

    async def _dispatch(self, model: str, capability: str) -> None:
        """Start a task for each pending row as soon as the concurrency window has room, and wait for them all."""
        async with trio.open_nursery() as monitors:
            monitors.start_soon(self._monitor, model)
            async with trio.open_nursery() as rows:
                for line, key, request in self._index.iter_pending(model, capability):
                    await self._window.acquire_on_behalf_of(key)
                    rows.start_soon(self._run_row, line, key, request)
            monitors.cancel_scope.cancel()

    async def _monitor(self, model: str) -> None:
        """Periodically scale the limit on concurrent rows to the ready replicas, show progress and sync the journal."""
        last_reply_at = time.monotonic()
        while True:
            try:
                instances = select_matches(await self._node.call(rpc.instances(model=model)))
            except UnavailableError:  # Give the node time to restart before failing the job.
                if time.monotonic() - last_reply_at > MAX_OUTAGE_SECONDS:
                    raise
            else:
                last_reply_at = time.monotonic()
                n_ready = sum(item["status"] == "ready" for item in instances)
                max_rows = min(_MAX_CONCURRENT_ROWS, max(1, _ROWS_PER_REPLICA * n_ready))
                self._window.total_tokens = max_rows  # This is a trio.CapacityLimiter, which calls its slots "tokens".
            self._show_progress()
            await trio.to_thread.run_sync(self._journal.sync)
            await trio.sleep(_POLL_SECONDS)

    def _show_progress(self) -> None:
        """Show the row counts, the estimated time left and, if no row has finished lately, the reason for the wait."""
        now = time.monotonic()
        n_left = self._index.n_rows - self.n_done
        parts = [f"rows: {self.n_done}/{self._index.n_rows}"]
        if self.n_failed:
            parts.append(f"{self.n_failed} failed")
        n_done_in_this_run = self._n_pending - n_left
        if n_done_in_this_run:
            seconds_left = round((now - self._started_at) * n_left / n_done_in_this_run)
            minutes, seconds = divmod(seconds_left, 60)
            hours, minutes = divmod(minutes, 60)
            parts.append(f"{hours}:{minutes:02}:{seconds:02} left")
        is_stalled = now - self._last_progress_at > _STALL_SECONDS
        if self._wait_reason and is_stalled:
            parts.append(self._wait_reason)
        self._console.progress(", ".join(parts))

    async def _run_row(self, line: int, key: str, request: RowRequest) -> None:
        """Run a row, append its result or failure to the journal, and free its slot in the concurrency window."""
        try:
            record = await self._generate_with_retries(key, request)
        except (InternalError, NotFoundError, UnavailableError):
            raise  # The next row would fail too.
        except ExoError as error:
            record = request.format_failure(key, error)
            self.n_failed += 1
            if self.n_failed <= MAX_REPORTED_ROWS:
                self._console.info(f"warning: {format_position(self._file, line)}: {error.message}")
        extent = self._journal.append(record)
        self._index.add_records([(key, extent)])
        self.n_done += 1
        self._last_progress_at = time.monotonic()
        self._wait_reason = ""
        self._window.release_on_behalf_of(key)

    async def _generate_with_retries(self, key: str, request: RowRequest) -> JsonObject:
        """Generate a row's record, retrying a few runner crashes, and an outage until it has lasted too long."""
        n_crashes = 0
        first_failed_at = math.inf
        while True:
            try:
                return await self._generate(key, request)
            except ExoError as error:
                first_failed_at = min(first_failed_at, time.monotonic())
                self._wait_reason = error.message
                if error.code in _CRASH_CODES and n_crashes < _MAX_CRASHES:
                    n_crashes += 1
                elif isinstance(error, UnavailableError) or error.code in _OUTAGE_CODES:
                    self._check_outage_length(error, first_failed_at)
                else:
                    raise
            await trio.sleep(_RETRY_SECONDS)

    def _check_outage_length(self, error: ExoError, first_failed_at: float) -> None:
        """Raise UnavailableError if a row has been failing for `MAX_OUTAGE_SECONDS` in which no other has finished."""
        stalled_since = max(first_failed_at, self._last_progress_at)
        if time.monotonic() - stalled_since > MAX_OUTAGE_SECONDS:
            message = f"no row could run for {MAX_OUTAGE_SECONDS:g} s: {error.message}"
            raise UnavailableError(message, *error.hints, code=error.code) from None

    async def _generate(self, key: str, request: RowRequest) -> JsonObject:
        """Send a row to the node once, and return its record. Raises ExoError."""
        body = request.parse()
        deltas = list[ChoiceDelta]()
        if isinstance(body, EmbeddingRequest):
            await body.prepare()
        params: rpc.RoutingParams = {"client": "exo batch", "background": True}
        generation = Generation(key, self._node, request.to_node_request(body).with_params(params))
        async with trio.open_nursery() as nursery:
            generation.start(nursery)
            with suppress(ExoError):  # Raised again below, where the nursery cannot wrap it in a group.
                while (events := await generation.receive_events(_STALL_SECONDS)) is not None:
                    deltas += (event for event in events if isinstance(event, ChoiceDelta))
                    self._wait_reason = generation.wait_reason or self._wait_reason
        await generation.receive_events()  # Raises the suppressed error, if there was one.

        for result in generation.results:
            warning = result.item["usage"].get("warning")
            if warning and warning not in self._warnings:
                self._warnings.add(warning)
                self._console.info(f"warning: {warning}")
        return request.format_result(key, body, deltas, generation.results)
