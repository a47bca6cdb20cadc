"""Shapes: the things that commands print, field by field.

Only who writes the schemas imports this. What is always there has no default. Fields are added, and none is renamed or
taken away: scripts rely on them.

Shapes of what is found on one machine: programs, settings, ports, and what its node has said. See `shapes`.
"""

from typing import Any, Literal

from pydantic import BaseModel, Field

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.placement.explain import KindOfPlan as FoundKind
from exo_cli.engine.core.placement.explain import Nearest, NodeFit
from exo_cli.engine.runner.protocol import Memory


class Plugin(BaseModel):
    """A command of another package."""

    name: str
    standing: str
    source: str
    dist: str | None
    version: str | None
    target: str
    summary: str | None
    import_ms: float | None = None
    error: str | None = None
    import_said: str | None = None
    health: str | None = None


class Reached(BaseModel):
    """A port of another node, or the beacon of an interface, as it is seen from here."""

    peer: str
    port: int
    part: str
    state: str
    round_trip_ms: float | None
    detail: str | None


class Finding(BaseModel):
    """Something that `exo doctor` looked at: well, note or wrong. `remedy` is a command."""

    check: str
    state: str
    detail: str
    remedy: str | None


class LogLine(BaseModel):
    """A line that a node has said; of a traceback there is only the text."""

    at: str | None
    level: str | None
    source: str | None
    text: str


class Setting(BaseModel):
    """What an option is where it is not on the command line, and who says so."""

    key: str
    value: Any
    source: str


class Version(BaseModel):
    """This program."""

    version: str
    python: str
    platform: str


Layers = tuple[int, int]
Plain = dict[str, Any]


class Node(BaseModel):
    """A node. What stands after `version` is told by the node that is asked, and of itself alone."""

    node_id: str
    name: str
    master: bool | None = None
    voter: bool | None = None
    state: str | None = None
    cordon: str | None = None
    addresses: list[str] | None = None
    memory_bytes: int | None = None
    memory_available_bytes: int | None = None
    backends: list[str] | None = None
    cores: int | None = None
    platform: str | None = None
    version: str | None = None
    pid: int | None = None
    listen: str | None = None
    output: str | None = None
    endpoint: str | None = None
    socket: str | None = None
    term: int | None = None
    index: int | None = None
    state_hash: str | None = None
    log_dir: str | None = None
    read_only: str | None = None
    chaos: str | None = None
    phase: str | None = None
    master_address: str | None = None
    tried: dict[str, str] | None = None
    unmet: list[str] | None = None
    alone: str | None = None
    beacon: Plain | None = None
    changed: str | None = None
    replicated: bool | None = None


class Runner(BaseModel):
    """A runner process. `layers` [start, end); `memory` is known of those of the node that is asked."""

    runner_id: str
    instance_id: str | None
    node_id: str | None
    model: str | None
    engine: str | None
    strategy: str | None
    rank: int | None
    world_size: int | None
    layers: Layers | None
    status: str | None
    since: str | None
    error: str | None
    last_error: str | None = None
    failures: int = 0
    given_up: bool = False
    log_path: str | None = None
    memory: Memory | None = None
    changed: str | None = None
    replicated: bool | None = None


class Rule(BaseModel):
    """A rule of the planner, and what it says."""

    rule: str
    acts: bool
    why: str


class Reason(BaseModel):
    """Why nothing happens to a runner."""

    runner_id: str
    node_id: str
    status: str | None
    stuck: bool
    rules: list[Rule]


class Shard(BaseModel):
    """A node's part of a plan."""

    node_id: str
    layers: Layers
    memory_bytes: int
    precision: str | None


class Failure(BaseModel):
    """What went wrong. `code` is for programs and stays as it is, `exit` is what the command ends with."""

    code: str
    exit: int
    message: str
    hints: list[str]
    details: Plain
    causes: list[str] = Field(default=[], description="With --verbose.")


class Instance(BaseModel):
    """A placed model, or one that would be: then it has the figures of the plan."""

    instance_id: str
    model: str | None = None
    status: str | None = None
    strategy: str | None = None
    engine: str | None = None
    context_tokens: int | None = None
    keep_alive_seconds: int | None = None
    runners: list[str] | None = None
    nodes: list[str] | None = None
    progress: str | None = None
    error: str | Failure | None = None
    presets: list[str] | None = None
    changed: str | None = None
    replicated: bool | None = None
    deleted: bool | None = None
    preset: str | None = None
    evicted: list[str] | None = None
    missing_bytes: int | None = None
    needed_bytes: int | None = None
    usable_bytes: dict[str, int] | None = None
    memory: list[NodeFit] | None = None
    nearest: Nearest | None = None
    shards: list[Shard] | None = None
    wish: Plain | None = None
    fitting: list[str] | None = None


class Change(BaseModel):
    """What `exo apply` does to an instance: created, changed, unchanged or deleted."""

    instance_id: str | None
    model: str
    action: str
    why: str | None


class KindOfPlan(FoundKind):
    """A way to place a model, or why it is none."""

    model: str


class Fault(BaseModel):
    """Something that is not as it should be; a fatal one does not mend itself."""

    id: str
    what: str
    fatal: bool


class Download(BaseModel):
    """A model on its way to a node."""

    model: str
    node_id: str
    downloaded_bytes: int
    total_bytes: int


class Status(BaseModel):
    """The cluster at a glance, as one node sees it."""

    health: str
    faults: list[Fault]
    cluster_id: str | None
    master: str | None
    term: int
    index: int
    log_bytes: int
    voters: list[str]
    strict: bool
    nodes: int
    node_states: dict[str, int]
    instances: int
    instance_states: dict[str, int]
    downloads: list[Download]
    chats: int
    open_streams: int
    dropped: dict[str, int]
    phase: str
    master_address: str | None
    tried: dict[str, str]
    unmet: list[str]


class Task(BaseModel):
    """A request at work: counts and times, and nothing of what is said."""

    task_id: str
    kind: str | None
    phase: str | None
    model: str | None
    instance_id: str | None
    tokens: int | None
    tokens_per_second: float | None
    age_seconds: float | None
    client: str | None
    node_id: str
    node: str


class Model(BaseModel):
    """A model on a machine, or a name that somebody gave to one."""

    model: str
    status: str | None = None
    layers: list[Layers] | None = None
    here_bytes: int | None = None
    total_bytes: int | None = None
    keeper: str | None = None
    commit: str | None = None
    missing: list[str] | None = None
    path: str | None = None
    instances: list[str] | None = None
    warning: str | None = None
    origin: str | None = Field(default=None, alias="from")
    context_tokens: int | None = None
    sampling: Plain | None = None
    logit_bias: list[tuple[int, float]] | None = None
    system: str | None = None
    right: list[str] | None = None
    damaged: list[str] | None = None
    unknown: list[str] | None = None
    deleted: list[str] | None = None
    kept: str | None = None


class NodeModel(BaseModel):
    """A model on one of the nodes."""

    node_id: str
    node: str
    model: str
    status: str | None
    here_bytes: int | None
    total_bytes: int | None
    keeper: str | None
    commit: str | None
    missing: list[str] | None
    instances: list[str] | None
    path: str | None
    layers: list[Layers] | None = None
    warning: str | None = None
    progress: str | None = None
    error: str | None = None


class FoundModel(BaseModel):
    """A model that can be had."""

    model: str
    name: str | None
    total_bytes: int | None
    bits: int | None
    context_tokens: int | None
    downloads: int | None = None
    gated: bool | None = None
    here: bool


class ModelFit(BaseModel):
    """A model of the catalogue, as it would be placed now."""

    model: str
    name: str
    total_bytes: int
    needed_bytes: int | None
    usable_bytes: int | None
    n_nodes: int | None
    context_tokens: int | None
    tokens_per_second: float | None
    why_not: str | None


class Awaited(BaseModel, extra="allow"):
    """What was waited for, with all that a thing of its kind has."""

    target: str
    status: str | None = None


class Invitation(BaseModel):
    """What lets one machine in. `code` and `command` are told once, to who made it."""

    code: str | None = None
    address: str
    seconds_left: int
    tries_left: int
    command: str | None = None


class Cluster(BaseModel):
    """A cluster, and who may join it."""

    cluster_id: str | None
    fingerprint: str | None
    master: str | None
    phase: str
    master_address: str | None
    nodes: list[Node]
    invitation: Invitation | None
    refused: int


class Rotation(BaseModel):
    """A new secret: which nodes have it, which get it when they answer again, and which are left outside."""

    cluster_id: str | None
    fingerprint: str
    nodes: list[str]
    late: list[str]
    outside: list[str]


class Delta(BaseModel):
    """A change of a list that is watched; `object` is what came, changed or went."""

    type: Literal["ADDED", "MODIFIED", "DELETED", "SYNCED", "RESYNC"]
    revision: int | None
    object: Plain | None


class Chat(BaseModel):
    """An answer of a model."""

    text: str
    task_id: str
    instance_id: str
    model: str
    finish_reason: str
    usage: Usage
    seed: int | None
    stopped_by: str | None = None
    reasoning: str | None = None
    calls: list[Plain] | None = None
    logprobs: Plain | None = None
