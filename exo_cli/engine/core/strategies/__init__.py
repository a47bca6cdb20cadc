"""The registry of sharding strategies. Their modules load lazily, because the CLI needs only the names."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Final, Protocol, cast

if TYPE_CHECKING:
    from exo_cli.engine.core.cards import ModelCard


class Strategy(Protocol):
    """The placement rules of a sharding strategy, implemented by a module."""

    architectures: frozenset[str]
    """The architectures that the MLX engine can shard with this strategy."""

    def validate(self, card: ModelCard, n_nodes: int) -> str | None:
        """Return an error message if the model cannot be sharded across `n_nodes`, otherwise None."""

    def tensor_parallel_size(self, n_nodes: int) -> int:
        """Return the number of slices that each layer is split into on `n_nodes`."""

    def total_layer_capacity(self, capacities: Iterable[int]) -> int:
        """Return how many layers a group of nodes can hold, given each node's capacity in layers."""

    def split(self, n_layers: int, weights: Sequence[float], capacities: Sequence[int]) -> list[range] | None:
        """Assign each node a layer range according to `weights` and within its capacity. Return None if infeasible."""


@dataclass(frozen=True, slots=True)
class StrategyModules:
    """A strategy's module paths: `placement` implements `Strategy`, and `runtime` the distributed forward pass."""

    placement: str
    runtime: str


STRATEGIES: dict[str, StrategyModules] = {
    "pipeline": StrategyModules(
        "exo_cli.engine.core.strategies.pipeline", "exo_cli.engine.inference.mlx.parallel.pipeline"
    ),
    "tensor": StrategyModules("exo_cli.engine.core.strategies.tensor", "exo_cli.engine.inference.mlx.parallel.tensor"),
}
AUTO_STRATEGY: Final = "auto"
"""The default, which lets placement choose by speed. An instance stores the strategy that was chosen.

A spec or command without any strategy gets a pipeline. Declarations from before this default have none.
"""


@cache
def load_strategy(strategy: str) -> Strategy:
    """Import and return the placement rules of a registered strategy."""
    return cast("Strategy", import_module(STRATEGIES[strategy].placement))
