"""Aliases imported by tests that `exo replay --shrink` generated in 0.1.0."""

from exo_cli.engine.replay import experiments

EVENT = experiments.EVENT_ADAPTER
at_of = experiments.parse_timestamp
