"""Aliases imported by tests that `exo replay --shrink` generated in 0.1.0."""

from exo_cli.engine.core.lib.aliases import with_keyword_aliases
from exo_cli.engine.replay import debug_modes

EVENT = debug_modes.EVENT_ADAPTER
at_of = debug_modes.parse_timestamp
recorded = debug_modes.load_log
trial = debug_modes.check_edited_log
shrink = with_keyword_aliases(debug_modes.shrink_log, wanted="query")
bisect = with_keyword_aliases(debug_modes.bisect_log, wanted="query")
