"""Simulated log storage with latency, injected failures and torn writes."""

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import Appended, AppendFailed, Input
from exo_cli.engine.core.consensus.terms import N_NONCES, format_term
from exo_cli.engine.core.events import InstanceCreated, Record, TermStarted
from exo_cli.engine.core.invariants.overcommitment import explain_overcommitment
from exo_cli.engine.core.protocol.log_format import SegmentHeader, decode_line, encode_header, encode_record
from exo_cli.engine.core.protocol.messages import GetLogTail, LogRepair, LogTail, Vote
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State, load
from exo_cli.engine.log.repair import verify_repair
from tests.sim.rare_states import RareState

if TYPE_CHECKING:
    from tests.sim.node import SimNode

MAX_TAIL_BYTES = 1 << 20


class Disk:
    """A node's log, vote and incarnation, which survive process restarts.

    While `is_failing`, only appends fail. While `is_read_only`, every write does. While `is_hung`, none completes.
    """

    def __init__(self, node: SimNode) -> None:
        self.node, self.world = node, node.world
        self.header: bytes | None = None
        self.vote = Vote()
        self.incarnation = 0
        self.base_index, self.base_term = -1, 0
        self.lines: list[bytes] = []
        self.terms: list[int] = []
        self._pending_repair: LogRepair | None = None
        self.is_failing = self.is_read_only = self.is_hung = False
        self.failed_at = -inf
        """When the last write ended, if it failed."""
        self._failed_reset: SegmentHeader | None = None
        self.slow_probability = 0.0
        self._pending_write: tuple[SegmentHeader | None, list[Record]] | None = None

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.lines)

    @property
    def first_index(self) -> int:
        return self.base_index + 1

    def term_at(self, index: int) -> int | None:
        if not self.base_index <= index <= self.last_index:
            return None
        return self.base_term if index == self.base_index else self.terms[index - self.first_index]

    def read(self, first_index: int, *, limit_bytes: int) -> list[Record]:
        """Return all records from `first_index`. Simulated logs are far smaller than any limit."""
        return [
            line for line in map(decode_line, self.lines[first_index - self.first_index :]) if isinstance(line, Record)
        ]

    def write(
        self,
        header: SegmentHeader | None,
        repair: LogRepair | None,
        records: list[Record],
        on_done: Callable[[Input | None], None],
    ) -> None:
        """Reset or repair the log if `header` is given, append `records`, and call `on_done` after a random delay."""
        world, incarnation = self.world, self.node.incarnation
        self._pending_write = (header or self._failed_reset, records)
        self._pending_repair = None if self._failed_reset else repair
        delay = world.rng.uniform(0.2, 1.0) if world.chance(self.slow_probability) else world.rng.uniform(0.0002, 0.01)
        world.call_later(delay, lambda: self._complete_write(incarnation, on_done))

    def _complete_write(self, incarnation: int, on_done: Callable[[Input | None], None]) -> None:
        if incarnation != self.node.incarnation or not self.node.is_alive or self._pending_write is None:
            return
        if self.is_hung:
            self.world.call_later(0.5, lambda: self._complete_write(incarnation, on_done))
            return
        (header, records), self._pending_write, self.failed_at = self._pending_write, None, -inf
        self._failed_reset = header if self.is_read_only else None
        if self._failed_reset is not None:
            self.world.rare_states[RareState.UNWRITTEN_SNAPSHOT] += 1
            self.failed_at = self.world.now
        elif header is not None:
            self._reset_to_snapshot(header)
        if records and (self.is_failing or self.is_read_only):
            self.failed_at = self.world.now
            on_done(AppendFailed("no space left on device"))
            return
        for record in records:
            self._append_record(record)
        on_done(Appended(self.last_index) if records else None)

    def write_vote(self, vote: Vote) -> bool:
        """Return whether the vote is durable."""
        if self.is_read_only:
            self.world.rare_states[RareState.UNWRITTEN_VOTE] += 1
            self.failed_at = self.world.now
        else:
            self.vote, self.failed_at = vote, -inf
        return not self.is_read_only

    def next_incarnation(self, state: State) -> int:
        logged = state.nodes.get(self.node.name)
        self.incarnation = max(self.incarnation, logged.incarnation if logged else 0) + 1
        return self.incarnation

    def _reset_to_snapshot(self, header: SegmentHeader) -> None:
        """Adopt a snapshot. A repaired log keeps its old header, so that a restart replays the spliced history."""
        repair = self._pending_repair
        if repair is not None and (records := verify_repair(self, repair, header)) is not None:
            n_kept = repair.index - self.base_index
            self.world.rare_states[RareState.REPAIRED_LOG] += n_kept < len(self.lines)
            del self.lines[n_kept:], self.terms[n_kept:]
            for record in records:
                self._append_record(record)
            if self.last_index == header.base_index:
                if self.replay_log().hash() != header.state_hash:
                    self.world.fail(f"the repaired log of {self.node.name} does not lead to the snapshot")
                return
        self.header = encode_header(header)
        self.base_index, self.base_term = header.base_index, header.base_term
        self.lines, self.terms = [], []

    def _append_record(self, record: Record) -> None:
        if record.index != self.last_index + 1:
            self.world.fail(f"{self.node.name} writes index {record.index} after {self.last_index}")
        line, position = encode_record(record), (record.index, record.term)
        if isinstance(record.event, InstanceCreated) and position not in self.world.log_lines:
            self._check_memory(record.event)
        if (existing := self.world.log_lines.setdefault(position, line)) != line:
            self.world.fail(f"index {record.index} is {line!r} on {self.node.name} but {existing!r} elsewhere")
        previous_term = self.terms[-1] if self.terms else self.base_term
        if self.world.previous_terms.setdefault(position, previous_term) != previous_term:
            self.world.fail(
                f"record {position} follows term {previous_term} on {self.node.name}, but a different term elsewhere"
            )
        event = record.event
        if isinstance(event, TermStarted):
            # Only a restore may repeat a round. Otherwise the nonces would hide a faulty election.
            key = record.term if self.world.restores else record.term - record.term % N_NONCES
            if self.world.masters.setdefault(key, event.master) != event.master:
                self.world.fail(f"term {format_term(record.term)} has two masters")
        self.lines.append(line)
        self.terms.append(record.term)

    def _check_memory(self, event: InstanceCreated) -> None:
        """Check an instance when its master writes it, so that logs that are later abandoned count too."""
        if excess := explain_overcommitment(self.replay_log(), event.instance):
            self.world.fail(f"overcommitted_pool: {excess}")

    def crash(self) -> None:
        """Simulate a torn write by persisting a random prefix of the pending records."""
        pending, self._pending_write = self._pending_write, None
        self._failed_reset, self.failed_at = None, -inf
        if pending is None or self.is_failing or self.is_read_only:
            return
        header, records = pending
        if header is not None:
            if self.world.chance(0.5):
                return
            self._reset_to_snapshot(header)
        n_written = self.world.rng.randint(0, len(records))
        self.world.rare_states[RareState.TORN_APPEND] += 0 < n_written < len(records)
        for record in records[:n_written]:
            self._append_record(record)

    def wipe(self) -> None:
        """Erase the log and the vote."""
        self.header, self.vote = None, Vote()
        self.base_index, self.base_term, self.lines, self.terms = -1, 0, [], []

    def replay_log(self) -> State:
        state = State()
        if self.header is not None:
            header = decode_line(self.header)
            assert isinstance(header, SegmentHeader)
            state = load(header.state)
        for line in self.lines:
            record = decode_line(line)
            assert isinstance(record, Record)
            apply(state, record)
        return state

    def read_tail(self, request: GetLogTail, tail: LogTail) -> LogTail:
        """Fill `tail` with the requested records, or set `snapshot_needed` if the logs do not match."""
        if self.term_at(request.first_index - 1) != request.previous_term:
            return tail.model_copy(update={"snapshot_needed": True})
        lines: list[str] = []
        size = 0
        for line in self.lines[request.first_index - self.base_index - 1 : tail.head - self.base_index]:
            lines.append(line.decode().rstrip("\n"))
            size += len(line)
            if size > MAX_TAIL_BYTES:
                break
        return tail.model_copy(update={"lines": tuple(lines)})
