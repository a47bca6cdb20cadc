"""Declarations: the one record of what should run.

A model's declaration has the owner's revisions, and the groups of replicas that implement one of them. A replica
outlives its instances, which all carry its `placement_id`. `scheduler/README.md` describes its life.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import datetime
from enum import StrEnum
from typing import Annotated, Literal, Self

from pydantic import Field

from exo_cli.engine.core.ids import Identifier, ModelName
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import FrozenModel, copy_with, stored_as
from exo_cli.engine.core.model_spec import ModelSpec

MAX_ANCESTORS = 16
MAX_REVISIONS = 10
MAX_FAULTS = 3
"""One request is tried twice, and may itself be the cause. So it takes a second request to condemn a version."""

Action = Literal["apply", "place", "delete", "undo", "revert"]
"""The command that made a revision. Only the master of format 10 made a `revert`."""


class Source(StrEnum):
    """Who asked for a group of replicas."""

    OWNER = "owner"
    REQUEST = "request"


class PendingReason(StrEnum):
    """The reason a placement has no instance."""

    RESCHEDULING = "rescheduling"  # the master has not tried yet
    INSUFFICIENT_NODES = "insufficient_nodes"
    INSUFFICIENT_MEMORY = "insufficient_memory"
    DOWNLOAD_DEFERRED = "download_deferred"
    HELD = "held"  # upstream exo waits for a user to resume it
    REJOINING = "rejoining"  # a partition has healed, and the nodes that kept serving are about to join


class PendingPlacement(FrozenModel):
    """What a replica that awaits rescheduling has lost: its instance, and that instance's hosts.

    During a pause, `incarnations` has those of the instance's nodes at the time that it was lost.
    """

    instance: Instance
    node_names: tuple[str, ...]
    since: datetime | None = None
    reason: PendingReason = PendingReason.RESCHEDULING
    missing_bytes: int = 0
    incarnations: tuple[int, ...] = ()

    @property
    def is_paused(self) -> bool:
        """Whether the instance's processes stay loaded, and requests wait, in case its nodes return."""
        return bool(self.incarnations)

    @property
    def holds_requests(self) -> bool:
        """Whether an instance can be expected soon enough for a request to wait for it."""
        return self.is_paused or self.reason is PendingReason.RESCHEDULING


class Replica(FrozenModel):
    """One copy of a model.

    Attributes:
        status: `unplaced` until the master creates its first instance, and `unloaded` while it waits for a request.
        is_obsolete: Whether it is to end once the wanted replicas serve.
        is_parked: Whether an `unloaded` replica also returns as soon as its node no longer runs on demand.
        pending: Set while a `placed` replica has no instance.
        last_instance: What an `unloaded` replica last ran, with what recovery had learned about it.
    """

    placement_id: Identifier
    status: Literal["unplaced", "placed", "unloaded"] = "placed"
    is_obsolete: bool = False
    is_parked: bool = False
    pending: PendingPlacement | None = None
    last_instance: Instance | None = None


class Group(FrozenModel):
    """The replicas that share a spec. `spec.replicas` counts those that are not obsolete."""

    spec: ModelSpec
    source: Source = Source.OWNER
    replicas: tuple[Replica, ...] = ()

    @property
    def is_declared(self) -> bool:
        """Whether it implements a spec of the running revision, and so outlasts an unload."""
        return self.source is Source.OWNER and self.spec.replicas > 0 and not self.spec.is_adopted

    @property
    def n_unloaded(self) -> int:
        return sum(replica.status == "unloaded" for replica in self.replicas)

    def with_replicas(self, replicas: Iterable[Replica]) -> Self:
        replicas = tuple(replicas)
        spec = copy_with(self.spec, {"replicas": sum(not replica.is_obsolete for replica in replicas)})
        return copy_with(self, {"spec": spec, "replicas": replicas})


class Revision(FrozenModel):
    """What the owner declared for a model with one command, and how that has fared.

    Attributes:
        declaration_id: That of the command which made it, in every model. It is empty if an old log does not say.
        n_unloaded: For each spec, how many replicas were unloaded when the next revision began.
        restores: The number of the revision that an `undo` went back to.
        node_id: With `client` and `user`, who made it. The reducer fills these in, and `since`.
        n_faults: How often its own runners or requests have failed before its first answer.
        error_message: Why the master has marked it as failed.
    """

    number: int = 0
    action: Action = "apply"
    declaration_id: str = ""
    specs: tuple[ModelSpec, ...] = ()
    n_unloaded: tuple[int, ...] = ()
    restores: int | None = None
    since: datetime | None = None
    node_id: Identifier | None = None
    client: str | None = None
    user: str | None = None
    has_answered: bool = False
    n_faults: Annotated[int, stored_as("n_crashes")] = 0
    error_message: str | None = None


class Declaration(FrozenModel):
    """The desired state of one model. That of a deleted model stays without groups, for undo and partition merges.

    Attributes:
        revision: The current revision. Only the owner's commands change its specs.
        history: The revisions before it, oldest first.
        declaration_id: Shared by the models that were submitted together. Empty until the owner declares something.
        ancestor_ids: The latest declarations that this one has replaced, oldest first.
        since: When it was submitted, by the master's clock. The reducer fills it in.
        term: The term in which the IDs of its unplaced replicas were chosen.
        is_exclusive: Whether it comes from a placement file, which allows the model no other replicas.
        overruled: What was declared earlier on the other side of a partition.
        bridge_id: An obsolete replica with the new options, which serves while the last old one makes room.
        obstacle: Why the next replica cannot be placed.
        error_message: Why the owner's last command is not in effect.
    """

    model_id: ModelName
    groups: tuple[Group, ...] = ()
    revision: Revision = Revision()
    history: tuple[Revision, ...] = ()
    declaration_id: str = ""
    ancestor_ids: tuple[Identifier, ...] = ()
    since: datetime | None = None
    term: int = Field(default=0, ge=0)
    is_exclusive: bool = False
    overruled: tuple[ModelSpec, ...] = ()
    bridge_id: Identifier | None = None
    obstacle: str | None = None
    error_message: str | None = None

    @property
    def running(self) -> Revision:
        """The revision that the groups implement: the newest that has not failed."""
        return next((each for each in reversed(self.revisions) if not each.error_message), self.revision)

    @property
    def declared_groups(self) -> tuple[Group, ...]:
        return tuple(group for group in self.groups if group.is_declared)

    @property
    def specs(self) -> tuple[ModelSpec, ...]:
        """What should run now."""
        return tuple(group.spec for group in self.declared_groups)

    @property
    def n_replicas(self) -> int:
        return sum(spec.replicas for spec in self.specs)

    @property
    def revisions(self) -> tuple[Revision, ...]:
        """The history, followed by the current revision. It is empty if the owner never declared anything."""
        return (*self.history, self.revision) if self.revision.number else ()

    @property
    def is_rebuilt(self) -> bool:
        """Whether an upgrade made it from the placements of an older log, and the owner has not changed it since."""
        return not self.declaration_id and self.revision.number > 0 and self.revision.action == "apply"

    @property
    def lineage(self) -> tuple[str, ...]:
        """The `ancestor_ids` of its successor."""
        return tuple(filter(None, (*self.ancestor_ids, self.declaration_id)))[-MAX_ANCESTORS:]

    def has_answered(self, spec: ModelSpec) -> bool:
        """Return whether the version of a spec has answered in any revision."""
        return any(each.has_answered and has_version(each.specs, spec) for each in self.revisions)

    def update_revisions(self, numbers: Collection[int], **updates: object) -> Self:
        *history, revision = (
            copy_with(each, updates) if each.number in numbers else each for each in (*self.history, self.revision)
        )
        return copy_with(self, {"revision": revision, "history": tuple(history)})

    def iter_replicas(self) -> Iterator[tuple[Group, Replica]]:
        return ((group, replica) for group in self.groups for replica in group.replicas)

    def _list_wanted_ids(self, status: str) -> tuple[str, ...]:
        declared = (replica for group, replica in self.iter_replicas() if group.is_declared)
        return tuple(each.placement_id for each in declared if each.status == status and not each.is_obsolete)

    @property
    def placed_ids(self) -> tuple[str, ...]:
        """The owner's replicas that have an instance or await rescheduling."""
        return self._list_wanted_ids("placed")

    @property
    def unplaced_ids(self) -> tuple[str, ...]:
        return self._list_wanted_ids("unplaced")

    @property
    def unloaded_ids(self) -> tuple[str, ...]:
        return self._list_wanted_ids("unloaded")

    @property
    def wanted_ids(self) -> tuple[str, ...]:
        """The owner's replicas that should serve now."""
        return *self.placed_ids, *self.unplaced_ids

    @property
    def obsolete_ids(self) -> tuple[str, ...]:
        return tuple(replica.placement_id for _, replica in self.iter_replicas() if replica.is_obsolete)

    @property
    def is_unloaded(self) -> bool:
        """Whether all of the owner's replicas wait for a request."""
        return bool(self.unloaded_ids) and not self.wanted_ids

    @property
    def is_rolling(self) -> bool:
        """Whether the master has replicas left to create or to end."""
        return any(each.is_obsolete or each.status == "unplaced" for _, each in self.iter_replicas())

    def map_replicas(self, function: Callable[[Replica], Replica | None]) -> Self:
        """Replace each replica by `function`'s result. Drop it for None, and then any group that is empty."""
        groups = (group.with_replicas(filter(None, map(function, group.replicas))) for group in self.groups)
        return copy_with(self, {"groups": tuple(group for group in groups if group.replicas)})

    def update_replicas(self, placement_ids: Collection[str], /, **updates: object) -> Self:
        return self.map_replicas(lambda each: copy_with(each, updates) if each.placement_id in placement_ids else each)

    def without(self, placement_ids: Collection[str]) -> Self:
        return self.map_replicas(lambda each: None if each.placement_id in placement_ids else each)


def to_timestamp(since: datetime | None) -> float:
    """Return the sort key of a time. An unknown one comes first."""
    return since.timestamp() if since else 0.0


def has_version(specs: Sequence[ModelSpec], spec: ModelSpec) -> bool:
    """Return whether one of `specs` loads the same weights in the same way as `spec`."""
    return any(spec.is_same_version(other) for other in specs)


def has_same_specs(specs: Sequence[ModelSpec], others: Sequence[ModelSpec]) -> bool:
    """Return whether two revisions have the same weights, options and numbers of replicas."""
    unmatched = list(others)
    for spec in specs:
        same = (each for each in unmatched if each.replicas == spec.replicas and each.has_same_options(spec))
        if (match := next((each for each in same if each.is_same_version(spec)), None)) is None:
            return False
        unmatched.remove(match)
    return not unmatched
