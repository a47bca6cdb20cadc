"""Evenly: the ranks follow each other like those of a pipeline."""

from exo_cli.engine.inference.mlx.parallel.pipeline import Follower, Leader, shard_model

__all__ = ["Follower", "Leader", "shard_model"]
