"""The spec of a group of replicas: a model's weights, its options, and how many replicas it has."""

from collections.abc import Collection
from typing import TYPE_CHECKING, Annotated, Literal, Self

from pydantic import Field

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import MLX
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.instance import Instance, RequestedStrategy, ResolvedOptions, display_value
from exo_cli.engine.core.lib.frozen import FrozenModel, copy_with
from exo_cli.engine.core.placement_options import InstanceOptions, PlacementOptions, option_values, options_of

OPTION_KEYS = tuple(key for key, option in options_of(PlacementOptions).items() if option.in_files)
"""The options that describe a placement, rather than one call of `exo place`."""
CARD_KEYS = ("model_card", "adapter", "draft")
SCHEDULING_KEYS = frozenset(("keep_alive_seconds", "pin", "reschedule"))
"""The options that change without a reload."""
if TYPE_CHECKING:
    OptionKey = str
else:
    OptionKey = Literal[OPTION_KEYS]


class Constraints(FrozenModel):
    """The options of a spec that say where its replicas may run."""

    min_nodes: int = Field(default=1, ge=1)
    nodes: tuple[Identifier, ...] = ()
    node_names: tuple[str, ...] = ()
    layers: tuple[int, ...] | None = None
    reschedule: bool = True


class ModelSpec(ResolvedOptions, PlacementOptions):
    """A model's weights, options and number of replicas. The cards have the digests or stamps of the weights.

    Attributes:
        stated: The options that were given. The others have their defaults, which exo may choose per replica.
        node_names: The host name of each of `nodes`, or "" if it was ambiguous. A reinstalled host has a new ID.
    """

    model_card: ModelCard
    replicas: int = Field(default=1, ge=0)
    stated: tuple[OptionKey, ...] = ()
    node_names: tuple[str, ...] = ()
    strategy: RequestedStrategy | None = None
    engine: str = Field(default=MLX, max_length=4096)
    nodes: tuple[Identifier, ...] = ()
    layers: tuple[Annotated[int, Field(ge=1, le=10_000)], ...] | None = None
    keep_alive_seconds: int | None = Field(default=None, ge=1)

    @classmethod
    def of(cls, instance: Instance) -> Self:
        """Return the spec of one replica, on any nodes, that states the options with which an instance was placed."""
        return cls(model_card=instance.model_card, engine=instance.engine).amend(
            **option_values(instance, InstanceOptions),
            context_tokens=None if instance.has_default_context else instance.context_tokens,
            strategy=None if instance.strategy == "pipeline" else instance.strategy,
            keep_alive_seconds=instance.keep_alive_seconds,
            pin=instance.is_pinned or None,
        )

    def amend(self, **values: object) -> Self:
        """Return the spec with these values. It states those that change."""
        changes = {key: value for key, value in values.items() if value != getattr(self, key)}
        stated = tuple(key for key in OPTION_KEYS if key in self.stated or key in changes)
        return copy_with(self, changes | {"stated": stated})

    @property
    def served_card(self) -> ModelCard:
        return self.adapter or self.model_card

    @property
    def model_id(self) -> str:
        """The name under which the model is served and declared."""
        return self.served_card.model_id

    @property
    def cards(self) -> list[ModelCard]:
        return [card for key in CARD_KEYS if isinstance(card := getattr(self, key), ModelCard)]

    @property
    def is_adopted(self) -> bool:
        return self.model_card.is_adopted

    def has_same_options(self, other: Self) -> bool:
        """Return whether both have the same model and values, whatever their weights and numbers of replicas."""
        return self._list_values() == other._list_values()

    def is_same_version(self, other: Self) -> bool:
        """Return whether both load the same weights in the same way, so that one works if the other does."""
        has_same_weights = not any(has_other_weights(getattr(self, key), getattr(other, key)) for key in CARD_KEYS)
        return has_same_weights and self._list_values(SCHEDULING_KEYS) == other._list_values(SCHEDULING_KEYS)

    def can_stand_for(self, other: Self, ignored: Collection[str] = ()) -> bool:
        """Return whether a replica of this spec was loaded with no option that `other` leaves to its default."""
        chosen_keys = option_values(self, PlacementOptions).keys() & self.stated
        if self.strategy == "pipeline":
            chosen_keys.discard("strategy")
        return chosen_keys - SCHEDULING_KEYS - {"engine", "nodes", *ignored} <= {*other.stated}

    def _list_values(self, ignored: frozenset[str] = frozenset()) -> list[object]:
        return [display_value(getattr(self, key)) for key in ("model_card", *OPTION_KEYS) if key not in ignored]


def has_other_weights(card: object, other: object) -> bool:
    """Return whether two cards of one model are known to differ. Stamps of different nodes cannot be compared."""
    if not isinstance(card, ModelCard) or not isinstance(other, ModelCard):
        return False
    if card.digest and other.digest:
        return card.digest != other.digest
    if card.stamp and other.stamp and card.stamp.node_id == other.stamp.node_id:
        return card.stamp.value != other.stamp.value
    return False
