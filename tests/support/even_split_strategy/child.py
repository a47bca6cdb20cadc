"""The runner child in a program that has the strategy of the tests in its table."""

import runpy

from exo_cli.engine.core.strategies import STRATEGIES
from tests.support.even_split_strategy import ROW

if __name__ == "__main__":
    STRATEGIES["evenly"] = ROW
    runpy.run_module("exo_cli.engine.runner.child", run_name="__main__")
