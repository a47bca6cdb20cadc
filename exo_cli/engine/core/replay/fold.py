"""Rebuild the cluster state from a native or upstream exo log, as a pure fold in constant memory."""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

from exo_cli.engine.core.events import Event, Record, RunnerStatusUpdated
from exo_cli.engine.core.history import Placed
from exo_cli.engine.core.invariants.checker import Checks
from exo_cli.engine.core.invariants.deadlock import judge_standstill
from exo_cli.engine.core.invariants.findings import LOG, Finding, Findings, key_of
from exo_cli.engine.core.invariants.safety import at_point, gap, misplaced
from exo_cli.engine.core.protocol.log_format import BadLineError, Closing, Header, Line
from exo_cli.engine.core.protocol.views import moment
from exo_cli.engine.core.reducer import apply, fold_event
from exo_cli.engine.core.replay.upstream import Fields, Translator
from exo_cli.engine.core.runners import RunnerShutdown
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import OPEN, GenerationTask, TaskStatus

FORMAT = "exo-log/1"
Watcher = Callable[[State, Placed, int], None]
# Thresholds for reporting that one entity dominates the log.
MOSTLY_EVENTS, MOSTLY_SHARE = 300, 0.2
# How many stopped runners are remembered, to detect one that reappears.
SHUT_DOWN_KEPT = 10_000


class Fold:
    """Applies log lines in order and collects findings.

    The first header supplies the initial state. Hashes in later headers and closing lines are verified against the
    computed state. After a gap, verification pauses until a header supplies a complete state.
    """

    format = FORMAT

    def __init__(self, *, check: bool = False) -> None:
        """Start from an empty state. `check` enables invariant checking."""
        self.state = State()
        self.findings = Findings()
        self.events = 0
        self.first_index: int | None = None
        self.is_done = False
        self.torn_tail: dict[str, object] | None = None
        self.diverged = False
        self._check = check
        self._checks: Checks | None = None
        self._stop_index = math.inf  # a damaged log may have any index
        self._has_header = False
        self._is_whole = True
        self._skipped: dict[str, int] = {}
        self._stop_time: datetime | None = None
        self.last_at: datetime | None = None
        self.timed = True
        self._translator = Translator()
        self._watchers: list[Watcher] = []
        self._shut_down: dict[str, None] = {}
        self._size = 0

    def watch(self, watcher: Watcher) -> None:
        """Register a callback that receives the preceding state, the event and its size in bytes, for each event."""
        self._watchers.append(watcher)

    def stop_after_time(self, at: datetime) -> None:
        """Stop before the first record later than `at`, and set `is_done`."""
        self._stop_time = at

    def stop_at(self, index: int) -> None:
        """Stop after the record at `index`: set `is_done` and ignore further lines."""
        self._stop_index = index

    def feed(self, line: Line, size: int = 0) -> None:
        """Process the next log line, which is `size` bytes long.

        Raises:
            BadLineError: A header contains an invalid state.
        """
        self._size = size
        if type(line) is Record and not self.is_done:
            self._record(line)
        elif isinstance(line, Header) and not self.is_done:
            self._header(line)
        elif isinstance(line, Closing) and not self.is_done:
            self._closing(line)

    def skip(self, *, unknown: bool) -> None:
        """Count a skipped line: a record with an `unknown` event type, or a corrupt line with no usable index."""
        self._is_whole = False
        self._count("unknown_events" if unknown else "damaged_lines")
        if unknown:
            self.state.index += 1
            message = f"record {self.state.index} has an unknown event type"
            self.findings.add(
                at_point("unknown_event", self.state.index, message, "exo --version  # needs a newer exo")
            )

    def tear(self, path: str, offset: int, n_bytes: int) -> None:
        """Record that the log ends with an incomplete write of `n_bytes` at `offset`."""
        self.torn_tail = {"path": path, "offset": offset, "bytes": n_bytes}

    def mark(self) -> dict[str, object]:
        """Return the progress that `resume` needs in addition to the state. Checker state is not included."""
        return {
            "events": self.events,
            "first_index": self.first_index,
            "diverged": self.diverged,
            "is_whole": self._is_whole,
            "timed": self.timed,
            "last_at": moment(self.last_at),
            "findings": [finding.item() for finding in self.findings.in_order()],
            "left_out": self.findings.left_out,
        }

    def resume(self, state: State, mark: Mapping[str, Any]) -> None:
        """Continue from a saved state and its checkpoint."""
        self.state, self._has_header, self.is_done = state, True, state.index >= self._stop_index
        self.events, self.first_index = mark["events"], mark["first_index"]
        self.diverged, self._is_whole, self.timed = mark["diverged"], mark["is_whole"], mark["timed"]
        self.last_at = datetime.fromisoformat(mark["last_at"]) if mark["last_at"] else None
        for finding in mark["findings"]:
            self.findings.add(Finding(**finding))
        self.findings.left_out = mark["left_out"]

    def pass_time(self, at: datetime) -> None:
        """Run the convergence and deadlock checks as if no further event had arrived by `at`."""
        if self._checks is not None:
            self._checks.pass_time(self.state, at)
            judge_standstill(self.findings, self.state, at, timed=self.timed)

    def result(self) -> dict[str, object]:
        """Finish the checks and return the item of the `Replay` JSON document."""
        if self._check:
            self._checks = self._checks or self._new_checks()
            self._checks.end(self.state)
            judge_standstill(self.findings, self.state, self.last_at, timed=self.timed)
        return {
            "format": self.format,
            "events": self.events,
            "first_index": self.first_index,
            "last_index": self.state.index,
            "state_hash": self.state.hash(),
            "torn_tail": self.torn_tail,
            "state": self.state.dump(),
            "findings": [self._found(finding) for finding in self.findings.in_order()],
            "notes": self._notes(),
        }

    def _found(self, finding: Finding) -> dict[str, object]:
        is_native = self.timed or finding.id == LOG
        return finding.item() if is_native else finding.item() | self._translator.advice(*key_of(finding))

    def _record(self, record: Record) -> None:
        state, index = self.state, record.index
        if index != state.index + 1 or record.term < state.term:
            if index > self._stop_index:
                self.is_done = True
                return
            self._misplaced(record)
        if self._stop_time is not None and record.at > self._stop_time:
            self.is_done = True
            return
        if self.first_index is None:
            self.first_index = index
        if not self.timed:
            self._take(record.event, index, self._size)
            self.is_done = index == self._stop_index
            return
        self.last_at = record.at
        if self._watchers:
            indexed_event = Placed(index, record.event, record.at, record.term, record.by, record.cause)
            self._show(indexed_event, self._size)
        if not self._check:
            apply(state, record)
        else:
            checker = self._checks = self._checks or self._new_checks()
            touched = checker.before(state, record.event, index, record.at)
            apply(state, record)
            checker.after(state, touched, record.event, index, record.at)
        self.events += 1
        if index == self._stop_index:
            self.is_done = True

    def _take(self, event: Event, index: int, size: int) -> None:
        """Apply an event that has no timestamp or author."""
        if self._watchers:
            self._show(Placed(index, event), size)
        if not self._check:
            fold_event(self.state, event, index, None)
        else:
            checker = self._checks = self._checks or self._new_checks()
            touched = checker.before(self.state, event, index, None)
            fold_event(self.state, event, index, None)
            checker.after(self.state, touched, event, index, None)
        self.state.index = index
        self.events += 1

    def _show(self, placed: Placed, size: int) -> None:
        event = placed.event
        if type(event) is RunnerStatusUpdated:
            if type(event.runner_status) is RunnerShutdown:
                self._shut_down[event.runner_id] = None
                if len(self._shut_down) > SHUT_DOWN_KEPT:
                    del self._shut_down[next(iter(self._shut_down))]
            elif event.runner_id not in self.state.runners and event.runner_id in self._shut_down:
                placed = replace(placed, is_back=True)
        for observer in self._watchers:
            observer(self.state, placed, size)

    def _new_checks(self) -> Checks:
        return Checks(self.state, self.findings, timed=self.timed)

    def _misplaced(self, record: Record) -> None:
        for finding in misplaced(self.state, record):
            self.findings.add(finding)
        self._is_whole = self._is_whole and record.index == self.state.index + 1

    def _header(self, header: Header) -> None:
        if not self._has_header and self.first_index is None:
            self._adopt(header)
        elif header.base_index != self.state.index:
            if header.adopted_from is None:
                description = f"a segment starting at {header.base_index + 1} appears"
                self.findings.add(gap(header.base_index + 1, self.state.index, description))
            self._adopt(header)
        elif not self._is_whole:
            self._adopt(header)
        else:
            self._compare(header.state_hash, header.base_index, header.version)
        self._has_header = True
        self.is_done = self.state.index >= self._stop_index

    def _adopt(self, header: Header) -> None:
        """Replace the state with the snapshot in a segment header."""
        self.timed = header.timed
        try:
            state = load(header.state)
        except ValueError as error:
            raise BadLineError(f"invalid state in header: {str(error).splitlines()[0]}") from None
        if state.index != header.base_index:
            raise BadLineError(f"header state is at index {state.index}, expected {header.base_index}")
        self.state, self._is_whole = state, True
        self._compare(header.state_hash, header.base_index, header.version)
        if self._checks is not None:
            self._checks.adopt(state)

    def _closing(self, closing: Closing) -> None:
        if closing.index != self.state.index:
            description = f"a closing line for record {closing.index} appears"
            self.findings.add(gap(closing.index + 1, self.state.index, description))
            self._is_whole = False
        elif self._is_whole:
            self._compare(closing.state_hash, closing.index, None)

    def _compare(self, recorded: str, index: int, version: str | None) -> None:
        """Report the first state hash mismatch only, since later ones follow from it."""
        if not recorded or self.diverged or recorded == (computed := self.state.hash()):
            return
        self.diverged = True
        message = f"state hash mismatch at record {index}: computed {computed}, recorded {recorded}"
        remedy = f"exo --version  # replay with version {version!a}" if version else "exo --version"
        self.findings.add(at_point("diverged", index, message, remedy))

    def _count(self, name: str) -> None:
        self._skipped[name] = self._skipped.get(name, 0) + 1

    def _notes(self) -> dict[str, object]:
        """Return informational counts that are not findings, such as skipped lines and leftover tasks."""
        notes: dict[str, object] = dict(self._skipped)
        generation_tasks = [task for task in self.state.tasks.values() if isinstance(task, GenerationTask)]
        counts = {
            "worker_tasks": len(self.state.tasks) - len(generation_tasks),
            "cancelled_tasks": sum(task.task_status == TaskStatus.CANCELLED for task in generation_tasks),
            "finished_tasks": sum(task.task_status not in {*OPEN, TaskStatus.CANCELLED} for task in generation_tasks),
            "findings_left_out": self.findings.left_out,
        }
        return notes | {name: count for name, count in counts.items() if count} | self._mostly()

    def _mostly(self) -> dict[str, object]:
        """Return a note if one entity accounts for a large share of a long log, which may indicate an event flood."""
        longest = self._checks.longest_story() if self._checks is not None else None
        if longest is None or longest[1] < max(MOSTLY_EVENTS, MOSTLY_SHARE * self.events):
            return {}
        (kind, entity_id), events = longest
        return {"mostly": {"sort": kind, "id": entity_id, "events": events}}


UPSTREAM_FORMAT = "exo-explore/events"


class RecordingFold(Fold):
    """Folds an upstream exo event log, whose events have no timestamps or terms."""

    format = UPSTREAM_FORMAT

    def __init__(self, *, check: bool = False) -> None:
        """Start from an empty state. `on_ignored_event(kind, index, size)` sees events that change no state."""
        super().__init__(check=check)
        self.timed = False
        self.on_counted: Callable[[str, int, int], None] | None = None

    def feed_foreign(self, kind: str, fields: Fields, size: int = 0) -> None:
        """Translate an upstream event of `size` bytes and apply it at the next index.

        Raises:
            UnknownKindError: The event type is unknown.
            ValueError: The fields do not match the event type.
        """
        event = self._translator.translate(kind, fields)
        if self.first_index is None:
            self.first_index = 0
        index = self.state.index + 1
        if event is not None:
            self._take(event, index, size)
        else:
            if self.on_counted is not None:
                self.on_counted(kind, index, size)
            self.state.index = index
            self.events += 1
        self.is_done = index == self._stop_index

    def pass_over(self, *, unknown: bool) -> None:
        """Count an unknown or corrupt event, which still consumes an index."""
        self.state.index += 1
        self._count("unknown_events" if unknown else "damaged_events")
        self.is_done = self.state.index == self._stop_index

    def _notes(self) -> dict[str, object]:
        return super()._notes() | {name: count for name, count in self._translator.notes.items() if count}
