"""The command line, in its long forms: the bars of its start, and of a TAB beside a node that hangs."""

import bench.cli


def test_the_bars(hold):
    hold(bench.cli.run())
