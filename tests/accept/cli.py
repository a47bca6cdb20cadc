"""CLI acceptance tests: startup time and completion latency with a hung node."""

import bench.cli


def test_cli_benchmarks_meet_thresholds(assert_thresholds):
    assert_thresholds(bench.cli.run())
