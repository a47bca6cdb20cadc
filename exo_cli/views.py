"""Alias of `exo_cli.ui.views`, for plugins written against 0.1.0."""

from exo_cli.ui.views import *  # noqa: F403
