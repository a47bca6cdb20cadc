"""Pydantic models of the commands' JSON output, imported only to generate schemas.

Fields that are always present have no default. Scripts depend on class and field names: add fields, but never rename or
remove them.
"""

from typing import Any, Literal

from pydantic import BaseModel, Field

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.instance import OptionsModel
from exo_cli.engine.core.placement.explain import KindOfPlan as BasePlanKind
from exo_cli.engine.core.placement.explain import Nearest, NodeFit
from exo_cli.engine.core.placement_options import InstanceOptions, PresetOptions
from exo_cli.engine.core.topology import Edge
from exo_cli.engine.runner.protocol import Memory


class Plugin(BaseModel):
    """A command plugin. `standing` is its status; `import_said` is its import time, formatted for display."""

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
    """The result of probing a peer's port or an interface's discovery beacon from this machine."""

    peer: str
    port: int
    part: str
    state: str
    round_trip_ms: float | None
    detail: str | None


class Finding(BaseModel):
    """The result of an `exo doctor` check. `state` is well, note or wrong; `remedy` is a suggested command."""

    check: str
    state: str
    detail: str
    remedy: str | None


class LogLine(BaseModel):
    """A line of a node's log. Traceback lines have only `text`."""

    at: str | None
    level: str | None
    source: str | None
    text: str


class Setting(BaseModel):
    """The default value of an option and its source."""

    key: str
    value: Any
    source: str


class Version(BaseModel):
    """The exo version, Python version and platform."""

    version: str
    python: str
    platform: str


LayerRange = tuple[int, int]
JsonObject = dict[str, Any]


class Node(BaseModel):
    """A cluster node. The fields after `version` are reported only for the connected node."""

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
    rdma_devices: list[str] | None = None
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
    beacon: JsonObject | None = None
    changed: str | None = None
    replicated: bool | None = None


class Runner(BaseModel):
    """A runner process. `layers` is [start, end); `memory` is reported only for runners on the connected node."""

    runner_id: str
    instance_id: str | None
    node_id: str | None
    model: str | None
    engine: str | None
    strategy: str | None
    rank: int | None
    world_size: int | None
    layers: LayerRange | None
    status: str | None
    since: str | None
    error: str | None
    last_error: str | None = None
    failures: int = 0
    given_up: bool = False
    pending_reason: str | None = None
    log_path: str | None = None
    memory: Memory | None = None
    changed: str | None = None
    replicated: bool | None = None


class Rule(BaseModel):
    """A planner rule, whether it fires (`acts`), and why."""

    rule: str
    acts: bool
    why: str


class Reason(BaseModel):
    """An explanation of why a runner is not making progress."""

    runner_id: str
    node_id: str
    status: str | None
    stuck: bool
    rules: list[Rule]


class Shard(BaseModel):
    """The part of a placement assigned to one node."""

    node_id: str
    layers: LayerRange
    memory_bytes: int
    precision: str | None


class Failure(BaseModel):
    """An error. `code` is a stable machine-readable identifier; `exit` is the command's exit code."""

    code: str
    exit: int
    message: str
    hints: list[str]
    details: JsonObject
    causes: list[str] = Field(default=[], description="Underlying causes, included with --verbose.")


class _InstanceSummary(BaseModel):
    """The keys that precede an instance's options."""

    instance_id: str
    model: str | None = None
    status: str | None = None
    strategy: str | None = None
    engine: str | None = None
    context_tokens: int | None = None


class Instance(OptionsModel, InstanceOptions, _InstanceSummary):
    """A placed model, or a planned one with its placement estimates. `wish` is the placement request."""

    encrypted: bool | None = None
    keep_alive_seconds: int | None = None
    placement_id: str | None = None
    reschedule: bool | None = None
    pending_reason: str | None = None
    runners: list[str] | None = None
    nodes: list[str] | None = None
    progress: str | None = None
    error: str | Failure | None = None
    presets: list[str] | None = None
    capabilities: list[str] | None = None
    changed: str | None = None
    replicated: bool | None = None
    deleted: bool | None = None
    preset: str | None = None
    evicted: list[str] | None = None
    missing_bytes: int | None = None
    warning: str | None = None
    needed_bytes: int | None = None
    usable_bytes: dict[str, int] | None = None
    memory: list[NodeFit] | None = None
    nearest: Nearest | None = None
    shards: list[Shard] | None = None
    wish: JsonObject | None = None
    fitting: list[str] | None = None
    tokens_per_second: float | None = None
    links: list[Edge] | None = None
    unmeasured_nodes: list[str] | None = None


class Change(BaseModel):
    """The effect of `exo apply` on an instance: created, changed, unchanged or deleted."""

    instance_id: str | None
    model: str
    action: str
    why: str | None


class KindOfPlan(BasePlanKind):
    """A placement option for a model, or the reason it is infeasible."""

    model: str


class Fault(BaseModel):
    """A cluster health problem, described by `what`. A fatal problem does not resolve on its own."""

    id: str
    what: str
    fatal: bool


class BrokenLink(BaseModel):
    """A broken or one-way link from the node `id`. Without a `fallback` address, it is also a fault."""

    id: str
    what: str
    fallback: str | None


class Link(BaseModel):
    """The link from `source` to one address of `sink`. `selected` marks the one that carries the pair's data.

    `state` is `up`, `broken`, `one-way`, `unmeasured`, or `unreachable` for an extra address that never worked.
    """

    source: str
    source_name: str
    source_interface: str | None
    sink: str
    sink_name: str
    sink_interface: str | None
    address: str
    state: str
    rtt_seconds: float | None
    bytes_per_second: int | None
    selected: bool
    preferred: bool


class Download(BaseModel):
    """The progress of a model download on one node."""

    model: str
    node_id: str
    downloaded_bytes: int
    total_bytes: int


class Status(BaseModel):
    """A summary of the cluster, as seen by one node."""

    health: str
    faults: list[Fault]
    broken_links: list[BrokenLink] | None = None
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
    """A running request. Includes counts and timings, but no prompt or completion text."""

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


class _ModelSummary(BaseModel):
    """The keys that precede a preset's options."""

    model: str
    status: str | None = None
    layers: list[LayerRange] | None = None
    here_bytes: int | None = None
    total_bytes: int | None = None
    keeper: str | None = None
    capabilities: list[str] | None = None
    commit: str | None = None
    missing: list[str] | None = None
    path: str | None = None
    instances: list[str] | None = None
    warning: str | None = None
    origin: str | None = Field(default=None, alias="from")


class Model(OptionsModel, PresetOptions, _ModelSummary):
    """A local model or preset.

    `here_bytes` is the size present locally, `keeper` is the source of the files, and `right` lists the files that
    passed verification.
    """

    sampling: JsonObject | None = None
    logit_bias: list[tuple[int, float]] | None = None
    system: str | None = None
    right: list[str] | None = None
    damaged: list[str] | None = None
    unknown: list[str] | None = None
    deleted: list[str] | None = None
    kept: str | None = None


class NodeModel(BaseModel):
    """A model stored on a cluster node. `here_bytes` is the size present there; `keeper` is the source of the files."""

    node_id: str
    node: str
    model: str
    status: str | None
    here_bytes: int | None
    total_bytes: int | None
    keeper: str | None
    capabilities: list[str] | None = None
    commit: str | None
    missing: list[str] | None
    instances: list[str] | None
    path: str | None
    layers: list[LayerRange] | None = None
    warning: str | None = None
    progress: str | None = None
    error: str | None = None


class FoundModel(BaseModel):
    """A model search result. `here` is true if the model is available locally."""

    model: str
    name: str | None
    total_bytes: int | None
    bits: int | None
    context_tokens: int | None
    downloads: int | None = None
    gated: bool | None = None
    here: bool


class ModelFit(BaseModel):
    """How a catalog model would fit on the cluster now."""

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
    """A target of `exo wait`, with all the fields of its resource type."""

    target: str
    status: str | None = None


class Image(BaseModel):
    """A PNG file that `exo image` wrote, and the seed that reproduces it."""

    path: str
    seed: int
    model: str


class Invitation(BaseModel):
    """An invitation that admits one machine. `code` and `command` are shown only once, on creation."""

    code: str | None = None
    address: str
    seconds_left: int
    tries_left: int
    command: str | None = None


class Cluster(BaseModel):
    """A cluster's identity, members and open invitation."""

    cluster_id: str | None
    fingerprint: str | None
    master: str | None
    phase: str
    master_address: str | None
    nodes: list[Node]
    invitation: Invitation | None
    refused: int


class Rotation(BaseModel):
    """The result of a secret rotation.

    `nodes` have the new secret, `late` nodes receive it when they reconnect, and `outside` nodes are excluded.
    """

    cluster_id: str | None
    fingerprint: str
    nodes: list[str]
    late: list[str]
    outside: list[str]


class Delta(BaseModel):
    """A change to a watched list. `object` is the added, modified or deleted item."""

    type: Literal["ADDED", "MODIFIED", "DELETED", "SYNCED", "RESYNC"]
    revision: int | None
    object: JsonObject | None


class Chat(BaseModel):
    """A chat completion."""

    text: str
    task_id: str
    instance_id: str
    model: str
    finish_reason: str
    usage: Usage
    seed: int | None
    stopped_by: str | None = None
    reasoning: str | None = None
    calls: list[JsonObject] | None = None
    logprobs: JsonObject | None = None
