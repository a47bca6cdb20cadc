"""How many layers each rank can hold, and the division of a model's layers among ranks."""

from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from exo_cli.engine.core.lib.apportionment import water_fill
from exo_cli.engine.core.strategies import Strategy


@dataclass(frozen=True, slots=True)
class RankCapacity:
    """What a node can hold at its rank.

    Attributes:
        spare_bytes: The memory that is left for layers.
        max_share: The fraction of every layer that it can hold in an uneven tensor split. `max_layers` is then the
            count for the smallest share.
    """

    node_id: str
    spare_bytes: int
    max_layers: int
    max_share: Fraction | int = 1


def can_hold_model(ranks: Sequence[RankCapacity], n_layers: int, rules: Strategy) -> bool:
    """Return whether the ranks together can hold `n_layers`."""
    limits = [rank.max_layers for rank in ranks]
    has_room_for_layers = min(limits) >= 1 and rules.total_layer_capacity(limits) >= n_layers
    # In an uneven tensor split, the ranks' fractions of a layer must also add up to a whole one.
    return has_room_for_layers and sum(rank.max_share for rank in ranks) >= 1


def split_layers(
    ranks: Sequence[RankCapacity], speeds: Sequence[float] | None, n_layers: int, rules: Strategy
) -> list[range] | None:
    """Assign layers within memory so that all stages take equally long, or without `speeds` by spare memory."""
    limits = [rank.max_layers for rank in ranks]
    if speeds is None:
        return rules.split(n_layers, [float(max(1, rank.spare_bytes)) for rank in ranks], limits)
    return rules.split(n_layers, water_fill(n_layers, speeds, limits), limits)
