"""Alias of `exo_cli.engine.core.replay.history`."""

from exo_cli.engine.core.replay.history import *  # noqa: F403
