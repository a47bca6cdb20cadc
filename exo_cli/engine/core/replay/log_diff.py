"""Compare several nodes' logs index by index to find lag, divergence and unreported failures.

Where records differ, the higher term is authoritative and the other log has an "abandoned" suffix (Raft, section 5.3).
Different records with the same index and term imply two masters in one term and are marked "contested".
"""

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from exo_cli.engine.core.events import DownloadKind, Event, NodeDownloadProgress, RunnerStatusUpdated
from exo_cli.engine.core.invariants.findings import UNREPORTED, Finding
from exo_cli.engine.core.protocol.views import moment
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.core.state import State

TEXT_CHARACTERS = 200


@dataclass(frozen=True, slots=True)
class Position:
    """A record prepared for comparison. `content` must match across logs; `event` is None for upstream exo."""

    index: int
    term: int
    content: object
    type: str
    text: str
    at: datetime | None = None
    event: Event | None = None


Row = Mapping[int, Position]


def in_step(logs: Sequence[Iterator[Position]]) -> Iterator[Row]:
    """Yield the records at each index in ascending order, keyed by their log's position in `logs`."""
    heads = {log_number: first for log_number, log in enumerate(logs) if (first := next(log, None)) is not None}
    while heads:
        index = min(record.index for record in heads.values())
        row = {log_number: record for log_number, record in heads.items() if record.index == index}
        yield row
        for log_number in row:
            next_record = next(logs[log_number], None)
            if next_record is None:
                del heads[log_number]
            else:
                heads[log_number] = next_record


@dataclass(slots=True)
class Copy:
    """The extent and divergence point of one log.

    `is_current` is false for a log that a node abandoned when it installed another node's snapshot.
    """

    path: str
    is_kept: bool = True
    node_id: str | None = None
    cluster_id: str | None = None
    base_index: int | None = None
    adopted_from: Mapping[str, int] | None = None
    torn: bool = False
    first_index: int | None = None
    last_index: int = -1
    last_term: int = 0
    last_at: datetime | None = None
    missing: int = 0
    parts_at: int | None = None
    fate: str | None = None

    def take(self, position: Position) -> None:
        """Extend the summary with the log's next record, counting skipped indexes."""
        if self.first_index is None:
            self.first_index = position.index
        else:
            self.missing += max(0, position.index - self.last_index - 1)
        self.last_index, self.last_term, self.last_at = position.index, position.term, position.at

    def part(self, own: Position, reference: Position) -> None:
        """Mark the log as diverging from the authoritative history at `record`."""
        self.parts_at, self.fate = own.index, "abandoned" if own.term < reference.term else "contested"

    def item(self, head: int) -> dict[str, object]:
        """Serialize the summary. "lag" is the number of records behind `head_index`."""
        return {
            "path": self.path,
            "kept": self.is_kept,
            "node": self.node_id,
            "cluster": self.cluster_id,
            "base_index": self.base_index,
            "adopted_from": self.adopted_from,
            "first_index": self.first_index,
            "last_index": self.last_index,
            "last_term": self.last_term,
            "last_at": moment(self.last_at),
            "lag": max(0, head - self.last_index),
            "missing": self.missing,
            "torn": self.torn,
            "parts_at": self.parts_at,
            "fate": self.fate,
        }


@dataclass(slots=True)
class Alignment:
    """A comparison of several logs, built from the rows of `align_by_index`."""

    copies: Sequence[Copy]
    difference: dict[str, object] | None = None
    agreed_upto: int = -1

    def see(self, row: Row) -> Position | None:
        """Compare the records at one index and return the authoritative one, or None if all are abandoned."""
        for log_number, record in row.items():
            self.copies[log_number].take(record)
        candidates = [candidate for log_number, candidate in row.items() if self._stands(log_number)]
        authoritative = _that_counts(candidates)
        if authoritative is not None:
            for log_number, record in row.items():
                if self.copies[log_number].parts_at is None and record.content != authoritative.content:
                    self._part(log_number, record, authoritative, row)
            if self.difference is None:
                self.agreed_upto = authoritative.index
        return authoritative

    def _stands(self, number: int) -> bool:
        return self.copies[number].is_kept and self.copies[number].parts_at is None

    def _part(self, number: int, position: Position, reference: Position, row: Row) -> None:
        log = self.copies[number]
        log.part(position, reference)
        if log.is_kept and self.difference is None:
            records = [_told(self.copies[n].path, other) for n, other in row.items() if self.copies[n].is_kept]
            self.difference = {"index": position.index, "records": records}

    @property
    def head(self) -> Copy:
        """The most up-to-date current log that has not diverged."""
        current_logs = [log for log in self.copies if log.is_kept]
        return max(current_logs, key=lambda log: (log.fate is None, log.last_term, log.last_index))

    def item(self) -> dict[str, object]:
        """Serialize the comparison for `exo replay` output."""
        head_index = self.head.last_index
        return {
            "logs": [log.item(head_index) for log in self.copies],
            "agreed_upto": self.agreed_upto,
            "first_difference": self.difference,
        }


def _that_counts(standing: Sequence[Position]) -> Position | None:
    """Return the most common record among those with the highest term."""
    if not standing:
        return None
    term = max(record.term for record in standing)
    newest = [record for record in standing if record.term == term]
    if all(record.content == newest[0].content for record in newest):
        return newest[0]
    return max(newest, key=lambda record: sum(record.content == other.content for other in newest))


def _told(path: str, position: Position) -> dict[str, object]:
    return {
        "path": path,
        "term": position.term,
        "at": moment(position.at),
        "type": position.type,
        "text": position.text[:TEXT_CHARACTERS],
    }


@dataclass(frozen=True, slots=True)
class Failure:
    """A runner or download failure from a node's journal. Downloads have no `attempt`.

    `index` is the node's last log index at the time; `rejections` are the reasons its reports were rejected.
    """

    node_id: str
    id: str
    attempt: int | None
    instance_id: str
    at: str
    index: int
    error: str
    refused: tuple[str, ...] = ()


@dataclass(slots=True)
class Unreported:
    """Find journal failures that are missing from the authoritative log."""

    failures: list[Failure]
    _told: set[tuple[str, int | None]] = field(default_factory=set[tuple[str, int | None]])
    _told_elsewhere: set[tuple[str, int | None]] = field(default_factory=set[tuple[str, int | None]])
    _wanted: set[tuple[str, int | None]] = field(init=False)

    def __post_init__(self) -> None:
        """Index the journal failures so that only those are tracked."""
        self._wanted = {(failure.id, failure.attempt) for failure in self.failures}

    def see(self, row: Row, reference: Position | None) -> None:
        """Track the failures logged at one index, separating authoritative from abandoned records."""
        for record in row.values():
            key = _failed(record.event)
            if key in self._wanted:
                is_authoritative = reference is not None and record.content == reference.content
                (self._told if is_authoritative else self._told_elsewhere).add(key)

    def findings(self, state: State) -> Iterable[Finding]:
        """Yield a finding for each unreported failure, with a remedy based on the final state."""
        for failure in self.failures:
            key = (failure.id, failure.attempt)
            if key not in self._told:
                self._told.add(key)
                remedy, inspect_command = _advice(failure, state)
                why = self._why(failure, key)
                yield Finding(
                    UNREPORTED, failure.id, failure.index, why, remedy, events=[failure.index], look=inspect_command
                )

    def _why(self, failure: Failure, key: tuple[str, int | None]) -> str:
        attempt = "" if failure.attempt is None else f" (attempt {failure.attempt})"
        log_note = "it appears only in abandoned records" if key in self._told_elsewhere else "it was never logged"
        rejection_note = f"; its report was rejected: {', '.join(failure.refused)}" if failure.refused else ""
        return (
            f"node {failure.node_id} observed at {failure.at} that {failure.id}{attempt} "
            f"failed: {failure.error or 'no reason given'}; {log_note}{rejection_note}"
        )


def _failed(event: Event | None) -> tuple[str, int | None] | None:
    match event:
        case RunnerStatusUpdated(runner_status=RunnerFailed()):
            return event.runner_id, event.attempt
        case NodeDownloadProgress(download_progress=progress) if progress.kind == DownloadKind.FAILED:
            return progress.name, None
        case _:
            return None


def _advice(failure: Failure, state: State) -> tuple[str, str | None]:
    """Return the remedy for a failure and an optional command to inspect it."""
    if failure.instance_id in state.instances:
        return f"exo runners restart {shlex.quote(failure.instance_id)}", None
    if failure.id in state.runners:
        return f"exo runners forget {shlex.quote(failure.id)}", None
    return "no action needed: it and its instance no longer exist", "exo runners"
