"""Replay queries: entity histories, filtered events, statistics, timelines and planner explanations.

Histories also draw on the node's journal and runner output, which hold information that never reached the log.
"""

import json
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import cast

from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.history import History, Placed, Thing, about, concluded, row
from exo_cli.engine.core.ids import ids_in, instance_id_in
from exo_cli.engine.core.protocol.log_format import Header
from exo_cli.engine.core.replay.fold import Fold, RecordingFold
from exo_cli.engine.core.replay.statistics import Statistics
from exo_cli.engine.core.replay.timeline import Lanes
from exo_cli.engine.core.scheduler.explain import reason_items
from exo_cli.engine.core.state import State
from exo_cli.engine.log.reader import Entry
from exo_cli.engine.replay.index import Sidecar
from exo_cli.engine.replay.source import Lenient, Source, home_of, is_pipe, last_index
from exo_cli.engine.system.files import shown

LAST_LINES = 10
_TAIL_BYTES = 1 << 16
_JOURNAL = ("journal.older.jsonl", "journal.jsonl")
_KINDS = ("refused", "hello refused", "snapshot refused", "failed")
# Journal entry fields that may contain entity IDs.
_NAMING = ("id", "instance", "reason", "why", "address")
_RUNNER_FAILED = re.compile(r"(\S+): \w+ -> RunnerFailed.*\(attempt ([0-9]+)\)", re.DOTALL)
_DOWNLOAD_FAILED = re.compile(r"(\S+) on (\S+): DownloadFailed")

Row = dict[str, object]


def notes_of(path: str, *kinds: str) -> Iterator[Row]:
    """Yield entries of the given kinds from the journal next to a log, oldest first, skipping malformed lines."""
    home = home_of(path)
    for file in (home / "state" / "journal" / filename for filename in _JOURNAL) if home else ():
        with suppress(OSError), file.open(errors="replace") as lines:
            for line in lines:
                with suppress(ValueError, RecursionError):
                    entry = json.loads(line)
                    if isinstance(entry, dict) and cast("Row", entry).get("kind") in kinds:
                        yield entry


def node_of(path: str) -> str | None:
    """Return the node ID from a log's first header, if any."""
    with Source(path) as source:
        for entry in source.lines(Lenient(skip_bad=True, skip_unknown=True)):
            if isinstance(entry, Entry) and isinstance(entry.line, Header):
                return entry.line.node_id
    return None


def untold(path: str, names: Collection[str], moments: Sequence[Row], whole_from: int) -> Iterator[Row]:
    """Yield the journal's rejections and unreported failures for the given entities.

    If the log's own node is one of them, include all its failures. `event_rows` is the logged history, complete from
    `complete_from_index`; earlier failures are skipped because they may have been logged.
    """
    entries = list(notes_of(path, *_KINDS))
    is_log_owner = bool(entries) and node_of(path) in names
    names, logged_failures = (
        {*names, *(str(entry.get("id")) for entry in entries if is_log_owner and entry["kind"] == "failed")},
        _told(moments),
    )
    for entry in entries:
        if names.isdisjoint(ids_in(" ".join(str(entry.get(field, "")) for field in _NAMING))):
            continue
        if entry["kind"] != "failed":
            yield entry
            continue
        index, attempt = entry.get("index"), entry.get("attempt")
        if (
            isinstance(index, int)
            and index + 1 >= whole_from
            and (str(entry.get("id")), str(attempt)) not in logged_failures
        ):
            attempt_note = "" if attempt is None else f" (attempt {attempt})"
            yield entry | {
                "reason": f"{entry.get('id')}{attempt_note} failed: {entry.get('error') or 'no reason given'}"
            }


def _told(moments: Sequence[Row]) -> set[tuple[str, str]]:
    """Extract the ID and attempt of each failure from the text of `history.describe_event`."""
    logged_failures: set[tuple[str, str]] = set()
    for description in (str(event_row["what"]) for event_row in moments):
        if match := _RUNNER_FAILED.match(description):
            logged_failures.add((match[1], match[2]))
        elif match := _DOWNLOAD_FAILED.match(description):
            logged_failures.add((f"{match[2]}/{match[1]}", str(None)))
    return logged_failures


def last_lines(path: str, runner_id: str) -> list[str]:
    """Return the last lines of a runner's output, or an empty list if it is unavailable."""
    home = home_of(path)
    file = Path("/nonexistent") if home is None else home / "state" / "runners" / f"{runner_id}.log"
    if instance_id_in(runner_id) == "" or "/" in runner_id:
        return []
    with suppress(OSError), file.open("rb") as stream:
        stream.seek(max(0, stream.seek(0, 2) - _TAIL_BYTES))
        return stream.read().decode(errors="replace").splitlines()[-LAST_LINES:]
    return []


FILTERS = ("type", "id", "node", "client", "term")


@dataclass
class Questions:
    """The results to collect during a replay.

    `first` and `last` bound the reported records (negative counts from the end). Replay stops at `last`, except for a
    timeline, whose findings may depend on later records. `peer_logs` are other nodes' logs whose journals are also
    searched.
    """

    explain: str | None = None
    why: str | None = None
    node: str | None = None
    stats: bool = False
    lanes: bool = False
    filters: tuple[str, ...] = ()
    first: int | None = None
    last: int | None = None
    on_event: Callable[[Row], None] | None = None
    beside: tuple[str, ...] = ()
    _history: History | None = field(default=None, init=False)
    _named_before: int | None = field(default=None, init=False)
    _statistics: Statistics | None = field(default=None, init=False)
    _lanes: Lanes = field(default_factory=Lanes, init=False)
    _wanted: dict[str, set[str]] = field(default_factory=dict[str, set[str]], init=False)

    def settle(self, path: str, at: int | str | None) -> int | str | None:
        """Resolve negative `first` and `last` in place and return the resolved `at`. Call before opening the log."""
        at, self.first, self.last = from_the_end(path, at, self.first, self.last)
        return at

    @property
    def end(self) -> int | None:
        """The last index to replay, which may lie beyond the end of the log."""
        return None if self.lanes else self.last

    def begin(self, fold: Fold, at: int | str | None) -> int | None:
        """Register observers and a stop point on a fold. Return the index it must reach, if any."""
        stop_index = self._stop(fold, at)
        if self.explain is not None:
            self._history = History(self.explain)
            fold.watch(self._remember)
        if self.stats:
            self._statistics = Statistics()
            fold.watch(self._count)
            if isinstance(fold, RecordingFold):
                fold.on_counted = self._count_kind
        if self.lanes:
            self._lanes = Lanes(self.first, self.last)
            fold.watch(lambda state, entry, _size: self._lanes.see(state, entry))
        if self.on_event is not None:
            for key, value in map(_filter, self.filters):
                self._wanted.setdefault(key, set()).add(value)
            fold.watch(self._tell)
        return stop_index

    def _stop(self, fold: Fold, at: int | str | None) -> int | None:
        if isinstance(at, str):
            if not fold.timed:
                raise no_times()
            fold.stop_after_time(moment_in(at))
            at = None
        if self.end is not None and (at is None or self.end < at):
            fold.stop_at(self.end)
            return None
        if at is not None:
            fold.stop_at(at)
        return at

    def _is_in_range(self, index: int) -> bool:
        return (self.first is None or index >= self.first) and (self.last is None or index <= self.last)

    def _remember(self, state: State, placed: Placed, _size: int) -> None:
        if self._history is None:
            return
        if self._is_in_range(placed.index):
            self._history.see(state, placed)
        elif any(entity_id.startswith(self._history.wanted) for _, entity_id in about(state, placed.event)):
            self._named_before = placed.index  # cannot be after the range: replay stops at `last`

    def _count(self, state: State, placed: Placed, size: int) -> None:
        if self._statistics is not None and self._is_in_range(placed.index):
            self._statistics.see(state, placed, size)

    def _count_kind(self, kind: str, index: int, size: int) -> None:
        if self._statistics is not None and self._is_in_range(index):
            self._statistics.count(kind, size)

    def _tell(self, state: State, placed: Placed, _size: int) -> None:
        if self.on_event is not None and self._is_in_range(placed.index) and self._passes(state, placed):
            self.on_event(row(state, placed))

    def _passes(self, state: State, placed: Placed) -> bool:
        attributes = {
            "type": placed.event.type,
            "node": placed.by.node if placed.by else "",
            "client": (placed.by.client if placed.by else None) or "",
            "term": str(placed.term),
        }
        for key, values in self._wanted.items():
            if key == "id":
                if values.isdisjoint(entity_id for _, entity_id in about(state, placed.event)):
                    return False
            elif attributes[key] not in values:
                return False
        return True

    def are_quick(self, at: int | str | None) -> bool:
        """Return whether a sidecar can serve the query. It has no per-event output or point-in-time findings."""
        is_supported = (at is None) if self.explain is not None else (at is not None or self.why is not None)
        return is_supported and not self._need_each_event

    def are_plain(self, at: int | str | None) -> bool:
        """Return whether the query needs only the state at the end of the log."""
        return at is None and self.explain is None and not self._need_each_event

    @property
    def _need_each_event(self) -> bool:
        return self.stats or self.lanes or self.on_event is not None or self.last is not None

    def recall(self, sidecar: Sidecar) -> None:
        """Load the entity history from a sidecar instead of observing every event."""
        if self._history is None:
            return
        entities_by_index: dict[int, list[Thing]] = {}
        for entity, records in sidecar.postings(self._history.wanted).items():
            for record in records:
                if self._is_in_range(record):
                    entities_by_index.setdefault(record, []).append(entity)
                else:
                    self._named_before = max(record, self._named_before or 0)
        for record in sorted(entities_by_index):
            self._history.take(entities_by_index[record], {"index": record})
        self._history.fill(sidecar.rows)

    def answers(self, fold: Fold, item: Row, path: str) -> Row:
        """Return the query results to merge into the replay output."""
        results: Row = {}
        if self._history is not None:
            if not self._history.things and self._named_before is not None:
                raise NotFoundError(
                    f"no record from {self.first} onward mentions {self._history.wanted!a}: "
                    f"it last appears in record {self._named_before}",
                    f"exo replay {shown(path)} --explain {shown(self._history.wanted)}",
                )
            results["story"] = _story(self._history, fold, item, (path, *self.beside), self.first or 0)
        if self.why is not None:
            results["why"] = _reasons(fold, self.why, self.node, fold.last_at)
        if self._statistics is not None:
            results["statistics"] = self._statistics.item()
        if self.lanes:
            findings = cast("list[Row]", item["findings"])
            results["lanes"] = self._lanes.item(findings, notes_of(path, "refused"), fold.state)
        return results


def no_times() -> UsageError:
    """Build the error for `--at TIME` on a log without timestamps."""
    return UsageError("upstream exo logs have no timestamps: use a record index", "exo replay --help")


def from_the_end(
    path: str, at: int | str | None, first: int | None, last: int | None
) -> tuple[int | str | None, int | None, int | None]:
    """Convert negative indexes to absolute ones, where -1 is the log's last record."""
    indexes = [at, first, last]
    if any(isinstance(index, int) and index < 0 for index in indexes):
        if is_pipe(path):
            raise UsageError("a negative index requires a file, not a pipe", "exo replay --help")
        last = last_index(path)
        if last is None:
            raise BadDataError(f"{path} contains no event log", f"ls -l {shown(path)}")
        if (lowest := min(index for index in indexes if isinstance(index, int))) < -last - 1:
            detail = f"fewer than {-lowest} records; the last record is {last}" if last >= 0 else "no records yet"
            raise NotFoundError(f"the log {path} has {detail}", f"exo replay {shown(path)}")
        indexes = [last + 1 + index if isinstance(index, int) and index < 0 else index for index in indexes]
    return indexes[0], cast("int | None", indexes[1]), cast("int | None", indexes[2])


def moment_in(text: str) -> datetime:
    """Parse an RFC 3339 timestamp, defaulting to UTC. Raise UsageError if it is invalid."""
    try:
        timestamp = datetime.fromisoformat(text)
    except ValueError:
        raise UsageError(f"invalid index or timestamp: {text!a}", "exo replay LOG --at 2026-01-31T12:00:00Z") from None
    return timestamp if timestamp.tzinfo is not None else timestamp.replace(tzinfo=UTC)


def _filter(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals or key not in FILTERS:
        raise UsageError(
            f"invalid filter: {text!a} (expected KEY=VALUE, where KEY is one of {', '.join(FILTERS)})",
            "exo replay LOG --filter type=RunnerStatusUpdated",
        )
    return key, value


def _reasons(fold: Fold, wanted: str, node: str | None, at: datetime | None) -> list[Row]:
    rows = reason_items(fold.state, wanted, at, node=node or "", foreign=not fold.timed)
    if not rows:
        raise NotFoundError(
            f"no placed instance or runner matches {wanted!a}, so no planner rule applies",
            f"exo replay LOG --explain {wanted}",
        )
    return rows


def _story(history: History, fold: Fold, item: Row, paths: Sequence[str], first: int) -> Row:
    entities = history.exact
    entity_ids = dict.fromkeys(entity_id for _, entity_id in entities)
    if not entity_ids:
        raise NotFoundError(f"no ID in the log matches {history.wanted!a}", "exo replay LOG --stats")
    if len(entity_ids) > 1:
        lines = "".join(f"\n  {entity_id}" for entity_id in list(entity_ids)[:20])
        raise UsageError(f"{history.wanted!a} is ambiguous{lines}", "exo replay LOG --explain ID", code="ambiguous")
    [entity_id] = entity_ids
    findings = [finding for finding in cast("list[Row]", item["findings"]) if concerns(finding, entity_id)]
    event_rows, related_ids = history.of(entity_id), _with_runners(fold.state, entity_id)
    complete_from_index = max(first, history.resumes_at or 0)
    return {
        "id": entity_id,
        "sorts": [entity_type for entity_type, _ in entities],
        "moments": event_rows,
        "left_out": history.left_out,
        "left_out_before": history.resumes_at,
        "now": concluded(
            fold.state, entities[0], ended_before=any(_is_end(event_row, entity_id) for event_row in event_rows)
        ),
        "findings": findings,
        "refused": [entry for path in paths for entry in untold(path, related_ids, event_rows, complete_from_index)],
        "output": next((output for path in paths if (output := last_lines(path, entity_id))), list[str]()),
    }


def concerns(finding: Row, name: str) -> bool:
    """Return whether a finding is about an entity or one of its runners, or mentions its ID."""
    subject = str(finding["id"])
    return name in (subject, instance_id_in(subject)) or name in ids_in(f"{subject} {finding['why']}")


def _with_runners(state: State, name: str) -> set[str]:
    """Return an entity's ID together with its runners' IDs, if it is a node or instance."""
    shards = (shard for instance in state.instances.values() for shard in instance.shards)
    return {name, *(shard.runner_id for shard in shards if name in (shard.node_id, instance_id_in(shard.runner_id)))}


def _is_end(moment: Row, runner_id: str) -> bool:
    return str(moment["what"]).startswith(f"{runner_id}: ") and "-> RunnerShutdown" in str(moment["what"])
