"""The event loop that drives the sans-IO replica and performs its effects."""

import logging
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from time import time_ns
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.core.consensus.effects import (
    Appended,
    AppendFailed,
    CommandSubmitted,
    Effects,
    Input,
    JournalEntry,
    MessageReceived,
    Now,
    Publish,
    RequestReceived,
    ResponseReceived,
    SendRequest,
    SendResponse,
    StopNode,
    Subscribe,
)
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.event_cursor import EventCursor
from exo_cli.engine.core.protocol.log_format import SegmentHeader, encode_record
from exo_cli.engine.core.protocol.messages import (
    CommandResult,
    Envelope,
    ErrorResponse,
    GetLogTail,
    GetSnapshot,
    Hello,
    InvalidMessageError,
    LogRepair,
    LogTail,
    Message,
    Snapshot,
    Vote,
)
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload
from exo_cli.engine.core.scheduler.routing import RoutingTable
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.log.contract import EventLog
from exo_cli.engine.log.feed import READ_BATCH_BYTES, get_head
from exo_cli.engine.log.journal import Journal
from exo_cli.engine.log.repair import attach_repair, build_snapshot_request, verify_repair
from exo_cli.engine.net.contract import Transport
from exo_cli.engine.node.peer_network import PeerNetwork

if TYPE_CHECKING:
    from exo_cli.engine.node.recorder import Recorder

# Journal entry kinds that are also logged as warnings. `{address}` and `{why}` are fields of the entry.
WARNINGS = {
    "peer failed": "peer {address}: {why} (retrying)",
    "hello refused": "rejected the node at {address}: {why}",
    "address changed": "this node's address is now {address} ({why})",
    "took over": "this node is now the master: {why}",
    "undone": "the cluster continued without this node; rolled back the changes it {why}",
    "restored": "this node's data directory is from a backup: {why}",
    "diverged": "state diverged from the master's, resynchronizing: {why}",
    "joined another cluster": "this node {why}; its log is kept in abandoned/",
    "snapshot refused": "rejected the master's snapshot: {why}",
}
_MAX_TRACKED_WARNINGS = 256
_LOG = logging.getLogger(__name__)


class Diagnostics:
    """Routes the replica's journal entries to the journal, drop counters and warning log.

    `dropped` counts discarded messages by reason since startup.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.dropped: Counter[str] = Counter()
        self._last_warnings: dict[str, str] = {}

    def record(self, entry: JournalEntry) -> None:
        """Count or journal an entry, and log a warning if operators need to see it."""
        if entry.kind == "dropped":
            self.count_dropped(str(entry.fields.get("why")))
            return
        self.journal.record(entry.kind, **entry.fields)
        if (template := WARNINGS.get(entry.kind)) is not None:
            self._warn(entry.kind, template, str(entry.fields.get("address", "")), str(entry.fields.get("why", "")))

    def count_dropped(self, reason: str) -> None:
        self.dropped[reason] += 1
        self.journal.increment(reason)

    def _warn(self, kind: str, template: str, address: str, reason: str) -> None:
        """Log a warning, unless it repeats the last handshake rejection of the same address.

        The address and reason are untrusted, so the history is bounded and the output escaped.
        """
        if len(self._last_warnings) >= _MAX_TRACKED_WARNINGS:
            self._last_warnings.clear()
        if kind == "hello refused" and self._last_warnings.get(address) == reason:
            return
        self._last_warnings[address] = reason
        message = template.format(address=address, why=reason)
        escaped = repr(message)[1:-1]  # without the quotes
        _LOG.warning("%s", escaped)


MAX_TAIL_BYTES = 1 << 20
RESPONSE_TIMEOUT_SECONDS = 10.0
SUBMIT_TIMEOUT_SECONDS = 10.0
ROTATE_RETRY_SECONDS = 60.0


class ResponseFuture:
    """The single pending response to a local command or a peer request."""

    def __init__(self, envelope: Envelope | None = None) -> None:
        self.envelope = envelope
        self.result: CommandResult | Message | None = None
        self.done = trio.Event()

    def set_result(self, result: CommandResult | Message) -> None:
        self.result = result
        self.done.set()


class EventLoop:
    """Feeds inputs to the replica one at a time and performs the resulting effects.

    Effects run in this order: journal, vote, log reset, append, send, execute, respond, stop. An append is durable
    before `Appended` is fed back, with no other input in between, so only logged events become visible. If a vote
    cannot be persisted, that step's messages and appends are withheld, but its local effects still run.
    """

    def __init__(
        self,
        replica: Replica,
        log: EventLog,
        diagnostics: Diagnostics,
        transport: Transport,
        nursery: trio.Nursery,
        execute: Callable[[Action | CancelDownload | EndTask], None],
        on_stop: Callable[[StopNode], None],
        persist_vote: Callable[[Vote], None],
        *,
        recorder: Recorder | None = None,
    ) -> None:
        """Connect the replica to its I/O.

        `execute` must not block, `on_stop` starts the shutdown, and `persist_vote` may raise OSError. `recorder`, if
        given, must wrap `replica`.
        """
        self._state_machine = recorder or replica
        self.replica = replica
        self.log = log
        self.diagnostics = diagnostics
        self.transport = transport
        self.network = PeerNetwork(replica, transport)
        self.routing_table = RoutingTable()
        self.write_error = ""
        self.write_failed_at = float("-inf")
        self._pending_reset: SegmentHeader | None = None
        self._pending_repair: LogRepair | None = None
        self._next_rotation = float("-inf")
        self._nursery = nursery
        self._execute = execute
        self._on_stop = on_stop
        self._persist_vote = persist_vote
        self._send_input, self._inputs = trio.open_memory_channel[Input](4096)
        self._changed = trio.Event()
        self._disk_lock = trio.Lock()

    def now(self) -> Now:
        return Now(trio.current_time(), datetime.fromtimestamp(time_ns() / 1e9, UTC))

    async def enqueue(self, event: Input) -> None:
        await self._send_input.send(event)

    async def submit(self, submission: Submission) -> CommandResult:
        future = ResponseFuture()
        await self.enqueue(CommandSubmitted(submission, future, SUBMIT_TIMEOUT_SECONDS))
        await future.done.wait()
        assert isinstance(future.result, CommandResult), "a submission must yield a command result"
        return future.result

    async def start(self) -> None:
        await self._apply_effects(self._state_machine.start(self.now()))

    async def run(self) -> None:
        async for event in self._inputs:
            await self._apply_effects(self._state_machine.step(event, self.now()))

    async def wait_changed(self, seconds: float) -> None:
        """Wait for the next state change, for at most `seconds`."""
        with trio.move_on_after(seconds):
            await self._changed.wait()

    async def read_records(self, first_index: int) -> list[Record]:
        """Read one batch of committed records from `first_index`; empty if that index is not committed yet.

        Raises:
            NotFoundError: the log no longer retains `first_index`.
            BadDataError: its files are damaged, unreadable or gone.
        """
        async with self._disk_lock:  # An append in progress ends first.
            if first_index > self.replica.state.index:
                return []

        def read(log: EventLog, head: EventCursor) -> list[Record]:
            records = log.read(first_index, limit_bytes=READ_BATCH_BYTES)
            return [record for record in records if record.index <= head.last_index]

        return await self.read_log(read)

    async def read_log[ResultT](self, read: Callable[[EventLog, EventCursor], ResultT]) -> ResultT:
        """Call `read` with the locked log and the state's position, which may be behind it. Raises BadDataError."""
        async with self._disk_lock:
            operation = partial(read, self.log, get_head(self.replica.state))
            try:
                return await trio.to_thread.run_sync(operation)
            except OSError as error:
                raise BadDataError(f"cannot read the event log: {error}", "exo status") from error

    async def _apply_effects(self, initial: Effects) -> None:
        """Perform a step's effects, then those that its append causes, and finally rotate the log if that is due."""
        pending = deque([initial])
        while pending:
            effects = pending.popleft()
            for entry in effects.journal:
                self.diagnostics.record(entry)
            vote_is_durable = effects.vote is None or await self._try_write(partial(self._persist_vote, effects.vote))
            if effects.reset_log is not None:
                await self._reset_log(effects.reset_log, effects.log_repair)
            if effects.records:
                outcome = await self._append(effects) if vote_is_durable else AppendFailed(self.write_error)
                pending.append(self._state_machine.step(outcome, self.now()))
            self._send_messages(effects, vote_is_durable=vote_is_durable)
            for action in effects.actions:
                self._execute(action)
            for response in effects.responses:
                assert isinstance(response.reply_to, ResponseFuture), "reply_to must be a future"
                response.reply_to.set_result(response.result)
            if effects.stop is not None:
                self._on_stop(effects.stop)
        self.network.sync()
        if self._is_ready_to_rotate():
            await self._rotate()

    async def _reset_log(self, header: SegmentHeader, repair: LogRepair | None) -> None:
        """Make the log continue from the snapshot in `header`. A failed reset is retried before the next append.

        With a `repair`, the log keeps the records that it shares with the master's log. Otherwise the log starts over.
        """
        # A reset also happens when the node joins another cluster. If an earlier reset failed, the log on disk may
        # therefore still belong to the old cluster, and must not be repaired.
        has_earlier_reset_failed = self._pending_reset is not None
        self._pending_repair = None if has_earlier_reset_failed else repair
        self._pending_reset = header
        await self._try_write(self._apply_pending_reset)

    def _is_ready_to_rotate(self) -> bool:
        is_due = self.log.is_full and trio.current_time() >= self._next_rotation
        # A new segment starts with a snapshot, which must be of the state at the log's last record.
        return is_due and self.replica.state.index == self.log.last_index

    async def _append(self, effects: Effects) -> Appended | AppendFailed:
        """Append a step's records to the log, and return the outcome as the replica's next input."""

        def write_records() -> None:
            self._apply_pending_reset()
            self.log.append(effects.records)

        if await self._try_write(write_records):
            now = self.now().at
            for record in effects.records:
                self.routing_table.observe(record.event, now)
            return Appended(effects.records[-1].index)
        return AppendFailed(self.write_error)

    async def _rotate(self) -> None:
        """Start a new log segment with a state snapshot. On failure, keep the current segment and retry later."""
        header = self.replica.build_header()
        try:
            await self._run_disk_io(partial(self.log.rotate, header))
        except OSError as error:
            _LOG.warning("cannot rotate the event log, keeping the current segment: %s", error)
            self._next_rotation = trio.current_time() + ROTATE_RETRY_SECONDS

    def _apply_pending_reset(self) -> None:
        """Move the log to the pending snapshot, if any, including one that failed earlier (e.g. on a full disk).

        With a valid repair, only the divergent suffix is replaced. Otherwise the log restarts from the snapshot.
        """
        header = self._pending_reset
        if header is None:
            return
        repair = self._pending_repair
        self._pending_repair = None  # a retry restarts the log, which needs less space and works from any state
        is_repaired = repair is not None and self._try_repair(repair, header)
        if not is_repaired:
            self.log.restart(header)
        self._pending_reset = None

    def _try_repair(self, repair: LogRepair, header: SegmentHeader) -> bool:
        try:
            records = verify_repair(self.log, repair, header)
        except BadDataError:
            return False
        if records is None:  # This log lacks the position at which the repair starts.
            return False
        self.log.repair(repair.index, records, header)
        return True

    async def _try_write(self, operation: Callable[[], None]) -> bool:
        """Run a disk write and return whether it succeeded. A failure makes the node read-only until a success."""
        try:
            await self._run_disk_io(operation)
        except OSError as error:
            if not self.write_error:
                _LOG.error("cannot write the event log, this node is read-only: %s", error)
            self.write_error = str(error)
            self.write_failed_at = trio.current_time()
            return False
        if self.write_error:
            _LOG.warning("the event log is writable again")
            self.write_error = ""
        self._changed.set()  # Wake the callers of `wait_changed`.
        self._changed = trio.Event()
        return True

    async def _run_disk_io(self, operation: Callable[[], None]) -> None:
        """Run a log operation in a thread, locked and shielded from cancellation."""
        with trio.CancelScope(shield=True):
            async with self._disk_lock:
                await trio.to_thread.run_sync(operation)

    # Network -----------------------------------------------------------------------------------------------------

    def _send_messages(self, effects: Effects, *, vote_is_durable: bool) -> None:
        """Send a step's messages. If its vote was not persisted, only subscribe, and report requests as failed."""
        for message in effects.messages:
            if vote_is_durable or isinstance(message, Subscribe):
                self._send(message)
            elif isinstance(message, SendRequest):
                self._nursery.start_soon(self.enqueue, ResponseReceived(message.request_id, None, "request not sent"))

    def _send(self, message: Publish | SendRequest | SendResponse | Subscribe) -> None:
        match message:
            case Publish():
                self.network.publish(message)
            case SendRequest():
                self._nursery.start_soon(self._send_request, self._add_term_boundaries(message))
            case SendResponse():
                assert isinstance(message.reply_to, ResponseFuture), "reply_to must be a future"
                message.reply_to.set_result(self._add_log_to_response(message))
            case Subscribe():
                self.network.subscribe(message)

    async def _send_request(self, request: SendRequest) -> None:
        try:
            envelope = await self.request(request.address, request.message, request.timeout_seconds)
        except (trio.BrokenResourceError, trio.TooSlowError, InvalidMessageError) as error:
            await self.enqueue(ResponseReceived(request.request_id, None, str(error) or "no response"))
        else:
            await self.enqueue(ResponseReceived(request.request_id, envelope))

    async def request(self, address: str, message: Message, seconds: float, *, data: bool = False) -> Envelope:
        """Send a request to the peer that advertises `address`. See `PeerNetwork.request`."""
        return await self.network.request(address, message, seconds, data=data)

    def _add_term_boundaries(self, request: SendRequest) -> SendRequest:
        """Add the local log's term boundaries to a `GetSnapshot` request; return any other request unchanged.

        The master uses the boundaries to find the last record that both logs share.
        """
        if not isinstance(request.message, GetSnapshot):
            return request
        is_joining_another_cluster = self.replica.cluster_id != self.replica.state.cluster_id
        if is_joining_another_cluster:  # The logs of different clusters share no records.
            return request
        with suppress(BadDataError, OSError):
            return replace(request, message=build_snapshot_request(self.log))
        return request  # The log is unreadable, so request a plain snapshot.

    def _add_log_to_response(self, effect: SendResponse) -> Message:
        """Return the response in `effect`, with records from the log added if it is a `Snapshot` or a `LogTail`.

        If the log is unreadable, a snapshot is sent without records, and a tail tells the follower to get a snapshot.
        """
        future = effect.reply_to
        assert isinstance(future, ResponseFuture), "reply_to must be a future"
        request = future.envelope.body if future.envelope else None
        response = effect.message
        if isinstance(request, GetSnapshot) and isinstance(response, Snapshot) and request.term_ends:
            # `term_ends` describes the follower's log, so the snapshot can carry the records that the follower lacks.
            with suppress(BadDataError, OSError):
                return attach_repair(self.log, request, response)
        if isinstance(request, GetLogTail) and isinstance(response, LogTail):
            try:
                return self._read_tail(request, response)
            except (BadDataError, OSError) as error:
                _LOG.error("cannot read the event log, sending the follower a snapshot instead: %s", error)
                return copy_with(response, {"snapshot_needed": True})
        return response

    def _read_tail(self, request: GetLogTail, tail: LogTail) -> LogTail:
        """Fill a tail with the requested records, or tell a follower whose log does not match to get a snapshot."""
        first_index = request.first_index
        if self.log.term_at(first_index - 1) != request.previous_term:
            return copy_with(tail, {"snapshot_needed": True})
        records = self.log.read(first_index, limit_bytes=MAX_TAIL_BYTES) if first_index <= self.log.last_index else []
        lines = tuple(encode_record(record).decode().rstrip("\n") for record in records)
        return copy_with(tail, {"lines": lines})

    async def listen(self) -> None:
        while True:
            for message in await self.transport.receive():
                try:
                    envelope = self.network.accept(message)
                except InvalidMessageError as error:
                    self.diagnostics.count_dropped(error.reason)
                else:
                    if envelope is not None:
                        await self.enqueue(MessageReceived(envelope))

    async def handle_peer_request(self, envelope: Envelope) -> Message:
        """Pass a peer's request to the replica and return its response, or a rejection on timeout."""
        future = ResponseFuture(envelope)
        await self.enqueue(RequestReceived(envelope, future))
        with trio.move_on_after(RESPONSE_TIMEOUT_SECONDS):
            await future.done.wait()
        response = future.result
        if response is None or isinstance(response, CommandResult):  # Only local commands get a CommandResult.
            return ErrorResponse(code="timeout", reason="request timed out")
        # Record the addresses in a handshake, unless its sender uses another node's ID.
        has_duplicate_id = isinstance(response, ErrorResponse) and response.code == "duplicate_id"
        if isinstance(envelope.body, Hello) and not has_duplicate_id:
            self.network.learn(envelope)
        return response
