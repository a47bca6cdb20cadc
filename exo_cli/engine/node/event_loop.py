"""The pump: inputs into the replica, one at a time, and its effects out to log, network, machine and clients.

The order is note, vote, restart, append, send, act, answer, leave. An append is durable before `Appended` goes back in,
and nothing else is stepped meanwhile: so nobody hears of an event that is not in the log. Of a vote that the disk does
not take no other node hears, and nothing is appended that may rest on it; what this node owes itself is done.

Notes: what the core notices and the log does not hold, to where somebody looks for it: journal, counts, output.
"""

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

# What whoever runs the node has to know; `{address}` and `{why}` are the note's.
WARNINGS = {
    "peer failed": "peer {address}: {why} (it is tried again)",
    "hello refused": "a node at {address} was turned away: {why}",
    "not strict": "this cluster goes on without most of its voters: {why}",
    "took over": "this node orders events now: {why}",
    "undone": "the cluster went on without this node, and what it had {why} is undone",
    "diverged": "this node's state was not the master's, which it takes now: {why}",
    "joined another cluster": "this node {why}; its log is kept below abandoned/",
    "snapshot refused": "the master's state cannot be used: {why}",
}
_REPEATED = "hello refused"
_KEPT = 256
_LOG = logging.getLogger(__name__)


class Notes:
    """See the module. `dropped` counts messages that were not used, by reason, since the start."""

    def __init__(self, journal: Journal) -> None:
        """Nothing has been noticed."""
        self.journal = journal
        self.dropped: Counter[str] = Counter()
        self._warned: dict[str, str] = {}

    def take(self, note: JournalEntry) -> None:
        """Put a note where it belongs."""
        if note.kind == "dropped":
            self.drop(str(note.fields.get("why")))
            return
        self.journal.note(note.kind, **note.fields)
        if (text := WARNINGS.get(note.kind)) is not None:
            self._warn(note.kind, text, str(note.fields.get("address", "")), str(note.fields.get("why", "")))

    def drop(self, why: str) -> None:
        """A message was not used."""
        self.dropped[why] += 1
        self.journal.count(why)

    def _warn(self, kind: str, text: str, address: str, why: str) -> None:
        """Say it; who asks again and again is told of once. Both come from other machines: what is kept is bounded,
        what is printed plain.
        """
        if len(self._warned) >= _KEPT:
            self._warned.clear()
        if kind != _REPEATED or self._warned.get(address) != why:
            self._warned[address] = why
            _LOG.warning("%s", repr(text.format(address=address, why=why))[1:-1])


TAIL_BYTES = 1 << 20
# Nothing is written while somebody reads.
READ_BYTES = 1 << 17
ANSWER_SECONDS = 10.0
ROTATE_SECONDS = 60.0  # until a disk that took no new segment is asked again


class Waiter:
    """Somebody who waits for exactly one answer: a client of this node, or the handler of another node's request."""

    def __init__(self, envelope: Envelope | None = None) -> None:
        """`envelope` is the request, when there is one."""
        self.envelope = envelope
        self.answer: Answer | Message | None = None
        self.is_answered = trio.Event()

    def give(self, answer: Answer | Message) -> None:
        """The answer."""
        self.answer = answer
        self.is_answered.set()


class Pump:
    """See the module."""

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
        """`act` does not wait; `leave` begins the end of the node; `keep_vote` brings a vote to the disk, or raises
        OSError; a recorder of this replica stands in front of it."""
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
        """The time, from the only two clocks of the node."""
        return Now(trio.current_time(), datetime.fromtimestamp(time_ns() / 1e9, UTC))

    async def feed(self, given: Input) -> None:
        """Put an input in the line."""
        await self._send_input.send(given)

    async def start(self) -> None:
        """The replica's first step."""
        await self._carry_out(self._door.start(self.now()))

    async def run(self) -> None:
        """Step, until cancelled."""
        async for given in self._inputs:
            await self._carry_out(self._door.step(given, self.now()))

    async def wait_changed(self, seconds: float) -> None:
        """Wait until the state has changed, or some time has passed."""
        with trio.move_on_after(seconds):
            await self._changed.wait()

    async def records(self, first_index: int) -> list[Record]:
        """Committed records from `first_index` on, as many as are read quickly; none when it is yet to come.

        Raises:
            NotFoundError: the log begins later.
        """
        async with self._disk:
            last_index, read = self.replica.state.index, partial(self.log.read, first_index, limit_bytes=READ_BYTES)
            if first_index > last_index:
                return []
            found = await trio.to_thread.run_sync(read) if self._writes_to_disk else read()
        return [record for record in found if record.index <= last_index]

    async def _carry_out(self, first: Effects) -> None:
        todo = deque([first])
        while todo:
            effects = todo.popleft()
            for note in effects.journal:
                self.notes.take(note)
            is_kept = effects.vote is None or await self._written(partial(self._keep_vote, effects.vote))
            if effects.reset_log is not None:
                self._restart = effects.reset_log
                await self._written(self._begin_anew)
            if effects.records:
                done = await self._append(effects) if is_kept else AppendFailed(self.read_only)
                todo.append(self._door.step(done, self.now()))
            for message in effects.messages:
                if is_kept or isinstance(message, Subscribe):
                    self._send(message)
                elif isinstance(message, SendRequest):
                    self._nursery.start_soon(self.feed, ResponseReceived(message.request_id, None, "it was not asked"))
            for action in effects.actions:
                self._act(action)
            for answered in effects.responses:
                assert isinstance(answered.reply_to, Waiter), "answers go to who asked"
                answered.reply_to.give(answered.result)
            if effects.stop is not None:
                self._leave(effects.stop)
        is_due = self.log.is_full and trio.current_time() >= self._next_rotation
        if is_due and self.replica.state.index == self.log.last_index:
            await self._rotate()

    async def _append(self, effects: Effects) -> Appended | AppendFailed:
        def write() -> None:
            self._begin_anew()
            self.log.append(effects.records)

        if await self._written(write):
            return Appended(effects.records[-1].index)
        return AppendFailed(self.read_only)

    async def _rotate(self) -> None:
        """A new segment begins with the state; when the disk does not take it, the old one goes on."""
        header = self.replica.header()
        try:
            await self._on_disk(partial(self.log.rotate, header))
        except OSError as error:
            _LOG.warning("the log goes on in its old segment: %s", error)
            self._next_rotation = trio.current_time() + ROTATE_SECONDS

    def _begin_anew(self) -> None:
        """Restart the log if that is due; a disk that was full then may have room now."""
        if self._restart is not None:
            self.log.restart(self._restart)
            self._restart = None

    async def _written(self, work: Callable[[], None]) -> bool:
        """Whether the disk took it. If not, this node is read-only until it does."""
        try:
            await self._on_disk(work)
        except OSError as error:
            if not self.read_only:
                _LOG.error("the log cannot be written, this node is read-only: %s", error)
            self.read_only = str(error)
            return False
        if self.read_only:
            _LOG.warning("the log can be written again")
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
                assert isinstance(message.reply_to, Waiter), "replies go to who asked"
                message.reply_to.give(self._filled(message))
            case Subscribe():
                turn = self.transport.follow if message.enabled else self.transport.unfollow
                turn(message.address, message.topic)

    async def _ask(self, ask: SendRequest) -> None:
        try:
            envelope = await self.request(ask.address, ask.message, ask.timeout_seconds)
        except (trio.BrokenResourceError, trio.TooSlowError, ForeignMessageError) as error:
            await self.feed(ResponseReceived(ask.request_id, None, str(error) or "it does not answer"))
        else:
            await self.feed(ResponseReceived(ask.request_id, envelope))

    async def request(self, address: str, message: Message, seconds: float, *, data: bool = False) -> Envelope:
        """Ask another node.

        Raises:
            trio.BrokenResourceError, trio.TooSlowError: see `ports.Transport`.
            ForeignMessageError: what answers is no node of ours.
        """
        payload = pack(self.replica.envelope(message))
        return unpack(await self.transport.request(address, payload, timeout_seconds=seconds, data=data))

    def _filled(self, reply: SendResponse) -> Message:
        """A tail gets its lines here, from the log."""
        assert isinstance(reply.reply_to, Waiter), "replies go to who asked"
        asked = reply.reply_to.envelope.body if reply.reply_to.envelope else None
        if not isinstance(reply.message, Tail) or not isinstance(asked, GetTail):
            return reply.message
        try:
            return self._tail(asked, reply.message)
        except (BadDataError, OSError) as error:
            _LOG.error("the log cannot be read, a follower gets the state instead: %s", error)
            return changed(reply.message, {"snapshot_needed": True})

    def _tail(self, asked: GetTail, tail: Tail) -> Tail:
        first = asked.first_index
        is_here = self.log.first_index <= first <= self.log.last_index + 1
        before = self.log.read(first - 1, limit_bytes=1)[:1] if is_here and first > self.log.first_index else []
        if not is_here or (before and before[0].term != asked.previous_term):
            return changed(tail, {"snapshot_needed": True})
        records = self.log.read(first, limit_bytes=TAIL_BYTES) if first <= self.log.last_index else []
        lines = tuple(encode_record(record).decode().rstrip("\n") for record in records)
        return changed(tail, {"lines": lines})

    async def listen(self) -> None:
        """Hear what is published, until cancelled."""
        while True:
            for _topic, payload in await self.transport.hear():
                try:
                    envelope = unpack(payload)
                except ForeignMessageError as error:
                    self.notes.drop(error.reason)
                else:
                    await self.feed(MessageReceived(envelope))

    async def answer_node(self, envelope: Envelope) -> Message:
        """Put another node's request to the replica, and wait for its one reply."""
        waiter = Waiter(envelope)
        await self.feed(RequestReceived(envelope, waiter))
        with trio.move_on_after(ANSWER_SECONDS):
            await waiter.is_answered.wait()
        if isinstance(waiter.answer, Answer) or waiter.answer is None:
            return Refusal(code="timeout", reason="no answer in time")
        return waiter.answer
