"""Build a timeline with one lane of status spans per node, instance and runner."""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from exo_cli.engine.core.events import (
    ConditionCleared,
    ConditionRaised,
    InstanceCreated,
    InstanceDeleted,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    RunnerStatusUpdated,
)
from exo_cli.engine.core.health import Condition, describe_condition
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.invariants.findings import FindingJson, FindingRange, get_exclusive_end
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.replay import reports
from exo_cli.engine.core.replay.history import IndexedEvent, build_event_row
from exo_cli.engine.core.state import State

MAX_CLOSED_SPANS = 4000
_TIMELINE_EVENTS = frozenset(
    {
        RunnerStatusUpdated,
        InstanceCreated,
        InstanceDeleted,
        NodeJoined,
        NodeGatheredInfo,
        NodeTimedOut,
        ConditionRaised,
        ConditionCleared,
    }
)
PRESENT, IMPAIRED, LOST, PLACED = "Present", "Impaired", "Lost", "Placed"
# The status for each reason of `NodeTimedOut`, if it is not LOST. None ends the lane of a permanently removed node.
_STATUS_BY_LOSS_REASON = {"stopped": "Stopped", "impaired": IMPAIRED, "left": None, "retired": None}

Key = tuple[str, str]


@dataclass(slots=True)
class Span:
    """An entity's status over records [from_index, to_index). `row` is the event that started the span, if any."""

    status: str
    from_index: int
    from_at: datetime | None = None
    row: reports.EventRow | None = None
    error: str | None = None
    attempt: int | None = None
    to_index: int | None = None
    to_at: datetime | None = None

    def to_dict(self, findings: Iterable[FindingRange]) -> reports.Span:
        """Serialize the span with the findings that overlap it."""
        return {
            "status": self.status,
            "from_index": self.from_index,
            "to_index": self.to_index,
            "row": self.row,
            "error": self.error,
            "from_at": format_rfc3339(self.from_at),
            "to_at": format_rfc3339(self.to_at),
            "findings": [
                FindingRange(
                    kind=finding["kind"],
                    id=finding["id"],
                    since_index=finding["since_index"],
                    until_index=finding["until_index"],
                )
                for finding in findings
                if _overlaps_finding(self, finding)
            ],
        }


def _describe_present_node(node_id: str, conditions: Iterable[Condition]) -> tuple[str, str | None]:
    """Return a present node's lane status, and a description of its conditions (impairments) or None."""
    error = "; ".join(describe_condition(condition) for condition in conditions if condition.node_id == node_id)
    return (IMPAIRED, error) if error else (PRESENT, None)


def _overlaps_finding(span: Span, finding: FindingRange) -> bool:
    until = get_exclusive_end(finding["since_index"], finding["until_index"])
    begins_before = span.to_index is None or finding["since_index"] < span.to_index
    return begins_before and (until is None or until > span.from_index)


@dataclass(slots=True)
class TimelineBuilder:
    """A replay observer that collects spans from `from_index` to `to_index`, inclusive; None is unbounded.

    It retains all open spans and up to MAX_CLOSED_SPANS closed ones. The oldest are evicted and counted in `n_omitted`.
    `first_index` is where the timeline actually starts. It is None until `_open_initial_spans` sets it.
    """

    from_index: int | None = None
    to_index: int | None = None
    n_omitted: int = 0
    first_index: int | None = None
    first_at: datetime | None = None
    last_at: datetime | None = None
    _lanes: dict[Key, list[Span]] = field(default_factory=dict[Key, list[Span]])
    _instance_by_runner: dict[str, str] = field(default_factory=dict[str, str])
    _instances: dict[str, Instance] = field(default_factory=dict[str, Instance])
    _absences: dict[str, Span] = field(default_factory=dict[str, Span])
    _n_closed: int = 0
    _last_state: State | None = None

    def observe(self, state: State, entry: IndexedEvent) -> None:
        """Update the spans for an event within the range. `state` is the state before the event."""
        if self.from_index is not None and entry.index < self.from_index:
            if type(entry.event) is NodeTimedOut:  # The timeline also shows the nodes that were lost earlier.
                self._remember_absence(entry, entry.event)
            return
        is_first_event = self.first_index is None
        if is_first_event:
            self._open_initial_spans(state, entry.index)
            self.first_at = entry.at
            self._last_state = state
        if self.to_index is not None and entry.index > self.to_index:
            return
        # Events update the state in place. A different state object means that the replay has loaded a snapshot.
        if state is not self._last_state:
            self._install_snapshot(state, entry)
            self._last_state = state
        self.last_at = entry.at
        if type(entry.event) in _TIMELINE_EVENTS:  # Skipping the other events here saves time.
            self._update_lanes(state, entry)

    def _remember_absence(self, entry: IndexedEvent, event: NodeTimedOut) -> None:
        """Keep a first span for a node that was lost before the range, because the state does not list lost nodes."""
        self._absences.pop(event.node_id, None)
        if status := _STATUS_BY_LOSS_REASON.get(event.reason, LOST):
            self._absences[event.node_id] = Span(status, entry.index, entry.at)

    def _update_lanes(self, state: State, entry: IndexedEvent) -> None:
        """Start or close a span in the lane of the node, instance or runner that an event changes."""
        match entry.event:
            case RunnerStatusUpdated():
                self._on_runner_status(state, entry, entry.event)
            case InstanceCreated(instance=instance):
                self._register_runners(instance)
                self._start_span(("instance", instance.instance_id), PLACED, state, entry)
            case InstanceDeleted(instance_id=instance_id):
                self._close_span(("instance", instance_id), entry)
            case NodeJoined(node_id=node_id) | NodeGatheredInfo(node_id=node_id):
                # An upstream node joins with its first report.
                if isinstance(entry.event, NodeJoined) or node_id not in state.nodes:
                    status, error = _describe_present_node(node_id, state.conditions)
                    self._start_span(("node", node_id), status, state, entry, error)
            case NodeTimedOut(node_id=node_id, reason=reason):
                self._on_node_lost(state, entry, node_id, _STATUS_BY_LOSS_REASON.get(reason, LOST))
            case ConditionRaised(condition=condition) | ConditionCleared(condition=condition):
                self._on_condition(state, entry, condition)
            case _:
                pass

    def to_dict(
        self, findings: Iterable[FindingJson], rejections: Iterable[Mapping[str, Any]], state: State
    ) -> reports.Timeline:
        """Serialize the lanes: nodes first, then each instance followed by its runners. `state` is the final state.

        `rejections` are the journal's entries about rejected commands. The caller fills in the two incident fields.
        """
        if self.first_index is None:
            self._open_initial_spans(state, state.index)
        assert self.first_index is not None
        last_index = state.index if self.to_index is None else min(self.to_index, state.index)
        includes_end_of_log = last_index == state.index
        first_index = min(self.first_index, last_index)

        def is_in_range(rejection: Mapping[str, Any]) -> bool:
            index = rejection.get("index")
            if isinstance(index, int):
                return first_index <= index <= last_index
            return includes_end_of_log  # A rejection without a log index is shown at the end of the log.

        rejections_in_range = [rejection for rejection in rejections if is_in_range(rejection)]
        all_findings = list(findings)
        rejections_by_runner = self._group_rejections_by_runner(rejections_in_range, last_index)
        return {
            "first_index": first_index,
            "last_index": last_index,
            "first_at": format_rfc3339(self.first_at),
            "last_at": format_rfc3339(self.last_at),
            "spans_omitted": self.n_omitted,
            "lanes": [self._lane_to_dict(key, all_findings, rejections_by_runner) for key in self._sort_lane_keys()],
            "findings": all_findings,
            "incidents": [],
            "incidents_omitted": 0,
        }

    def _open_initial_spans(self, state: State, index: int) -> None:
        """Open a span for each entity that exists before the first event, which is at `index`."""
        self.first_index = index if self.from_index is None else max(self.from_index, index)
        self._lanes |= {("node", name): [span] for name, span in self._absences.items()}
        self._lanes |= {key: [span] for key, span in self._iter_state_spans(state)}

    def _install_snapshot(self, state: State, entry: IndexedEvent) -> None:
        """Reconcile the lanes with a snapshot after a log gap, keeping only unchanged spans open."""
        spans_to_open = dict(self._iter_state_spans(state))
        for key in list(self._lanes):
            old = self._get_open_span(key)
            new = spans_to_open.get(key)
            if old and new and (old.status, old.attempt) == (new.status, new.attempt):
                del spans_to_open[key]  # The old span continues.
            else:
                self._close_span(key, entry)
        for key, span in spans_to_open.items():
            self._lanes.setdefault(key, []).append(span)

    def _iter_state_spans(self, state: State) -> Iterator[tuple[Key, Span]]:
        """Yield an open span for each node, instance and runner in a state."""
        for name, node in state.nodes.items():
            status, error = _describe_present_node(name, state.conditions)
            yield ("node", name), Span(status, node.since_index, error=error)
        for instance in state.instances.values():
            self._register_runners(instance)
            yield ("instance", instance.instance_id), Span(PLACED, state.index)
        for name, runner in state.runners.items():
            status = runner.status.type.removeprefix("Runner")
            error = getattr(runner.status, "error_message", None)
            yield ("runner", name), Span(status, runner.since_index, runner.since, error=error, attempt=runner.attempt)

    def _register_runners(self, instance: Instance) -> None:
        self._instances[instance.instance_id] = instance
        self._instance_by_runner.update((runner_id, instance.instance_id) for runner_id in instance.runner_ids)

    def _on_node_lost(self, state: State, entry: IndexedEvent, node_id: str, status: str | None) -> None:
        """Start a span with a lost node's new status, or end its lane if `status` is None."""
        key = ("node", node_id)
        if status is None:
            self._close_span(key, entry)
            return
        span = self._get_open_span(key)
        if span is not None and span.status != status:
            self._start_span(key, status, state, entry)

    def _on_condition(self, state: State, entry: IndexedEvent, condition: Condition) -> None:
        """Show a node as impaired while it has any condition. An absent node keeps its span."""
        if condition.node_id in state.nodes:
            others = [other for other in state.conditions if other.key != condition.key]
            conditions = [*others, condition] if isinstance(entry.event, ConditionRaised) else others
            status, error = _describe_present_node(condition.node_id, conditions)
            self._start_span(("node", condition.node_id), status, state, entry, error)

    def _on_runner_status(self, state: State, entry: IndexedEvent, event: RunnerStatusUpdated) -> None:
        key = ("runner", event.runner_id)
        status = event.runner_status.type.removeprefix("Runner")
        if status == "Shutdown":
            self._close_span(key, entry)
            return
        current_span = self._get_open_span(key)
        if current_span is None or (current_span.status, current_span.attempt) != (status, event.attempt):
            error = getattr(event.runner_status, "error_message", None)
            self._start_span(key, status, state, entry, error, event.attempt)

    def _get_open_span(self, key: Key) -> Span | None:
        spans = self._lanes.get(key)
        return spans[-1] if spans and spans[-1].to_index is None else None

    def _start_span(
        self,
        key: Key,
        status: str,
        state: State,
        entry: IndexedEvent,
        error: str | None = None,
        attempt: int | None = None,
    ) -> None:
        self._close_span(key, entry)
        span = Span(status, entry.index, entry.at, build_event_row(state, entry), error, attempt)
        self._lanes.setdefault(key, []).append(span)

    def _close_span(self, key: Key, entry: IndexedEvent) -> None:
        if (span := self._get_open_span(key)) is not None:
            span.to_index = entry.index
            span.to_at = entry.at
            self._n_closed += 1
            if self._n_closed > MAX_CLOSED_SPANS:
                self._evict_oldest_spans()

    def _evict_oldest_spans(self) -> None:
        """Evict the oldest quarter of the closed spans and drop empty lanes."""
        evicted_addresses = set(self._sort_closed_span_addresses()[: MAX_CLOSED_SPANS // 4])  # Each is an `id(span)`.
        for key, spans in list(self._lanes.items()):
            spans[:] = [span for span in spans if id(span) not in evicted_addresses]
            if not spans:
                del self._lanes[key]
        self._forget_instances_without_lanes()
        self._n_closed -= len(evicted_addresses)
        self.n_omitted += len(evicted_addresses)

    def _forget_instances_without_lanes(self) -> None:
        kept_ids = set(self._list_lane_ids("instance"))
        for runner_id, instance_id in list(self._instance_by_runner.items()):
            if instance_id not in kept_ids:
                del self._instance_by_runner[runner_id]
        for instance_id in self._instances.keys() - kept_ids:
            del self._instances[instance_id]

    def _sort_closed_span_addresses(self) -> list[int]:
        """Return the `id()` of each closed span in eviction order, which is by start index.

        An instance's span counts as starting with its runners' newest span, so that it is evicted after all of theirs.
        """
        latest_runner_start = self._find_latest_runner_starts()
        sort_keys = list[tuple[float, bool, int]]()
        for (entity_type, name), spans in self._lanes.items():
            is_instance = entity_type == "instance"
            min_start = latest_runner_start.get(name, -1) if is_instance else -1
            for span in spans:
                if span.to_index is not None:
                    effective_start = max(span.from_index, min_start)
                    sort_keys.append((effective_start, is_instance, id(span)))  # On a tie, runners come first.
        return [span_id for _, _, span_id in sorted(sort_keys)]

    def _find_latest_runner_starts(self) -> dict[str, float]:
        """Map each instance ID to the latest index at which a span of any of its runners starts.

        A span that is still open counts as starting at infinity, so that the instance's spans are evicted last.
        """
        starts: dict[str, float] = {}
        for runner_id in self._list_lane_ids("runner"):
            if (instance_id := self._instance_by_runner.get(runner_id)) is not None:
                newest = self._lanes["runner", runner_id][-1]
                start = math.inf if newest.to_index is None else newest.from_index
                starts[instance_id] = max(start, starts.get(instance_id, start))
        return starts

    def _list_lane_ids(self, entity_type: str) -> list[str]:
        return [entity_id for lane_type, entity_id in self._lanes if lane_type == entity_type]

    def _sort_lane_keys(self) -> list[Key]:
        """Order the lanes: nodes, each instance followed by its runners, and then the runners without an instance."""
        runners_by_instance: dict[str, list[Key]] = {}
        for runner_id in sorted(self._list_lane_ids("runner")):
            instance_id = self._instance_by_runner.get(runner_id, "")
            runners_by_instance.setdefault(instance_id, []).append(("runner", runner_id))
        keys = [("node", node_id) for node_id in sorted(self._list_lane_ids("node"))]
        instance_ids = sorted(
            self._list_lane_ids("instance"), key=lambda name: self._lanes["instance", name][0].from_index
        )
        for instance_id in instance_ids:
            keys.append(("instance", instance_id))
            keys += runners_by_instance.pop(instance_id, [])
        for orphans in runners_by_instance.values():
            keys += orphans
        return keys

    def _group_rejections_by_runner(
        self, rejections: Iterable[Mapping[str, Any]], last_index: int
    ) -> dict[str, list[reports.Rejection]]:
        """Group rejected reports by the runner IDs in their reasons. One without an index is shown at `last_index`."""
        rejections_by_runner: dict[str, list[reports.Rejection]] = {
            runner_id: [] for entity_type, runner_id in self._lanes if entity_type == "runner"
        }
        for rejection in rejections:
            recorded_index = rejection.get("index")
            index = recorded_index if isinstance(recorded_index, int) else last_index
            mark = reports.Rejection(index=index, why=str(rejection.get("reason")))
            if "at" in rejection:
                mark["at"] = str(rejection["at"])
            for runner_id in rejections_by_runner.keys() & set(mark["why"].split()):
                rejections_by_runner[runner_id].append(mark)
        return rejections_by_runner

    def _lane_to_dict(
        self, key: Key, findings: list[FindingJson], rejections_by_runner: Mapping[str, list[reports.Rejection]]
    ) -> reports.Lane:
        """Serialize the lane of a node, instance or runner. The fields that do not apply to its type stay empty."""
        entity_type, entity_id = key
        lane_findings = [finding for finding in findings if finding["id"] == entity_id]
        parent_instance_id = self._instance_by_runner.get(entity_id)  # Only a runner has a parent.
        instance = self._instances.get(parent_instance_id or entity_id)  # This is None for a node.
        lane: reports.Lane = {
            "entity_type": entity_type,
            "id": entity_id,
            "instance_id": None,
            "node_id": entity_id if entity_type == "node" else None,
            "model_id": instance.model_card.model_id if instance else None,
            "spans": [span.to_dict(lane_findings) for span in self._lanes[key]],
            "rejections": [],
        }
        if entity_type == "runner":
            lane["instance_id"] = parent_instance_id
            if instance and (shard := instance.shard_for_runner(entity_id)):
                lane["node_id"] = shard.node_id
            lane["rejections"] = rejections_by_runner[entity_id][:MAX_CLOSED_SPANS]  # Bound the size, as for spans.
        return lane
