"""Replay queries: entity histories, filtered events, statistics, timelines and planner explanations.

A fold replays a log and passes each event to its observers. An entity is a node, model, instance, runner, task or
download. A journal is a node's local diagnostic file, which notes rejections and failures that may never reach the log.
A request is a generation task, and goes by its task ID.
"""

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import chain
from typing import cast

from exo_cli.engine.core.consensus.terms import format_term
from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.ids import extract_ids, instance_id_from_runner_id
from exo_cli.engine.core.invariants.findings import FindingJson
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.replay.fold import LogFold, UpstreamFold
from exo_cli.engine.core.replay.history import (
    EntityHistory,
    EntityKey,
    IndexedEvent,
    build_event_row,
    describe_final_state,
    iter_related_entities,
)
from exo_cli.engine.core.replay.reports import EventRow, FoldResult, History, Replay, RequestReport, Timeline
from exo_cli.engine.core.replay.slow_requests import RequestAnalyzer
from exo_cli.engine.core.replay.statistics import LogStatistics
from exo_cli.engine.core.replay.timeline import TimelineBuilder
from exo_cli.engine.core.state import State
from exo_cli.engine.replay.abandoned import make_lookup_error
from exo_cli.engine.replay.causes import explain_causes
from exo_cli.engine.replay.incident_report import (
    Period,
    attach_findings,
    describe_downtime,
    describe_incidents,
    incident_mentions,
    list_finding_subjects,
)
from exo_cli.engine.replay.journal import iter_unlogged_entries, read_journal_entries, tail_runner_log
from exo_cli.engine.replay.names import NAMED_TYPES, Names
from exo_cli.engine.replay.source import is_pipe, read_last_index
from exo_cli.engine.replay.time_range import make_no_timestamps_error, read_clock
from exo_cli.engine.store.catalogue import shorten_model_name
from exo_cli.engine.system.filesystem.files import quote_path

FILTER_KEYS = ("type", "id", "node", "client", "term")
_TASK_ID = re.compile(r"t(-|\d+$)")  # A redacted log numbers its tasks.


@dataclass
class ReplayQuery:
    """The results to collect during a replay.

    `explain` names an entity to trace, and `why` an instance, host or task to diagnose. `first` and `last` bound the
    reported records (negative counts from the end). Replay stops at `last`, except for a timeline, whose findings may
    depend on later records. `peer_logs` are other nodes' logs whose journals are also searched. `names` holds the host
    names seen so far. `since` and `until` are the times, if any, that `first` and `last` stand for.
    With `state_only`, no findings are sought, and `start_state` gets the state before the first record of the range.
    """

    explain: str | None = None
    why: str | None = None
    node: str | None = None
    stats: bool = False
    timeline: bool = False
    state_only: bool = False
    filters: Sequence[str] = ()
    first: int | None = None
    last: int | None = None
    on_event: Callable[[EventRow], None] | None = None
    peer_logs: tuple[str, ...] = ()
    since: datetime | None = None
    until: datetime | None = None
    names: Names = field(default_factory=lambda: Names({}), init=False)
    start_state: JsonObject | None = field(default=None, init=False)
    _fold: LogFold = field(default_factory=LogFold, init=False)
    _history: EntityHistory | None = field(default=None, init=False)
    _last_match_before_range: int | None = field(default=None, init=False)
    _statistics: LogStatistics | None = field(default=None, init=False)
    _requests: RequestAnalyzer | None = field(default=None, init=False)
    _timeline: TimelineBuilder = field(default_factory=TimelineBuilder, init=False)
    _filter_values: dict[str, set[str]] = field(default_factory=dict[str, set[str]], init=False)

    def resolve_indexes(self, path: str, at: int | str | None) -> int | str | None:
        """Resolve negative `first` and `last` in place and return the resolved `at`. Call before opening the log."""
        at, self.first, self.last = resolve_negative_indexes(path, at, self.first, self.last)
        return at

    @property
    def needs_findings(self) -> bool:
        """Whether a result includes the findings of the past, as timelines and entity histories do."""
        return self.timeline or self.explain is not None

    @property
    def stop_index(self) -> int | None:
        """The last index to replay, which may lie beyond the end of the log."""
        return None if self.timeline else self.last

    def attach(self, fold: LogFold, at: int | str | None) -> int | None:
        """Register an observer on the fold for each requested result, and set where the fold stops.

        Return the record index that the log must contain, or None if the replay may end anywhere.
        """
        required_index = self._set_stop_point(fold, at)
        self._fold = fold
        self.names = Names.of_fold(fold)
        if self.explain is not None:
            self._history = EntityHistory(self.explain)
            fold.add_observer(self._collect_history)
        if self.why is not None and self._is_why_task:
            self._requests = RequestAnalyzer(self.why)
            fold.add_observer(self._requests.observe)
        if self.stats:
            self._statistics = LogStatistics()
            fold.add_observer(self._collect_statistics)
            if isinstance(fold, UpstreamFold):
                fold.on_ignored_event = self._count_untranslated_event
        if self.timeline:
            self._timeline = TimelineBuilder(self.first, self.last)
            fold.add_observer(lambda state, entry, _size: self._timeline.observe(state, entry))
        if self.state_only and self.first is not None:
            fold.add_observer(self._keep_start_state)
        if self.on_event is not None:
            for key, value in map(_parse_filter, self.filters):
                self._filter_values.setdefault(key, set()).add(value)
            fold.add_observer(self._emit_event)
        return required_index

    def _set_stop_point(self, fold: LogFold, at: int | str | None) -> int | None:
        """Stop the fold at `at` (an index or a timestamp) or at the end of the reported range, whichever comes first.

        If the fold is to stop at the index `at`, return that index: the user asked for that very record, so the log
        must contain it. Otherwise return None, because a timestamp or a range may reach beyond the end of the log.
        """
        if isinstance(at, str):
            if not fold.timed:
                raise make_no_timestamps_error()
            fold.stop_after_time(parse_timestamp(at), now=read_clock())
        requested_index = at if isinstance(at, int) else None
        range_end_index = self.stop_index
        earliest_index = min((index for index in (requested_index, range_end_index) if index is not None), default=None)
        if earliest_index is not None:
            fold.stop_at(earliest_index)
        return requested_index if requested_index == earliest_index else None

    def _is_in_range(self, index: int) -> bool:
        return (self.first is None or index >= self.first) and (self.last is None or index <= self.last)

    def _keep_start_state(self, state: State, entry: IndexedEvent, _size: int) -> None:
        if self.start_state is None and self._is_in_range(entry.index):
            self.start_state = state.dump()

    def _collect_history(self, state: State, entry: IndexedEvent, _size: int) -> None:
        """Add an event to the `--explain` history if it is in range and concerns an entity that matches the query."""
        if self._history is None:
            return
        query = self._history.id_prefix
        matches: list[EntityKey] = []
        for entity in iter_related_entities(state, entry.event):
            entity_type, entity_id = entity
            if entity_id.startswith(query) or (entity_type in NAMED_TYPES and self.names.matches(query, entity)):
                matches.append(entity)
        if matches and self._is_in_range(entry.index):
            self._history.add_row(matches, build_event_row(state, entry))
        elif matches:
            self._last_match_before_range = entry.index  # cannot be after the range: replay stops at `last`

    def _collect_statistics(self, state: State, entry: IndexedEvent, size: int) -> None:
        if self._statistics is not None and self._is_in_range(entry.index):
            self._statistics.observe(state, entry, size)

    def _count_untranslated_event(self, kind: str, index: int, size: int) -> None:
        if self._statistics is not None and self._is_in_range(index):
            self._statistics.count_type(kind, size)

    def _emit_event(self, state: State, entry: IndexedEvent, _size: int) -> None:
        if self.on_event is not None and self._is_in_range(entry.index) and self._matches_filters(state, entry):
            self.on_event(build_event_row(state, entry))

    def _matches_filters(self, state: State, entry: IndexedEvent) -> bool:
        """Return whether an event matches at least one value of every filter key."""
        attributes = {
            "type": entry.event.type,
            "node": entry.by.node if entry.by else "",
            "client": (entry.by.client if entry.by else None) or "",
            "term": str(entry.term),
        }
        for key, values in self._filter_values.items():
            if key == "id":
                entities = iter_related_entities(state, entry.event)
                is_match = any(self.names.matches(value, entity) for entity in entities for value in values)
            elif key == "node":
                is_match = any(self.names.matches(value, ("node", attributes["node"])) for value in values)
            elif key == "term" and entry.term is not None:
                is_match = attributes[key] in values or format_term(entry.term) in values
            else:
                is_match = attributes[key] in values
            if not is_match:
                return False
        return True

    def find_first_needed_index(self, at: int | str | None) -> float:
        """Return the index of the first record that the fold must see. A checkpoint can stand for the earlier ones."""
        if isinstance(at, str) or self._is_why_task:  # A request is compared with all earlier ones.
            return 0
        indexes = [index for index in (at, self.stop_index) if index is not None]
        if self.stats or self.on_event is not None:
            indexes.append(self.first or 0)
        if self.state_only and self.first is not None:
            indexes.append(self.first)
        return min(indexes, default=math.inf)

    @property
    def _is_why_task(self) -> bool:
        return bool(_TASK_ID.match(self.why or ""))  # `--why` was given what looks like a task ID.

    def build_report(self, result: FoldResult, path: str) -> Replay:
        """Add the incidents and the query's answers to a finished replay's `result`, in place. Raises NotFoundError."""
        report = cast("Replay", result)  # A `Replay` is a `FoldResult` with the keys that are added below.
        first_index = self.first or 0
        period = Period(self.first, self.last, self.since, self.until)
        report["incidents"] = describe_incidents(self._fold, path, period, self.peer_logs)
        attach_findings(report["incidents"], report["findings"], self._fold)
        tracker = self._fold.incidents  # The tracker remembers all host names, but only a limited number of incidents.
        report["incidents_omitted"] = tracker.count_omitted(first_index)
        report["downtime"] = describe_downtime(self._fold, path, period)
        report["hosts"] = tracker.host_names
        if self._history is not None:
            self._check_history_in_range(self._history, path)
            log_paths = (path, *self.peer_logs)
            report["history"] = _answer_explain(self._history, self._fold, report, log_paths, first_index)
        if self.why is not None:
            self._answer_why(self.why, report, path)
        if self._statistics is not None:
            report["statistics"] = self._statistics.to_dict()
        return report

    def _check_history_in_range(self, history: EntityHistory, path: str) -> None:
        """Raise NotFoundError if the entity to explain appears only before the first reported record."""
        if not history.entities and self._last_match_before_range is not None:
            raise NotFoundError(
                f"no record from {self.first} onward mentions {history.id_prefix!a}: "
                f"it last appears in record {self._last_match_before_range}",
                f"exo replay {quote_path(path)} --explain {quote_path(history.id_prefix)}",
            )

    def _answer_why(self, subject: str, report: Replay, path: str) -> None:
        """Add the `--why` answer to `report`. Look `subject` up as an instance or host first, then as a request."""
        causes, runner_verdicts = explain_causes(self._fold, subject, self.node or "", report["incidents"])
        report["causes"] = causes  # One for each matching instance or host.
        report["why"] = runner_verdicts  # Despite its name, this key only says what each runner does next or awaits.
        report["why_finding_ids"] = self._match_findings(subject, report)
        if causes or report["why_finding_ids"]:
            return

        request_analyzer = self._requests  # None unless `subject` looks like the ID of a request.
        if request_analyzer is None:
            location = f" on node {self.node!a}" if self.node else ""
            message = f"no placed or recently deleted instance matches {subject!a}{location}"
            hint_options = ("--filter", "type=InstanceCreated")  # Suggest a replay that lists the log's instances.
            raise make_lookup_error(message, path, *hint_options, query=("--why", subject))
        if request_analyzer.matches and self.node:
            raise UsageError("--node cannot be used with --why TASK", "exo replay LOG --why TASK")
        report["request"] = _build_request_report(request_analyzer, self.names, path)  # Raises if no request matches.

    def _match_findings(self, subject: str, report: Replay) -> list[str]:
        """Return the entities of the active findings about `subject`, or about an instance or host that it names."""
        cause_ids = {cause["id"] for cause in report.get("causes", ())}
        return [
            finding["id"]
            for finding in report["findings"]
            if finding["until_index"] is None
            and (
                finding["id"].startswith(subject) or cause_ids.intersection(list_finding_subjects(finding, self._fold))
            )
        ]

    def build_timeline(self, report: Replay, path: str) -> Timeline:
        """Return the timeline of a finished replay, together with the findings and incidents of its `report`."""
        rejections = read_journal_entries(path, "refused")  # The timeline marks each rejected report of a runner.
        timeline = self._timeline.to_dict(report["findings"], rejections, self._fold.state)
        for lane in timeline["lanes"]:  # A lane is the row of one node, instance or runner.
            lane["host"] = lane["node_id"] and self.names.format_host(lane["node_id"])  # None for an instance's lane.
            lane["model"] = lane["model_id"] and shorten_model_name(lane["model_id"])  # None for a node's lane.
        timeline["incidents"] = report["incidents"]
        timeline["incidents_omitted"] = report["incidents_omitted"]
        return timeline


def resolve_negative_indexes(
    path: str, at: int | str | None, first: int | None, last: int | None
) -> tuple[int | str | None, int | None, int | None]:
    """Convert negative indexes to absolute ones, where -1 is the log's last record."""
    lowest = min((index for index in (at, first, last) if isinstance(index, int)), default=0)
    if lowest >= 0:
        return at, first, last
    if is_pipe(path):
        raise UsageError("a negative index requires a file, not a pipe", "exo replay --help")
    end_index = read_last_index(path)
    if end_index is None:
        raise BadDataError(f"{path} contains no event log", f"ls -l {quote_path(path)}")
    n_records = end_index + 1
    n_needed = -lowest
    if n_needed > n_records:
        detail = f"fewer than {n_needed} records; the last record is {end_index}" if n_records > 0 else "no records yet"
        raise NotFoundError(f"the log {path} has {detail}", f"exo replay {quote_path(path)}")
    if isinstance(at, int) and at < 0:
        at += n_records
    if first is not None and first < 0:
        first += n_records
    if last is not None and last < 0:
        last += n_records
    return at, first, last


def parse_timestamp(text: str) -> datetime:
    """Parse an RFC 3339 timestamp, defaulting to UTC. Raise UsageError if it is invalid."""
    try:
        timestamp = datetime.fromisoformat(text)
    except ValueError:
        raise UsageError(f"invalid index or timestamp: {text!a}", "exo replay LOG --at 2026-01-31T12:00:00Z") from None
    return timestamp if timestamp.tzinfo is not None else timestamp.replace(tzinfo=UTC)


def _parse_filter(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals or key not in FILTER_KEYS:
        raise UsageError(
            f"invalid filter: {text!a} (expected KEY=VALUE, where KEY is one of {', '.join(FILTER_KEYS)})",
            "exo replay LOG --filter type=RunnerStatusUpdated",
        )
    return key, value


def _build_request_report(analyzer: RequestAnalyzer, names: Names, path: str) -> RequestReport:
    """Return the report of the one task that the analyzer matched. Raise if it matched none or several."""
    query = analyzer.id_prefix
    if not analyzer.matches:
        message = f"no task or instance matches {query!a}"
        raise make_lookup_error(message, path, "--filter", "type=TaskStatusUpdated", query=("--why", query))
    if len(analyzer.matches) > 1:
        lines = "".join(f"\n  {task_id}" for task_id in analyzer.matches)
        raise UsageError(f"{query!a} is ambiguous{lines}", "exo tasks --finished", code="ambiguous")
    return analyzer.build_report(names.format_host)


def _select_entities(history: EntityHistory, names: Names, path: str) -> list[EntityKey]:
    """Return the entities that an `--explain` query selects, which may differ in type but all have the same ID.

    An exact ID takes precedence over a host or model name, and a name over an ID prefix.

    Raises:
        NotFoundError, UsageError: no ID matches, or several do.
    """
    query = history.id_prefix  # What the user typed: an ID, an ID prefix or a name.
    all_matches = list(history.entities)  # The history has collected only the entities that match in one of these ways.
    id_or_name_matches = [entity for entity in all_matches if names.matches(query, entity)]
    id_matches = [(entity_type, entity_id) for entity_type, entity_id in id_or_name_matches if entity_id == query]
    entities = id_matches or id_or_name_matches or all_matches
    entity_ids = list(dict.fromkeys(entity_id for _, entity_id in entities))
    if not entity_ids:
        message = f"no ID in the log matches {query!a}, nor any host or model name"
        # The error's hints suggest `--stats` on this log, and the same `--explain` on the node's abandoned logs.
        raise make_lookup_error(message, path, "--stats", query=("--explain", query))
    if len(entity_ids) > 1:
        lines = "".join(f"\n  {entity_id}" for entity_id in entity_ids[:20])
        raise UsageError(f"{query!a} is ambiguous{lines}", "exo replay LOG --explain ID", code="ambiguous")
    return entities


def _answer_explain(
    collector: EntityHistory, fold: LogFold, report: Replay, log_paths: Sequence[str], first_index: int
) -> History:
    """Build the answer to `--explain`: an entity's events, findings, incidents, journal entries and runner output.

    `collector` has gathered the events from `first_index` on. `log_paths` has the replayed log, then other nodes' logs.
    """
    names = Names.of_fold(fold)
    entities = _select_entities(collector, names, log_paths[0])
    _, entity_id = entities[0]  # Each entity is a (type, ID) pair. The selected entities differ only in type.
    findings = [finding for finding in report["findings"] if finding_mentions(finding, entity_id)]
    event_rows = collector.get_rows(entity_id)
    had_shutdown = _has_runner_shutdown(event_rows, entity_id)

    # Find the journal entries that have no counterpart in `event_rows`. That requires the rows to be complete.
    related_ids = _expand_with_runner_ids(fold.state, entity_id)
    index_after_omitted_rows = collector.resume_index or 0  # The collector drops the middle of a long history.
    complete_from_index = max(first_index, index_after_omitted_rows)
    journals = (iter_unlogged_entries(path, related_ids, event_rows, complete_from_index) for path in log_paths)
    runner_outputs = (tail_runner_log(path, entity_id) for path in log_paths)  # Empty except on the runner's own node.
    return {
        "id": entity_id,
        "name": names.substitute(entity_id),
        "entity_types": [entity_type for entity_type, _ in entities],
        "records": event_rows,
        "records_omitted": collector.n_omitted,
        "resume_index": collector.resume_index,
        "final_state": describe_final_state(
            fold.state, entities[0], had_shutdown=had_shutdown, is_view_partial=fold.is_view_partial
        ),
        "findings": findings,
        "incidents": [entry for entry in report["incidents"] if incident_mentions(entry, entity_id)],
        "journal": list(chain.from_iterable(journals)),
        "output": next((lines for lines in runner_outputs if lines), list[str]()),
    }


def _has_runner_shutdown(event_rows: Sequence[EventRow], runner_id: str) -> bool:
    """Return whether a row records the shutdown of a runner.

    A row keeps only a description of its event, such as "RUNNER_ID: RunnerReady -> RunnerShutdown".
    """
    descriptions = (row["what"] for row in event_rows)
    return any(text.startswith(f"{runner_id}: ") and "-> RunnerShutdown" in text for text in descriptions)


def finding_mentions(finding: FindingJson, entity_id: str) -> bool:
    """Return whether a finding is about an entity or one of its runners, or mentions its ID."""
    subject = finding["id"]
    if entity_id in (subject, instance_id_from_runner_id(subject)):
        return True
    return entity_id in extract_ids(f"{subject} {finding['why']}")


def _expand_with_runner_ids(state: State, entity_id: str) -> set[str]:
    """Return an entity's ID together with its runners' IDs, if it is a node or instance."""
    related_ids = {entity_id}
    for instance in state.instances.values():
        for shard in instance.shards:
            if entity_id in (shard.node_id, instance_id_from_runner_id(shard.runner_id)):
                related_ids.add(shard.runner_id)
    return related_ids
