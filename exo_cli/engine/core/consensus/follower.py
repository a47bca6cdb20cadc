"""The follower role: find the master, catch up from a snapshot or log tail, and forward commands.

Published records may be lost. The follower detects gaps from record indexes and the head index in each heartbeat, and
requests the missing tail. Nothing blocks: responses arrive through `handle_response`.

The *head* is the last index of the master's log, and a *tail* is the part of that log that the follower lacks. The link
to the master is in one of four phases: "seeking" (no master), "joining" (awaiting a snapshot), "catching" (fetching the
tail) or "following" (caught up).
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, SendRequest, Subscribe
from exo_cli.engine.core.consensus.log import ReorderBuffer
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.log_format import BadLineError, decode_line
from exo_cli.engine.core.protocol.messages import (
    AddressUpdate,
    Envelope,
    ErrorResponse,
    GetLogTail,
    GetSnapshot,
    Heartbeat,
    Hello,
    LogBatch,
    LogTail,
    Message,
    Snapshot,
    SubmitRequest,
    SubmitResponse,
    VoteRequest,
    VoteResponse,
    Welcome,
)
from exo_cli.engine.core.topology import NodeFacts

REQUEST_TIMEOUT_SECONDS = 5.0
HELLO_INTERVAL_SECONDS = 1.0
MAX_HELLO_INTERVAL_SECONDS = 10.0
_HELLO_ROUNDS_PER_DOUBLING = 3
_MAX_HELLO_DOUBLINGS = 8
MASTER_TIMEOUT_SECONDS = 3.0
MAX_SUBMIT_BATCH = 64
SUBMIT_RETRY_SECONDS = 0.5


@dataclass(slots=True)
class MasterLink:
    """A follower's connection to the master.

    `log_matches` is true once the local log is known to be a prefix of the master's in `term`. Matching indexes do not
    prove this, because a master that lost its log tail reuses them for other events.

    `peers` holds addresses that may know the master, `peer_errors` the last handshake error per address, and
    `contacted` the addresses that a master need not probe again.
    """

    seeds: tuple[str, ...]
    phase: str = "seeking"
    cluster_id: str = ""
    master: str = ""
    master_address: str = ""
    master_seen_at: float = float("-inf")
    head: int = -1
    term: int = -1
    log_matches: bool = False
    peers: dict[str, None] = field(default_factory=dict[str, None])
    last_rejection: str = ""
    peer_errors: dict[str, str] = field(default_factory=dict[str, str])
    contacted: set[str] = field(default_factory=set[str])

    @property
    def accepts_records(self) -> bool:
        """Whether the follower has a master and is not waiting for a snapshot."""
        return self.phase in {"catching", "following"}

    @property
    def has_caught_up(self) -> bool:
        return self.phase == "following"


class Follower:
    """Tracks the master link and in-flight peer requests. `outbox` holds unacknowledged commands, in order."""

    def __init__(
        self, address: str, facts: NodeFacts, seeds: Sequence[str], next_index: int, previous_address: str = ""
    ) -> None:
        """Start seeking a master at `seeds`. `previous_address` is this node's address in its last run."""
        self.previous_address = previous_address
        self.address = address
        self.facts = facts
        self.link = MasterLink(tuple(seeds))
        self.reorder_buffer = ReorderBuffer(next_index)
        # The replica keeps these three values current, for `Hello`.
        self.term = -1
        self.follower_count = 0
        self.master_since_term = -1
        self.lost_addresses: dict[str, None] = {}  # an ordered set
        self.discovered_addresses: tuple[str, ...] = ()
        self.outbox: list[Submission] = []
        self._inflight: dict[int, SendRequest] = {}
        self.last_request_id = 0
        self._next_hello_at = self._next_submit_at = float("-inf")
        self._hello_attempts = 0

    def hears_master(self, now: float) -> bool:
        return now - self.link.master_seen_at <= MASTER_TIMEOUT_SECONDS

    def tick(self, now: Now, effects: Effects) -> None:
        """Look for a master if none is reachable."""
        master_timed_out = not self.hears_master(now.seconds)
        if (self.link.phase == "seeking" or master_timed_out) and now.seconds >= self._next_hello_at:
            known_addresses = [*self.link.seeds, *self.link.peers, self.link.master_address]
            self._send_next_hello([*known_addresses, *self.lost_addresses, *self.discovered_addresses], now, effects)

    def probe_peers(self, now: Now, effects: Effects) -> None:
        """As master, send `Hello` to seed, lost and discovered addresses until each responds.

        This detects duplicate node IDs and rival masters.
        """
        if now.seconds >= self._next_hello_at:
            addresses = dict.fromkeys((*self.link.seeds, *self.lost_addresses, *self.discovered_addresses))
            self._send_next_hello(
                [address for address in addresses if address not in self.link.contacted], now, effects
            )

    def stop_probing(self, address: str) -> None:
        self.link.contacted.add(address)

    def mark_lost(self, address: str) -> None:
        """Have the master probe a node that timed out or may not know of it, until that node follows it."""
        if address:
            self.lost_addresses = {**self.lost_addresses, address: None}
        self.link.contacted.discard(address)

    def set_discovered(self, addresses: tuple[str, ...]) -> None:
        """Replace the discovered addresses, and reset the handshake backoff if any is new."""
        if set(addresses) - set(self.discovered_addresses):
            self._reset_hello_backoff()
        self.discovered_addresses = addresses

    def change_address(self, address: str) -> None:
        """Advertise a new address, and probe all known peers again without backoff."""
        self.address = address
        self.link.contacted.clear()
        self._reset_hello_backoff()

    def _reset_hello_backoff(self) -> None:
        self._hello_attempts = 0
        self._next_hello_at = float("-inf")

    def _send_next_hello(self, candidates: list[str], now: Now, effects: Effects) -> None:
        """Send `Hello` to the next candidate, round robin. The interval doubles after every three rounds."""
        addresses = [candidate for candidate in dict.fromkeys(candidates) if candidate and candidate != self.address]
        if not addresses or self._has_inflight(Hello):
            return
        address = addresses[self._hello_attempts % len(addresses)]
        self._hello_attempts += 1
        rounds = self._hello_attempts // len(addresses)
        doublings = min(_MAX_HELLO_DOUBLINGS, rounds // _HELLO_ROUNDS_PER_DOUBLING)
        self._next_hello_at = now.seconds + min(MAX_HELLO_INTERVAL_SECONDS, HELLO_INTERVAL_SECONDS * 2**doublings)
        self.send_request(address, self._build_hello(), effects)

    def add_peer(self, address: str) -> None:
        self.link.peers[address] = None

    def contact_master(self, address: str, effects: Effects) -> None:
        """Send `Hello` to a presumed master unless one is in flight, and remember the address for retries."""
        self.add_peer(address)
        if address:
            self.send_once(address, self._build_hello(), effects)

    def send_once(self, address: str, message: Message, effects: Effects) -> None:
        """Send a request unless one of the same type is in flight to that address."""
        if not any(sent.address == address and sent.message.type == message.type for sent in self._inflight.values()):
            self.send_request(address, message, effects)

    def step_down(self, peers: Iterable[str], next_index: int) -> None:
        """Do the follower's part of stepping down: reset the link, and seek a master at the seeds and at `peers`."""
        probed_addresses = self.link.contacted  # these need no second probe if this node becomes master again
        self.link = MasterLink(self.link.seeds, contacted=probed_addresses)
        for address in peers:
            self.add_peer(address)
        self.reorder_buffer = ReorderBuffer(next_index)
        self._next_hello_at = float("-inf")
        self._hello_attempts = 0  # reset the backoff, because clients are waiting for this node to find a master

    def send_request(self, address: str, message: Message, effects: Effects) -> None:
        """Queue a request to a peer. Its response or failure arrives as `ResponseReceived`."""
        self.last_request_id += 1
        request = SendRequest(self.last_request_id, address, message, REQUEST_TIMEOUT_SECONDS)
        self._inflight[request.request_id] = request
        effects.messages.append(request)

    def request_address(self, request_id: int) -> str:
        """Return the destination of an in-flight request, or "" if it is unknown."""
        request = self._inflight.get(request_id)
        return "" if request is None else request.address

    def handle_response(
        self, request_id: int, envelope: Envelope | None, error: str, now: Now, effects: Effects
    ) -> Message | None:
        """Complete an in-flight request. Return the response if the caller must act on it, and otherwise None.

        If no response arrived, `envelope` is None and `error` says why.
        """
        request = self._inflight.pop(request_id, None)
        response = envelope.body if envelope else None
        match request:
            case SendRequest(message=VoteRequest() | AddressUpdate()):
                return response if isinstance(response, VoteResponse) else None  # an `Ack` or a failure needs no action
            case SendRequest(message=Hello()):
                if not isinstance(response, Welcome):
                    self.link.last_rejection = response.reason if isinstance(response, ErrorResponse) else ""
                    # A lost node is expected to fail, and `IdentityGuard` reports duplicates.
                    is_duplicate = isinstance(response, ErrorResponse) and response.code == "duplicate_id"
                    if request.address not in self.lost_addresses and not is_duplicate:
                        self.record_peer_error(request.address, self.link.last_rejection or error, effects)
                return response
            case SendRequest(message=SubmitRequest(term=term)):
                if term != self.link.term:
                    return None  # the commands stay in `outbox`, and will be sent to the current master
            case _:
                pass
        if response is None or isinstance(response, ErrorResponse):
            self.delay_submit(now)  # the master may be gone, so pause before forwarding more commands to it
            if request is not None and self.link.phase in {"joining", "catching"}:
                self.link.phase = "seeking"
            return None
        if isinstance(response, LogTail | Snapshot):  # proof of a live master, even if its heartbeats are lost
            self.link.master_seen_at = now.seconds
        if isinstance(response, LogTail):
            return self._handle_tail(response, effects)
        return response if isinstance(response, Welcome | Snapshot | SubmitResponse) else None

    def _handle_tail(self, tail: LogTail, effects: Effects) -> LogTail | None:
        """Update the link from a tail response, and return the tail if its records can be appended.

        A stale response only updates the highest known head. The next heartbeat then triggers a new request.
        """
        self.link.head = max(self.link.head, tail.head)
        is_stale = tail.term != self.link.term or not self.link.accepts_records
        if is_stale:
            return None
        if tail.snapshot_needed:
            self.request_snapshot(effects)
            return None
        self.link.log_matches = True  # the master sends a tail only if the local log is a prefix of the master's log
        has_nothing_to_fetch = not tail.lines
        if self.link.phase == "catching" and has_nothing_to_fetch:
            self.link.phase = "following"
        return tail

    def record_peer_error(self, address: str, error: str, effects: Effects) -> None:
        """Record a peer's handshake error, and journal it only if it changed, since peers are retried indefinitely."""
        if address == self.previous_address:
            self.stop_probing(address)  # this node itself had that address before it restarted, so a failure is normal
        elif self.link.peer_errors.get(address) != error:
            self.link.peer_errors[address] = error
            effects.journal.append(JournalEntry("peer failed", {"address": address, "why": error}))

    def handle_welcome(self, welcome: Welcome, now: Now, effects: Effects) -> None:
        """Link to the master named in a `Welcome`, and subscribe to its events and all peers' gossip."""
        link = self.link
        if link.master_address and link.master_address != welcome.master_address:
            effects.messages.append(Subscribe(link.master_address, "events", enabled=False))
        effects.messages.append(Subscribe(welcome.master_address, "events"))
        addresses = dict.fromkeys((welcome.master_address, *welcome.peers.values()))
        effects.messages += [Subscribe(address, "gossip") for address in addresses if address != self.address]

        if link.cluster_id != welcome.cluster_id or link.term < welcome.term:
            link.cluster_id = welcome.cluster_id
            self._reset_for_term(welcome.term)
        link.master = welcome.master
        link.master_address = welcome.master_address
        link.master_seen_at = now.seconds
        link.head = welcome.head
        link.peers = dict.fromkeys(welcome.peers.values())
        self._hello_attempts = 0
        link.last_rejection = ""
        link.peer_errors = {}

    def _reset_for_term(self, term: int) -> None:
        """Mark the log as unverified and discard records buffered from the previous master."""
        self.link.term = term
        self.link.log_matches = False
        self.reorder_buffer = ReorderBuffer(self.reorder_buffer.next_index)

    def request_snapshot(self, effects: Effects) -> None:
        self.link.phase = "joining"
        self.send_request(self.link.master_address, GetSnapshot(), effects)

    def _build_hello(self) -> Hello:
        """Build the handshake request. A master also sends it through this class, to find rival masters."""
        return Hello(
            address=self.address,
            facts=self.facts,
            term=self.term,
            follower_count=self.follower_count,
            since=self.master_since_term,
        )

    def _has_inflight(self, kind: type[Message]) -> bool:
        return any(isinstance(request.message, kind) for request in self._inflight.values())

    def request_tail(self, last_term: int, effects: Effects) -> None:
        """Request the records after the local log, unless a request for them or for a snapshot is in flight.

        `last_term` is the term of the last local record. The link enters the "catching" phase, except that a follower
        in the "following" phase stays there, so that it keeps forwarding commands while it fetches missed records.
        """
        if self._has_inflight(GetSnapshot):
            return  # the snapshot will replace the log
        if self.link.phase != "following":
            self.link.phase = "catching"
        if self._has_inflight(GetLogTail):
            return
        message = GetLogTail(first_index=self.reorder_buffer.next_index, previous_term=last_term)
        self.send_request(self.link.master_address, message, effects)

    def handle_heartbeat(self, heartbeat: Heartbeat, last_term: int, now: Now, effects: Effects) -> None:
        """Record the master's heartbeat, then request any missing records or mark this follower as caught up.

        `last_term` is the term of the last record in the local log.
        """
        self.link.master_seen_at = now.seconds
        self.link.head = max(self.link.head, heartbeat.head)
        if not self.link.accepts_records:
            return
        if not self.check_log_match(heartbeat.term, last_term, effects):
            return
        is_missing_records = self.reorder_buffer.first_missing_index(heartbeat.head) is not None
        if is_missing_records:
            self.request_tail(last_term, effects)
        elif not self._has_inflight(GetLogTail):  # otherwise, the response to that request completes the catch-up
            self.link.phase = "following"

    def check_log_match(self, term: int, last_term: int, effects: Effects) -> bool:
        """Return whether records from the master of `term` can be appended to the log, which ends in `last_term`.

        Until the log is known to be a prefix of that master's, return False and request a tail to verify it.
        The link's term can fall: a master may vanish before this node has stored any record of its term.
        """
        if term != self.link.term:
            self._reset_for_term(term)
        if self.link.phase in {"seeking", "joining"}:
            return False
        if not self.link.log_matches:
            self.link.phase = "catching"
            self.request_tail(last_term, effects)
        return self.link.log_matches

    def drop_submission(self, command_id: str) -> None:
        """Stop forwarding a command whose client request timed out."""
        self.outbox = [submission for submission in self.outbox if submission.command_id != command_id]

    def receive_records(self, message: LogBatch | LogTail, effects: Effects) -> list[Record]:
        """Decode a batch or tail, and return the records that now extend the log without a gap."""
        records: list[Record] = []
        for line in message.lines:
            try:
                record = decode_line(line.encode())
            except BadLineError as error:
                effects.journal.append(JournalEntry("bad line from the master", {"why": str(error)}))
                break
            if isinstance(record, Record):
                records.append(record)
        return self.reorder_buffer.offer(records)

    def forward(self, submission: Submission) -> None:
        """Queue a command for the master, deduplicated by command ID."""
        if all(queued.command_id != submission.command_id for queued in self.outbox):
            self.outbox.append(submission)

    def delay_submit(self, now: Now) -> None:
        self._next_submit_at = now.seconds + SUBMIT_RETRY_SECONDS

    def flush_outbox(self, now: Now, effects: Effects) -> None:
        """Send the next batch of queued commands, with at most one request in flight to the current master."""
        is_backing_off = now.seconds < self._next_submit_at
        if not self.outbox or is_backing_off:
            return
        is_in_sync_with_master = self.link.has_caught_up and self.link.log_matches
        if not is_in_sync_with_master:
            return  # syncing may reveal that the master lacks earlier commands, and those must be sent first
        messages = (request.message for request in self._inflight.values())
        if any(isinstance(message, SubmitRequest) and message.term == self.link.term for message in messages):
            return
        batch = tuple(self.outbox[:MAX_SUBMIT_BATCH])
        self.send_request(self.link.master_address, SubmitRequest(term=self.link.term, submissions=batch), effects)
