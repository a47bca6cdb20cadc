"""The follower role: find the master, catch up from a snapshot or log tail, and forward commands.

Published records may be lost. The follower detects gaps from record indexes and the head index in each heartbeat, and
requests the missing tail. Nothing blocks: responses arrive through `handle_response`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, SendRequest, Subscribe
from exo_cli.engine.core.consensus.log import Sequencer
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.log_format import BadLineError, decode_line
from exo_cli.engine.core.protocol.messages import (
    Answers,
    AskVote,
    Batch,
    Envelope,
    GetSnapshot,
    GetTail,
    Heartbeat,
    Hello,
    Message,
    Refusal,
    Snapshot,
    Submit,
    Tail,
    Voted,
    Welcome,
)
from exo_cli.engine.core.topology import NodeFacts

ASK_SECONDS = 5.0
HELLO_SECONDS = 1.0
HELLO_MAX_SECONDS = 10.0
MASTER_SILENT_SECONDS = 3.0
SUBMIT_AT_ONCE = 64
PAUSE_SECONDS = 0.5


@dataclass(slots=True)
class Following:
    """A follower's connection to the master.

    `phase` is "seeking" (no master), "joining" (awaiting a snapshot), "catching" (fetching the tail) or "following".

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
    master_heard: float = float("-inf")
    head: int = -1
    term: int = -1
    agreed: bool = False
    peers: dict[str, None] = field(default_factory=dict[str, None])
    refused: str = ""
    tried: dict[str, str] = field(default_factory=dict[str, str])
    met: set[str] = field(default_factory=set[str])


class Follower:
    """Tracks the master link and in-flight peer requests. `outbox` holds unacknowledged commands, in order."""

    def __init__(self, address: str, facts: NodeFacts, seeds: Sequence[str], next_index: int, former: str = "") -> None:
        """Start seeking a master at `seeds`. `previous_address` is this node's address in its last run."""
        self.former = former
        self.address = address
        self.facts = facts
        self.link = Following(tuple(seeds))
        self.sequencer = Sequencer(next_index)
        self.term, self.leads, self.since = -1, 0, -1
        self.lost: dict[str, None] = {}
        self.found: tuple[str, ...] = ()
        self.outbox: list[Submission] = []
        self._asked: dict[int, SendRequest] = {}
        self._last_ask = 0
        self._next_hello = self._next_submit = float("-inf")
        self._hellos = 0
        self._submitting = False

    def tick(self, now: Now, effects: Effects) -> None:
        """Look for a master if none is reachable, and retry unacknowledged commands."""
        master_timed_out = now.seconds - self.link.master_heard > MASTER_SILENT_SECONDS
        if (self.link.phase == "seeking" or master_timed_out) and now.seconds >= self._next_hello:
            known_addresses = [*self.link.seeds, *self.link.peers, self.link.master_address]
            self._greet([*known_addresses, *self.lost, *self.found], now, effects)
        self.submit(now, effects)

    def call_roll(self, now: Now, effects: Effects) -> None:
        """As master, send `Hello` to seed, lost and discovered addresses until each responds.

        This detects duplicate node IDs and rival masters.
        """
        if now.seconds >= self._next_hello:
            addresses = dict.fromkeys((*self.link.seeds, *self.lost, *self.found))
            self._greet([address for address in addresses if address not in self.link.met], now, effects)

    def lose(self, address: str) -> None:
        """Add the address of a lost node to those that the master probes."""
        self.lost = {**self.lost, address: None} if address else self.lost
        self.link.met.discard(address)

    def find(self, addresses: tuple[str, ...]) -> None:
        """Replace the discovered addresses, and reset the handshake backoff if any is new."""
        if set(addresses) - set(self.found):
            self._hellos, self._next_hello = 0, float("-inf")
        self.found = addresses

    def _greet(self, candidates: list[str], now: Now, effects: Effects) -> None:
        addresses = [candidate for candidate in dict.fromkeys(candidates) if candidate and candidate != self.address]
        if not addresses or self._is_asking(Hello):
            return
        address = addresses[self._hellos % len(addresses)]
        self._hellos += 1
        backoff_seconds = min(
            HELLO_MAX_SECONDS, HELLO_SECONDS * 2 ** min(8, self._hellos // max(1, 3 * len(addresses)))
        )
        self._next_hello = now.seconds + backoff_seconds
        self.ask(address, self._hello_message(), effects)

    def know(self, address: str) -> None:
        """Remember an address to try when looking for a master."""
        self.link.peers[address] = None

    def turn_to(self, address: str, effects: Effects) -> None:
        """Send `Hello` to a presumed master unless one is in flight, and remember the address for retries."""
        self.know(address)
        if address and all(
            request.address != address for request in self._asked.values() if isinstance(request.message, Hello)
        ):
            self.ask(address, self._hello_message(), effects)

    def step_down(self, peers: Iterable[str], next_index: int) -> None:
        """Reset the link to seek a new master after this node steps down."""
        self.link = Following(self.link.seeds, peers=dict.fromkeys(peers), met=self.link.met)
        self.sequencer = Sequencer(next_index)
        self._next_hello = float("-inf")

    def ask(self, address: str, message: Message, effects: Effects) -> None:
        """Queue a request to a peer. Its response or failure arrives as `ResponseReceived`."""
        self._last_ask += 1
        request = self._asked[self._last_ask] = SendRequest(self._last_ask, address, message, ASK_SECONDS)
        effects.messages.append(request)

    def asked_of(self, request_id: int) -> str:
        """Return the destination of an in-flight request, or "" if it is unknown."""
        return request.address if (request := self._asked.get(request_id)) is not None else ""

    def replied(
        self, request_id: int, envelope: Envelope | None, why: str, now: Now, effects: Effects
    ) -> Message | None:
        """Complete an in-flight request, and return the response body if the caller must act on it."""
        request = self._asked.pop(request_id, None)
        request_body = request.message if request else None
        self._submitting = self._submitting and not isinstance(request_body, Submit)
        body = envelope.body if envelope else None
        if isinstance(request_body, Submit) and request_body.term != self.link.term:
            return None  # the previous master's log may be lost, so these commands are resubmitted
        if isinstance(request_body, AskVote):
            return body if isinstance(body, Voted) else None
        if request and isinstance(request_body, Hello) and not isinstance(body, Welcome):
            self.link.refused = body.reason if isinstance(body, Refusal) else ""
            if request.address not in self.lost and (not isinstance(body, Refusal) or body.code != "duplicate_id"):
                self.fail_with(request.address, self.link.refused or why, effects)
            return body
        if body is None or isinstance(body, Refusal):
            self.pause(now)
            if request_body is not None and self.link.phase in {"joining", "catching"}:
                self.link.phase = "seeking"
            return None
        if isinstance(body, Tail | Snapshot):  # responses may arrive even if published messages do not
            self.link.master_heard = now.seconds
        if isinstance(body, Tail):
            return self._tail(body, effects)
        return body if isinstance(body, Welcome | Snapshot | Answers) else None

    def _tail(self, tail: Tail, effects: Effects) -> Tail | None:
        self.link.head = max(self.link.head, tail.head)
        if tail.term != self.link.term or self.link.phase in {"seeking", "joining"}:
            return None  # stale response; the next heartbeat triggers a new request
        if tail.snapshot_needed:
            self.want_snapshot(effects)
            return None
        self.link.agreed = True
        if self.link.phase == "catching" and not tail.lines:
            self.link.phase = "following"
        return tail

    def fail_with(self, address: str, why: str, effects: Effects) -> None:
        """Journal a handshake error only if it changed, since peers are retried indefinitely.

        A failure at this node's previous address is expected. It is probed once, in case this node is a copy.
        """
        if address == self.former:
            self.link.met.add(address)
        elif self.link.tried.get(address) != why:
            self.link.tried[address] = why
            effects.journal.append(JournalEntry("peer failed", {"address": address, "why": why}))

    def welcomed(self, welcome: Welcome, now: Now, effects: Effects) -> None:
        """Link to the master named in a `Welcome`, and subscribe to its events and all peers' gossip."""
        link = self.link
        if link.master_address and link.master_address != welcome.master_address:
            effects.messages.append(Subscribe(link.master_address, "events", enabled=False))
        effects.messages.append(Subscribe(welcome.master_address, "events"))
        addresses = dict.fromkeys((welcome.master_address, *welcome.peers.values()))
        effects.messages += [Subscribe(address, "gossip") for address in addresses if address != self.address]
        if link.cluster_id != welcome.cluster_id or link.term < welcome.term:
            link.cluster_id = welcome.cluster_id
            self._begin_reign(welcome.term)
        link.master, link.master_address, link.head = welcome.master, welcome.master_address, welcome.head
        link.peers = dict.fromkeys(welcome.peers.values())
        link.refused, link.master_heard, self._hellos = "", now.seconds, 0
        link.tried = {}

    def _begin_reign(self, term: int) -> None:
        """Mark the log as unverified and discard records buffered from the previous master."""
        self.link.term, self.link.agreed = term, False
        self.sequencer = Sequencer(self.sequencer.next_index)

    def want_snapshot(self, effects: Effects) -> None:
        """Request a snapshot from the master to replace the local log."""
        self.link.phase = "joining"
        self.ask(self.link.master_address, GetSnapshot(), effects)

    def _hello_message(self) -> Hello:
        return Hello(address=self.address, facts=self.facts, term=self.term, leads=self.leads, since=self.since)

    def _is_asking(self, kind: type[Message]) -> bool:
        return any(isinstance(request.message, kind) for request in self._asked.values())

    def want_tail(self, last_term: int, effects: Effects) -> None:
        """Request the missing records, unless a tail or snapshot request is in flight."""
        if self._is_asking(GetSnapshot):
            return
        if self.link.phase != "following":
            self.link.phase = "catching"
        if self._is_asking(GetTail):
            return
        message = GetTail(first_index=self.sequencer.next_index, previous_term=last_term)
        self.ask(self.link.master_address, message, effects)

    def heartbeat(self, beat: Heartbeat, last_term: int, now: Now, effects: Effects) -> None:
        """Record the master's heartbeat and request any records missing up to its head."""
        self.link.master_heard, self.link.head = now.seconds, max(self.link.head, beat.head)
        if self.link.phase not in {"catching", "following"} or not self.agrees(beat.term, last_term, effects):
            return
        if self.sequencer.missing(beat.head) is not None:
            self.want_tail(last_term, effects)
        elif not self._is_asking(GetTail):
            self.link.phase = "following"  # published batches filled the gap

    def agrees(self, term: int, last_term: int, effects: Effects) -> bool:
        """Return whether records from the master of `term` can be appended. Request a tail if that is unverified."""
        if term > self.link.term:
            self._begin_reign(term)
        if not self.link.agreed and self.link.phase in {"catching", "following"}:
            self.link.phase = "catching"
            self.want_tail(last_term, effects)
        return self.link.agreed and term == self.link.term and self.link.phase in {"catching", "following"}

    def forget(self, command_id: str) -> None:
        """Stop forwarding a command whose client request timed out."""
        self.outbox = [submission for submission in self.outbox if submission.command_id != command_id]

    def lines(self, message: Batch | Tail, effects: Effects) -> list[Record]:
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
        return self.sequencer.offer(records)

    def hand_in(self, submission: Submission, now: Now, effects: Effects) -> None:
        """Queue a command for the master, deduplicated by command ID."""
        if all(queued.command_id != submission.command_id for queued in self.outbox):
            self.outbox.append(submission)
        self.submit(now, effects)

    def pause(self, now: Now) -> None:
        """Back off before forwarding more commands to the master."""
        self._next_submit = now.seconds + PAUSE_SECONDS

    def submit(self, now: Now, effects: Effects) -> None:
        """Send the next batch of queued commands, with at most one request in flight.

        Wait until the log matches the master's, because earlier reports that it lacks must be resubmitted first.
        """
        if self._submitting or not self.outbox or now.seconds < self._next_submit:
            return
        if self.link.phase != "following" or not self.link.agreed:
            return
        self._submitting = True
        batch = tuple(self.outbox[:SUBMIT_AT_ONCE])
        self.ask(self.link.master_address, Submit(term=self.link.term, submissions=batch), effects)
