"""The resources in RPC results, which `-o json` prints and `exo schema` describes.

Scripts depend on class and key names: add keys, but do not rename them. Sizes are in bytes, durations in
seconds, times in RFC 3339 and layer ranges [start, end). Instances and presets also have the keys of their
`placement_options`.
"""

from collections.abc import Sequence
from typing import Literal, NotRequired, Required, TypedDict

from exo_cli.engine.core.lib.json_values import JsonObject


class Failure(TypedDict):
    """An error. `code` is a stable identifier, `exit` is the command's exit code, and --verbose adds `causes`."""

    code: str
    exit: int
    message: str
    hints: list[str]
    details: JsonObject
    causes: NotRequired[list[str]]


class Outcome(TypedDict, total=False):
    """The effect of the command that returned a resource, and whether other nodes have stored it."""

    changed: str | None
    replicated: bool | None


class Warned(TypedDict, total=False):
    """A resource whose model may be corrupt or incomplete."""

    warning: str


# Nodes and clusters


class MasterLink(TypedDict, total=False):
    """A node's connection to the master. `peer_errors` maps addresses to the reason they could not be used."""

    phase: str
    master_address: str | None
    peer_errors: dict[str, str]
    uncontacted_seeds: list[str]


class Beacon(TypedDict):
    """The state of multicast discovery."""

    interfaces: list[str]
    peers: list[str]
    disabled_reason: str | None


class Discovery(TypedDict, total=False):
    """The state of peer discovery. `isolation_warning` says why the node appears to be cut off from its cluster."""

    isolation_warning: str | None
    beacon: Beacon


class Device(TypedDict):
    """A GPU. `engines` is empty if it is idle, and `memory_bytes` is 0 if it is unknown.

    Without the node's runners, `free_bytes` plus `runner_bytes` would be free. They have `reserved_bytes`, and a
    new placement may reserve `usable_bytes`.
    """

    device_id: str
    name: str
    backend: str
    engines: list[str]
    llamacpp_name: str | None
    memory_bytes: int
    free_bytes: int
    runner_bytes: int
    reserved_bytes: NotRequired[int]
    usable_bytes: NotRequired[int]
    max_memory_bytes: int | None
    shares_ram: bool


class Server(TypedDict):
    """The HTTP server of a node with `--serve`, which is `starting`, `running`, `restarting` or `failed`.

    One that runs has a `url`, a `pid` and any `api_key_file`. One that is down has an `error`. Both may have `hints`.
    """

    state: str
    url: NotRequired[str]
    pid: NotRequired[int]
    api_key_file: NotRequired[str]
    error: NotRequired[str]
    hints: NotRequired[list[str]]


class TemporaryNode(TypedDict):
    """When a node that a command has started exits. `exits_in_seconds` is null while a command uses it."""

    idle_timeout_seconds: float
    exits_in_seconds: float | None


class LocalStatusFields(TypedDict, total=False):
    """Present for a node with `--serve`, and for one that runs on demand."""

    server: Server
    temporary: TemporaryNode


class Node(MasterLink, Discovery, Outcome, total=False):
    """A cluster node. Process, log and connection details are reported only for the connected node."""

    node_id: Required[str]
    name: Required[str]
    master: bool
    voter: bool
    state: str
    cordon: str | None
    addresses: list[str]
    memory_bytes: int
    memory_available_bytes: int
    backends: list[str]
    host_id: str
    devices: list[Device]
    rdma_devices: list[str]
    cores: int
    platform: str
    version: str
    build: str | None
    incarnation: int
    client: bool
    options: str
    pid: int
    listen: str | None
    output: str
    endpoint: str
    socket: str
    term: int
    term_label: str
    index: int
    state_hash: str
    log_dir: str | None
    read_only: str | None
    chaos: str | None
    connected: bool
    server: Server
    installed: list[str]


class Link(TypedDict):
    """The link from `source` to one address of `sink`. `selected` marks the one that carries the pair's data.

    `state` is `up`, `broken`, `one-way`, `unmeasured`, `blocked` if only the ring ports do not answer, `mtu` if
    full-size packets are dropped, `lossy`, `slow`, or `unreachable` for an extra address that never worked.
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


class Fault(TypedDict):
    """A cluster health problem, described by `what`. A fatal problem does not resolve on its own.

    `starting` marks an instance that is not ready yet but has had no error. A fault of a node, link or runner has
    its `kind`, the `host` that it concerns, a `remedy` command, and `advice` on what to do before or by running that.
    An impaired link leads from `peer_id` to `id`. An instance that has failed has the last three.
    """

    id: str
    what: str
    fatal: bool
    starting: NotRequired[bool]
    kind: NotRequired[str]
    host: NotRequired[str]
    remedy: NotRequired[str]
    advice: NotRequired[str]
    peer_id: NotRequired[str]


class BrokenLink(TypedDict):
    """A broken, one-way or blocked link from the node `id`. Without a `fallback` address, it is also a fault."""

    id: str
    what: str
    fallback: str | None


class Download(TypedDict):
    """The progress of a model download on one node."""

    model: str
    node_id: str
    downloaded_bytes: int
    total_bytes: int


class Difference(TypedDict):
    """A value that `exo apply` changes. `key` is that of a placement file, or `weights`. Null stands for no value."""

    key: str
    old: str | int | bool | list[str] | list[int] | None
    new: str | int | bool | list[str] | list[int] | None


class Change(TypedDict):
    """The effect of `exo apply` on an instance: created, changed, unchanged or deleted."""

    instance_id: str | None
    model: str
    action: str
    why: str | None
    differences: list[Difference]


class Rollout(TypedDict):
    """How far a model is from its declaration: ready, rolling, blocked or stopped. It waits for `instance_id`."""

    model: str
    declaration_id: str
    status: str
    replicas: int
    ready_replicas: int
    obsolete_replicas: int
    instance_id: str | None
    progress: str


class ModelRevision(TypedDict):
    """One version of a model's declaration: current, superseded or reverted. `differences` are from the one before."""

    model: str
    number: int
    status: str
    action: str
    restores: int | None
    at: str | None
    user: str | None
    client: str | None
    node: str | None
    has_answered: bool
    why: str
    differences: list[Difference]
    error: str | None


class OverruledDeclaration(TypedDict):
    """A model's `options` that lost to later ones when a partition healed. The command `remedy` restores them."""

    model: str
    options: str
    remedy: str


class MisplacedReplica(TypedDict):
    """A replica that a drain has moved to `node_names`, against its declared `nodes` or `min-nodes`."""

    instance_id: str
    model: str
    node_names: list[str]


class Status(MasterLink):
    """A summary of the cluster, as seen by one node. An absent host was lost or stopped, and may return."""

    health: str
    faults: list[Fault]
    broken_links: NotRequired[list[BrokenLink]]
    unloaded: NotRequired[list[str]]
    misplaced: NotRequired[list[MisplacedReplica]]
    overruled: NotRequired[list[OverruledDeclaration]]
    server: NotRequired[Server]
    temporary: NotRequired[TemporaryNode]
    cluster_id: str | None
    master: str | None
    term: int
    term_label: NotRequired[str]
    index: int
    log_bytes: int
    voters: list[str]
    strict: bool
    nodes: int
    node_states: dict[str, int]
    absent_hosts: NotRequired[list[str]]
    cordoned_hosts: NotRequired[list[str]]
    instances: int
    instance_states: dict[str, int]
    shortened_contexts: list[Instance]
    downloads: list[Download]
    chats: int
    open_streams: int
    dropped: dict[str, int]


class Invitation(TypedDict):
    """An invitation that admits one machine. `code` and `command` are shown only once, on creation.

    `addresses` has the pairing address on each of the node's networks, starting with `address`.
    """

    code: NotRequired[str]
    address: str
    addresses: list[str]
    seconds_left: int
    tries_left: int
    command: NotRequired[str]


class Cluster(TypedDict):
    """A cluster's identity, members and open invitation."""

    cluster_id: str | None
    fingerprint: str | None
    master: str | None
    phase: str
    master_address: str | None
    nodes: list[Node]
    invitation: Invitation | None
    refused: int


class Rotation(TypedDict):
    """A secret rotation. `nodes` have the new secret, and `unconfirmed` nodes receive it when they reconnect."""

    cluster_id: str | None
    fingerprint: str
    nodes: list[str]
    unconfirmed: list[str]
    excluded: list[str]


# Runners and instances


class Memory(TypedDict):
    """The memory of a runner's process, weights and KV caches. `cached_tokens` counts prefix cache hits so far.

    `idle_prefills` counts the answers that await idle prefill, which has prefilled `idle_prefilled_tokens` so far.
    """

    type: NotRequired[Literal["Memory"]]
    resident_bytes: int
    model_bytes: int
    cache_bytes: int
    prompt_tokens: int
    cached_tokens: int
    note: str | None
    idle_prefills: NotRequired[int]
    idle_prefilled_tokens: NotRequired[int]


class Reservation(TypedDict):
    """The part of a shard that one GPU, or the `cpu`, holds. The experts of `cpu_expert_layers` are in RAM instead.

    `mapped_bytes` of experts are paged in from the model's file.
    """

    node_id: str
    device_id: str
    memory_bytes: int
    layers: list[int]
    cpu_expert_layers: list[int]
    mapped_bytes: int


class GpuWarning(TypedDict):
    """Why a placement leaves a GPU idle, and the commands that change that."""

    message: str
    hints: list[str]


class Fallback(TypedDict):
    """What a runner does without, why, at what cost, and the command to run on its machine."""

    kind: str
    runner_id: str
    message: str
    cause: str
    cost: str
    remedy: str


class Runner(Outcome):
    """A runner process. `log_path`, and by default `pid` and `memory`, are set only for the connected node's runners.

    `process` marks a runner whose process and state differ: `paused` and `untracked` ones have a process but no
    status, and a `missing` one has a status but no process. `cause` classifies `error`, as in exo's log.
    """

    runner_id: str
    instance_id: str
    node_id: str | None
    model: str | None
    engine: str | None
    strategy: str | None
    rank: int | None
    world_size: int | None
    layers: list[int] | None
    status: str | None
    since: str | None
    error: str | None
    last_error: str | None
    failures: int
    given_up: bool
    cause: NotRequired[str]
    pending_reason: NotRequired[str]
    reservations: NotRequired[list[Reservation]]
    fallbacks: NotRequired[list[Fallback]]
    process: NotRequired[str]
    pid: NotRequired[int]
    log_path: NotRequired[str | None]
    memory: NotRequired[Memory | None]


class Rule(TypedDict):
    """A planner rule, whether it fires (`acts`), and why."""

    rule: str
    acts: bool
    why: str


class Reason(TypedDict):
    """An explanation of why a runner is not making progress."""

    runner_id: str
    node_id: str
    status: str | None
    stuck: bool
    rules: list[Rule]


class Shard(TypedDict):
    """The part of a placement assigned to one node."""

    node_id: str
    layers: list[int]
    memory_bytes: int | None
    precision: str | None


class PoolFit(TypedDict):
    """A shard's part on one GPU, or with a null `device_id` in RAM. `n_expert_layers` have their experts there."""

    device_id: str | None
    name: str
    needed_bytes: int
    usable_bytes: int
    n_layers: int
    n_expert_layers: int
    expert_cache_bytes: NotRequired[int]


class NodeFit(TypedDict):
    """A node's memory and its shard of a plan, if any. `usable_bytes` is free memory minus margin and reservations."""

    node_id: str
    name: str
    layers: list[int] | None
    needed_bytes: int | None
    usable_bytes: int
    free_bytes: int
    margin_bytes: int
    reserved_bytes: int
    pools: NotRequired[list[PoolFit]]


class ContextLimit(TypedDict):
    """The longest context that fits with `kv_bits`, which is null for an unquantized cache."""

    context_tokens: int
    kv_bits: int | None


class Nearest(TypedDict):
    """The smallest change that makes a model fit: its description (`what`) and the command that applies it.

    If the change is a shorter context, `contexts` lists the longest that fit now, most precise cache first.
    """

    what: str
    command: str
    contexts: NotRequired[list[ContextLimit]]


class Edge(TypedDict, total=False):
    """A measured hop of a ring, from `interface` of `source` to `address` of `sink`."""

    source: Required[str]
    sink: Required[str]
    address: Required[str]
    interface: str
    rtt_seconds: float
    bytes_per_second: int
    is_broken: bool
    blocked_port: int
    impairment: str
    is_preferred: bool


class PlacementNotes(Warned, total=False):
    """What resolving a `place` request found out, for its response."""

    unmeasured_nodes: list[str]
    conversion_warning: str
    storage_warning: str
    format_note: str
    tuning_note: str


class SecondMachineUse(TypedDict):
    """The predicted mean step of one agent with a `split`, or of two agents with a second `replica`, on `nodes`.

    `is_faster` means that the gain over one node is large enough to offer.
    """

    kind: str
    nodes: list[str]
    step_seconds: float
    one_node_step_seconds: float
    is_faster: bool
    summary: str


class Residency(TypedDict, total=False):
    """A placed model's reserved memory, the part of that on GPUs, and the time at which it expires if idle."""

    reserved_bytes: int
    gpu_bytes: int
    expires_at: str | None


class Instance(Outcome, PlacementNotes, Residency, total=False):
    """A placed model, or a planned one with its estimates. `request` holds the parameters that apply the plan.

    `gpu_alternative` has the shorter contexts with which a new instance on CPUs would use a GPU.
    `max_concurrent_requests` is set for llama.cpp, where the plan fixes it. `replaced_because` says how an earlier
    instance of the placement failed, until this one has served. A `terminating` one is deleted once it is idle.
    Only `exo ps` has `name`, the model's short name.
    """

    instance_id: Required[str]
    model: str
    name: str
    base_model: str
    status: str
    strategy: str
    engine: str
    context_tokens: int
    shortened_from_tokens: int
    replaced_because: str
    encrypted: bool
    shares: list[int]
    keep_alive_seconds: int | None
    placement_id: str
    reschedule: bool
    pin: bool
    terminating: bool
    pending_reason: str | None
    runners: list[str]
    nodes: list[str]
    node_names: list[str]
    progress: str | None
    error: str | Failure | None
    presets: list[str]
    capabilities: list[str]
    deleted: bool
    preset: str
    evicted: list[str]
    replaced: list[str]
    other_instances: list[str]
    missing_bytes: int
    needed_bytes: int
    usable_bytes: dict[str, int]
    memory: list[NodeFit]
    nearest: Nearest | None
    shards: list[Shard]
    request: JsonObject
    matching_instances: list[str]
    tokens_per_second: float | None
    speed_source: str | None
    links: list[Edge]
    gpu_alternative: Nearest
    second_machine: list[SecondMachineUse]
    max_concurrent_requests: int
    prefix_warning: str
    gpu_warnings: list[GpuWarning]
    health_warnings: list[str]
    fallbacks: list[Fallback]
    reservations: list[Reservation]
    mmap_warning: str


class PlanOption(TypedDict):
    """A candidate plan, or the reason (`why_not`) that a strategy or node count (null: every count) has none.

    The first item with a strategy and node count is the best one in the chosen format. `is_chosen` marks the plan that
    a new instance would get, and `lost_because` says of another that fits why it is not. `tokens_per_second` is the
    predicted decode rate of one request, whose `speed_source` is `observed`, `measured` or `estimated`. `is_auto` marks
    the choice of `--strategy auto`.
    """

    model: str
    engine: str
    strategy: str
    n_nodes: int | None
    nodes: list[str]
    layers: list[list[int]]
    shares: list[int]
    context_tokens: int | None
    needed_bytes: int | None
    missing_bytes: int | None
    why_not: str | None
    tokens_per_second: float | None
    links: list[Edge]
    is_auto: bool
    speed_source: str | None
    is_chosen: bool
    lost_because: str | None


class WaitTarget(TypedDict, total=False):
    """A target of `exo wait`, with all the fields of its resource type."""

    target: Required[str]
    status: str | None
    progress: str | None


# Models


class ModelCopy(Warned, total=False):
    """The files of a model on one machine. `source` is the kind of store that holds them."""

    model: Required[str]
    state: str | None
    layers: list[list[int]]
    on_disk_bytes: int | None
    total_bytes: int | None
    source: str | None
    capabilities: list[str] | None
    commit: str | None
    missing: list[str] | None
    path: str | None
    instances: list[str] | None
    modified_at: str | None


class DiskUse(TypedDict):
    """A file or directory of exo's. `kind` is model, cache, data, or stray for what is among the models but in none."""

    kind: str
    path: str
    on_disk_bytes: int


BaseModelName = TypedDict("BaseModelName", {"from": str}, total=False)


class Model(ModelCopy, BaseModelName, total=False):
    """A local model, or a preset of the model `from`. `verified`, `damaged` and `unknown` list checked files.

    Only `exo models show` has `architecture`, `quantization`, `context_length` (the longest context) and `parameters`,
    which is an estimate for safetensors. It also has `default_sampling`: each setting's `source` (preset, repository,
    maker or exo) and its value in the modes `chat`, `reasoning` and `agent`. `maker_source` cites the maker.
    `default_effort` is the catalog's reasoning level for requests that name none.
    """

    architecture: str
    parameters: int
    quantization: str
    context_length: int
    default_sampling: dict[str, dict[str, str | float]]
    maker_source: str
    default_effort: str
    context_tokens: int | None
    sampling: JsonObject | None
    logit_bias: Sequence[tuple[int, float]] | None
    system: str | None
    stop: list[str]
    messages: list[JsonObject]
    prompt_template: str
    json_schema: str
    verified: list[str]
    damaged: list[str]
    unknown: list[str]
    deleted: list[str]
    kept: str
    needed_by: list[str]
    remaining: list[str]
    format_note: str


class NodeModel(ModelCopy, total=False):
    """A model that a cluster node stores or is downloading."""

    node_id: str
    node: str
    progress: str | None
    error: str | None


class CatalogFacts(TypedDict, total=False):
    """The month in which a catalog model was released, and what it is for: chat, code, agent, vision or embedding."""

    released: str | None
    purposes: list[str]


class SearchResult(CatalogFacts):
    """A model in the catalog or on the hub. `local` is true if it is downloaded."""

    model: str
    name: str | None
    total_bytes: int | None
    bits: int | None
    context_tokens: int | None
    downloads: int | None
    gated: bool | None
    local: bool


class ModelFit(CatalogFacts):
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
    speed_source: str | None


class Recommendation(TypedDict):
    """A catalog model to use for `purpose` (chat, agent, vision or embedding) if nothing else is placed.

    `command` runs it with `context_tokens`, and passes `options` to get them. `tokens_per_second` is a rough estimate
    for one request. `with_node_like` names the node of which a second one would be needed, or is null.
    `request_seconds` is the predicted mean time of a chat request or of an agent's step.
    With `overcommits`, it fits only if other programs are closed, or with `exo place --overcommit`.
    """

    purpose: str
    name: str
    model: str
    total_bytes: int
    local: bool
    n_nodes: int
    context_tokens: int
    tokens_per_second: float | None
    request_seconds: float | None
    options: ContextLimit | None
    command: str
    caveat: str | None
    with_node_like: str | None
    overcommits: bool
    speed_source: str | None


class ModelInfo(Residency, total=False):
    """A model's size and capabilities. `parameters` is an estimate.

    A placed model adds its reserved memory, the part of that on GPUs, and the time at which it expires if idle.
    `pin` also covers an unloaded replica. `template`, `license` and the default `sampling` come from the model's files.
    `efforts` are its reasoning levels, fastest first, and `default_effort` serves requests that name none.
    """

    format: str
    pin: bool
    template: str
    license: str
    sampling: JsonObject
    efforts: list[str]
    default_effort: str
    storage_bytes: int
    bits: int | None
    family: str
    context_length: int
    parameters: int
    capabilities: list[str]


# Requests


class Task(TypedDict):
    """A running request, without its text. `stage` is prefill or decode.

    While a long prompt is in prefill, `prefilled_tokens` of its `prompt_tokens` are cached or computed.
    """

    task_id: str
    kind: str | None
    stage: str | None
    model: str | None
    instance_id: str | None
    tokens: int | None
    prompt_tokens: NotRequired[int]
    prefilled_tokens: NotRequired[int]
    tokens_per_second: float | None
    age_seconds: float | None
    client: str | None
    node_id: NotRequired[str]
    node: NotRequired[str]


class CacheMiss(TypedDict):
    """Why a request prefilled `lost_tokens` that the previous request of its conversation had prefilled or generated.

    `cause` is tools_changed, message_changed, options_changed, history_rewritten, evicted, no_checkpoint, reloaded or
    other_replica. `message` is the first one that changed, counted from 1. `lost_seconds`, the share of the prefill
    time, is given for logged requests.
    """

    cause: str
    lost_tokens: int
    previous_task_id: str
    message: NotRequired[int]
    changed_at_token: NotRequired[int]
    lost_seconds: NotRequired[float]


class FinishedTask(TypedDict):
    """A finished request, without its text. `seconds` is the sum of its phases: load, queue, prefill and decode.

    `load_seconds` is the wait for a ready instance. The phases are null if the request ended with its instance or node.
    A task that `resumes` an interrupted one starts with a pause. `transfer_seconds` is a further phase, in which
    another replica supplied its prefix, and may have prefilled it first. `loop` is `reasoning` or `answer`, if that
    was ended for repeating itself. Only a task whose engine `measures_misses` can have a `cache_miss`.
    """

    task_id: str
    kind: str
    status: str
    finish_reason: str | None
    error: str | None
    model: str | None
    instance_id: str
    hosts: list[str]
    client: str | None
    finished_at: str | None
    seconds: float | None
    load_seconds: float | None
    queue_seconds: float | None
    prefill_seconds: float | None
    decode_seconds: float | None
    prompt_tokens: int | None
    cached_tokens: int | None
    tokens: int | None
    tokens_per_second: float | None
    resumes: NotRequired[str]
    pause_seconds: NotRequired[float]
    transfer_seconds: NotRequired[float]
    cache_miss: NotRequired[CacheMiss]
    measures_misses: NotRequired[bool]
    loop: NotRequired[str]


class RankTime(TypedDict):
    """One rank's time. Waiting includes transfers. Both times are null if they cannot be told apart."""

    compute_seconds: float | None
    wait_seconds: float | None


class Usage(TypedDict):
    """Token counts and timings of a finished request. `cached_tokens` of the prompt came from the prefix cache.

    Speculative decoding proposed `draft_tokens`, of which the model kept `accepted_draft_tokens`.
    `call_issues` counts the tool calls that were repaired, unknown_tool, malformed, truncated, fenced or
    unconstrained, and each stray_marker and unfinished_reasoning.
    `warning` says that the answer is missing, why requested reasoning is or, with `reasoning_tokens`, that it was cut.
    `loop` is `reasoning` or `answer`, if that was ended for repeating itself.
    """

    prompt_tokens: int
    cached_tokens: int
    tokens: int
    first_token_seconds: float | None
    seconds: float
    reasoning_tokens: NotRequired[int]
    draft_tokens: NotRequired[int]
    accepted_draft_tokens: NotRequired[int]
    call_issues: NotRequired[dict[str, int]]
    warning: NotRequired[str]
    loop: NotRequired[str]
    ranks: NotRequired[list[RankTime | None]]


class AnswerSource(TypedDict):
    """What an instance's answers depend on besides its weights. `adopted_model` is the name on an adopted server."""

    context_tokens: int
    kv_bits: int | None
    adopted_model: str | None


class Completion(TypedDict):
    """A finished request. `stopped_by` is the stop string that matched.

    `cut_by` is `max_tokens` or `context`, if that cut off the answer, its reasoning or a text to embed. It is `loop`
    if the answer was ended for repeating itself. `is_empty` marks a reply that has neither text nor a call, although
    neither its token limit nor a stop string ended it.
    """

    task_id: str
    instance_id: str
    model: str
    finish_reason: str
    usage: Usage
    seed: int | None
    stopped_by: NotRequired[str]
    cut_by: NotRequired[str]
    is_empty: NotRequired[bool]
    source: NotRequired[AnswerSource]
    cache_miss: NotRequired[CacheMiss]


class Generation(Completion, total=False):
    """A finished request of any kind. Embeddings add base64 float32 `vectors` and the indexes of truncated inputs.

    `dropped_messages` counts the messages that `truncate` removed from a conversation, including a preset's.
    `kept_messages` then counts the rest, without system messages.
    """

    dropped_messages: int
    kept_messages: int
    vectors: list[str]
    truncated: list[int]
    decoded: list[int]


class Logprob(TypedDict):
    """A logprob as in the OpenAI API, plus the token ID. `bytes` is null for part of a character."""

    token: str
    token_id: int
    logprob: float
    bytes: list[int] | None
    top_logprobs: NotRequired[list[Logprob]]


class BenchmarkRank(RankTime):
    """The time that one rank spent computing and waiting."""

    rank: int
    node_id: str
    node_name: str


class Benchmark(TypedDict):
    """The median run of one test. Token counts and `tokens_per_second` are totals; latencies are medians of streams.

    `samples` holds the tokens per second of every run. Rates are null if the engine reports no token counts. Those of
    `edit` and `prose` exclude the first token. `draft` is the source of drafts that the test allowed, or `none`.
    """

    instance_id: str
    model: str
    engine: str
    strategy: str
    test: Literal["prefill", "decode", "edit", "prose"]
    concurrency: int
    prompt_tokens: int
    output_tokens: int
    seconds: float
    tokens_per_second: float | None
    samples: list[float | None]
    first_token_seconds: float
    inter_token_seconds: float | None
    draft: str
    draft_tokens: int
    accepted_draft_tokens: int
    ranks: list[BenchmarkRank]
    warnings: list[str]


SelfTestStatus = Literal["ok", "failed", "skipped"]
SelfTestMode = Literal["alone", "batched", "speculative"]


class TuningTrial(TypedDict):
    """One load of a model with `options`, which are flags of `exo place`. `instance_id` is the one after tuning.

    `predicted_seconds` is the planner's time for a typical request, and `measured_seconds` its time at the measured
    rates. `speedup` compares that with the first trial, and `samples` has it for each run. `result` is `original`,
    `repeated`, `failed` or `not_tried`, or compares with the best trial so far: `faster`, `slower` or `within_noise`.
    A placement that is not tried needs up to `download_bytes`. `is_chosen` marks what the instance now has.
    """

    instance_id: str
    model: str
    node_names: list[str]
    options: str
    result: str
    is_chosen: bool
    prefill_tokens_per_second: float | None
    decode_tokens_per_second: float | None
    edit_tokens_per_second: float | None
    predicted_seconds: float | None
    measured_seconds: float | None
    speedup: float | None
    samples: list[float]
    download_bytes: int
    error: str | None


class SelfTestBaseline(TypedDict):
    """A node's device and library versions, and the decode speed of stock mlx-lm on it, by model."""

    device: str
    libraries: str
    tokens_per_second: dict[str, float]
    shares_models: NotRequired[bool]


class SelfTestNode(TypedDict):
    """A node, identified by a prefix of its ID. `status` covers the trials that it ran alone."""

    node: str
    status: SelfTestStatus
    detail: str | None
    version: NotRequired[str]
    system: NotRequired[str]
    device: NotRequired[str]
    libraries: NotRequired[str]


class SelfTestTrial(TypedDict):
    """One model on one node, or split across two. It passes if none of its `errors` exceeds `limit`.

    An error is the RMS difference from the reference logprobs at the worst position. If `draft_tokens` is 0, the
    speculative request decoded without drafts. A trial with a `device` ran on llama.cpp, whose `cpu` trial is the
    reference of the others.
    """

    nodes: list[str]
    model: str
    strategy: str | None
    status: SelfTestStatus
    detail: str | None
    errors: dict[SelfTestMode, float]
    limit: float
    mlx_lm_tokens_per_second: float | None
    tokens_per_second: NotRequired[float]
    transport: NotRequired[str | None]
    device: NotRequired[str]
    draft_tokens: NotRequired[int]
    accepted_draft_tokens: NotRequired[int]


class SelfTestTrials(TypedDict):
    """The trials that a node ran on its own."""

    trials: list[SelfTestTrial]


class SelfTest(TypedDict):
    """The report of `exo doctor --self-test`. It has no host names, addresses, paths or secrets."""

    status: SelfTestStatus
    nodes: list[SelfTestNode]
    trials: list[SelfTestTrial]
