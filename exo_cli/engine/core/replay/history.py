"""Per-entity event histories, and readable descriptions of events and final states.

Functions that take an event expect the state before it is applied.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

from exo_cli.engine.core.declaration import Declaration, Source
from exo_cli.engine.core.desired_state import describe_pending_reason
from exo_cli.engine.core.events import (
    By,
    ConditionCleared,
    ConditionRaised,
    DeleteReason,
    Event,
    InstanceCreated,
    InstanceDeleted,
    InstancesYielding,
    InstanceTerminating,
    KeepAliveChanged,
    MajorityRequired,
    ModelsDeclared,
    NodeCordoned,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeRefused,
    NodeTimedOut,
    NodeUncordoned,
    PlacementAdopted,
    PlacementBlocked,
    PlacementDeleted,
    PlacementRestored,
    Record,
    RecoveryDecided,
    RevisionFailed,
    RolloutUpdated,
    RunnerStatusUpdated,
    SuccessorNamed,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TermStarted,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
    TuningSaved,
    VotersChanged,
)
from exo_cli.engine.core.health import describe_condition
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.units import format_bit_rate, format_count
from exo_cli.engine.core.protocol.device_json import reservation_items
from exo_cli.engine.core.protocol.device_text import describe_reservations
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.replay.reports import EventRow
from exo_cli.engine.core.runners import RunnerFailed, RunnerLoading, RunnerStatus, get_fallbacks
from exo_cli.engine.core.scheduler.revision_json import compare_revisions
from exo_cli.engine.core.scheduler.spec_differences import format_differences
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import get_task_runner_id
from exo_cli.engine.core.topology import Edge

MAX_HISTORY_ROWS = 1000

EntityKey = tuple[str, str]
_ClusterEvent = (
    ConditionRaised
    | ConditionCleared
    | NodeRefused
    | NodeCordoned
    | NodeUncordoned
    | TermStarted
    | VotersChanged
    | SuccessorNamed
    | MajorityRequired
)
UNKNOWN_AUTHOR = By(node="unknown")
UNKNOWN_TIME = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class IndexedEvent:
    """An event with its log index. Time, term and author are None in upstream exo logs.

    `is_back` marks a status from a runner that had been removed, which the state alone cannot show. `stated_at` is the
    time that a few upstream events have among their fields. With `is_view_partial`, the state may lack entities that
    exist.
    """

    index: int
    event: Event
    at: datetime | None = None
    term: int | None = None
    by: By | None = None
    cause: int | None = None
    is_back: bool = False
    stated_at: datetime | None = None
    is_view_partial: bool = False

    def to_record(self) -> Record:
        """Convert to a log record, filling in UNKNOWN_TIME and UNKNOWN_AUTHOR where needed."""
        at = self.at or self.stated_at or UNKNOWN_TIME
        by = self.by or UNKNOWN_AUTHOR
        return Record(index=self.index, term=self.term or 0, at=at, by=by, cause=self.cause, event=self.event)


def iter_related_entities(state: State, event: Event) -> Iterator[EntityKey]:
    """Yield the type and ID of each entity related to an event, starting with its subject.

    Indirect relations count: deleting an instance or losing a node also concerns its runners.
    """
    match event:
        case RunnerStatusUpdated():
            yield "runner", event.runner_id
            yield from _iter_runner_owners(state.instance_of_runner(event.runner_id), event.runner_id)
        case InstanceCreated() | PlacementRestored():
            yield from _iter_instance_entities(event.instance)
        case InstanceDeleted():
            yield "instance", event.instance_id
            if (instance := state.instances.get(event.instance_id)) is not None:
                yield from _iter_instance_entities(instance)
            yield from _iter_instance_tasks(state, event.instance_id)
        case PlacementBlocked() | PlacementDeleted():
            yield from _iter_placement_entities(state, event.placement_id)
        case KeepAliveChanged() | InstanceTerminating() | PlacementAdopted() | RecoveryDecided():
            yield "instance", event.instance_id
        case TaskCreated():
            yield from _iter_new_task_entities(event)
        case TaskStatusUpdated() | TaskDeleted():
            yield "task", event.task_id
            if (task := state.tasks.get(event.task_id)) is not None:
                yield "instance", task.instance_id
        case NodeDownloadProgress(download_progress=progress):
            yield "download", progress.name
            yield "node", progress.node_id
            yield "model", progress.model_id
        case (
            NodeJoined()
            | NodeGatheredInfo()
            | NodeRefused()
            | NodeCordoned()
            | NodeUncordoned()
            | SuccessorNamed()
            | ConditionRaised()
            | ConditionCleared()
        ):
            yield "node", event.node_id
        case NodeTimedOut():
            yield "node", event.node_id
            yield from _iter_node_entities(state, event.node_id)
        case TopologyEdgeCreated() | TopologyEdgeDeleted():
            yield "node", event.edge.source
            yield "node", event.edge.sink
        case TermStarted():
            yield "node", event.master
        case VotersChanged():
            yield from (("node", node_id) for node_id in event.voters)
        case ModelsDeclared() | RevisionFailed() | RolloutUpdated():
            yield from _iter_declared_models(event)
        case MajorityRequired() | TuningSaved() | InstancesYielding():
            pass


def _iter_new_task_entities(event: TaskCreated) -> Iterator[EntityKey]:
    yield "task", event.task_id
    yield "instance", event.task.instance_id
    if runner_id := get_task_runner_id(event.task):
        yield "runner", runner_id


def _iter_declared_models(event: ModelsDeclared | RevisionFailed | RolloutUpdated) -> Iterator[EntityKey]:
    if not isinstance(event, ModelsDeclared):
        yield "model", event.model_id
    else:
        yield from (("model", declaration.model_id) for declaration in event.declarations)


def _iter_instance_entities(instance: Instance) -> Iterator[EntityKey]:
    yield "instance", instance.instance_id
    yield "model", instance.model_card.model_id
    yield from (("runner", runner_id) for runner_id in instance.runner_ids)
    yield from (("node", node_id) for node_id in instance.node_ids)


def _iter_placement_entities(state: State, placement_id: str) -> Iterator[EntityKey]:
    yield "instance", placement_id
    if (pending := state.pending_placements.get(placement_id)) is not None:
        yield "instance", pending.instance.instance_id
        yield "model", pending.instance.model_card.model_id


def _iter_runner_owners(instance: Instance | None, runner_id: str) -> Iterator[EntityKey]:
    if instance is not None:
        yield "instance", instance.instance_id
        if (shard := instance.shard_for_runner(runner_id)) is not None:
            yield "node", shard.node_id


def _iter_instance_tasks(state: State, instance_id: str) -> Iterator[EntityKey]:
    yield from (("task", task_id) for task_id, task in state.tasks.items() if task.instance_id == instance_id)


def _iter_node_entities(state: State, node_id: str) -> Iterator[EntityKey]:
    for instance in state.instances.values():
        if (shard := instance.shard_on_node(node_id)) is not None:
            yield "runner", shard.runner_id
            yield "instance", instance.instance_id
    yield from (("download", f"{node_id}/{model_id}") for model_id in state.downloads.get(node_id, ()))


def describe_event(state: State, event: Event, *, is_revived: bool = False, is_view_partial: bool = False) -> str:
    """Describe an event's effect on the state in one line. `is_revived` marks a previously removed runner."""
    match event:
        case RunnerStatusUpdated():
            return _describe_runner_update(state, event, is_revived, is_view_partial)
        case InstanceCreated(instance=instance):
            return _describe_new_instance(instance)
        case InstanceDeleted() | InstanceTerminating():
            return _describe_deletion(state, event)
        case InstancesYielding():
            return f"instances that yield to a queued model: {', '.join(event.instance_ids) or 'none'}"
        case ModelsDeclared() | RevisionFailed() | RolloutUpdated() | TuningSaved():
            return _describe_model_event(state, event)
        case KeepAliveChanged(keep_alive_seconds=seconds):
            duration = "until it is deleted" if seconds is None else f"for {seconds} s when idle"
            return f"instance {event.instance_id} kept alive {duration}"
        case PlacementAdopted() | PlacementBlocked() | PlacementRestored() | PlacementDeleted():
            return _describe_placement_event(event)
        case RecoveryDecided():
            return _describe_recovery(event)
        case TaskCreated(task=task):
            return f"{task.type} {event.task_id} for instance {task.instance_id}: {task.task_status}"
        case TaskStatusUpdated():
            return _describe_task_update(state, event)
        case TaskDeleted():
            return f"task {event.task_id} deleted" + ("" if event.task_id in state.tasks else " (unknown task)")
        case NodeDownloadProgress():
            return _describe_download_progress(event)
        case NodeJoined():
            return _describe_join(event)
        case NodeGatheredInfo():
            unknown_note = "" if event.node_id in state.nodes else " (unknown node)"
            return f"node {event.facts.name} reported facts{unknown_note}"
        case NodeTimedOut():
            return _describe_node_loss(state, event)
        case TopologyEdgeCreated(edge=edge):
            return _describe_edge(edge)
        case TopologyEdgeDeleted(edge=edge):
            return f"{edge.source} no longer reaches {edge.sink} at {edge.address}"
        case _:
            return _describe_cluster_event(event)


def _describe_new_instance(instance: Instance) -> str:
    shards = []
    for shard in instance.shards:
        text = f"{shard.runner_id} on {shard.node_id} (layers {shard.start_layer}-{shard.end_layer})"
        if shard.devices:
            text += f" [{describe_reservations(reservation_items(shard))}]"
        shards.append(text)
    return f"instance {instance.instance_id} of {instance.model_card.model_id} placed: {', '.join(shards)}"


def _describe_deletion(state: State, event: InstanceDeleted | InstanceTerminating) -> str:
    if isinstance(event, InstanceTerminating):
        return f"instance {event.instance_id} is deleted once its running requests finish"
    missing_note = "" if event.instance_id in state.instances else " (unknown instance)"
    reason = "" if event.reason is DeleteReason.UNKNOWN else f": {event.reason}"
    return f"instance {event.instance_id} deleted{reason}{missing_note}"


def _describe_join(event: NodeJoined) -> str:
    text = f"node {event.facts.name} joined (incarnation {event.incarnation})"
    if devices := ", ".join(device.device_id for device in event.facts.devices):
        text += f" with {devices}"
    return text


def _describe_node_loss(state: State, event: NodeTimedOut) -> str:
    text = f"node {event.node_id} lost: {event.reason}"
    entities = _iter_node_entities(state, event.node_id)
    if runner_ids := [entity_id for entity_type, entity_id in entities if entity_type == "runner"]:
        text += f"; affected runners: {', '.join(runner_ids)}"
    return text


def _describe_edge(edge: Edge) -> str:
    if edge.is_broken:
        return f"{edge.source} cannot reach {edge.sink} at {edge.address}"
    text = f"{edge.source} reaches {edge.sink} at {edge.address}"
    if edge.blocked_port:
        text += f" (ring port {edge.blocked_port} is blocked)"
    elif edge.bytes_per_second:
        text += f" ({format_bit_rate(edge.bytes_per_second)})"
    return text


def _describe_recovery(event: RecoveryDecided) -> str:
    if dropped := event.dropped_drafts:
        return f"instance {event.instance_id} is planned again without {dropped.dropped_source}: {dropped.cause}"
    outcome = {"restart": "restarts", "replace": "is planned again", "stop": "stops"}[event.action]
    decision = f"instance {event.instance_id} {outcome} after {event.cause} on {event.node_id}"
    return "; ".join([decision, *(limit.describe(limit.node_id) for limit in event.limits)])


def _describe_model_event(state: State, event: ModelsDeclared | RevisionFailed | RolloutUpdated | TuningSaved) -> str:
    if isinstance(event, TuningSaved):
        tuning = event.tuning
        text = f"{tuning.model_id} tuned on {', '.join(tuning.node_ids)}: {tuning.options.format() or 'defaults'}"
        return f"{text}; it is faster on {', '.join(tuning.faster_node_ids)}" if tuning.faster_node_ids else text
    if isinstance(event, ModelsDeclared):
        return "; ".join(_describe_declaration(state, each) for each in event.declarations)
    if isinstance(event, RevisionFailed):
        return f"revision {event.numbers[0]} of {event.model_id} failed: {event.error_message}"
    if event.error_message:
        return f"rollout of {event.model_id} stopped: {event.error_message}"
    if event.obstacle:
        return f"rollout of {event.model_id} is blocked: {event.obstacle}"
    return f"rollout of {event.model_id} continues"


def _describe_declaration(state: State, declaration: Declaration) -> str:
    previous = state.declarations.get(declaration.model_id)
    verb = "reverted" if declaration.revision.action == "revert" else "declared"
    old_specs = previous.revision.specs if previous else ()
    if old_specs and (differences := compare_revisions(state, old_specs, declaration.specs)):
        return f"{verb} {declaration.model_id}: {format_differences(differences)}"
    return f"{verb} {declaration.model_id} with replicas = {declaration.n_replicas}"


def _describe_placement_event(event: PlacementAdopted | PlacementBlocked | PlacementRestored | PlacementDeleted) -> str:
    match event:
        case PlacementAdopted() if tokens := event.placement.min_context_tokens:
            return f"instance {event.instance_id} keeps at least {tokens} tokens of context"
        case PlacementAdopted() if event.source is Source.OWNER:
            return f"instance {event.instance_id} is declared, and {'pinned' if event.placement.pin else 'not pinned'}"
        case PlacementAdopted(constraints=None):
            return f"instance {event.instance_id} stays as it is"
        case PlacementAdopted():
            return f"instance {event.instance_id} became a placement"
        case PlacementBlocked():
            reason = describe_pending_reason(event.reason, event.missing_bytes)
            return f"placement {event.placement_id} is pending: {reason}"
        case PlacementRestored(instance=instance):
            return f"placement {instance.placement_id} of {instance.model_card.model_id} restored"
        case PlacementDeleted():
            return f"placement {event.placement_id} deleted: {event.reason}"


def _describe_cluster_event(event: _ClusterEvent) -> str:
    match event:
        case NodeCordoned(ends_after_seconds=seconds):
            deadline_note = "" if seconds is None else f", with a deadline of {seconds:g} s"
            return f"node {event.node_id} cordoned: draining its instances{deadline_note}"
        case ConditionRaised():
            return f"condition raised: {describe_condition(event.condition)}"
        case ConditionCleared():
            return f"condition cleared: {describe_condition(event.condition)}"
        case NodeRefused():
            return f"node {event.node_id} refused: it uses protocol {event.protocol}, not {event.own_protocol}"
        case NodeUncordoned():
            return f"node {event.node_id} uncordoned{', and its memory limits reset' if event.resets_limits else ''}"
        case TermStarted():
            return f"{event.master} became master"
        case VotersChanged():
            return f"voters: {', '.join(event.voters)}"
        case SuccessorNamed():
            return f"{event.node_id} named as the next master"
        case MajorityRequired():
            return "the cluster now requires a quorum of voters"


def _describe_runner_update(state: State, event: RunnerStatusUpdated, is_revived: bool, is_view_partial: bool) -> str:
    runner = state.runners.get(event.runner_id)
    if runner is not None:
        old_status: str = runner.status.type
    elif is_revived:
        old_status = "RunnerShutdown"  # That status removed the runner from the state.
    else:
        old_status = "none"
    attempt = f" (attempt {event.attempt})" if event.attempt is not None else ""
    revived_note = "; revived after shutdown" if is_revived else ""
    orphan_note = ""
    if state.instance_of_runner(event.runner_id) is None:
        orphan_note = "; its instance is not in view" if is_view_partial else "; its instance does not exist"
    new_status = _format_runner_status(event.runner_status)
    return f"{event.runner_id}: {old_status} -> {new_status}{attempt}{revived_note}{orphan_note}"


def _format_runner_status(status: RunnerStatus) -> str:
    match status:
        case RunnerFailed(error_message=error, phase=phase):
            return status.type + (f" in {phase}" if phase else "") + (f": {error}" if error else "")
        case RunnerLoading() if status.total_layers:
            return f"{status.type} {status.layers_loaded} of {status.total_layers} layers"
        case _ if fallbacks := get_fallbacks(status):
            return f"{status.type} (fallbacks: {', '.join(fallback.kind for fallback in fallbacks)})"
        case _:
            return status.type


def _describe_task_update(state: State, event: TaskStatusUpdated) -> str:
    task = state.tasks.get(event.task_id)
    before = task.task_status if task is not None else "none"
    reason = f": {event.error_message}" if event.error_message else ""
    counts = f", {format_count(event.tokens, 'token')}" if event.tokens is not None else ""
    return f"task {event.task_id}: {before} -> {event.task_status}{counts}{reason}"


def _describe_download_progress(event: NodeDownloadProgress) -> str:
    progress = event.download_progress
    byte_counts = f"{progress.downloaded_bytes} of {progress.total_bytes} bytes"
    reason = f": {progress.error_message}" if progress.error_message else ""
    return f"{progress.model_id} on {progress.node_id}: {progress.kind}, {byte_counts}{reason}"


@dataclass(slots=True)
class EntityHistory:
    """The event rows of entities whose ID starts with `id_prefix`, truncated in the middle at MAX_HISTORY_ROWS."""

    id_prefix: str
    entities: dict[EntityKey, None] = field(default_factory=dict[EntityKey, None])
    n_omitted: int = 0
    _rows: list[tuple[frozenset[str], EventRow]] = field(default_factory=list)

    def observe(self, state: State, entry: IndexedEvent) -> None:
        """Record an event if it relates to a matching entity. `state` is the state before the event."""
        related = iter_related_entities(state, entry.event)
        matches = [(kind, entity_id) for kind, entity_id in related if entity_id.startswith(self.id_prefix)]
        if matches:
            self.add_row(matches, build_event_row(state, entry))

    def add_row(self, entities: Sequence[EntityKey], event_row: EventRow) -> None:
        self.entities.update(dict.fromkeys(entities))
        self._rows.append((frozenset(entity_id for _, entity_id in entities), event_row))
        if len(self._rows) > MAX_HISTORY_ROWS:
            # Drop the second quarter, so that the start and the end of the history remain.
            self.n_omitted += MAX_HISTORY_ROWS // 4
            del self._rows[MAX_HISTORY_ROWS // 4 : MAX_HISTORY_ROWS // 2]

    @property
    def resume_index(self) -> int | None:
        """The index of the first record after the omitted rows, or None if none were omitted."""
        return self._rows[MAX_HISTORY_ROWS // 4][1]["index"] if self.n_omitted else None

    def get_rows(self, entity_id: str) -> list[EventRow]:
        return [event_row for entity_ids, event_row in self._rows if entity_id in entity_ids]


def build_event_row(state: State, entry: IndexedEvent) -> EventRow:
    """Build the output row for an event. The "what" key holds its description."""
    by = entry.by
    return {
        "index": entry.index,
        "at": format_rfc3339(entry.at or entry.stated_at),
        "term": entry.term,
        "by": by.node if by else None,
        "client": by.client if by else None,
        "cause": entry.cause,
        "type": entry.event.type,
        "what": describe_event(state, entry.event, is_revived=entry.is_back, is_view_partial=entry.is_view_partial),
    }


def describe_final_state(
    state: State, entity: EntityKey, *, had_shutdown: bool = False, is_view_partial: bool = False
) -> str:
    """Describe an entity's state at the end of the log. `had_shutdown` means the log has the runner's shutdown."""
    entity_type, entity_id = entity
    match entity_type:
        case "runner":
            return _describe_final_runner_state(
                state, entity_id, had_earlier_shutdown=had_shutdown, is_view_partial=is_view_partial
            )
        case "instance" if entity_id in state.instances:
            return "it is placed"
        case "task" if entity_id in state.tasks:
            return f"it is {state.tasks[entity_id].task_status}"
        case "node" if entity_id in state.nodes:
            return "it is a cluster member" + (" and the master" if entity_id == state.master else "")
        case "download":
            node_id, _, model_id = entity_id.partition("/")
            progress = state.downloads.get(node_id, {}).get(model_id)
            if progress is None:
                return "it is not in the state"
            return f"it is {progress.kind}" + (f": {progress.error_message}" if progress.error_message else "")
        case "model":
            instances = [instance for instance in state.instances.values() if instance.model_card.model_id == entity_id]
            return f"placed {format_count(len(instances), 'time')}" if instances else "it is not placed"
        case _:
            return "it is not in the state"


def _describe_final_runner_state(
    state: State, runner_id: str, *, had_earlier_shutdown: bool, is_view_partial: bool
) -> str:
    """Describe a runner's final status, noting if it outlived its instance or node."""
    runner = state.runners.get(runner_id)
    instance = state.instance_of_runner(runner_id)
    if runner is None:
        return "it is not in the state" + (", but its instance is" if instance is not None else "")
    status = f"it has been {runner.status.type} since record {runner.since_index}"
    if is_view_partial:  # Its instance or node may only be out of view. If not, a finding says so.
        return status
    shutdown_note = "no RunnerShutdown was logged"
    if had_earlier_shutdown:  # The log does have a shutdown, but the runner reported its current status after that.
        shutdown_note = "no RunnerShutdown followed"
    if instance is None:
        return f"{status}, its instance is gone, and {shutdown_note}"
    shard = instance.shard_for_runner(runner_id)
    if shard is not None and shard.node_id not in state.nodes:
        return f"{status}, its node {shard.node_id} is gone, and {shutdown_note}"
    return status
