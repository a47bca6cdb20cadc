"""Commands: user requests (place, delete, restart, forget) and status reports from nodes.

Both go through the decider, the single place that rejects invalid or stale input. The `type` tags are part of the wire
format and may differ from the class names.
"""

from typing import Annotated, Literal

from pydantic import Field

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import Declaration, Source
from exo_cli.engine.core.engines import MLX
from exo_cli.engine.core.events import By, DownloadProgress, NodeCordoned, NodeUncordoned, PlacementRestored
from exo_cli.engine.core.fallbacks import Fallback
from exo_cli.engine.core.ids import Identifier, ModelName
from exo_cli.engine.core.instance import (
    Draft,
    EngineChoice,
    RequestedStrategy,
    ResolvedOptions,
    Shard,
    TunableOptions,
    Tuning,
)
from exo_cli.engine.core.lib.frozen import FrozenModel, is_none, stored_as
from exo_cli.engine.core.model_spec import ModelSpec, OptionKey
from exo_cli.engine.core.placement_options import PlacementOptions
from exo_cli.engine.core.runners import RunnerStatus
from exo_cli.engine.core.tasks import GenerationTask
from exo_cli.engine.core.topology import Edge, NodeFacts


class PlaceInstance(ResolvedOptions, PlacementOptions):
    """Load a model, unless a matching instance exists and `new` is not set. The owner's command first declares it.

    The options below differ from the request's, because the receiving node has resolved their names and defaults.

    Attributes:
        layers: The number of layers, or with tensor parallelism the share, for each of `nodes` in rank order.
        planned_at: The log index at which the plan was computed. A plan that no longer fits is a conflict.
        keep_alive_seconds: The idle timeout of a newly created instance.
        is_default_context: Whether the receiving node chose `context_tokens`, and not the user.
        source: Who asks. A request changes nothing that the owner declared.
        stated: The options that the owner gave, by default all that are set. The declaration keeps its others.
        other_format: The declared model that this one replaces, as another weight format of it.
        replica_id: The replica that a request loads, or whose instance it replaces by one with a longer context.
        tuned_keys: The options that come from `exo bench --tune`, and so are no part of the spec.
        dropped_drafts: See `Placement`.
        has_float32_cache: See `Placement`.
        takes_turns: See `scheduler.turns`.
    """

    type: Literal["PlaceInstance"] = "PlaceInstance"
    model_card: ModelCard
    planned_at: int | None = Field(default=None, ge=-1)
    strategy: RequestedStrategy | None = None
    engine: str = Field(default=MLX, max_length=4096)
    nodes: tuple[Identifier, ...] = ()
    layers: tuple[Annotated[int, Field(ge=1, le=10_000)], ...] | None = None
    keep_alive_seconds: int | None = Field(default=None, ge=1)
    is_default_context: bool = False
    source: Source = Source.REQUEST
    stated: tuple[OptionKey, ...] | None = None
    other_format: ModelName | None = None
    replica_id: Identifier | None = None
    tuned_keys: tuple[str, ...] = ()
    takes_turns: bool = False
    dropped_drafts: Annotated[Fallback | None, stored_as("dropped_head")] = None
    has_float32_cache: bool = False

    @property
    def served_card(self) -> ModelCard:
        return self.adapter or self.model_card

    @property
    def is_declaring(self) -> bool:
        return self.source is Source.OWNER


class DeclareModels(FrozenModel):
    """Make these specs the whole desired state of their models. The master then converges on it.

    Attributes:
        n_unloaded: How many replicas need not run, by the position of their spec.
        prune: Also delete every other model, and the adopted replicas of these.
        dropped_ids: The models to delete unless they are listed, such as the other weight formats of listed ones.
        adopted_ids: The adopted placements that the file lists.
        restores: For an undo, the revision that each model goes back to, or None if it had none.
    """

    type: Literal["DeclareModels"] = "DeclareModels"
    specs: tuple[ModelSpec, ...]
    n_unloaded: dict[int, Annotated[int, Field(ge=1)]] = Field(default_factory=dict[int, int])
    prune: bool = False
    dropped_ids: tuple[ModelName, ...] = ()
    adopted_ids: tuple[Identifier, ...] = ()
    restores: dict[ModelName, int | None] = Field(default_factory=dict[str, int | None])


class DeleteInstance(FrozenModel):
    """Delete an instance and its replica. The ID may be that of an instance that was lost, replaced or unloaded.

    Attributes:
        unload: Unload the replica instead, as if it had timed out. With `cancel`, its requests do not load it again.
        drain: Let its running requests finish first.
        all_replicas: Do the same to every replica of its model, except the adopted ones.
        batch_id: Shared by the deletions that one command of the owner makes.
    """

    type: Literal["DeleteInstance"] = "DeleteInstance"
    instance_id: Identifier
    unload: bool = False
    cancel: bool = False
    drain: bool = False
    all_replicas: bool = False
    batch_id: Identifier | None = None


class SetKeepAlive(FrozenModel):
    """Set an instance's idle timeout; None disables it. Its declaration stays as it is."""

    type: Literal["KeepInstance"] = "KeepInstance"
    instance_id: Identifier
    keep_alive_seconds: int | None = Field(default=None, ge=1)


class ReconfigureInstance(FrozenModel):
    """Replace a placement's instance by one with other options, the nodes and split of any `shards`, and any `choice`.

    Without `options`, end a trial: the placement gets back what it had before.
    """

    type: Literal["ReconfigureInstance"] = "ReconfigureInstance"
    instance_id: Identifier
    options: TunableOptions | None = None
    shards: tuple[Shard, ...] = ()
    choice: EngineChoice | None = Field(default=None, exclude_if=is_none)
    is_trial: bool = False


class ReloadInstance(FrozenModel):
    """Replace an instance whose files have changed by one with these cards. Nothing happens while it has requests."""

    type: Literal["ReloadInstance"] = "ReloadInstance"
    instance_id: Identifier
    model_card: ModelCard
    adapter: ModelCard | None = None
    draft: Draft | None = None
    context_tokens: int = Field(ge=1)


class SaveTuning(FrozenModel):
    """Make some options the defaults of a model on some nodes."""

    type: Literal["SaveTuning"] = "SaveTuning"
    tuning: Tuning


class CordonNode(FrozenModel):
    """Mark a node unschedulable and migrate its instances. See `NodeCordoned` for `ends_after_seconds`."""

    type: Literal["CordonNode"] = "CordonNode"
    node_id: Identifier
    ends_after_seconds: float | None = Field(default=None, ge=0, allow_inf_nan=False)


class UncordonNode(FrozenModel):
    """Mark a node schedulable again, and cancel migrations whose replacement is not ready yet."""

    type: Literal["UncordonNode"] = "UncordonNode"
    node_id: Identifier
    resets_limits: bool = False


class PromoteNode(FrozenModel):
    """Transfer leadership to a node. With `force`, the receiving node takes over a strict cluster without a quorum."""

    type: Literal["PromoteNode"] = "PromoteNode"
    node_id: Identifier
    force: bool = False


class MergePlacements(FrozenModel):
    """Apply the placements and cordons of a partition's losing side. Both sides placed the models of `duplicates`.

    The instances in `serving` take the place of the winning side's. Those of `drained` finish their requests.
    `declarations` are those that the winning side has not seen.
    """

    type: Literal["MergePlacements"] = "MergePlacements"
    deleted: tuple[Identifier, ...] = ()
    drained: tuple[Identifier, ...] = ()
    restored: tuple[PlacementRestored, ...] = ()
    duplicates: tuple[Identifier, ...] = ()
    serving: tuple[PlacementRestored, ...] = ()
    cordons: tuple[NodeCordoned | NodeUncordoned, ...] = ()
    declarations: tuple[Declaration, ...] = ()


class RestartInstance(FrozenModel):
    """Shut down all runners of an instance so that they are recreated.

    This clears only a terminal failure. Otherwise the failure count persists until the runners are stable.
    """

    type: Literal["RestartInstance"] = "RestartInstance"
    instance_id: Identifier


class ForgetRunner(FrozenModel):
    """Record a shutdown on behalf of a runner whose node is lost or did not report in time."""

    type: Literal["ForgetRunner"] = "ForgetRunner"
    runner_id: Identifier


class ReportNode(FrozenModel):
    """Report that a node joined, rejoined with a new incarnation, or changed its `NodeFacts`."""

    type: Literal["ReportNode"] = "ReportNode"
    node_id: Identifier
    incarnation: int = Field(ge=0)
    facts: NodeFacts


class ReportNodeLost(FrozenModel):
    """Report that a node missed its heartbeat deadline or left. `may_return` pauses its instances."""

    type: Literal["ReportSilence"] = "ReportSilence"
    node_id: Identifier
    reason: str = Field(default="silent", max_length=64)
    may_return: bool = False


class ReportRunner(FrozenModel):
    """Report a runner's status, as observed by its supervisor."""

    type: Literal["ReportRunner"] = "ReportRunner"
    node_id: Identifier
    runner_id: Identifier
    attempt: int = Field(ge=0)
    status: RunnerStatus


class ReportDownload(FrozenModel):
    """Report the progress of a download."""

    type: Literal["ReportDownload"] = "ReportDownload"
    progress: DownloadProgress


class ReportLinks(FrozenModel):
    """Report the probed links from one node to its peers."""

    type: Literal["ReportLinks"] = "ReportLinks"
    edges: tuple[Edge, ...]


class ReportRefusal(FrozenModel):
    """Report that the peer `node_id` uses another protocol version than the reporting node."""

    type: Literal["ReportRefusal"] = "ReportRefusal"
    node_id: Identifier
    protocol: int = Field(ge=0, lt=1 << 31)
    own_protocol: int = Field(ge=0, lt=1 << 31)


class ReportTask(FrozenModel):
    """Report the start (`begins`), the end (`ends`) or both of a task admitted by rank 0's node."""

    type: Literal["ReportTask"] = "ReportTask"
    task: Annotated[GenerationTask, Field(discriminator="type")]
    begins: bool = True
    ends: bool = True


Command = Annotated[
    PlaceInstance
    | DeclareModels
    | DeleteInstance
    | SetKeepAlive
    | ReconfigureInstance
    | ReloadInstance
    | SaveTuning
    | CordonNode
    | UncordonNode
    | MergePlacements
    | PromoteNode
    | RestartInstance
    | ForgetRunner
    | ReportNode
    | ReportNodeLost
    | ReportRunner
    | ReportDownload
    | ReportLinks
    | ReportRefusal
    | ReportTask,
    Field(discriminator="type"),
]


class Submission(FrozenModel):
    """A command with its origin and its ID, which serves as the idempotency key."""

    command_id: Identifier
    by: By
    command: Command
