"""The JSON reports of `exo replay`, as their builders, the formatters and `exo schema` know them.

Scripts depend on class and key names: add keys, but do not rename them.
"""

from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict

from exo_cli.engine.core.invariants.findings import FindingJson, FindingRange
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.rpc import FinishedTask, Reason


class Result[ItemT](TypedDict):
    """A report, the index of the last record behind it, and the command's exit code."""

    item: ItemT
    revision: int | None
    exit_code: int


class EventRow(TypedDict):
    """A record of the log. `what` describes its event, and `by` is the node that it came from."""

    index: int
    at: str | None
    term: int | None
    by: str | None
    client: str | None
    cause: int | None
    type: str
    what: str


class TornTail(TypedDict):
    """An incomplete record at the end of a log."""

    path: str
    offset: int
    bytes: int


class StateDifference(TypedDict):
    """A value in exo's replayed state, and in that of a custom reducer or an upstream server. Null if absent."""

    path: str
    ours: Any
    theirs: Any


class Consequence(TypedDict):
    """A further fault with the same cause, which first occurred at `at`."""

    kind: str
    at: str | None
    since_index: int
    host: str | None
    node_id: str | None
    cause: str
    count: int


class Pattern(TypedDict):
    """How a fault recurs: the mean time between its occurrences, their median length, and the latest one."""

    period_seconds: float | None
    typical_seconds: float | None
    last_at: str | None
    last_index: int


class Incident(TypedDict):
    """A fault and what it caused. `status` is ongoing, recovered or ended. `next` and `remedy` are commands.

    `advice` says where to run the remedy, or what to do first. If `count` exceeds 1, the times span all occurrences.
    `failure_cause` is why a runner or download failed, if its node could tell. `change` is the revision, drain or
    upgrade that preceded it. `task_ids` and `migrated` count attempts, and `failed_requests` the requests that it
    ended. `finding_ids` are the entities that it has left stale or stuck.
    """

    kind: str
    root_cause: str
    failure_cause: NotRequired[str]
    status: str
    at: str | None
    since_index: int | None
    until_index: int | None
    until_at: str | None
    recovery_seconds: float | None
    host: str | None
    node_id: str | None
    peer: str | None
    peer_id: str | None
    models: list[str]
    model_ids: list[str]
    instance_ids: list[str]
    runner_id: str | None
    task_ids: list[str]
    migrated: int
    failed_requests: int
    count: int
    pattern: Pattern | None
    cause: str
    change: str | None
    finding_ids: list[str]
    consequences: list[Consequence]
    effect: str
    next: str
    remedy: str | None
    advice: str | None


class Downtime(TypedDict):
    """A period in which a model was wanted and no replica could answer. With `is_first_load`, it was just placed.

    `status` is ongoing, recovered, or ended if the model was deleted or unloaded.
    """

    model: str
    model_id: str
    status: str
    is_first_load: bool
    at: str | None
    since_index: int
    until_at: str | None
    until_index: int | None
    seconds: float | None


class Diagnosis(TypedDict):
    """What went wrong in a log."""

    findings: list[FindingJson]
    incidents: list[Incident]
    incidents_omitted: int


class Cause(TypedDict):
    """The status of an instance or host, and the reason for it. `next_steps` are the reconciler's for its model."""

    id: str
    model: str | None
    hosts: list[str]
    status: str
    cause: str
    next_steps: NotRequired[list[str]]
    incidents: list[Incident]


class Phase(TypedDict):
    """A part of a request's time: pause, load, transfer, queue, prefill or decode. The usual time is for its size."""

    phase: str
    seconds: float
    usual_seconds: float | None
    detail: str


class Overlap(TypedDict):
    """A condition, node_lost, pause, load, runner_failed or request that shared `seconds` with a request."""

    kind: str
    what: str
    at: str | None
    seconds: float


class MissReport(TypedDict):
    """What caused the task's `cache_miss`, and a hint on how to avoid the next one."""

    what: str
    remedy: str


class ReplicaReport(TypedDict):
    """The router's prediction for a replica. `is_observed` says whether recent requests had shown its speed."""

    instance_id: str
    hosts: list[str]
    n_requests: int
    cached_tokens: int
    queue_seconds: float
    prefill_seconds: float
    decode_seconds: float
    is_observed: bool
    transfer_seconds: NotRequired[float]


class RoutingReport(TypedDict):
    """Why the router chose the task's replica, which is the first of the candidates."""

    why: str
    replicas: list[ReplicaReport]


class RequestReport(TypedDict):
    """Where a request's time went. `overlaps` has at most 100 of the `overlapping_requests`."""

    task: FinishedTask
    why: str
    phases: list[Phase]
    compared_requests: int
    overlaps: list[Overlap]
    overlapping_requests: int
    resumed_as: str | None
    cache_miss: MissReport | None
    routing: RoutingReport | None


class History(TypedDict):
    """The records about one entity. The `records_omitted` before `resume_index` are missing from a long history."""

    id: str
    name: str
    entity_types: list[str]
    records: list[EventRow]
    records_omitted: int
    resume_index: int | None
    final_state: str
    findings: list[FindingJson]
    incidents: list[Incident]
    journal: list[JsonObject]
    output: list[str]


class TypeCount(TypedDict):
    """The number and size of the events of one type."""

    type: str
    events: int
    bytes: int


class EntityCount(TypeCount):
    """The events of one type about one entity."""

    entity_type: str
    id: str
    peak_per_minute: int | None
    first_index: int
    last_index: int
    flood: bool


class Statistics(TypedDict):
    """Event counts by type, node, hour and entity."""

    types: list[TypeCount]
    nodes: dict[str, int]
    hours: dict[str, int]
    busiest: list[EntityCount]


class DominantEntity(TypedDict):
    """The entity that a large share of a long log is about."""

    entity_type: str
    id: str
    events: int


class Notes(TypedDict, total=False):
    """Counts that are not findings, such as skipped lines and leftover tasks. Other keys count by name too."""

    findings_omitted: int
    unknown_event_types: dict[str, int]
    dominant_entity: DominantEntity


class FoldResult(TypedDict):
    """The state and findings at the end of a replay. `is_window` marks an upstream log that lacks its beginning."""

    format: str | None
    events: int
    first_index: int | None
    last_index: int
    is_window: bool
    state_hash: str
    torn_tail: TornTail | None
    state: JsonObject
    findings: list[FindingJson]
    notes: Notes


class Replay(FoldResult):
    """The state after replaying a log, with any query results. `why_finding_ids` concern the subject of `--why`."""

    incidents: list[Incident]
    incidents_omitted: int
    downtime: list[Downtime]
    hosts: dict[str, str]
    upstream_differences: NotRequired[list[StateDifference]]
    history: NotRequired[History]
    causes: NotRequired[list[Cause]]
    why: NotRequired[list[Reason]]
    why_finding_ids: NotRequired[list[str]]
    request: NotRequired[RequestReport]
    statistics: NotRequired[Statistics]
    records: NotRequired[list[EventRow]]


class ComparedLog(TypedDict):
    """The extent of one log. `divergence` is abandoned or contested. A log that is not `current` was replaced."""

    path: str
    current: bool
    node: str | None
    cluster: str | None
    base_index: int | None
    adopted_from: Mapping[str, int] | None
    first_index: int | None
    last_index: int
    last_term: int
    last_at: str | None
    lag: int
    missing: int
    torn: bool
    divergence_index: int | None
    divergence: str | None


class ComparedRecord(TypedDict):
    """One log's version of a record."""

    path: str
    term: int
    at: str | None
    type: str
    text: str


class RecordDifference(TypedDict):
    """An index at which logs have different records."""

    index: int
    records: list[ComparedRecord]


class LogComparison(Diagnosis):
    """A comparison of several nodes' logs. The diagnosis and the totals are those of `authoritative_log`."""

    logs: list[ComparedLog]
    last_common_index: int
    first_difference: RecordDifference | None
    authoritative_log: str
    events: int
    state_hash: str
    notes: Notes
    hosts: dict[str, str]


class Span(TypedDict):
    """An entity's status over the records [from_index, to_index). `row` is the record that started it."""

    status: str
    from_index: int
    to_index: int | None
    from_at: str | None
    to_at: str | None
    row: EventRow | None
    error: str | None
    findings: list[FindingRange]


class Rejection(TypedDict):
    """A runner's report that the master rejected."""

    index: int
    why: str
    at: NotRequired[str]


class Lane(TypedDict):
    """The statuses of one node, instance or runner over time. Only a runner has an `instance_id`."""

    entity_type: str
    id: str
    instance_id: str | None
    node_id: str | None
    model_id: str | None
    host: NotRequired[str | None]
    model: NotRequired[str | None]
    spans: list[Span]
    rejections: list[Rejection]


class Timeline(Diagnosis):
    """A timeline of state changes, with one lane per resource."""

    first_index: int
    last_index: int
    first_at: str | None
    last_at: str | None
    spans_omitted: int
    lanes: list[Lane]


class EditCheck(TypedDict):
    """The findings in an edited log, and those that the edit `removed` or made `new`."""

    findings: list[FindingJson]
    removed: list[FindingJson]
    new: list[FindingJson]
    fails_check: bool
    hosts: dict[str, str]


class ReducerDivergence(TypedDict):
    """The first record after which two reducers' states differ, with the differences there and at the end."""

    records: int
    diverging_record: EventRow | None
    first_differences: list[StateDifference]
    final_differences: list[StateDifference]


class ReducerComparison(ReducerDivergence):
    """A comparison of a custom reducer with the built-in one, from the record at which their states diverge."""

    torn_tail: TornTail | None
    hosts: dict[str, str]


class EffectChange(TypedDict):
    """A part of a step's effects that differs from the recording."""

    path: str
    recorded: Any
    actual: Any


class InputDifference(TypedDict):
    """The first input of a recording whose effects differ."""

    input: int
    line: int
    type: str
    fields: JsonObject
    at: str | None
    changes: list[EffectChange]
    more_changes: int


class Rerun(TypedDict):
    """The result of rerunning a recording and comparing its effects with the recorded ones."""

    path: str
    format: str
    version: str
    node_id: str
    inputs: int
    difference: InputDifference | None
    torn_tail: str | None
