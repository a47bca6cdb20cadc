"""Runner entry point that registers the even-split strategy."""

import runpy

from exo_cli.engine.core.strategies import STRATEGIES
from tests.support.even_split_strategy import STRATEGY_MODULES

if __name__ == "__main__":
    STRATEGIES["evenly"] = STRATEGY_MODULES
    runpy.run_module("exo_cli.engine.runner.child", run_name="__main__")
