"""A strategy of the tests, in the three files that ARCHITECTURE.md names: the row here, `rules` and `ranks`."""

from exo_cli.engine.core.strategies import StrategyModules

ROW = StrategyModules("tests.support.even_split_strategy.rules", "tests.support.even_split_strategy.ranks")
