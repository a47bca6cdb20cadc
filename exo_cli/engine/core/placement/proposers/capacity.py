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
    """Return each rank's layers under the parallelism strategy `rules`, or None if the ranks cannot hold the model."""
    max_layers = [rank.max_layers for rank in ranks]
    if speeds is None:  # Divide in proportion to spare memory. Each proportion must be positive.
        proportions = [float(max(1, rank.spare_bytes)) for rank in ranks]
    else:  # Divide in proportion to speed, so that all stages take equally long, as far as memory allows.
        proportions = water_fill(n_layers, speeds, max_layers)
    return rules.split(n_layers, proportions, max_layers)
