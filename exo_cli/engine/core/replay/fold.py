"""Rebuild the cluster state from a native or upstream exo log, as a pure fold in constant memory."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, replace
from datetime import datetime
from typing import Any, cast

from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.events import (
    DeleteReason,
    Event,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeGatheredInfo,
    Record,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
)
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.invariants.checker import InvariantChecker
from exo_cli.engine.core.invariants.deadlock import check_deadlocks
from exo_cli.engine.core.invariants.findings import (
    LOG_ENTITY_ID,
    Finding,
    FindingJson,
    Findings,
    split_remedy,
)
from exo_cli.engine.core.invariants.safety import check_record_order, make_gap_finding, make_log_finding
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.protocol.log_format import (
    LOG_FORMAT_VERSION,
    BadLineError,
    SegmentFooter,
    SegmentHeader,
    SegmentLine,
)
from exo_cli.engine.core.reducer import apply, fold_event
from exo_cli.engine.core.replay.history import UNKNOWN_TIME, IndexedEvent
from exo_cli.engine.core.replay.incidents import IncidentTracker
from exo_cli.engine.core.replay.incidents.faults import CLOCK_JUMP
from exo_cli.engine.core.replay.incidents.history import put_bounded
from exo_cli.engine.core.replay.reports import FoldResult, Notes, TornTail
from exo_cli.engine.core.replay.signals import SIGNAL_EXTRACTORS, Signal, iter_snapshot_signals, make_clock_signal
from exo_cli.engine.core.replay.upstream import Fields, UpstreamTranslator, parse_event_time
from exo_cli.engine.core.replay.window import WINDOW_EVENTS, WindowDetector, rewind_state
from exo_cli.engine.core.runners import RunnerShutdown
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GenerationTask, TaskStatus

FORMAT = "exo-log/1"
EventObserver = Callable[[State, IndexedEvent, int], None]
# Thresholds for reporting that one entity dominates the log.
DOMINANT_MIN_EVENTS, DOMINANT_MIN_SHARE = 300, 0.2
# How many stopped runners are remembered, to detect one that reappears.
MAX_STOPPED_RUNNERS = 10_000
MAX_UNKNOWN_TYPES = 32
# These events fill most of a log, and change whether a model can answer only if they yield a signal.
ROUTINE_EVENTS = frozenset({RunnerStatusUpdated, TaskCreated, TaskStatusUpdated, TaskDeleted, NodeDownloadProgress})


class LogFold:
    """Applies log lines in order and collects findings and incidents.

    The first header supplies the initial state. Hashes in later headers and in footers are verified against the
    computed state. After a gap, verification pauses until a header supplies a complete state. A snapshot from the
    master also replaces a state that differs from it. Hashes hold only within the current format, so a snapshot in or
    after an older segment is taken as it is.
    """

    format = FORMAT

    def __init__(self, *, check: bool = False) -> None:
        """Start from an empty state. `check` enables invariant checking."""
        # The results so far.
        self.state = State()
        self.findings = Findings()
        self.incidents = IncidentTracker()
        self.events = 0  # The number of events applied.
        self.first_index: int | None = None
        self.last_at: datetime | None = None  # The time of the latest record.
        self.torn_tail: TornTail | None = None  # An incomplete write at the end of the log.
        self.diverged = False  # Whether the computed state has differed from a hash in the log.
        self.splice_index: int | None = None  # The last record before a snapshot of another history.
        self._skip_counts: dict[str, int] = {}  # The number of skipped lines, by reason.

        # Where to stop. By default, the whole log is read.
        self._stop_index = math.inf
        self._stop_time: datetime | None = None
        self._horizon: datetime | None = None  # A later time than this is in the future.
        self.is_done = False  # Whether the stop index or time has been reached.

        # What is known about the log being read.
        self.log_format = LOG_FORMAT_VERSION  # That of the current segment.
        self.timed = True  # Whether its records have real timestamps.
        self.is_window = False  # Whether it is an upstream log that is known to have lost its beginning.
        self._window_detector: WindowDetector | None = None  # Set for as long as that is an open question.
        self._view_start: int | None = None  # The index before which records may be missing from the state.
        self._has_header = False
        self._is_gap_free = True  # Whether no record has been missed since the state was last loaded from a header.
        self._current_line_bytes = 0
        self._stopped_runners: dict[str, None] = {}  # An ordered set of the IDs of runners that have shut down.

        # The helpers that process each event.
        self._observers: list[EventObserver] = []
        self._checks_invariants = check
        self._checker: InvariantChecker | None = None  # Created on first use.
        self._translator = UpstreamTranslator()

    @property
    def is_view_partial(self) -> bool:
        """Whether the state is known to lack the effect of some records, as in a window or after a gap."""
        return self._view_start is not None and (self.is_window or self._view_start > 0)

    def add_observer(self, observer: EventObserver) -> None:
        """Register a callback that receives the preceding state, the event and its size in bytes, for each event."""
        self._observers.append(observer)

    def stop_after_time(self, at: datetime, *, now: datetime) -> None:
        """Stop before the first record later than `at`, and set `is_done`.

        This is for a log that cannot be read ahead. A jump of its clock beyond `now` does not stop the fold.
        """
        self._stop_time = at
        self._horizon = max(at, now + CLOCK_JUMP)

    def stop_at(self, index: int) -> None:
        """Stop after the record at `index`: set `is_done` and ignore further lines."""
        self._stop_index = index

    def feed(self, line: SegmentLine, size: int = 0) -> None:
        """Process the next log line, which is `size` bytes long.

        Raises:
            BadLineError: A header contains an invalid state.
        """
        self._current_line_bytes = size
        if self.is_done:
            return
        if type(line) is Record:
            self._apply_record(line)
            if line.index == self._stop_index:
                self.is_done = True
        elif isinstance(line, SegmentHeader):
            self._handle_header(line)
        elif isinstance(line, SegmentFooter):
            self._handle_footer(line)

    def skip_line(self, *, unknown: bool) -> None:
        """Count a skipped line. Unlike a corrupt line, a record of `unknown` type takes an index and is a finding."""
        if self.is_done:
            return
        self._is_gap_free = False
        self._count_skipped("unknown_events" if unknown else "damaged_lines")
        if unknown:
            self.state.index += 1
            self._limit_view(self.state.index + 1)
            message = f"record {self.state.index} has an unknown event type"
            diagnostic = Diagnostic(message, Hint("exo --version", "upgrade exo"))
            self.findings.add(make_log_finding("unknown_event", self.state.index, diagnostic))
            self.is_done = self.state.index >= self._stop_index

    def record_torn_tail(self, path: str, offset: int, n_bytes: int) -> None:
        """Record that the log ends with an incomplete write of `n_bytes` at `offset`."""
        self.torn_tail = {"path": path, "offset": offset, "bytes": n_bytes}

    def checkpoint(self) -> dict[str, object]:
        """Return the progress that `resume` needs in addition to the state. It excludes the checker and incidents."""
        detector = self._window_detector
        return {
            "format": self.format,
            "log_format": self.log_format,
            "events": self.events,
            "first_index": self.first_index,
            "diverged": self.diverged,
            "splice_index": self.splice_index,
            "is_whole": self._is_gap_free,
            "timed": self.timed,
            "is_window": self.is_window,
            "view_start": self._view_start,
            "known_ids": None if detector is None else sorted(detector.known_ids),
            "last_at": format_rfc3339(self.last_at),
            "findings": [finding.to_dict() for finding in self.findings.sorted_by_index()],
            "left_out": self.findings.n_omitted,
            "stopped_runners": list(self._stopped_runners),
        }

    def resume(self, state: State, checkpoint: Mapping[str, Any], incidents: IncidentTracker) -> None:
        """Continue from a saved state, its checkpoint and the incidents up to it."""
        self.format = checkpoint["format"]
        self.log_format = checkpoint["log_format"]
        self.incidents = incidents
        self.state = state
        self._has_header = True
        self.is_done = state.index >= self._stop_index
        self.events = checkpoint["events"]
        self.first_index = checkpoint["first_index"]
        self.diverged = checkpoint["diverged"]
        self.splice_index = checkpoint["splice_index"]
        self._is_gap_free = checkpoint["is_whole"]
        self.timed = checkpoint["timed"]
        self.is_window = checkpoint["is_window"]
        self._view_start = checkpoint["view_start"]
        if checkpoint["known_ids"] is not None:
            self._window_detector = WindowDetector(state)
            self._window_detector.known_ids = set(checkpoint["known_ids"])
        self.last_at = datetime.fromisoformat(checkpoint["last_at"]) if checkpoint["last_at"] else None
        for finding in checkpoint["findings"]:
            self.findings.add(Finding(**finding))
        self.findings.n_omitted = checkpoint["left_out"]
        self._stopped_runners = dict.fromkeys(checkpoint["stopped_runners"])

    def advance_time(self, at: datetime) -> None:
        """Run the convergence and deadlock checks as if no further event had arrived by `at`."""
        if self._checker is not None:
            self._checker.advance_time(self.state, at)
            check_deadlocks(self._checker, self.state, at, timed=self.timed)

    def result(self) -> FoldResult:
        """Finish the checks and return the result."""
        if self._checks_invariants:
            checker = self._checker or self._start_checker()
            checker.finish(self.state)
            check_deadlocks(checker, self.state, self.last_at, timed=self.timed)
        elif self.timed:  # The final state alone shows a deadlock.
            check_deadlocks(self._start_checker(), self.state, self.last_at, timed=True)
        return {
            "format": self.format,
            "events": self.events,
            "first_index": self.first_index,
            "last_index": self.state.index,
            "is_window": self.is_window,
            "state_hash": self.state.hash(),
            "torn_tail": self.torn_tail,
            "state": self.state.dump(),
            "findings": [self._serialize_finding(finding) for finding in self.findings.sorted_by_index()],
            "notes": cast("Notes", self._build_notes()),
        }

    def _serialize_finding(self, finding: Finding) -> FindingJson:
        """Serialize a finding. For a log from upstream exo, replace its remedy with one for upstream's HTTP API."""
        is_upstream_log = not self.timed  # Only the logs of upstream exo, a separate project, lack timestamps.
        is_about_cluster = finding.id != LOG_ENTITY_ID  # No API call can fix a finding about the log file itself.
        if is_upstream_log and is_about_cluster:
            hint = self._translator.suggest_remedy(finding.kind, finding.id, is_state_known=not self.is_view_partial)
            remedy, inspect_command = split_remedy(hint)
            # `Finding.look` is the command with which the user can look into the problem.
            finding = replace(finding, remedy=remedy, look=inspect_command)
        return finding.to_dict()

    def _apply_record(self, record: Record) -> None:
        """Apply a record to the state, and show it to the incident tracker, the observers and the invariant checker.

        Report a record that is out of order. If the record lies beyond the stop index or time, just set `is_done`.
        """
        state = self.state
        index = record.index
        is_out_of_order = index != state.index + 1 or record.term < state.term
        if is_out_of_order:
            if index > self._stop_index:  # A gap skipped the stop index.
                self.is_done = True
                return
            self._report_out_of_order(record)
        if self._stop_time is not None and record.at > self._stop_time:
            has_jumped = self.first_index is not None and self._horizon is not None and record.at > self._horizon
            if not has_jumped:
                self.is_done = True
                return
        if self.first_index is None:
            self.first_index = index
        if not self.timed:  # An exported upstream log, whose timestamps are placeholders.
            stated_at = None if record.at == UNKNOWN_TIME else record.at
            self._apply_untimed_event(record.event, index, self._current_line_bytes, stated_at)
            return

        # Tell the incident tracker and the observers, while the state is still the one before the record.
        if self.last_at is not None and record.at < self.last_at and self.last_at - record.at > CLOCK_JUMP:
            self.incidents.observe(make_clock_signal(state, record, self.last_at), index, record.at)
        self.last_at = record.at
        affects_availability = self._track_event(record.event, index, record.at)
        if self._observers:
            indexed_event = IndexedEvent(index, record.event, record.at, record.term, record.by, record.cause)
            self._notify_observers(indexed_event, self._current_line_bytes)

        if self._checks_invariants:
            checker = self._checker or self._start_checker()
            affected_entities = checker.before_apply(state, record.event, index, record.at)
            apply(state, record)
            checker.after_apply(state, affected_entities, record.event, index, record.at)
        else:
            apply(state, record)
        if affects_availability:
            self.incidents.observe_state(state, record.at)
            if type(record.event) is not NodeGatheredInfo:
                self.incidents.observe_changes(state, record.at)
        self.events += 1  # The number of events applied.

    def _apply_untimed_event(self, event: Event, index: int, size: int, stated_at: datetime | None) -> None:
        """Apply an event that has no timestamp or author. `stated_at` is the time among its own fields, if any."""
        if self._window_detector is not None and self._window_detector.observe(event):
            self.is_window = True
            self._window_detector = None
        if type(event) is InstanceDeleted and event.reason is DeleteReason.NODE_LOST:
            self.incidents.observe(Signal("instance_lost", instance_id=event.instance_id), index, stated_at)
        affects_availability = self._track_event(event, index, stated_at)
        if self._observers:
            self._notify_observers(IndexedEvent(index, event, stated_at=stated_at), size)
        if not self._checks_invariants:
            fold_event(self.state, event, index, None)
        else:
            checker = self._checker or self._start_checker()
            affected_entities = checker.before_apply(self.state, event, index, None)
            fold_event(self.state, event, index, None)
            checker.after_apply(self.state, affected_entities, event, index, None)
        self.state.index = index
        if affects_availability:
            self.incidents.observe_state(self.state, stated_at)
        self.events += 1

    def _notify_observers(self, indexed_event: IndexedEvent, size: int) -> None:
        """Pass an event to the observers. Set `is_back` on the status of a runner that reappears after its shutdown."""
        event = indexed_event.event
        if type(event) is RunnerStatusUpdated and type(event.runner_status) is not RunnerShutdown:
            is_back = event.runner_id not in self.state.runners and event.runner_id in self._stopped_runners
            if is_back:
                indexed_event = replace(indexed_event, is_back=True)
        if self.is_view_partial:
            indexed_event = replace(indexed_event, is_view_partial=True)
        for observer in self._observers:
            observer(self.state, indexed_event, size)

    def _track_event(self, event: Event, index: int, at: datetime | None) -> bool:
        """Note a stopped runner, and pass on an event's signal. Return whether a model's availability may change."""
        if type(event) is RunnerStatusUpdated and type(event.runner_status) is RunnerShutdown:
            put_bounded(self._stopped_runners, event.runner_id, None, MAX_STOPPED_RUNNERS)
        extract_signal = SIGNAL_EXTRACTORS.get(type(event))
        if extract_signal and (signal := extract_signal(self.state, event)):
            self.incidents.observe(signal, index, at)
            return True
        return type(event) not in ROUTINE_EVENTS

    def _start_checker(self) -> InvariantChecker:
        self._checker = InvariantChecker(self.state, self.findings, timed=self.timed)
        if self._view_start is not None:
            self._limit_view(self._view_start)
        return self._checker

    def _limit_view(self, start: int) -> None:
        """Note that the state may lack the effect of records before `start`. For an upstream log, that is 0."""
        self._view_start = start
        if self._checker is not None:
            self._checker.limit_view(self.state, start, is_state_accurate=start == 0 and not self.is_window)

    def _install_snapshot(self, state: State) -> None:
        """Continue from a state that the records so far do not yield."""
        self.state = state
        self._view_start = None
        for signal in iter_snapshot_signals(state):
            self.incidents.observe(signal, state.index, None)
        self.incidents.observe_state(state, None)
        self.incidents.observe_changes(state, None)
        if self._checker is not None:
            self._checker.install_snapshot(state)

    def _report_out_of_order(self, record: Record) -> None:
        for finding in check_record_order(self.state, record):
            self.findings.add(finding)
        self._is_gap_free = self._is_gap_free and record.index == self.state.index + 1
        if record.index > self.state.index + 1:
            self._limit_view(record.index)

    def _handle_header(self, header: SegmentHeader) -> None:
        """Adopt a header's state at the start of the log or after a gap. Otherwise, verify the state against it."""
        self.format = f"{header.kind}/{header.format}"
        follows_older_format = self.log_format < LOG_FORMAT_VERSION
        self.log_format = header.format
        is_log_start = not self._has_header and self.first_index is None
        is_jump = not is_log_start and header.base_index != self.state.index
        if is_jump and header.adopted_from is None:  # Only installing another node's snapshot explains a jump.
            description = f"a segment starting at {header.base_index + 1} appears"
            self.findings.add(make_gap_finding(header.base_index + 1, self.state.index, description))
        has_missed_records = is_jump or not self._is_gap_free
        is_adopted = header.adopted_from is not None
        origin = header.state.get("cluster_id"), header.base_term
        is_of_other_master = origin != (self.state.cluster_id, self.state.term)
        may_differ = is_adopted or follows_older_format
        if is_log_start or has_missed_records or (is_adopted and is_of_other_master):
            self._restore_from_header(header)
        elif may_differ and not _has_same_history(self.state, snapshot := _load_snapshot(header)):
            if is_adopted and not self.diverged:
                self._report_splice(header.base_index)
            self._restore_from_header(header)
        elif may_differ:
            # Upgraded states differ in details, by the records from which each node rebuilt its own. Observers take
            # another state object for a break in the history, so update this one.
            for part in fields(State):
                setattr(self.state, part.name, getattr(snapshot, part.name))
        else:
            self._verify_state_hash(header.state_hash, header.base_index, header.version)
        self._has_header = True
        self.is_done = self.state.index >= self._stop_index

    def _report_splice(self, index: int) -> None:
        """Report that the records up to `index` do not lead to the snapshot that the node then took from its master."""
        self.splice_index = index
        message = (
            f"the records up to {index} mix two histories, because a master that was restored from a backup "
            "repeated its term, as exo 0.7.0 and earlier did; this node then took the master's state"
        )
        advice = Hint.advice(f"the cluster needs no repair; replay the rest of the log with --from {index + 1}")
        self.findings.add(make_log_finding("spliced", index, Diagnostic(message, advice)))

    def dismiss_splice_before(self, first_index: int | None) -> None:
        """Forget a splice that precedes `first_index`, and the findings that ended with it."""
        if self.splice_index is not None and self.splice_index < (first_index or 0):
            self.findings.discard_resolved(self.splice_index)
            self.splice_index = None

    def _restore_from_header(self, header: SegmentHeader) -> None:
        """Replace the state with the snapshot in a segment header."""
        self.timed = header.timed
        state = _load_snapshot(header)
        self._is_gap_free = True
        self._install_snapshot(state)
        self._verify_state_hash(header.state_hash, header.base_index, header.version)
        if not self.timed:  # The exported log may turn out to be a window only after this header.
            self.is_window = header.is_window
            self._window_detector = WindowDetector(state)
            self._limit_view(0)

    def _handle_footer(self, footer: SegmentFooter) -> None:
        """Verify the state against a segment's footer (its closing line), which names the last record written."""
        if footer.index != self.state.index:  # The last record read is a different one, so report a gap.
            index_after_gap = footer.index + 1  # The footer stands where the next record would be.
            description = f"a closing line for record {footer.index} appears"
            self.findings.add(make_gap_finding(index_after_gap, self.state.index, description))
            self._is_gap_free = False
            self._limit_view(index_after_gap)
        elif self._is_gap_free:
            self._verify_state_hash(footer.state_hash, footer.index, version=None)  # A footer names no exo version.

    def _verify_state_hash(self, recorded: str, index: int, version: str | None) -> None:
        """Compare the state's hash with the recorded one. Report only the first mismatch, which causes later ones."""
        if not recorded or self.diverged or self.log_format < LOG_FORMAT_VERSION:
            return
        computed = self.state.hash()
        if computed == recorded:
            return
        self.diverged = True
        message = f"state hash mismatch at record {index}: computed {computed}, recorded {recorded}"
        advice = f"replay with version {version!a}" if version else "replay with the version that wrote the log"
        self.findings.add(make_log_finding("diverged", index, Diagnostic(message, Hint("exo --version", advice))))

    def _count_skipped(self, name: str) -> None:
        self._skip_counts[name] = self._skip_counts.get(name, 0) + 1

    def _build_notes(self) -> dict[str, object]:
        """Return informational counts that are not findings, such as skipped lines and leftover tasks."""
        statuses = [task.task_status for task in self.state.tasks.values() if isinstance(task, GenerationTask)]
        n_active = sum(status in ACTIVE_TASK_STATUSES for status in statuses)
        n_cancelled = statuses.count(TaskStatus.CANCELLED)
        counts = {
            "worker_tasks": len(self.state.tasks) - len(statuses),  # All tasks other than generation tasks.
            "cancelled_tasks": n_cancelled,
            "finished_tasks": len(statuses) - n_active - n_cancelled,
            "findings_omitted": self.findings.n_omitted,
        }
        nonzero_counts = {name: count for name, count in counts.items() if count}
        return {**self._skip_counts, **nonzero_counts, **self._dominant_entity_note()}

    def _dominant_entity_note(self) -> dict[str, object]:
        """Return a note if one entity accounts for a large share of a long log, which may indicate an event flood."""
        busiest = self._checker.find_longest_trace() if self._checker is not None else None
        if busiest is None:
            return {}
        (entity_type, entity_id), n_events = busiest
        if n_events < max(DOMINANT_MIN_EVENTS, DOMINANT_MIN_SHARE * self.events):
            return {}
        return {"dominant_entity": {"entity_type": entity_type, "id": entity_id, "events": n_events}}


def _load_snapshot(header: SegmentHeader) -> State:
    """Return the state in a segment header. Raise BadLineError if it is invalid."""
    try:
        state = load(header.state)
    except ValueError as error:
        raise BadLineError(f"invalid state in header: {str(error).splitlines()[0]}") from None
    if state.index != header.base_index:
        raise BadLineError(f"header state is at index {state.index}, expected {header.base_index}")
    return state


def _has_same_history(state: State, other: State) -> bool:
    """Return whether two states agree on what exists, and on which records changed it. No upgrade alters that."""

    def list_indexes(state: State) -> tuple[object, ...]:
        return (
            state.instances.keys(),
            state.past_instances,
            {command_id: outcome.index for command_id, outcome in state.outcomes.items()},
            {node_id: node.since_index for node_id, node in state.nodes.items()},
            {runner_id: runner.since_index for runner_id, runner in state.runners.items()},
        )

    return list_indexes(state) == list_indexes(other)


UPSTREAM_FORMAT = "exo-explore/events"


class UpstreamFold(LogFold):
    """Folds an upstream exo event log, whose events have no timestamps or terms.

    Unless its indexes or its server show otherwise, the log may be a window: the end of a longer one.
    """

    format = UPSTREAM_FORMAT

    def __init__(self, *, check: bool = False) -> None:
        """Start from an empty state. `on_ignored_event(kind, index, size)` sees events that change no state."""
        super().__init__(check=check)
        self.timed = False
        self.on_ignored_event: Callable[[str, int, int], None] | None = None
        self.unknown_types: Counter[str] = Counter()  # The skipped events of the first MAX_UNKNOWN_TYPES types.
        self._window_detector = WindowDetector(self.state)
        self._view_start = 0

    def start_at(self, index: int) -> None:
        """Declare the index of the first event. A log is whole if that is 0, and otherwise a window."""
        self.state.index = index - 1
        self.is_window = index > 0
        self._window_detector = None
        self._view_start = 0 if self.is_window else None
        self.is_done = self.state.index >= self._stop_index

    def open_window(self, upstream_state: Fields, events: Iterable[tuple[str, Fields]], first_index: int) -> None:
        """Start from what a server's state shows of the time before its window. Raise ValueError if it is invalid."""
        state = rewind_state(upstream_state, events, self._translator, max(0, first_index - 1))
        state.index = first_index - 1
        self.incidents.host_names.update(self._translator.host_names)
        self._install_snapshot(state)
        self.start_at(first_index)
        self.is_window = True
        self._view_start = 0

    def close_window(self, upstream_state: Fields) -> None:
        """End a window that `open_window` began. The state is complete, so whatever it lacks does not exist."""
        for runner_id in self.state.runners.keys() - upstream_state["runners"].keys():
            if self.state.instance_of_runner(runner_id) is None:  # The server has dropped it, so it is not stale.
                del self.state.runners[runner_id]
        self._view_start = None
        if self._checker is not None:
            self._checker.install_snapshot(self.state)

    def move_to(self, index: int) -> None:
        """Declare the index of the next event, and report it if it is out of order."""
        if index == self.state.index + 1:
            return
        if index > self._stop_index:
            self.is_done = True
            return
        self.findings.add(make_gap_finding(index, self.state.index, f"record {index} appears"))
        self.state.index = index - 1
        self._limit_view(index)

    def feed_upstream(self, kind: str, fields: Fields, size: int = 0) -> None:
        """Translate an upstream event of `size` bytes and apply it at the next index.

        Raises:
            UnknownKindError: The event type is unknown.
            ValueError: The fields do not match the event type.
        """
        index = self.state.index + 1
        if self.first_index is None:
            self.first_index = index
        event = self._translator.translate(kind, fields)
        if event is not None:
            self._apply_untimed_event(event, index, size, parse_event_time(fields))
        else:
            if self.on_ignored_event is not None:
                self.on_ignored_event(kind, index, size)
            self.state.index = index
            self.events += 1
        self.is_done = index == self._stop_index

    def end_events(self) -> None:
        """Note the end of the log. Unless its start is known, a log of exactly a window's length is one."""
        if self._window_detector is not None and self.state.index + 1 == WINDOW_EVENTS:
            self.is_window = True

    def skip_event(self, kind: str, *, unknown: bool) -> None:
        """Count an unknown or corrupt event of type `kind`, which still consumes an index."""
        self.state.index += 1
        type_name = kind[:64]
        if not unknown:
            self._window_detector = None  # It would blame a lost beginning for what this event has introduced.
            self._limit_view(self.state.index + 1)
        elif type_name in self.unknown_types or len(self.unknown_types) < MAX_UNKNOWN_TYPES:
            self.unknown_types[type_name] += 1
        self._count_skipped("unknown_events" if unknown else "damaged_events")
        self.is_done = self.state.index == self._stop_index

    def _build_notes(self) -> dict[str, object]:
        notes = super()._build_notes() | {name: count for name, count in self._translator.counters.items() if count}
        if self.unknown_types:
            notes["unknown_event_types"] = dict(self.unknown_types)
        return notes
