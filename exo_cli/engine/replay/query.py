"""Questions: what is asked of a log beside its state: a story, its events, what it is made of, a part of its state.

Journals: what a node knew or turned down and no log has, and what its runners said: it lies beside the log.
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
# The fields of a note that name things.
_NAMING = ("id", "instance", "reason", "why", "address")
_RUNNER_FAILED = re.compile(r"(\S+): \w+ -> RunnerFailed.*\(attempt ([0-9]+)\)", re.DOTALL)
_DOWNLOAD_FAILED = re.compile(r"(\S+) on (\S+): DownloadFailed")

Row = dict[str, object]


def notes_of(path: str, *kinds: str) -> Iterator[Row]:
    """The lines of these kinds in the journal of the node whose log it is, oldest first; what is no line of one is
    passed over.
    """
    home = home_of(path)
    for file in (home / "state" / "journal" / each for each in _JOURNAL) if home else ():
        with suppress(OSError), file.open(errors="replace") as lines:
            for line in lines:
                with suppress(ValueError, RecursionError):
                    note = json.loads(line)
                    if isinstance(note, dict) and cast("Row", note).get("kind") in kinds:
                        yield note


def node_of(path: str) -> str | None:
    """The node whose log it is, as its first header says."""
    with Source(path) as source:
        for seen in source.lines(Lenient(skip_bad=True, skip_unknown=True)):
            if isinstance(seen, Entry) and isinstance(seen.line, Header):
                return seen.line.node_id
    return None


def untold(path: str, names: Collection[str], moments: Sequence[Row], whole_from: int) -> Iterator[Row]:
    """What that node turned down, or knew and could not report, of things that are called so: it never reached the log.

    A node's own failures are its story too. `moments` are the story that the log has, and from record `whole_from` on
    nothing of it is left out: what failed before may have been told.
    """
    notes = list(notes_of(path, *_KINDS))
    is_own = bool(notes) and node_of(path) in names
    names, told = (
        {*names, *(str(each.get("id")) for each in notes if is_own and each["kind"] == "failed")},
        _told(moments),
    )
    for note in notes:
        if names.isdisjoint(ids_in(" ".join(str(note.get(field, "")) for field in _NAMING))):
            continue
        if note["kind"] != "failed":
            yield note
            continue
        index, attempt = note.get("index"), note.get("attempt")
        if isinstance(index, int) and index + 1 >= whole_from and (str(note.get("id")), str(attempt)) not in told:
            which = "" if attempt is None else f" (attempt {attempt})"
            yield note | {"reason": f"{note.get('id')}{which} failed: {note.get('error') or 'no reason given'}"}


def _told(moments: Sequence[Row]) -> set[tuple[str, str]]:
    """The failures that a log has, as id and attempt, going by what `history.told` says of one."""
    told: set[tuple[str, str]] = set()
    for what in (str(each["what"]) for each in moments):
        if found := _RUNNER_FAILED.match(what):
            told.add((found[1], found[2]))
        elif found := _DOWNLOAD_FAILED.match(what):
            told.add((f"{found[2]}/{found[1]}", str(None)))
    return told


def last_lines(path: str, runner_id: str) -> list[str]:
    """What the process of a runner said last."""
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
    """What is asked. `first` and `last` (negative: from the end) bound what is told of; the log is taken to end at
    `last`, but for lanes, whose findings may need what comes after it.

    `beside` are logs of other nodes, whose journals may say more about a thing.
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
        """Count what is negative from the end of the log, before it is opened; `at`, so counted."""
        at, self.first, self.last = from_the_end(path, at, self.first, self.last)
        return at

    @property
    def end(self) -> int | None:
        """The index behind which nothing is folded, whether the log has it or not."""
        return None if self.lanes else self.last

    def begin(self, fold: Fold, at: int | str | None) -> int | None:
        """Have the fold tell what is needed; the index that it has to come to, when there is one."""
        point = self._stop(fold, at)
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
            fold.watch(lambda state, placed, _size: self._lanes.see(state, placed))
        if self.on_event is not None:
            for key, value in map(_filter, self.filters):
                self._wanted.setdefault(key, set()).add(value)
            fold.watch(self._tell)
        return point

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
        elif any(name.startswith(self._history.wanted) for _, name in about(state, placed.event)):
            self._named_before = placed.index  # and not behind: the fold ends at `last`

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
        facts = {
            "type": placed.event.type,
            "node": placed.by.node if placed.by else "",
            "client": (placed.by.client if placed.by else None) or "",
            "term": str(placed.term),
        }
        for key, values in self._wanted.items():
            if key == "id":
                if values.isdisjoint(name for _, name in about(state, placed.event)):
                    return False
            elif facts[key] not in values:
                return False
        return True

    def are_quick(self, at: int | str | None) -> bool:
        """Whether a sidecar has the answers: nothing is told of each event, nor what was wrong at a point."""
        asks = (at is None) if self.explain is not None else (at is not None or self.why is not None)
        return asks and not self._need_each_event

    def are_plain(self, at: int | str | None) -> bool:
        """Whether only the state at the end is asked for."""
        return at is None and self.explain is None and not self._need_each_event

    @property
    def _need_each_event(self) -> bool:
        return self.stats or self.lanes or self.on_event is not None or self.last is not None

    def recall(self, sidecar: Sidecar) -> None:
        """Have the history from the sidecar instead of from each event."""
        if self._history is None:
            return
        at: dict[int, list[Thing]] = {}
        for thing, records in sidecar.postings(self._history.wanted).items():
            for record in records:
                if self._is_in_range(record):
                    at.setdefault(record, []).append(thing)
                else:
                    self._named_before = max(record, self._named_before or 0)
        for record in sorted(at):
            self._history.take(at[record], {"index": record})
        self._history.fill(sidecar.rows)

    def answers(self, fold: Fold, item: Row, path: str) -> Row:
        """What was found out, to stand beside the state."""
        answers: Row = {}
        if self._history is not None:
            if not self._history.things and self._named_before is not None:
                raise NotFoundError(
                    f"nothing from record {self.first} on is about {self._history.wanted!a}: "
                    f"the last that is, is record {self._named_before}",
                    f"exo replay {shown(path)} --explain {shown(self._history.wanted)}",
                )
            answers["story"] = _story(self._history, fold, item, (path, *self.beside), self.first or 0)
        if self.why is not None:
            answers["why"] = _reasons(fold, self.why, self.node, fold.last_at)
        if self._statistics is not None:
            answers["statistics"] = self._statistics.item()
        if self.lanes:
            found = cast("list[Row]", item["findings"])
            answers["lanes"] = self._lanes.item(found, notes_of(path, "refused"), fold.state)
        return answers


def no_times() -> UsageError:
    """A time was given where events have none."""
    return UsageError("the public system's recordings have no times: give an index", "exo replay --help")


def from_the_end(
    path: str, at: int | str | None, first: int | None, last: int | None
) -> tuple[int | str | None, int | None, int | None]:
    """Negative indexes counted from the last record: -1 is the last one."""
    numbers = [at, first, last]
    if any(isinstance(each, int) and each < 0 for each in numbers):
        if is_pipe(path):
            raise UsageError("an index from the end needs a file, not a pipe", "exo replay --help")
        last = last_index(path)
        if last is None:
            raise BadDataError(f"{path} holds no event log", f"ls -l {shown(path)}")
        if (beyond := min(each for each in numbers if isinstance(each, int))) < -last - 1:
            known = f"{-beyond} records, its last one is {last}" if last >= 0 else "records yet"
            raise NotFoundError(f"the log {path} has no {known}", f"exo replay {shown(path)}")
        numbers = [last + 1 + each if isinstance(each, int) and each < 0 else each for each in numbers]
    return numbers[0], cast("int | None", numbers[1]), cast("int | None", numbers[2])


def moment_in(text: str) -> datetime:
    """A time as `--at` takes it: RFC 3339; without a zone it is UTC. Raises UsageError."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise UsageError(f"neither an index nor a time: {text!a}", "exo replay LOG --at 2026-01-31T12:00:00Z") from None
    return moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)


def _filter(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals or key not in FILTERS:
        raise UsageError(
            f"not a filter: {text!a} (KEY=VALUE, KEY one of {', '.join(FILTERS)})",
            "exo replay LOG --filter type=RunnerStatusUpdated",
        )
    return key, value


def _reasons(fold: Fold, wanted: str, node: str | None, at: datetime | None) -> list[Row]:
    rows = reason_items(fold.state, wanted, at, node=node or "", foreign=not fold.timed)
    if not rows:
        raise NotFoundError(
            f"no instance that is placed, and no runner of one, is called {wanted!a}: the planner has no part in it",
            f"exo replay LOG --explain {wanted}",
        )
    return rows


def _story(history: History, fold: Fold, item: Row, paths: Sequence[str], first: int) -> Row:
    things = history.exact
    names = dict.fromkeys(name for _, name in things)
    if not names:
        raise NotFoundError(f"nothing in the log is called {history.wanted!a}", "exo replay LOG --stats")
    if len(names) > 1:
        lines = "".join(f"\n  {name}" for name in list(names)[:20])
        raise UsageError(f"{history.wanted!a} is ambiguous{lines}", "exo replay LOG --explain ID", code="ambiguous")
    [name] = names
    findings = [each for each in cast("list[Row]", item["findings"]) if concerns(each, name)]
    moments, called = history.of(name), _with_runners(fold.state, name)
    whole_from = max(first, history.resumes_at or 0)
    return {
        "id": name,
        "sorts": [sort for sort, _ in things],
        "moments": moments,
        "left_out": history.left_out,
        "left_out_before": history.resumes_at,
        "now": concluded(fold.state, things[0], ended_before=any(_is_end(each, name) for each in moments)),
        "findings": findings,
        "refused": [note for path in paths for note in untold(path, called, moments, whole_from)],
        "output": next((said for path in paths if (said := last_lines(path, name))), list[str]()),
    }


def concerns(finding: Row, name: str) -> bool:
    """Whether a finding is about it, or has to do with it."""
    subject = str(finding["id"])
    return name in (subject, instance_id_in(subject)) or name in ids_in(f"{subject} {finding['why']}")


def _with_runners(state: State, name: str) -> set[str]:
    """It, and the runners that a node or an instance has."""
    shards = (each for instance in state.instances.values() for each in instance.shards)
    return {name, *(each.runner_id for each in shards if name in (each.node_id, instance_id_in(each.runner_id)))}


def _is_end(moment: Row, runner_id: str) -> bool:
    return str(moment["what"]).startswith(f"{runner_id}: ") and "-> RunnerShutdown" in str(moment["what"])
