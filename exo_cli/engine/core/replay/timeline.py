"""Build a timeline with one lane of status spans per node, instance and runner."""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from exo_cli.engine.core.events import (
    InstanceCreated,
    InstanceDeleted,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    RunnerStatusUpdated,
)
from exo_cli.engine.core.history import Placed, row
from exo_cli.engine.core.invariants.findings import over_at
from exo_cli.engine.core.protocol.views import moment
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State

SPANS_KEPT = 4000
_TELLING = frozenset(
    {RunnerStatusUpdated, InstanceCreated, InstanceDeleted, NodeJoined, NodeGatheredInfo, NodeTimedOut}
)
PRESENT, PLACED = "Present", "Placed"

Key = tuple[str, str]
Item = dict[str, object]


@dataclass(slots=True)
class Span:
    """An entity's status over records [from_index, to_index). `row` is the event that started the span, if any."""

    status: str
    from_index: int
    from_at: datetime | None = None
    row: Item | None = None
    error: str | None = None
    attempt: int | None = None
    to_index: int | None = None
    to_at: datetime | None = None

    def item(self, findings: Iterable[Mapping[str, Any]]) -> Item:
        """Serialize the span with the findings that overlap it."""
        names = ("status", "from_index", "to_index", "row", "error")
        times = {"from_at": moment(self.from_at), "to_at": moment(self.to_at)}
        overlapping = [
            {name: finding[name] for name in ("kind", "id", "since_index", "until_index")}
            for finding in findings
            if _meets(self, finding)
        ]
        return {name: getattr(self, name) for name in names} | times | {"findings": overlapping}


def _meets(span: Span, finding: Mapping[str, Any]) -> bool:
    until = over_at(finding["since_index"], finding["until_index"])
    begins_before = span.to_index is None or finding["since_index"] < span.to_index
    return begins_before and (until is None or until > span.from_index)


@dataclass(slots=True)
class Lanes:
    """A replay observer that collects spans from `from_index` to `to_index`, inclusive; None is unbounded.

    It retains all open spans and up to MAX_CLOSED_SPANS closed ones. The oldest are evicted and counted in `n_omitted`.
    """

    begin: int | None = None
    end: int | None = None
    left_out: int = 0
    first_index: int | None = None
    first_at: datetime | None = None
    last_at: datetime | None = None
    _lanes: dict[Key, list[Span]] = field(default_factory=dict[Key, list[Span]])
    _homes: dict[str, str] = field(default_factory=dict[str, str])
    _ended: int = 0
    _folded: State | None = None

    def see(self, state: State, placed: Placed) -> None:
        """Update the spans for an event. `state` is the state before the event."""
        if self.begin is not None and placed.index < self.begin:
            return
        if self.first_index is None:
            self._adopt(state, placed.index)
            self.first_at = placed.at
        elif state is not self._folded:
            self._go_on_from(state, placed)
        self._folded = state
        if self.end is not None and placed.index > self.end:
            return
        self.last_at = placed.at
        if type(placed.event) not in _TELLING:  # fast path: `match` tests its cases one by one
            return
        match placed.event:
            case RunnerStatusUpdated():
                self._report(state, placed, placed.event)
            case InstanceCreated(instance=instance):
                self._place(instance)
                self._begin(("instance", instance.instance_id), PLACED, state, placed)
            case InstanceDeleted(instance_id=name):
                self._end(("instance", name), placed)
            case NodeJoined(node_id=name) | NodeGatheredInfo(node_id=name):
                if isinstance(placed.event, NodeJoined) or self._open(("node", name)) is None:
                    self._begin(("node", name), PRESENT, state, placed)
            case NodeTimedOut(node_id=name):
                self._end(("node", name), placed)
            case _:
                pass

    def item(self, findings: Iterable[Mapping[str, Any]], refused: Iterable[Mapping[str, Any]], state: State) -> Item:
        """Serialize the lanes: nodes first, then each instance followed by its runners. `state` is the final state."""
        if self.first_index is None:
            self._adopt(state, state.index)
        is_truncated = self.end is not None and self.end < state.index
        last = self.end if is_truncated and self.end is not None else state.index
        first = min(self.first_index or 0, last)
        # Most journal entries have a timestamp but no index, so they cannot be positioned on a truncated timeline.
        indexed_rejections = ((rejection, rejection.get("index")) for rejection in refused)
        rejections_in_range = [
            rejection
            for rejection, index in indexed_rejections
            if (first <= index <= last if isinstance(index, int) else not is_truncated)
        ]
        all_findings, rejections_by_runner = list(findings), self._marks(rejections_in_range, last)
        return {
            "first_index": first,
            "last_index": last,
            "first_at": moment(self.first_at),
            "last_at": moment(self.last_at),
            "left_out": self.left_out,
            "lanes": [self._lane(key, all_findings, rejections_by_runner) for key in self._in_order()],
        }

    def _adopt(self, state: State, index: int) -> None:
        """Open a span for each entity that exists before the first event, which is at `index`."""
        self.first_index = index if self.begin is None else max(self.begin, index)
        self._lanes |= {key: [span] for key, span in self._spans_of(state)}

    def _go_on_from(self, state: State, placed: Placed) -> None:
        """Reconcile the lanes with a snapshot after a log gap, keeping only unchanged spans open."""
        snapshot_spans = dict(self._spans_of(state))
        for key in list(self._lanes):
            current_span, new_span = self._open(key), snapshot_spans.get(key)
            if (
                current_span is not None
                and new_span is not None
                and (current_span.status, current_span.attempt) == (new_span.status, new_span.attempt)
            ):
                del snapshot_spans[key]
            else:
                self._end(key, placed)
        for key, span in snapshot_spans.items():
            self._lanes.setdefault(key, []).append(span)

    def _spans_of(self, state: State) -> Iterator[tuple[Key, Span]]:
        """Yield an open span for each node, instance and runner in a state."""
        for name, node in state.nodes.items():
            yield ("node", name), Span(PRESENT, node.since_index)
        for instance in state.instances.values():
            self._place(instance)
            yield ("instance", instance.instance_id), Span(PLACED, state.index)
        for name, runner in state.runners.items():
            status = runner.status.type.removeprefix("Runner")
            error = getattr(runner.status, "error_message", None)
            yield ("runner", name), Span(status, runner.since_index, runner.since, error=error, attempt=runner.attempt)

    def _place(self, instance: Instance) -> None:
        self._homes.update((runner_id, instance.instance_id) for runner_id in instance.runner_ids)

    def _report(self, state: State, placed: Placed, event: RunnerStatusUpdated) -> None:
        key, status = ("runner", event.runner_id), event.runner_status.type.removeprefix("Runner")
        if status == "Shutdown":
            self._end(key, placed)
            return
        current_span = self._open(key)
        if current_span is None or (current_span.status, current_span.attempt) != (status, event.attempt):
            self._begin(key, status, state, placed, getattr(event.runner_status, "error_message", None), event.attempt)

    def _open(self, key: Key) -> Span | None:
        spans = self._lanes.get(key)
        return spans[-1] if spans and spans[-1].to_index is None else None

    def _begin(
        self, key: Key, status: str, state: State, placed: Placed, error: str | None = None, attempt: int | None = None
    ) -> None:
        self._end(key, placed)
        span = Span(status, placed.index, placed.at, row(state, placed), error, attempt)
        self._lanes.setdefault(key, []).append(span)

    def _end(self, key: Key, placed: Placed) -> None:
        if (span := self._open(key)) is not None:
            span.to_index, span.to_at = placed.index, placed.at
            self._ended += 1
            if self._ended > SPANS_KEPT:
                self._forget()

    def _forget(self) -> None:
        """Evict the oldest quarter of the closed spans and drop empty lanes. Instances outlast their runners."""
        latest_runner_start: dict[str, float] = {}
        for (entity_type, name), spans in self._lanes.items():
            if entity_type == "runner" and (instance_id := self._homes.get(name)) is not None:
                newest = math.inf if spans[-1].to_index is None else spans[-1].from_index
                latest_runner_start[instance_id] = max(latest_runner_start.get(instance_id, newest), newest)
        closed_spans = [
            (
                max(span.from_index, latest_runner_start.get(name, -1) if entity_type == "instance" else -1),
                entity_type == "instance",
                id(span),
            )
            for (entity_type, name), spans in self._lanes.items()
            for span in spans
            if span.to_index is not None
        ]
        evicted_ids = {span_id for *_, span_id in sorted(closed_spans)[: SPANS_KEPT // 4]}
        for key, spans in list(self._lanes.items()):
            spans[:] = [span for span in spans if id(span) not in evicted_ids]
            if not spans:
                del self._lanes[key]
        self._homes = {
            name: instance_id for name, instance_id in self._homes.items() if ("instance", instance_id) in self._lanes
        }
        self._ended -= len(evicted_ids)
        self.left_out += len(evicted_ids)

    def _in_order(self) -> list[Key]:
        nodes = sorted(key for key in self._lanes if key[0] == "node")
        runners_by_instance: dict[str, list[Key]] = {}
        for key in sorted(key for key in self._lanes if key[0] == "runner"):
            runners_by_instance.setdefault(self._homes.get(key[1], ""), []).append(key)
        instances = sorted(
            (key for key in self._lanes if key[0] == "instance"), key=lambda key: self._lanes[key][0].from_index
        )
        grouped = [lane_key for key in instances for lane_key in (key, *runners_by_instance.pop(key[1], ()))]
        return [*nodes, *grouped, *(lane_key for keys in runners_by_instance.values() for lane_key in keys)]

    def _marks(self, notes: Iterable[Mapping[str, Any]], last_index: int) -> dict[str, list[Item]]:
        """Group rejected reports by the runner IDs that appear as words in their reasons."""
        rejections_by_runner: dict[str, list[Item]] = {
            runner_id: [] for entity_type, runner_id in self._lanes if entity_type == "runner"
        }
        for rejection in notes:
            index = recorded_index if isinstance(recorded_index := rejection.get("index"), int) else last_index
            for runner_id in rejections_by_runner.keys() & set(str(rejection.get("reason")).split()):
                rejections_by_runner[runner_id].append({"index": index, "why": str(rejection.get("reason"))})
        return rejections_by_runner

    def _lane(self, key: Key, findings: list[Mapping[str, Any]], marks: Mapping[str, list[Item]]) -> Item:
        entity_type, entity_id = key
        lane_findings = [finding for finding in findings if finding["id"] == entity_id]
        is_runner = entity_type == "runner"
        return {
            "sort": entity_type,
            "id": entity_id,
            "of": self._homes.get(entity_id) if is_runner else None,
            "spans": [span.item(lane_findings) for span in self._lanes[key]],
            "refused": marks[entity_id][:SPANS_KEPT] if is_runner else [],
        }
