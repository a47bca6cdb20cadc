"""Incarnation numbers across node restarts."""

import pytest

from exo_cli.engine.core.state import Node
from exo_cli.engine.node.bootstrap import create_replica
from exo_cli.engine.system.home.paths import find_paths
from tests.support.builders import make_node_facts, make_state


@pytest.mark.parametrize(
    ("file_content", "cluster_incarnation", "expected"), [("", 7, 8), ("9", 7, 10), ("\0\0", 0, 1), (None, 7, 8)]
)
def test_incarnation_increases_on_every_start(file_content, cluster_incarnation, expected):
    """This must hold even if power loss emptied the counter file, or the node would be stale forever."""
    paths = find_paths()
    paths.data.mkdir(parents=True, exist_ok=True)
    if file_content is not None:
        (paths.data / "incarnation").write_text(file_content)
    state = make_state(nodes={})
    state.nodes["a"] = Node(facts=make_node_facts("a"), incarnation=cluster_incarnation)
    for number in (expected, expected + 1):
        assert create_replica("a", "at_a", make_node_facts("a"), state, (), paths).context.incarnation == number
