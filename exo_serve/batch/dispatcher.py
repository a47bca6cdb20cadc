"""Keep the replicas of a model supplied with rows, and retry those that a fault of the cluster interrupts."""

import math
import signal
import time
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from functools import cache
from typing import cast

import trio

from exo_cli.api import (
    BadDataError,
    ConflictError,
    ExoError,
    Hint,
    Host,
    InternalError,
    JsonObject,
    NotFoundError,
    UnavailableError,
    UsageError,
    rpc,
    short_schemas,
)
from exo_serve.apis.embeddings import EmbeddingRequest
from exo_serve.batch.files import read_picture
from exo_serve.batch.index import RowIndex, build_record_id
from exo_serve.batch.journal import Journal
from exo_serve.batch.requests import RowRequest, ServedModel, get_token_limit, identify_source, select_pinned
from exo_serve.generation import ChoiceDelta, ChoiceResult, Generation
from exo_serve.instances import is_adopted, is_hosted, select_matches

MAX_REPORTED_ROWS = 10
MAX_OUTAGE_SECONDS = 300.0
_ROWS_PER_REPLICA = 32
"""Twice an engine's largest batch. The rest queue in the runner, so a free slot is refilled in the same step."""
_MIN_ROWS_PER_REPLICA = 4
"""With an adopted server, queues start and end this short. Its speed is uncertain, and a queued row cannot move."""
_MAX_CONCURRENT_ROWS = 192
"""Each has a socket, and macOS allows 256 open files by default."""
_POLL_SECONDS, _RETRY_SECONDS = 1.0, 1.0
_STALL_SECONDS = 15.0
_OUTAGE_CODES = frozenset({"instance_deleted", "node_lost", "node_stopping", "not_ready"})
_CRASH_CODES = frozenset({"group_lost", "runner_failed"})
_CODES_WITH_REMEDY = frozenset(
    {
        "context_overflow",
        "truncated",
        "no_answer",
        "unsupported",
        "bad_label",
        "bad_template",
        "missing_capability",
        "missing_extra",
    }
)
_MAX_CRASHES = 2
"""Retries per row. A runner crash fails all its rows, so a single crash does not show which row caused it."""


class Dispatcher:
    """Runs pending rows (inputs without a result) and appends their records (results or errors) to the output file."""

    def __init__(self, host: Host, index: RowIndex) -> None:
        self._console = host.console
        self._node = host.async_client()
        self._index = index
        self._journal: Journal | None = None
        self._n_run = 0
        self._checked_ids = set[str]()
        self.failures = Counter[str]()
        """The number of failed rows by error code."""
        self.hints = dict[str, str]()
        """A remedy for each of those codes."""
        self.stop_signal: int | None = None
        """The signal that was turned into a KeyboardInterrupt, and that should end the process."""
        self.busy_seconds = 0.0
        # Limits how many rows run at once. `_monitor` raises the limit when it finds ready replicas.
        self._window = trio.CapacityLimiter(1)
        self._started_at = 0.0
        self._last_progress_at = time.monotonic()
        self._wait_reason = ""
        self._warn_once = cache(self._console.note)

    def run(self, model: ServedModel, journal: Journal | None) -> None:
        """Run the pending rows of a model. Raises ExoError or OSError if the job cannot go on."""
        self._journal = journal
        self._started_at = self._last_progress_at = time.monotonic()
        try:
            # Otherwise Ctrl-C could come between a row's record in the journal and its entry in the index.
            trio.run(self._dispatch, model, restrict_keyboard_interrupt_to_checkpoints=True)
        except BaseExceptionGroup as group:
            error: BaseException = group  # Each nursery wraps errors in a group. Raise the first one by itself.
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            raise error from None
        finally:
            self.busy_seconds += time.monotonic() - self._started_at
            self._console.end_progress()

    def fail_bad_rows(self) -> None:
        """Give each row that cannot run its error."""
        for number, key, request in self._index.iter_bad_rows():
            self._index.finish_row(number, self._fail_bad_row(key, request))

    def _fail_bad_row(self, key: str, request: RowRequest) -> JsonObject:
        return self._record_failure(key, request, BadDataError(str(request.row.problem), code="bad_row"))

    def _record_failure(self, key: str, request: RowRequest, error: ExoError) -> JsonObject:
        if error.code == "missing_capability" and "capabilities" in error.details:
            self.hints[error.code] = Hint.advice("these rows need a job of their own, with another --model")
        elif request.row.remedy:
            self.hints[request.row.remedy] = request.row.remedy
        elif error.hints and error.code in _CODES_WITH_REMEDY:
            self.hints[error.code] = error.hints[0]
        elif isinstance(error, BadDataError | UsageError):
            self.hints[error.code] = Hint.advice("correct or remove these rows, and run the same command again")
        else:
            self.hints[error.code] = Hint.advice("the same command runs these rows again")
        self.failures[error.code] += 1
        return request.format_failure(key, error)

    async def _interrupt_on_signal(self) -> None:
        """Treat `kill` and a closed terminal like Ctrl-C, so that the job can write its finished rows."""
        numbers = [each for each in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(each) is signal.SIG_DFL]
        if not numbers:  # `nohup` ignores SIGHUP.
            return
        try:
            for number in numbers:  # `timeout` and a closing terminal send their signal twice.
                signal.signal(number, signal.SIG_IGN)
            with trio.open_signal_receiver(*numbers) as signals:
                self.stop_signal = await anext(signals)
        finally:
            if not self.stop_signal:
                for number in numbers:
                    signal.signal(number, signal.SIG_DFL)
        raise KeyboardInterrupt

    async def _dispatch(self, model: ServedModel) -> None:
        async with trio.open_nursery() as monitors:
            monitors.start_soon(self._monitor, model)
            monitors.start_soon(self._interrupt_on_signal)
            await self._run_rows(model)
            monitors.cancel_scope.cancel()

    async def _run_rows(self, model: ServedModel) -> None:
        """Start a task for each pending row as soon as the concurrency window has room, and wait for them all."""
        async with trio.open_nursery() as rows:
            for number, key, request in self._index.iter_pending():
                await self._window.acquire_on_behalf_of(key)
                rows.start_soon(self._run_row, model, number, key, request)

    def _count_rows_left(self) -> int:
        return self._index.n_rows - self._index.n_done

    async def _monitor(self, model: ServedModel) -> None:
        """Periodically scale the limit on concurrent rows to the ready replicas, show progress and sync the journal."""
        last_reply_at = time.monotonic()
        while True:
            try:
                instances = select_matches(await self._node.call(rpc.instances(model=model.target)))
                await self._check_replicas(model, {item["instance_id"] for item in instances})
            except UnavailableError:  # Give the node time to restart before failing the job.
                if time.monotonic() - last_reply_at > MAX_OUTAGE_SECONDS:
                    raise
            else:
                last_reply_at = time.monotonic()
                n_ready = sum(item["status"] == "ready" for item in instances)
                max_rows = min(_MAX_CONCURRENT_ROWS, max(1, _ROWS_PER_REPLICA * n_ready))
                if n_ready > 1 and any(is_adopted(item) or is_hosted(item) for item in instances):
                    n_left = self._count_rows_left()
                    max_rows = min(max_rows, _MIN_ROWS_PER_REPLICA * n_ready + min(self._n_run, n_left // 4))
                self._window.total_tokens = max_rows  # This is a trio.CapacityLimiter, which calls its slots "tokens".
            self._show_progress()
            if self._journal:
                await trio.to_thread.run_sync(self._journal.sync)
            await trio.sleep(_POLL_SECONDS)

    async def _check_replicas(self, model: ServedModel, instance_ids: set[str]) -> None:
        """Raise ConflictError if a new instance, as after a reload, has other weights than the job started with."""
        if instance_ids <= self._checked_ids:
            return
        reply = await self._node.call(rpc.instances(model=model.target, details=True))
        new_weights = set(reply.get("weights", ())) - set(model.weights)
        if select_pinned(new_weights) and select_pinned(model.weights):
            hint = Hint.advice("run the same command to answer all rows with the new ones")
            raise ConflictError(f"the weights of {model.name} changed during the job", hint)
        if new_weights:
            self._warn_once(f"warning: cannot tell whether a new replica of {model.name} has the same weights")
        if set(map(identify_source, reply.get("sources", ()))) - set(map(identify_source, model.sources)):
            self._warn_once(f"warning: a new replica of {model.name} has another adopted model or --kv-bits")
        self._checked_ids |= instance_ids

    def _show_progress(self) -> None:
        """Show the row counts, the estimated time left and, if no row has finished lately, the reason for the wait."""
        now = time.monotonic()
        n_left = self._count_rows_left()
        parts = [f"rows: {self._index.n_done}/{self._index.n_rows}"]
        if self.failures:
            parts.append(f"{self.failures.total()} failed")
        if self._n_run:
            seconds_left = round((self.busy_seconds + now - self._started_at) * n_left / self._n_run)
            parts.append(f"{timedelta(seconds=seconds_left)} left")
        if reason := self._explain_stall():
            parts.append(reason)
        self._console.progress(", ".join(parts))

    def _explain_stall(self) -> str:
        """Return what the rows wait for, or "" if one has finished lately."""
        is_stalled = time.monotonic() - self._last_progress_at > _STALL_SECONDS
        return self._wait_reason if is_stalled else ""

    async def _run_row(self, model: ServedModel, number: int, key: str, request: RowRequest) -> None:
        record = await self._answer(model, key, request)
        if self._journal:
            self._journal.append(request, record)
        self._index.finish_row(number, record)

    async def _answer(self, model: ServedModel, key: str, request: RowRequest) -> JsonObject:
        """Return a row's result or failure, and free its slot in the concurrency window."""
        try:
            record = await self._generate_with_retries(model, key, request)
        except InternalError, NotFoundError, UnavailableError:
            raise  # The next row would fail too.
        except ExoError as error:
            record = self._record_failure(key, request, error)
            if self.failures.total() <= MAX_REPORTED_ROWS:
                self._console.warning(f"{request.row.position}: {error.message}")
        self._n_run += 1
        self._last_progress_at = time.monotonic()
        self._wait_reason = ""
        self._window.release_on_behalf_of(key)
        return record

    async def _generate_with_retries(self, model: ServedModel, key: str, request: RowRequest) -> JsonObject:
        """Generate a row's record, retrying a few runner crashes, and an outage until it has lasted too long."""
        n_crashes = 0
        first_failed_at = math.inf
        while True:
            try:
                return await self._generate(model, key, request, model.preset.get("context_tokens"))
            except ExoError as error:
                first_failed_at = min(first_failed_at, time.monotonic())
                self._wait_reason = error.message
                if error.code in _CRASH_CODES and n_crashes < _MAX_CRASHES:
                    n_crashes += 1
                elif isinstance(error, UnavailableError) or error.code in _OUTAGE_CODES:
                    stalled_since = max(first_failed_at, self._last_progress_at)
                    if time.monotonic() - stalled_since > MAX_OUTAGE_SECONDS:
                        message = f"no row could run for {MAX_OUTAGE_SECONDS:g} s: {error.message}"
                        raise UnavailableError(message, *error.hints, code=error.code) from None
                else:
                    raise
            await trio.sleep(_RETRY_SECONDS)

    async def _generate(self, model: ServedModel, key: str, request: RowRequest, min_context: int | None) -> JsonObject:
        """Run a row, again on any longer context if one cuts it off, and return its record. Raises ExoError."""
        body = request.parse()
        deltas = list[ChoiceDelta]()
        if isinstance(body, EmbeddingRequest):
            await body.prepare()
        params: rpc.RoutingParams = {"model": model.target, "client": "exo batch", "background": True}
        if min_context:
            params["placement"] = {"context_tokens": min_context}
        node_request = request.to_node_request(model.preset, body).with_params(params)
        if request.row.image_digest:  # The index holds no pictures, because a folder of them may not fit in TMPDIR.
            image, digest = read_picture(request.row.file)
            if digest != request.row.image_digest:
                raise ConflictError("the picture changed during the job")
            messages = cast("list[JsonObject]", node_request.choices[0]["messages"])
            messages[-1]["images"] = [image]
        generation = Generation(key, self._node, node_request)
        async with trio.open_nursery() as nursery:
            generation.start(nursery)
            with suppress(ExoError):  # Raised again below, where the nursery cannot wrap it in a group.
                while (events := await generation.receive_events(_STALL_SECONDS)) is not None:
                    deltas += (event for event in events if isinstance(event, ChoiceDelta))
                    self._wait_reason = generation.wait_reason or self._wait_reason
        await generation.receive_events()  # Raises the suppressed error, if there was one.

        await self._check_replicas(model, {result.item["instance_id"] for result in generation.results})
        for result in generation.results:
            if result.item.get("cut_by") == "context":
                cut_at = max(result.item["source"]["context_tokens"], min_context or 0)
                if any(source["context_tokens"] > cut_at for source in model.sources):
                    with suppress(NotFoundError):  # That replica is gone, so the row is reported as cut.
                        return await self._generate(model, key, request, cut_at + 1)
            if (warning := result.item["usage"].get("warning")) and not result.item.get("is_empty"):  # That row fails.
                self._warn_once(f"warning: {warning}")
            if labels := short_schemas.list_labels(generation.request.choices[result.choice]):
                _unquote_label(deltas, result, labels)
        record_id = build_record_id(key, get_token_limit(generation.request), generation.results, model.tags)
        return request.format_result(record_id, body, deltas, generation.results)


def _unquote_label(deltas: list[ChoiceDelta], result: ChoiceResult, labels: list[str]) -> None:
    """Replace a choice's JSON string with its label, unless it was cut off. Raises BadStateError if it is no label."""
    chunks = [each.event for each in deltas if each.choice == result.choice and each.event["type"] == "chunk"]
    if result.item["finish_reason"] != "length":
        label = short_schemas.parse_label("".join(chunk["text"] for chunk in chunks), labels)
        for chunk in chunks:
            chunk["text"] = label if chunk is chunks[0] else ""
