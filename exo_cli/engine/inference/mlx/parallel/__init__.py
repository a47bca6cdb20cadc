"""Distributed inference, with one module per parallelism strategy registered in `core.strategies`."""

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from exo_cli.engine.inference.mlx.model_runner import Stage
    from exo_cli.engine.inference.mlx.parallel.ring import FollowerRank, LeaderRank, Ring


class StrategyModule(Protocol):
    """The interface that each parallelism strategy module implements."""

    def shard_model(self, model: Any, ring: Ring, shares: Sequence[int] = (), /) -> None:
        """Reduce the model's layers to this rank's shard. Weights are assigned but not yet read from disk."""

    Leader: Callable[[Stage, Ring], LeaderRank]
    """Creates rank 0, which presents the distributed model to the scheduler as a single model."""

    Follower: Callable[[Stage, Ring], FollowerRank]
    """Creates any other rank."""
