"""Alias of `exo_cli.ui.table`, for plugins written against 0.1.0."""

from exo_cli.ui.table import *  # noqa: F403
