"""A test-only sharding strategy: the registry entry (here), placement `rules` and runtime `ranks`."""

from exo_cli.engine.core.strategies import StrategyModules

STRATEGY_MODULES = StrategyModules("tests.support.even_split_strategy.rules", "tests.support.even_split_strategy.ranks")
