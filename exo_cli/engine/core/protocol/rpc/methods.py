"""Every RPC method, with its parameters, result and stream events.

A parameter that is null counts as omitted, and an unknown one is an error. Nodes,
instances and tasks are selected by ID, name or a unique prefix.
"""

from typing import Any, Literal, Never, NotRequired, Required, TypedDict

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.event_cursor import CURSOR_PATTERN as CURSOR_PATTERN
from exo_cli.engine.core.protocol.rpc import items
from exo_cli.engine.core.protocol.rpc.request import Emit as Emit
from exo_cli.engine.core.protocol.rpc.request import Method as Method
from exo_cli.engine.core.protocol.rpc.request import Request as Request

MIN_KEEP_ALIVE_SECONDS = 1
"""The shortest idle timeout, since 0 means forever."""


class OnDemand(TypedDict):
    """A node that a command has started, and that exits when idle.

    Attributes:
        settings: Hashes of the installation, options and variables that it was started with, by name.
        leftover_ids: The instances that only remain from finished commands.
        is_separate: Whether it has its own event log, because its home belongs to a cluster.
    """

    settings: dict[str, str]
    leftover_ids: list[str]
    is_separate: bool


class Hello(TypedDict, total=False):
    """A node's first message on a connection.

    Clients of every version read it, in order to stop or restart the node. `control` is always 1.
    """

    product: str
    version: str
    control: int
    node_id: str
    name: str
    pid: int
    on_demand: OnDemand


class Empty(TypedDict):
    """No parameters, or no result."""


class Revision(TypedDict, total=False):
    """The log index of the state that a result describes."""

    revision: int | None


class ItemResult[ItemT](Revision):
    """One resource."""

    item: ItemT


class ListResult[ItemT](Revision):
    """A list of resources. `silent` names the nodes that did not respond, and `note` says what a list may miss."""

    items: list[ItemT]
    silent: NotRequired[list[str]]
    note: NotRequired[str]


class CommandMetadata(TypedDict, total=False):
    """The idempotency key and origin of a request that changes the cluster."""

    command_id: str | None
    client: str | None
    user: str | None


class Timeouts(TypedDict, total=False):
    """A total time limit (0 checks once), or else a limit on the time without progress."""

    timeout_seconds: float | None
    idle_seconds: float | None


class Cursor(TypedDict, total=False):
    """The record after which a stream starts or resumes."""

    after: int | None
    term: int


class ProgressCounts(TypedDict, total=False):
    """The figures of a progress bar."""

    completed: int
    total: int
    unit: str


class NodeProgress(ProgressCounts):
    """The startup progress of one rank."""

    node_id: str
    phase: str


class ProgressItem(TypedDict, total=False):
    """The subject of a progress event."""

    target: str
    node_id: str
    instance_id: str
    model: str
    status: str
    progress: str | None
    error: str | None


class ProgressEvent(ProgressCounts, Cursor, total=False):
    """A slow operation's event. A wait starts with `begun`, whose cursor resumes it, and a drain with `cordoned`."""

    type: Required[Literal["progress", "begun", "cordoned", "measuring", "waiting", "warning"]]
    item: ProgressItem
    position: int
    nodes: list[NodeProgress]
    name: str
    text: str


# Nodes and the cluster


class NodeParams(CommandMetadata, total=False):
    """A node. After `timeout_seconds`, a drain with `force` deletes the remaining instances.

    An uncordon with `reset_limits` also drops the node's learned memory limits. With `installed`, a node that
    describes itself adds the versions of its software.
    """

    node_id: str | None
    installed: bool
    timeout_seconds: float
    force: bool
    reset_limits: bool


class TopologyParams(TypedDict, total=False):
    """Whether to measure all links again first."""

    measure: bool


class RotateParams(TypedDict, total=False):
    """Whether unreachable nodes may be locked out."""

    yes: bool


class SecretParams(TypedDict, total=False):
    """A phase of a rotation: stage `secret` for the coordinator `by` (none: discard it), or commit `fingerprint`."""

    by: str
    secret: str
    fingerprint: str


class Stopping(TypedDict):
    """The process that is shutting down."""

    pid: int


class ClaimParams(TypedDict, total=False):
    """With `replace`, an on-demand node stops unless another command uses it."""

    replace: bool


class Claim(TypedDict):
    """Unless it is stopping, the node stays until the connection closes."""

    is_stopping: bool


class KeepParams(TypedDict, total=False):
    """With `hand_over`, the node stops once its requests have finished, and the next node loads its models."""

    hand_over: bool


class Restarting(Stopping):
    """The node that is restarting. It keeps its `pid`, and rejoins with a higher `incarnation`."""

    node_id: str
    incarnation: int


class ReconfigureParams(TypedDict, total=False):
    """Options of `exo node start`, by parameter name. With `reset`, they replace all current ones."""

    options: JsonObject
    reset: bool


RESTART_CHECK_SECONDS = 60.0
"""How long a node may take to check that it would start again."""


class SpeedProbe(TypedDict):
    """Whether a speed measurement will appear in the node's facts. If not, and the probe is on, `problem` says why."""

    accepted: bool
    problem: NotRequired[str]


status = Method("status", Empty, ItemResult[items.Status], Never)
cluster = Method("cluster", Empty, ItemResult[items.Cluster], Never)
nodes = Method("nodes", Empty, ListResult[items.Node], Never)
node = Method("node", NodeParams, ItemResult[items.Node], Never)
drain = Method("drain", NodeParams, ItemResult[items.Node], ProgressEvent)
uncordon = Method("uncordon", NodeParams, ItemResult[items.Node], Never)
promote = Method("promote", NodeParams, ItemResult[items.Node], ProgressEvent)
dismiss = Method("dismiss", NodeParams, ItemResult[items.Node], Never)
stop_voting = Method("stop_voting", Empty, Empty, Never)
stop = Method("stop", Empty, Stopping, Never)
claim = Method("claim", ClaimParams, Claim, Never)
keep_node = Method("keep_node", KeepParams, Stopping, Never)
restart_node = Method("restart_node", NodeParams, Restarting, Never)
reconfigure_node = Method("reconfigure_node", ReconfigureParams, Restarting, Never)
invite = Method("invite", Empty, ItemResult[items.Invitation], Never)
rotate = Method("rotate", RotateParams, ItemResult[items.Rotation], Never)
prepare_secret = Method("keep_secret", SecretParams, Empty, Never)
commit_secret = Method("take_secret", SecretParams, Empty, Never)
topology = Method("topology", TopologyParams, ListResult[items.Link], ProgressEvent)
measure_links = Method("measure_links", Empty, Revision, Never)
measure_speed = Method("measure_speed", Empty, SpeedProbe, Never)
self_test = Method("self_test", Empty, ItemResult[items.SelfTest], ProgressEvent)
self_test_baseline = Method("self_test_baseline", Empty, items.SelfTestBaseline, Never)
self_test_llamacpp = Method("self_test_llamacpp", Empty, items.SelfTestTrials, Never)

# Instances and runners


class ModelParams(TypedDict, total=False):
    """A model. `presets: false` omits presets from a list, and `presets_only` all else. `local` asks no peer.

    With `brief`, `model_info` omits the capabilities, which are slow to read. `details` is for the lists.
    With `force`, `remove_model` also deletes files that a preset or adapter needs. It deletes files that exo has no
    record of writing only if they are `confirmed`: the error `unconfirmed` lists them.
    """

    model: str | None
    force: bool
    confirmed: list[str]
    presets: bool
    presets_only: bool
    local: bool
    brief: bool
    details: bool
    disk_use: bool


class ModelList(ListResult[items.Model]):
    """The stored models. `disk_use` is present if the parameter of that name was true."""

    disk_use: NotRequired[list[items.DiskUse]]


class InstanceList(ListResult[items.Instance]):
    """All instances. `matches` has the IDs of those that would serve a request for `model`, if that was given.

    `unloaded` has the `model`, last `instance_id` and `status` of each replica that is `unloaded` or `unplaced`.
    With `details`, `weights` has an identifier for each distinct set of weights among the matches, and `sources`
    describes each match. `adopted_digests` has what the tag of each match on a reachable Ollama now points to.
    """

    matches: NotRequired[list[str]]
    weights: NotRequired[list[str]]
    sources: NotRequired[list[items.AnswerSource]]
    adopted_digests: NotRequired[list[str]]
    unloaded: NotRequired[list[items.Instance]]


class PlaceParams(CommandMetadata, total=False):
    """A model or preset to place. Every placement option of `exo place --help` is accepted.

    Attributes:
        context: Another name for `context_tokens`.
        defaults: The options that are only the caller's defaults, and so do not change a declared model.
        again: Load or resize a replica for a request, and leave the declaration as it is.
        takes_turns: The client repeats the call while instances in use block it, so they must eventually yield.
        stored_only: Refuse a model that would have to be downloaded from the hub.
        context_is_minimum: Only for a placement on demand; see `RoutingParams`.
        capability: Fail unless the instance would serve this kind of request.
        planned_at: The revision of the saved plan that these parameters apply.
        dry_run: Return the plan instead of applying it; with `all`, list every alternative.
    """

    model: str
    engine: str | None
    context: int | None
    context_tokens: int | None
    nodes: Any
    min_nodes: int
    layers: Any
    strategy: str | None
    transport: str | None
    keep_alive_seconds: int | None
    threads: int | None
    batch_tokens: int | None
    processor: str | None
    mmap_experts: bool
    expert_cache: bool | None
    expert_cpu_percent: int | None
    kv_bits: int | None
    draft: str | None
    adapter: str | None
    evict: bool
    new: bool
    reschedule: bool
    pin: bool
    force: bool
    overcommit: bool
    defaults: list[str]
    again: bool
    takes_turns: bool
    stored_only: bool
    context_is_minimum: bool
    capability: str
    planned_at: int
    dry_run: bool
    all: bool


class Placement(Revision, total=False):
    """The placed or planned instance, or the alternatives for `all`."""

    item: items.Instance
    items: list[items.PlanOption]
    unmeasured_nodes: list[str]


class EnsureParams(CommandMetadata, Timeouts, total=False):
    """What a client needs of an instance. The options of `place` apply only if the model has to be loaded.

    Attributes:
        context_tokens: The minimum context length.
        preferred_context_tokens: The length to load, if the model, its memory and its GPU allow. Otherwise the node
            takes the most that they do, with an 8-bit cache if that helps, and emits a `warning`.
        kv_bits: The cache precision that the instance must have.
        offer_second_machine: If a split or a second replica would be faster, fail with the code `second_machine`. The
            details have those `uses`, and the `params` that were chosen.
        place: If false, fail instead of loading the model.
        wait: If false, return an instance that is still loading.
    """

    model: str | None
    capability: str
    context_tokens: int | None
    preferred_context_tokens: int | None
    kv_bits: int | None
    engine: str | None
    min_nodes: int
    overcommit: bool
    keep_alive_seconds: int | None
    offer_second_machine: bool
    place: bool
    wait: bool


class AdoptedModel(TypedDict):
    """A server's `model`, with the `name` that it has in the cluster. Null matches any value."""

    url: str
    model: str
    name: str
    node: str | None
    context_tokens: int | None
    n_slots: int | None


class ApplyParams(CommandMetadata, total=False):
    """The desired state of some models.

    Attributes:
        models: For each, its `replicas`, how many may stay `unloaded`, and the parameters of `place`. Errors call it by
            its `name`. A repeated name adds a group with other options.
        undo: Instead of `models`, one or more models to take back to `to_revision`, by default their previous one. An
            empty list stands for those that the last command changed.
        adopted: The adopted models to compare, and to keep from `prune`. Only `exo` on a node's own machine adopts one.
        prune: Also delete every other model, and other adopted replicas.
        dry_run: Only return the changes.
    """

    models: list[JsonObject]
    undo: str | list[str]
    to_revision: int | None
    adopted: list[AdoptedModel]
    prune: bool
    dry_run: bool


class Applied(Revision):
    """The changes that the master will make, the `rollouts` that make them, and where new replicas are `planned`.

    `adoptions` has what each of `adopted` still needs.
    """

    planned: list[items.Instance]
    rollouts: list[items.Rollout]
    items: list[items.Change]
    adoptions: list[items.Change]
    notes: list[str]
    warnings: list[str]


class RevisionParams(TypedDict, total=False):
    """The model whose revisions to list, by default all."""

    model: str | None


class PlacementFile(Revision):
    """The cluster as the TOML `text` that `exo apply` reads. It has no keys."""

    text: str


class WeightsParams(TypedDict, total=False):
    """The instances to check. With `keeps_errors`, a failed reload counts as failed while it is tried again."""

    instance_ids: list[str]
    keeps_errors: bool


check_weights = Method("check_weights", WeightsParams, ListResult[items.Fault], Never)


class InstanceParams(CommandMetadata, total=False):
    """An instance or runner. A `keep_alive_seconds` of 0 removes the idle timeout.

    A deletion by a model's name takes all its replicas. One with `unload` keeps them declared, and with `cancel` too,
    their requests do not load them again. With `drain`, those finish first. Deletions that share a `batch_id` are
    undone together.
    """

    instance_id: str | None
    unload: bool
    cancel: bool
    drain: bool
    batch_id: str
    runner_id: str
    keep_alive_seconds: int | None


class RunnersParams(TypedDict, total=False):
    """With `remote_memory`, ask the other nodes for the `memory` of their runners. With `local`, ask no other node."""

    remote_memory: bool
    local: bool


class WhyParams(TypedDict, total=False):
    """A runner, instance, model or node (default: all)."""

    id: str


runners = Method("runners", RunnersParams, ListResult[items.Runner], Never)
instances = Method("instances", ModelParams, InstanceList, Never)
identify_model = Method("identify_model", ModelParams, InstanceList, ProgressEvent)
why = Method("why", WhyParams, ListResult[items.Reason], Never)
place = Method("place", PlaceParams, Placement, ProgressEvent)
ensure = Method("ensure", EnsureParams, ItemResult[items.Instance], ProgressEvent)
apply = Method("apply", ApplyParams, Applied, ProgressEvent)
revisions = Method("revisions", RevisionParams, ListResult[items.ModelRevision], Never)
placement_file = Method("placement_file", Empty, PlacementFile, Never)
delete = Method("delete", InstanceParams, ItemResult[items.Instance], Never)
set_keep_alive = Method("keep", InstanceParams, ItemResult[items.Instance], Never)
restart = Method("restart", InstanceParams, ItemResult[items.Instance | items.Runner], Never)
forget = Method("forget", InstanceParams, ItemResult[items.Runner], Never)

# Models


class NewModelParams(TypedDict, total=False):
    """Import the absolute `path` as `model`, or quantize `model` as `name`, to `bits` or else to mixed widths."""

    model: str | None
    path: str
    bits: int | None
    name: str | None


class PresetParams(items.BaseModelName, total=False):
    """A preset of the model or preset `from`. `context` is another name for `context_tokens`.

    A null in `sampling` unsets an inherited value. An error that one parameter caused names it in `details.field`.
    A Go `template` is not stored, and is refused if it adds words to the model's own chat template.
    """

    name: str
    sampling: Any
    logit_bias: Any
    system: Any
    stop: Any
    messages: Any
    prompt_template: Any
    json_schema: Any
    template: str | None
    context: Any
    context_tokens: Any
    kv_bits: Any
    draft: Any
    adapter: Any
    replace: bool


PURPOSE_SYNONYMS = {"coding": "code", "agents": "agent", "embed": "embedding", "embeddings": "embedding"}
"""Other words for the catalog's purposes."""


class SpeedParams(TypedDict, total=False):
    """With `measure_speeds`, a ranking first times unmeasured devices, which can outlast the default deadline."""

    measure_speeds: bool


class SearchParams(SpeedParams, total=False):
    """Keywords that must all match. With `catalog_only`, a search does not wait for the hub."""

    words: str
    catalog_only: bool


class RecommendParams(SpeedParams, total=False):
    """Without `purpose`, ask for the best model for each. With one, ask for the best and for smaller ones."""

    purpose: str


models = Method("models", ModelParams, ModelList, Never)
cluster_models = Method("cluster_models", Empty, ListResult[items.NodeModel], Never)
model_info = Method("model_info", ModelParams, ItemResult[items.ModelInfo], Never)
pull_model = Method("pull_model", ModelParams, ItemResult[items.Model], ProgressEvent)
verify_model = Method("verify_model", ModelParams, ItemResult[items.Model], ProgressEvent)
remove_model = Method("remove_model", ModelParams, ItemResult[items.Model], Never)
remove_download = Method("remove_download", ModelParams, ItemResult[items.Model], Never)
import_model = Method("import_model", NewModelParams, ItemResult[items.Model], ProgressEvent)
convert_model = Method("convert_model", NewModelParams, ItemResult[items.Model], ProgressEvent)
add_preset = Method("add_preset", PresetParams, ItemResult[items.Model], ProgressEvent)
search_models = Method("search_models", SearchParams, ListResult[items.SearchResult], Never)
fit_models = Method("fit_models", SearchParams, ListResult[items.ModelFit], Never)
recommend_models = Method("recommend_models", RecommendParams, ListResult[items.Recommendation], Never)

# Inference


class RoutingParams(Timeouts, total=False):
    """Where a request runs. With `place`, a model is placed on demand. Timeouts bound the wait for an instance.

    `placement` has the options for such a placement. Its `context_tokens` is also the minimum for any instance. With
    `context_is_minimum` in it, a new instance gets the default context if that is larger, or else room to grow,
    and a prompt that outgrows its instance has that replaced by a larger one.
    An instance is shared equally among accounts (`client` and `account_id`), and each account's share among the values
    of `user_id`. The two IDs are never logged, and leave the node only as digests. A `background` request gets a
    slot only when no other request waits, and never the last one. Only requests with the same `account_id` share a
    cache. The owner's have none.
    """

    model: str | None
    client: str | None
    account_id: str | None
    user_id: str | None
    background: bool
    report_progress: bool | None
    place: bool
    stored_only: bool
    placement: JsonObject


class ChatRequest(RoutingParams, total=False):
    """The keys of `ChatParams`, which documents and validates them. `truncate` drops old turns that do not fit.

    `choice_index` numbers the choices of one HTTP request, and is added to a preset's seed.
    """

    truncate: bool
    choice_index: int | None
    messages: Any
    sampling: Any
    stop: Any
    think: bool | None
    logit_bias: Any
    json_schema: str | None
    relax_schema: bool | None
    top_logprobs: int | None
    prompt_logprobs: int | None
    raw: bool | None
    reasoning_effort: str | None
    reasoning_budget: int | None
    template_kwargs: JsonObject | None
    suffix: str | None
    prompt_token_ids: list[int] | None
    report_prompt: bool | None
    count_only: bool | None
    tokenizer_query: JsonObject | None
    tools: Any
    tool_choice: str | None
    several_calls: bool | None
    stream_calls: bool | None
    only_offered_tools: bool | None
    history_tag: int


class ImageRequest(RoutingParams, total=False):
    """The keys of `ImageParams`, which documents and validates them."""

    prompt: str
    n: int | None
    size: str | None
    image: str | None
    seed: int | None
    steps: int | None
    guidance: float | None


class EmbeddingRequest(RoutingParams, total=False):
    """The keys of `EmbeddingParams`, which documents and validates them."""

    inputs: list[str] | list[JsonObject]
    query: str | None
    truncate: bool
    max_input_tokens: int | None
    dimensions: int | None
    prompt_name: str | None


class GenerationEvent(TypedDict, total=False):
    """An event of a request. If it migrates, `waiting` and `started` recur, and the output continues."""

    type: Required[
        Literal[
            "waiting",
            "started",
            "prompt",
            "prompt_logprobs",
            "chunk",
            "reasoning",
            "call_start",
            "arguments",
            "call",
            "image",
            "progress",
            "prefill",
        ]
    ]
    sequence: int
    text: str  # waiting, chunk, reasoning, arguments
    logprobs: list[items.Logprob]
    task_id: str  # started
    instance_id: str
    model: str
    node_id: str
    warning: str
    max_tokens: int | None
    prefilled_tokens: int  # prefill
    prompt_tokens: int  # prompt, prefill
    cached_tokens: int
    id: str  # call_start, call
    name: str
    arguments: str
    number: int  # image, progress
    data: str
    partial: bool
    step: int
    steps: int


class BenchParams(TypedDict, total=False):
    """An instance (default: the only one) and the keys of `Workload`, which validates them."""

    instance: str | None
    prompt_tokens: int | None
    output_tokens: int | None
    concurrency: list[int]
    runs: int


class TuneParams(BenchParams, CommandMetadata, total=False):
    """The same, except that `concurrency` is ignored.

    A placement that needs a download is tried only with `allow_download`. `dry_run` only lists the other placements.
    """

    allow_download: bool
    dry_run: bool


class TaskParams(TypedDict, total=False):
    """A running request."""

    task_id: str


class FinishedTasksParams(TypedDict, total=False):
    """How many of the latest requests to list, among all or among `task_ids`."""

    last: int
    task_ids: list[str]


DEFAULT_FINISHED_TASKS, MAX_FINISHED_TASKS = 20, 1000

chat = Method("chat", ChatRequest, ItemResult[items.Generation], GenerationEvent)
image = Method("image", ImageRequest, ItemResult[items.Generation], GenerationEvent)
embed = Method("embed", EmbeddingRequest, ItemResult[items.Generation], GenerationEvent)
bench = Method("bench", BenchParams, ListResult[items.Benchmark], ProgressEvent)
tune = Method("tune", TuneParams, ListResult[items.TuningTrial], ProgressEvent)
tasks = Method("tasks", Empty, ListResult[items.Task], Never)
local_tasks = Method("own_tasks", Empty, ListResult[items.Task], Never)
finished_tasks = Method("finished_tasks", FinishedTasksParams, ListResult[items.FinishedTask], Never)
task = Method("task", TaskParams, ItemResult[items.Task], Never)
cancel_task = Method("cancel_task", TaskParams, ItemResult[items.Task], Never)

# State, watches and logs


class StateResult(ItemResult[JsonObject]):
    """The state, and the `cursor` from which `events` continues it."""

    cursor: str


class EventsParams(Cursor, total=False):
    """Start after `cursor`, or else after the index `after` (-1 is the beginning) or the RFC 3339 `after_time`.

    The default is the latest record, or with `whole` the oldest retained. If a cursor's history was replaced, the
    stream fails with `cursor_expired`. Its details have the `shared_cursor` of the last shared record, if known.
    With `types`, only the records with such an event are sent.
    """

    cursor: str | None
    after_time: str | None
    types: list[str] | None
    whole: bool
    follow: bool


class RecordEvent(Cursor):
    """`begun` with the starting index, then one `record` per committed record, as `exo schema Record` describes it.

    `skipped` moves the cursor past records that the request's filters leave out.
    """

    type: Literal["begun", "record", "skipped"]
    record: NotRequired[JsonObject]
    cursor: NotRequired[str]
    warning: NotRequired[str]


class WatchParams(Cursor, total=False):
    """The list to watch: runners, instances, nodes or tasks."""

    what: str


class ListChanged(TypedDict):
    """The whole list, at the start and after every change. `gap` marks skipped changes."""

    type: Literal["changed"]
    revision: int
    term: int
    gap: bool
    items: list[Any]


_Condition = TypedDict("_Condition", {"for": str}, total=False)


class WaitParams(_Condition, Timeouts, Cursor, total=False):
    """Wait `for` a condition: created, running, ready (the default), deleted or PATH=VALUE.

    Attributes:
        targets: References such as `instance/ID`, `node/NAME` or ID prefixes.
        instance_id: A previously placed instance, instead of `targets`.
        any: Return when one target meets the condition, instead of all.
        per_node: Add the target's `position` and an instance's progress on its `nodes` to each event.
        must_exist: Fail if a target does not exist.
        of_seconds: The original timeout of a resumed wait, for the error message.
    """

    targets: list[str]
    instance_id: str
    any: bool
    per_node: bool
    must_exist: bool
    of_seconds: float


class WaitResult(ListResult[items.WaitTarget]):
    """The targets that meet the condition. `item` is the first one, in the form of its resource type."""

    item: items.Instance


class LogParams(TypedDict, total=False):
    """The last `lines` of a runner's or node's log (default: this node's)."""

    runner_id: str
    node_id: str | None
    lines: int
    follow: bool


class LogEvent(TypedDict, total=False):
    """A `line` of text, or the runner that was `selected` among the `others` of its instance."""

    type: Required[Literal["line", "selected"]]
    text: str
    runner_id: str
    others: list[str]


class LogPage(TypedDict, total=False):
    """Log `lines` and the cursor (`place`) after them."""

    lines: list[str]
    place: list[int] | None


class LogPageParams(TypedDict, total=False):
    """Read the log `of` a runner ID or `node` after the cursor `place`. `whole` includes an unterminated last line."""

    of: str
    place: Any
    whole: bool


class CompleteParams(TypedDict, total=False):
    """What to complete: instance, runner, task, node, cordoned, model, stored or CAPABILITY-model."""

    kind: str


class Completions(TypedDict):
    """Shell completions as `VALUE<tab>DESCRIPTION`."""

    lines: list[str]


state = Method("state", Empty, StateResult, Never)
events = Method("events", EventsParams, Revision, RecordEvent)
watch = Method("watch", WatchParams, Never, ListChanged)
wait = Method("wait", WaitParams, WaitResult, ProgressEvent)
node_logs = Method("node_logs", LogParams, Empty, LogEvent)
runner_logs = Method("runner_logs", LogParams, Empty, LogEvent)
log_page = Method("own_lines", LogPageParams, LogPage, Never)
complete = Method("complete", CompleteParams, Completions, Never)
