"""Alias of `exo_cli.engine.core.replay.log_editing`."""

from exo_cli.engine.core.replay.log_editing import *  # noqa: F403
