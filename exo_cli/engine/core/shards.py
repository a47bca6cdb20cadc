"""Alias of `exo_cli.engine.core.instance`."""

from exo_cli.engine.core.instance import *  # noqa: F403
