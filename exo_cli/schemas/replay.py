"""The output of `exo replay -o json`. The compatibility rules in `documents` apply."""

from typing import Any, NotRequired, TypedDict

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.rpc import Reason
from exo_cli.engine.core.state import State


class Finding(TypedDict):
    """An invariant violation in a log. `look` is a command for inspecting it."""

    kind: str
    id: str
    since_index: int
    until_index: int | None
    events: list[int]
    why: str
    remedy: str
    look: str | None


class Incident(TypedDict):
    """A fault and its effect. `status` is ongoing, recovered or ended. `next` and `remedy` are commands."""

    kind: str
    status: str
    at: str | None
    since_index: int | None
    until_index: int | None
    until_at: str | None
    recovery_seconds: float | None
    host: str | None
    node_id: str | None
    models: list[str]
    model_ids: list[str]
    instance_ids: list[str]
    runner_id: str | None
    task_ids: list[str]
    migrated: int
    count: int
    cause: str
    effect: str
    next: str
    remedy: str | None


class Cause(TypedDict):
    """The status of an instance or host, and the reason for it."""

    id: str
    model: str | None
    hosts: list[str]
    status: str
    cause: str
    incidents: list[Incident]


class Replay(TypedDict):
    """The state after replaying a log, with any query results. `story` is the event trace."""

    format: str | None
    events: int
    first_index: int | None
    last_index: int
    state_hash: str
    torn_tail: Any
    state: State
    findings: list[Finding]
    notes: JsonObject
    incidents: NotRequired[list[Incident]]
    incidents_omitted: NotRequired[int]
    hosts: NotRequired[dict[str, str]]
    causes: NotRequired[list[Cause] | None]
    compared: NotRequired[list[JsonObject] | None]
    story: NotRequired[JsonObject | None]
    why: NotRequired[list[Reason] | None]
    statistics: NotRequired[JsonObject | None]
    moments: NotRequired[list[JsonObject] | None]


class Alignment(TypedDict):
    """A comparison of several nodes' logs."""

    logs: list[JsonObject]
    agreed_upto: int
    first_difference: JsonObject | None
    history: str
    findings: list[Finding]
    events: int
    state_hash: str
    notes: JsonObject
    incidents: NotRequired[list[Incident]]
    incidents_omitted: NotRequired[int]
    hosts: NotRequired[dict[str, str]]


class Lanes(TypedDict):
    """A timeline of state changes, with one lane per resource."""

    first_index: int
    last_index: int
    first_at: str | None
    last_at: str | None
    left_out: int
    lanes: list[JsonObject]
    findings: list[Finding]
    incidents: NotRequired[list[Incident]]
    incidents_omitted: NotRequired[int]


class Trial(TypedDict):
    """The findings in an edited log, compared with the original. `grave` is true if any is serious."""

    findings: list[Finding]
    vanished: list[Finding]
    new: list[Finding]
    grave: bool
    hosts: NotRequired[dict[str, str]]


class Parting(TypedDict):
    """The point (`parts_at`) at which an alternative reducer's state diverges."""

    records: int
    parts_at: Any
    there: Any
    at_end: list[JsonObject]
    torn_tail: Any
    hosts: NotRequired[dict[str, str]]


class Rerun(TypedDict):
    """The result of rerunning a recording and comparing its effects with the recorded ones."""

    path: str
    format: str
    version: str
    node_id: str
    inputs: int
    difference: JsonObject | None
    torn_tail: str | None
