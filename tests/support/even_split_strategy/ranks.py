"""Runtime of the even-split strategy, which reuses pipeline parallelism."""

from exo_cli.engine.inference.mlx.parallel.pipeline import Follower, Leader, shard_model

__all__ = ["Follower", "Leader", "shard_model"]
