"""The event loop that drives the sans-IO replica and performs its effects."""

import logging
from collections import Counter, deque
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from time import time_ns

import trio

from exo_cli.engine.core.consensus.effects import (
    Appended,
    AppendFailed,
    Effects,
    EndTask,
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
from exo_cli.engine.core.protocol.log_format import Header, encode_record
from exo_cli.engine.core.protocol.messages import (
    Answer,
    Envelope,
    ForeignMessageError,
    GetTail,
    Message,
    Refusal,
    Tail,
    Vote,
    pack,
    unpack,
)
from exo_cli.engine.core.runners import changed
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload
from exo_cli.engine.log.journal import Journal
from exo_cli.engine.node.recorder import Recorder
from exo_cli.engine.ports import EventLog, Transport

# Journal entry kinds that are also logged as warnings. `{address}` and `{why}` are fields of the entry.
WARNINGS = {
    "peer failed": "peer {address}: {why} (retrying)",
    "hello refused": "rejected the node at {address}: {why}",
    "not strict": "the cluster continues without a quorum: {why}",
    "took over": "this node is now the master: {why}",
    "undone": "the cluster continued without this node; rolled back the changes it {why}",
    "diverged": "state diverged from the master's, resynchronizing: {why}",
    "joined another cluster": "this node {why}; its log is kept in abandoned/",
    "snapshot refused": "rejected the master's snapshot: {why}",
}
_REPEATED = "hello refused"
_KEPT = 256
_LOG = logging.getLogger(__name__)


class Notes:
    """Routes the replica's journal entries to the journal, drop counters and warning log.

    `dropped` counts discarded messages by reason since startup.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.dropped: Counter[str] = Counter()
        self._warned: dict[str, str] = {}

    def take(self, note: JournalEntry) -> None:
        """Count or journal an entry, and log a warning if operators need to see it."""
        if note.kind == "dropped":
            self.drop(str(note.fields.get("why")))
            return
        self.journal.note(note.kind, **note.fields)
        if (template := WARNINGS.get(note.kind)) is not None:
            self._warn(note.kind, template, str(note.fields.get("address", "")), str(note.fields.get("why", "")))

    def drop(self, why: str) -> None:
        """Count a discarded message."""
        self.dropped[why] += 1
        self.journal.count(why)

    def _warn(self, kind: str, text: str, address: str, why: str) -> None:
        """Log a warning, suppressing repeated handshake rejections of the same peer.

        The address and reason are untrusted, so the history is bounded and the output escaped.
        """
        if len(self._warned) >= _KEPT:
            self._warned.clear()
        if kind != _REPEATED or self._warned.get(address) != why:
            self._warned[address] = why
            _LOG.warning("%s", repr(text.format(address=address, why=why))[1:-1])


TAIL_BYTES = 1 << 20
# Keep batches small: reads block appends.
READ_BYTES = 1 << 17
ANSWER_SECONDS = 10.0
ROTATE_SECONDS = 60.0


class Waiter:
    """The single pending response to a local command or a peer request."""

    def __init__(self, envelope: Envelope | None = None) -> None:
        """`envelope` is the peer's request, if any."""
        self.envelope = envelope
        self.answer: Answer | Message | None = None
        self.is_answered = trio.Event()

    def give(self, answer: Answer | Message) -> None:
        self.answer = answer
        self.is_answered.set()


class Pump:
    """Feeds inputs to the replica one at a time and performs the resulting effects.

    Effects run in this order: journal, vote, log reset, append, send, execute, respond, stop. An append is durable
    before `Appended` is fed back, with no other input in between, so only logged events become visible. If a vote
    cannot be persisted, that step's messages and appends are withheld, but its local effects still run.
    """

    def __init__(
        self,
        replica: Replica,
        log: EventLog,
        notes: Notes,
        transport: Transport,
        nursery: trio.Nursery,
        act: Callable[[Action | CancelDownload | EndTask], None],
        leave: Callable[[StopNode], None],
        keep_vote: Callable[[Vote], None],
        *,
        writes_to_disk: bool,
        recorder: Recorder | None = None,
    ) -> None:
        """Connect the replica to its I/O.

        `execute` must not block, `on_stop` starts the shutdown, and `persist_vote` may raise OSError. `recorder`, if
        given, must wrap `replica`.
        """
        self._door = recorder or replica
        self.replica, self.log, self.notes, self.transport = replica, log, notes, transport
        self.read_only = ""
        self._restart: Header | None = None
        self._next_rotation = float("-inf")
        self._nursery, self._act, self._leave, self._writes_to_disk = nursery, act, leave, writes_to_disk
        self._keep_vote = keep_vote
        self._send_input, self._inputs = trio.open_memory_channel[Input](4096)
        self._changed = trio.Event()
        self._disk = trio.Lock()

    def now(self) -> Now:
        """Read the monotonic and wall clocks."""
        return Now(trio.current_time(), datetime.fromtimestamp(time_ns() / 1e9, UTC))

    async def feed(self, given: Input) -> None:
        """Queue an input for the replica."""
        await self._send_input.send(given)

    async def start(self) -> None:
        """Start the replica and perform its initial effects."""
        await self._carry_out(self._door.start(self.now()))

    async def run(self) -> None:
        """Process queued inputs until cancelled."""
        async for event in self._inputs:
            await self._carry_out(self._door.step(event, self.now()))

    async def wait_changed(self, seconds: float) -> None:
        """Wait for the next state change, for at most `seconds`."""
        with trio.move_on_after(seconds):
            await self._changed.wait()

    async def records(self, first_index: int) -> list[Record]:
        """Read one batch of committed records from `first_index`; empty if that index is not committed yet.

        Raises:
            NotFoundError: the log no longer retains `first_index`.
        """
        async with self._disk:
            last_index, read = self.replica.state.index, partial(self.log.read, first_index, limit_bytes=READ_BYTES)
            if first_index > last_index:
                return []
            records = await trio.to_thread.run_sync(read) if self._writes_to_disk else read()
        return [record for record in records if record.index <= last_index]

    async def _carry_out(self, first: Effects) -> None:
        pending = deque([first])
        while pending:
            effects = pending.popleft()
            for entry in effects.journal:
                self.notes.take(entry)
            vote_is_durable = effects.vote is None or await self._written(partial(self._keep_vote, effects.vote))
            if effects.reset_log is not None:
                self._restart = effects.reset_log
                await self._written(self._begin_anew)
            if effects.records:
                outcome = await self._append(effects) if vote_is_durable else AppendFailed(self.read_only)
                pending.append(self._door.step(outcome, self.now()))
            for message in effects.messages:
                if vote_is_durable or isinstance(message, Subscribe):
                    self._send(message)
                elif isinstance(message, SendRequest):
                    self._nursery.start_soon(self.feed, ResponseReceived(message.request_id, None, "request not sent"))
            for action in effects.actions:
                self._act(action)
            for response in effects.responses:
                assert isinstance(response.reply_to, Waiter), "reply_to must be a future"
                response.reply_to.give(response.result)
            if effects.stop is not None:
                self._leave(effects.stop)
        rotation_due = self.log.is_full and trio.current_time() >= self._next_rotation
        if rotation_due and self.replica.state.index == self.log.last_index:
            await self._rotate()

    async def _append(self, effects: Effects) -> Appended | AppendFailed:
        def write() -> None:
            self._begin_anew()
            self.log.append(effects.records)

        if await self._written(write):
            return Appended(effects.records[-1].index)
        return AppendFailed(self.read_only)

    async def _rotate(self) -> None:
        """Start a new log segment with a state snapshot. On failure, keep the current segment and retry later."""
        header = self.replica.header()
        try:
            await self._on_disk(partial(self.log.rotate, header))
        except OSError as error:
            _LOG.warning("cannot rotate the event log, keeping the current segment: %s", error)
            self._next_rotation = trio.current_time() + ROTATE_SECONDS

    def _begin_anew(self) -> None:
        """Reset the log if a reset is pending, including one that failed earlier, e.g. on a full disk."""
        if self._restart is not None:
            self.log.restart(self._restart)
            self._restart = None

    async def _written(self, work: Callable[[], None]) -> bool:
        """Run a disk write and return whether it succeeded. After a failure, the node is read-only until one does."""
        try:
            await self._on_disk(work)
        except OSError as error:
            if not self.read_only:
                _LOG.error("cannot write the event log, this node is read-only: %s", error)
            self.read_only = str(error)
            return False
        if self.read_only:
            _LOG.warning("the event log is writable again")
            self.read_only = ""
        self._wake()
        return True

    async def _on_disk(self, work: Callable[[], None]) -> None:
        if self._writes_to_disk:
            with trio.CancelScope(shield=True):
                async with self._disk:
                    await trio.to_thread.run_sync(work)
        else:
            work()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # Network -----------------------------------------------------------------------------------------------------

    def _send(self, message: Publish | SendRequest | SendResponse | Subscribe) -> None:
        match message:
            case Publish():
                self.transport.publish(message.topic, pack(self.replica.envelope(message.message)))
            case SendRequest():
                self._nursery.start_soon(self._ask, message)
            case SendResponse():
                assert isinstance(message.reply_to, Waiter), "reply_to must be a future"
                message.reply_to.give(self._filled(message))
            case Subscribe():
                set_subscription = self.transport.follow if message.enabled else self.transport.unfollow
                set_subscription(message.address, message.topic)

    async def _ask(self, ask: SendRequest) -> None:
        try:
            envelope = await self.request(ask.address, ask.message, ask.timeout_seconds)
        except (trio.BrokenResourceError, trio.TooSlowError, ForeignMessageError) as error:
            await self.feed(ResponseReceived(ask.request_id, None, str(error) or "no response"))
        else:
            await self.feed(ResponseReceived(ask.request_id, envelope))

    async def request(self, address: str, message: Message, seconds: float, *, data: bool = False) -> Envelope:
        """Send a request to a peer and return its response.

        Raises:
            trio.BrokenResourceError, trio.TooSlowError: see `ports.Transport`.
            InvalidMessageError: the response is malformed or uses another protocol.
        """
        payload = pack(self.replica.envelope(message))
        return unpack(await self.transport.request(address, payload, timeout_seconds=seconds, data=data))

    def _filled(self, reply: SendResponse) -> Message:
        """Fill a `LogTail` response with log records; return any other response unchanged."""
        assert isinstance(reply.reply_to, Waiter), "reply_to must be a future"
        request = reply.reply_to.envelope.body if reply.reply_to.envelope else None
        if not isinstance(reply.message, Tail) or not isinstance(request, GetTail):
            return reply.message
        try:
            return self._tail(request, reply.message)
        except (BadDataError, OSError) as error:
            _LOG.error("cannot read the event log, sending the follower a snapshot instead: %s", error)
            return changed(reply.message, {"snapshot_needed": True})

    def _tail(self, asked: GetTail, tail: Tail) -> Tail:
        first_index = asked.first_index
        is_retained = self.log.first_index <= first_index <= self.log.last_index + 1
        previous = (
            self.log.read(first_index - 1, limit_bytes=1)[:1]
            if is_retained and first_index > self.log.first_index
            else []
        )
        if not is_retained or (previous and previous[0].term != asked.previous_term):
            return changed(tail, {"snapshot_needed": True})
        records = self.log.read(first_index, limit_bytes=TAIL_BYTES) if first_index <= self.log.last_index else []
        lines = tuple(encode_record(record).decode().rstrip("\n") for record in records)
        return changed(tail, {"lines": lines})

    async def listen(self) -> None:
        """Queue the messages that peers publish, until cancelled."""
        while True:
            for _topic, payload in await self.transport.hear():
                try:
                    envelope = unpack(payload)
                except ForeignMessageError as error:
                    self.notes.drop(error.reason)
                else:
                    await self.feed(MessageReceived(envelope))

    async def answer_node(self, envelope: Envelope) -> Message:
        """Pass a peer's request to the replica and return its response, or a rejection on timeout."""
        future = Waiter(envelope)
        await self.feed(RequestReceived(envelope, future))
        with trio.move_on_after(ANSWER_SECONDS):
            await future.is_answered.wait()
        if isinstance(future.answer, Answer) or future.answer is None:
            return Refusal(code="timeout", reason="request timed out")
        return future.answer
