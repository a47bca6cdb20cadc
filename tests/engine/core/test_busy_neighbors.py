"""When another instance's work pauses an idle prefill."""

import pytest

from exo_cli.engine.core.state import has_busy_neighbor
from tests.support.builders import make_instance, make_state


@pytest.mark.parametrize(
    ("nodes", "status", "expected"),
    [(["b"], "Running", True), (["b"], "WarmingUp", True), (["b"], "Ready", False), (["c"], "Running", False)],
)
def test_only_work_on_a_shared_node_counts(nodes, status, expected):
    split, other = make_instance("i", ["a", "b"]), make_instance("j", nodes)
    runners = dict.fromkeys(split.runner_ids, "Running") | dict.fromkeys(other.runner_ids, status)
    assert has_busy_neighbor(make_state(instances=[split, other], runners=runners), split) is expected
