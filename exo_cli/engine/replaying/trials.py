"""Aliases imported by tests that `exo replay --shrink` generated in 0.1.0."""

from exo_cli.engine.core.lib.aliases import with_keyword_aliases
from exo_cli.engine.replay import experiments

EVENT = experiments.EVENT_ADAPTER
at_of = experiments.parse_timestamp
recorded = experiments.load_log
trial = experiments.check_edited_log
shrink = with_keyword_aliases(experiments.shrink_log, wanted="query")
bisect = with_keyword_aliases(experiments.bisect_log, wanted="query")
