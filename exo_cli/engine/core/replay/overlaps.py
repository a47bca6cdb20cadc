"""The periods in a log that can delay a request: conditions, absent nodes, pauses, model loads and other requests."""

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from datetime import datetime

from exo_cli.engine.core.desired_state import spec_of
from exo_cli.engine.core.events import (
    ConditionCleared,
    ConditionRaised,
    Event,
    InstanceCreated,
    InstanceDeleted,
    NodeJoined,
    NodeTimedOut,
    PlacementDeleted,
    RunnerStatusUpdated,
)
from exo_cli.engine.core.health import Condition, describe_condition
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.replay.signals import summarize_error
from exo_cli.engine.core.runners import SERVING, RunnerFailed, RunnerIdle
from exo_cli.engine.core.state import State, is_serving

MAX_SPANS = 20_000
"""How many ended spans of one kind are kept until the time of interest is known."""


@dataclass(frozen=True, slots=True)
class Span:
    """Something that went on at `node_ids`. `end` is None while it lasts."""

    kind: str
    subject: str
    what: str
    node_ids: tuple[str, ...]
    start: datetime
    end: datetime | None = None

    def overlap_seconds(self, start: datetime, end: datetime) -> float | None:
        """Return how much of a period this span covers, or None if they are disjoint."""
        seconds = (min(end, self.end or end) - max(start, self.start)).total_seconds()
        return seconds if seconds >= 0 else None


class SpanTracker:
    """Collects spans from events, in bounded memory. Once `period` is set, ended spans outside it are dropped."""

    def __init__(self) -> None:
        self.period: tuple[datetime, datetime] | None = None
        self._open: dict[tuple[str, str], Span] = {}
        self._ended: dict[str, deque[Span]] = {}
        self._has_started = False

    def observe(self, state: State, event: Event, at: datetime) -> None:
        """Open or close the spans that an event begins or ends. `state` is the state before the event."""
        if not self._has_started:  # A log may begin with a snapshot.
            self._has_started = True
            for condition in state.conditions:
                self._begin_condition(condition, at)
        match event:
            case ConditionRaised():
                self._begin_condition(event.condition, at)
            case ConditionCleared():
                self.end("condition", str(event.condition.key), at)
            case NodeTimedOut():
                what = f"{event.node_id} was out of the cluster ({event.reason})"
                self.begin(Span("node_lost", event.node_id, what, (event.node_id,), at))
            case NodeJoined():
                self.end("node_lost", event.node_id, at)
            case InstanceCreated():
                self._on_instance_created(event.instance, at)
            case InstanceDeleted() if instance := state.instances.get(event.instance_id):
                self._on_instance_deleted(state, instance, event, at)
            case PlacementDeleted():
                self.end("pause", event.placement_id, at)
            case RunnerStatusUpdated() if instance := state.instance_of_runner(event.runner_id):
                self._on_runner_status(state, instance, event, at)
            case _:
                pass

    def begin(self, span: Span) -> None:
        """Open a span, unless one of its kind and subject is open."""
        self._open.setdefault((span.kind, span.subject), span)

    def end(self, kind: str, subject: str, at: datetime) -> None:
        if (span := self._open.pop((kind, subject), None)) is not None:
            self.add(replace(span, end=at))

    def add(self, span: Span) -> None:
        """Record a span that has ended, in place of any open one of its kind and subject."""
        self._open.pop((span.kind, span.subject), None)
        if self.period is None or span.overlap_seconds(*self.period) is not None:
            self._ended.setdefault(span.kind, deque(maxlen=MAX_SPANS)).append(span)

    def find_overlaps(self, node_ids: Collection[str], start: datetime, end: datetime) -> Iterator[tuple[Span, float]]:
        """Yield the spans on any of `node_ids` during a period, with the seconds that they share with it."""
        for spans in (*self._ended.values(), self._open.values()):
            for span in spans:
                seconds = span.overlap_seconds(start, end)
                if seconds is not None and any(node_id in node_ids for node_id in span.node_ids):
                    yield span, seconds

    def _begin_condition(self, condition: Condition, at: datetime) -> None:
        node_ids = tuple(filter(None, (condition.node_id, condition.peer_id)))
        # An impaired node may be unable to have its condition logged until it recovers.
        start = min(at, condition.since) if condition.since and condition.since.tzinfo else at
        self.begin(Span("condition", str(condition.key), describe_condition(condition), node_ids, start))

    def _on_instance_created(self, instance: Instance, at: datetime) -> None:
        """Begin the span of an instance's load, and end any pause: a span in which its model waited for an instance."""
        pause = self._open.get(("pause", instance.placement_id))
        if pause is not None:
            # The requests that waited out the pause will run on the new nodes, so list those nodes in the span too.
            ended_pause = replace(pause, node_ids=(*pause.node_ids, *instance.node_ids), end=at)
            self.add(ended_pause)  # This also removes the open span.
        if instance.is_resumed:
            verb = "resuming"
        elif instance.replaces or pause:  # The model had an earlier instance, which is not being resumed.
            verb = "moving here"
        else:
            verb = "loading"
        self._begin_load(instance, verb, at)

    def _begin_load(self, instance: Instance, verb: str, at: datetime) -> None:
        what = f"{instance.served_card.model_id} ({instance.instance_id}) was {verb}"
        self.begin(Span("load", instance.instance_id, what, instance.node_ids, at))

    def _on_instance_deleted(self, state: State, instance: Instance, event: InstanceDeleted, at: datetime) -> None:
        """End the instance's load span, and begin a pause if its model will resume or be rescheduled."""
        self.end("load", instance.instance_id, at)
        if event.leaves_pending(spec_of(state, instance)):
            status = "paused" if event.is_paused else "pending"
            what = f"{instance.served_card.model_id} ({instance.instance_id}) was {status}"
            self.begin(Span("pause", instance.placement_id, what, instance.node_ids, at))

    def _on_runner_status(self, state: State, instance: Instance, event: RunnerStatusUpdated, at: datetime) -> None:
        """Record a failure, begin a load span when a runner restarts, or end it once every runner is serving."""
        status = event.runner_status
        if isinstance(status, RunnerFailed):
            what = f"runner {event.runner_id} failed: {summarize_error(status.error_message)}"
            self.add(Span("runner_failed", event.runner_id, what, instance.node_ids, start=at, end=at))
        elif isinstance(status, RunnerIdle):
            # Every new runner process starts as idle. On the first start, a load span is already open and is kept.
            self._begin_load(instance, "restarting", at)
        elif status.type in SERVING:
            are_other_runners_serving = is_serving(state, instance, ignoring=event.runner_id)
            if are_other_runners_serving:
                self.end("load", instance.instance_id, at)
