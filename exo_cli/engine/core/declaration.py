"""Declarations: what the operator wants of each model, and how far the master has got with it.

A declaration lists its replicas by placement ID. The master leaves alone any placement that no declaration lists, such
as one that a request loaded beside them.
"""

from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Literal, Self

from pydantic import Field

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.instance import Instance, RequestedStrategy, ResolvedOptions
from exo_cli.engine.core.lib.frozen import FrozenModel, copy_with
from exo_cli.engine.core.placement_options import PlacementOptions, options_of

MAX_ANCESTORS = 16
OPTION_KEYS = tuple(key for key, option in options_of(PlacementOptions).items() if option.in_files)
"""The options that describe a placement, rather than one call of `exo place`."""
if TYPE_CHECKING:
    OptionKey = str
else:
    OptionKey = Literal[OPTION_KEYS]


class ModelSpec(ResolvedOptions, PlacementOptions):
    """A model's weights, options and number of replicas. The cards have the digests or stamps of the weights.

    Attributes:
        stated: The options that the operator gave. The others are defaults for new replicas, and match any instance.
        node_names: See `Placement`.
    """

    model_card: ModelCard
    replicas: int = Field(default=1, ge=0)
    stated: tuple[OptionKey, ...] = ()
    node_names: tuple[str, ...] = ()
    strategy: RequestedStrategy | None = None
    engine: str = Field(default="mlx", max_length=4096)
    nodes: tuple[Identifier, ...] = ()
    layers: tuple[Annotated[int, Field(ge=1, le=10_000)], ...] | None = None
    keep_alive_seconds: int | None = Field(default=None, ge=1)

    @property
    def served_card(self) -> ModelCard:
        return self.adapter or self.model_card

    @property
    def model_id(self) -> str:
        """The name under which the model is served and declared."""
        return self.served_card.model_id


class Rollout(FrozenModel):
    """The placements of a declaration. A replica in neither of the first two lists is unloaded until a request comes.

    Attributes:
        replica_ids: The replicas that have an instance or await rescheduling.
        unplaced_ids: The replicas that the master has yet to create.
        obsolete_ids: The placements to end once the replicas serve.
        bridge_id: An obsolete placement with the new options, which serves while the last old one makes room.
        displaced: The serving instances that had to make room. They return if the rollout stops.
        obstacle: Why the next replica cannot be placed.
        error_message: Why the rollout has stopped.
    """

    replica_ids: tuple[Identifier, ...] = ()
    unplaced_ids: tuple[Identifier, ...] = ()
    obsolete_ids: tuple[Identifier, ...] = ()
    bridge_id: Identifier | None = None
    displaced: tuple[Instance, ...] = ()
    obstacle: str | None = None
    error_message: str | None = None

    @property
    def wanted_ids(self) -> tuple[str, ...]:
        return *self.replica_ids, *self.unplaced_ids

    @property
    def placement_ids(self) -> tuple[str, ...]:
        return *self.wanted_ids, *self.obsolete_ids

    @property
    def is_running(self) -> bool:
        """Whether the master has steps left to take."""
        return not self.error_message and bool(self.unplaced_ids or self.obsolete_ids or self.displaced)

    def without(self, placement_id: str) -> Self:
        updates = {
            key: tuple(each for each in getattr(self, key) if each != placement_id)
            for key in ("replica_ids", "unplaced_ids", "obsolete_ids")
        }
        rollout = copy_with(self, updates)
        return rollout if rollout.unplaced_ids else copy_with(rollout, {"obstacle": None})

    def with_replica(self, placement_id: str) -> Self:
        rollout = self.without(placement_id)
        return copy_with(rollout, {"replica_ids": (*rollout.replica_ids, placement_id)})


class Declaration(FrozenModel):
    """The desired state of one model. That of a deleted model stays with no replicas, for partition merges.

    Attributes:
        declaration_id: Shared by the models that were submitted together.
        ancestor_ids: The latest declarations that this one has replaced, oldest first.
        since: When it was submitted, by the master's clock. The reducer fills it in.
        term: The term in which the IDs of its unplaced replicas were chosen.
        is_exclusive: Whether it comes from a placement file, which allows the model no other placements.
        overruled: What was declared earlier on the other side of a partition.
    """

    declaration_id: Identifier
    spec: ModelSpec
    rollout: Rollout = Rollout()
    ancestor_ids: tuple[Identifier, ...] = ()
    since: datetime | None = None
    term: int = Field(default=0, ge=0)
    is_exclusive: bool = False
    overruled: ModelSpec | None = None

    @property
    def model_id(self) -> str:
        return self.spec.model_id

    @property
    def lineage(self) -> tuple[str, ...]:
        """The `ancestor_ids` of its successor."""
        return (*self.ancestor_ids, self.declaration_id)[-MAX_ANCESTORS:]

    @property
    def n_unloaded(self) -> int:
        return self.spec.replicas - len(self.rollout.wanted_ids)
