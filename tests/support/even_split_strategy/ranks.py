"""Evenly: the ranks follow each other like those of a pipeline."""

from exo_cli.engine.inference.mlx.parallel.pipeline import Follower, Lead, cut

__all__ = ["Follower", "Lead", "cut"]
