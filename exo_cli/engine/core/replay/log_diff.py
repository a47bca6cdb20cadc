"""Compare several nodes' logs index by index to find lag, divergence and unreported failures.

Where records differ, the higher term is authoritative and the other log has an "abandoned" suffix (Raft, section 5.3).
A suffix that a node has already given up may have either term, because the larger side of a partition wins.
Different records with the same index and term imply two masters in one term and are marked "contested".
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.events import DownloadKind, Event, NodeDownloadProgress, RunnerStatusUpdated
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.invariants.findings import UNREPORTED, Finding
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.replay.reports import ComparedLog, ComparedRecord, RecordDifference
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.core.state import Runner, State

MAX_TEXT_CHARS = 200


@dataclass(frozen=True, slots=True)
class ComparableRecord:
    """A record prepared for comparison. `content` must match across logs; `event` is None for upstream exo."""

    index: int
    term: int
    content: object
    type: str
    text: str
    at: datetime | None = None
    event: Event | None = None


AlignedRecords = Mapping[int, ComparableRecord]


def align_by_index(logs: Sequence[Iterator[ComparableRecord]]) -> Iterator[AlignedRecords]:
    """Yield the records at each index in ascending order, keyed by their log's position in `logs`."""
    heads: dict[int, ComparableRecord] = {}
    for log_number, log in enumerate(logs):
        if (first := next(log, None)) is not None:
            heads[log_number] = first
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
class LogSummary:
    """The extent and divergence point of one log.

    `is_current` is false for a log that a node abandoned when it installed another node's snapshot.
    """

    path: str
    is_current: bool = True
    node_id: str | None = None
    cluster_id: str | None = None
    base_index: int | None = None
    adopted_from: Mapping[str, int] | None = None
    torn: bool = False
    first_index: int | None = None
    last_index: int = -1
    last_term: int = 0
    last_at: datetime | None = None
    n_missing: int = 0
    divergence_index: int | None = None
    divergence_kind: str | None = None

    def add_record(self, record: ComparableRecord) -> None:
        """Extend the summary with the log's next record, counting skipped indexes."""
        if self.first_index is None:
            self.first_index = record.index
        else:
            self.n_missing += max(0, record.index - self.last_index - 1)
        self.last_index = record.index
        self.last_term = record.term
        self.last_at = record.at

    def to_dict(self, head_index: int) -> ComparedLog:
        """Serialize the summary. "lag" is the number of records behind `head_index`."""
        return {
            "path": self.path,
            "current": self.is_current,
            "node": self.node_id,
            "cluster": self.cluster_id,
            "base_index": self.base_index,
            "adopted_from": self.adopted_from,
            "first_index": self.first_index,
            "last_index": self.last_index,
            "last_term": self.last_term,
            "last_at": format_rfc3339(self.last_at),
            "lag": max(0, head_index - self.last_index),
            "missing": self.n_missing,
            "torn": self.torn,
            "divergence_index": self.divergence_index,
            "divergence": self.divergence_kind,
        }


@dataclass(slots=True)
class LogDiff:
    """A comparison of several logs, built from the rows of `align_by_index`.

    A log is "current" unless its node has replaced it with another node's snapshot. A log diverges at its first record
    that differs from the authoritative record. `first_difference` describes the earliest divergence of a current log.
    """

    logs: Sequence[LogSummary]
    first_difference: RecordDifference | None = None
    last_common_index: int = -1

    def observe(self, row: AlignedRecords) -> ComparableRecord | None:
        """Compare the logs' records at one index, note which logs diverge there, and return the authoritative record.

        That record must come from a current log that has not diverged. Return None if no such log has this index.
        """
        for log_number, record in row.items():
            self.logs[log_number].add_record(record)
        candidates = [record for log_number, record in row.items() if self._is_current_and_undiverged(log_number)]
        authoritative = _choose_authoritative(candidates)
        if authoritative is None:
            return None
        for log_number, record in row.items():
            has_diverged_before = self.logs[log_number].divergence_index is not None
            if not has_diverged_before and record.content != authoritative.content:
                self._record_divergence(log_number, record, authoritative, row)  # This may set `first_difference`.
        if self.first_difference is None:  # No current log has diverged so far.
            self.last_common_index = authoritative.index
        return authoritative

    def _is_current_and_undiverged(self, log_number: int) -> bool:
        return self.logs[log_number].is_current and self.logs[log_number].divergence_index is None

    def _record_divergence(
        self, log_number: int, record: ComparableRecord, authoritative: ComparableRecord, row: AlignedRecords
    ) -> None:
        """Mark a log as diverged at `record`. `row` has each log's record at the same index, by log number."""
        log = self.logs[log_number]
        log.divergence_index = record.index
        # Two records in one term mean that the term had two masters. Otherwise, another term's record won this index.
        log.divergence_kind = "contested" if record.term == authoritative.term else "abandoned"
        if log.is_current and self.first_difference is None:
            logs_and_records = ((self.logs[number], row_record) for number, row_record in row.items())
            records = [_record_to_dict(other.path, entry) for other, entry in logs_and_records if other.is_current]
            self.first_difference = {"index": record.index, "records": records}

    @property
    def authoritative_log(self) -> LogSummary:
        """The most up-to-date current log that has not diverged."""
        current_logs = [log for log in self.logs if log.is_current]
        return max(current_logs, key=lambda log: (log.divergence_kind is None, log.last_term, log.last_index))


def _choose_authoritative(candidates: Sequence[ComparableRecord]) -> ComparableRecord | None:
    """Return the most common record among those with the highest term."""
    if not candidates:
        return None
    term = max(record.term for record in candidates)
    newest = [record for record in candidates if record.term == term]
    if all(record.content == newest[0].content for record in newest):  # The usual case needs no pairwise count.
        return newest[0]
    return max(newest, key=lambda record: sum(record.content == other.content for other in newest))


def _record_to_dict(path: str, record: ComparableRecord) -> ComparedRecord:
    return {
        "path": path,
        "term": record.term,
        "at": format_rfc3339(record.at),
        "type": record.type,
        "text": record.text[:MAX_TEXT_CHARS],
    }


@dataclass(frozen=True, slots=True)
class JournalFailure:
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
    rejections: tuple[str, ...] = ()


@dataclass(slots=True)
class UnreportedFailures:
    """Find journal failures that are missing from the authoritative log."""

    failures: list[JournalFailure]
    _reported: set[tuple[str, int | None]] = field(default_factory=set[tuple[str, int | None]])
    _in_abandoned_records: set[tuple[str, int | None]] = field(default_factory=set[tuple[str, int | None]])
    _journal_keys: set[tuple[str, int | None]] = field(init=False)

    def __post_init__(self) -> None:
        self._journal_keys = {(failure.id, failure.attempt) for failure in self.failures}

    def observe(self, row: AlignedRecords, authoritative: ComparableRecord | None) -> None:
        """Track the failures logged at one index, separating authoritative from abandoned records."""
        for record in row.values():
            key = _get_failure_key(record.event)
            if key in self._journal_keys:
                is_authoritative = authoritative is not None and record.content == authoritative.content
                if is_authoritative:
                    self._reported.add(key)
                else:
                    self._in_abandoned_records.add(key)

    def iter_findings(self, state: State) -> Iterable[Finding]:
        """Yield one finding for each failure that the authoritative log lacks, with a remedy for the final `state`."""
        for failure in self.failures:
            failure_key = (failure.id, failure.attempt)
            if failure_key in self._reported:  # Either by the authoritative log, or by an earlier finding.
                continue
            self._reported.add(failure_key)  # The journals may list the same failure again.
            kind_and_id = (UNREPORTED, failure.id)
            ending = _describe_ending(failure, state)
            remedy = Hint("exo runners", f"no action needed: {ending}") if ending else _suggest_remedy(failure, state)
            diagnostic = Diagnostic(self._explain_failure(failure, failure_key), remedy)
            # The finding begins at the node's last log index before the failure, and cites that record as its evidence.
            until_index = failure.index if ending else None
            yield Finding.from_diagnostic(kind_and_id, diagnostic, failure.index, until_index, [failure.index])

    def _explain_failure(self, failure: JournalFailure, key: tuple[str, int | None]) -> str:
        attempt = "" if failure.attempt is None else f" (attempt {failure.attempt})"
        log_note = (
            "it appears only in abandoned records" if key in self._in_abandoned_records else "it was never logged"
        )
        rejection_note = f"; its report was rejected: {', '.join(failure.rejections)}" if failure.rejections else ""
        return (
            f"node {failure.node_id} observed at {failure.at} that {failure.id}{attempt} "
            f"failed: {failure.error or 'no reason given'}; {log_note}{rejection_note}"
        )


def _get_failure_key(event: Event | None) -> tuple[str, int | None] | None:
    """Return the ID and attempt of the runner or download that an event reports as failed, or None for other events."""
    match event:
        case RunnerStatusUpdated(runner_status=RunnerFailed()):
            return event.runner_id, event.attempt
        case NodeDownloadProgress(download_progress=progress) if progress.kind == DownloadKind.FAILED:
            return progress.name, None
        case _:
            return None


def _describe_ending(failure: JournalFailure, state: State) -> str | None:
    """Return how the final `state` shows that a failure is over, or None if the failure may last."""
    runner = state.runners.get(failure.id)
    if runner is None:
        return None if failure.instance_id in state.instances else "it and its instance no longer exist"
    if _is_later_process(runner, failure) and not isinstance(runner.status, RunnerFailed):
        return "the runner has restarted since"
    return None


def _is_later_process(runner: Runner, failure: JournalFailure) -> bool:
    """Return whether a runner's logged status is that of a process which started after the failed one."""
    if runner.attempt is None or failure.attempt is None or runner.attempt == failure.attempt:
        return False
    if runner.attempt > failure.attempt:
        return True
    # A restarted node numbers its attempts from the log index, which a merge may have set back.
    return (format_rfc3339(runner.since) or "") > failure.at


def _suggest_remedy(failure: JournalFailure, state: State) -> str:
    if failure.instance_id in state.instances:
        return f"exo runners restart {quote(failure.instance_id)}"
    return f"exo runners forget {quote(failure.id)}"
