"""Incarnation numbers across node restarts."""

import pytest

from exo_cli.engine.core.state import Node
from exo_cli.engine.node.bootstrap import create_replica
from exo_cli.engine.system.paths import find_paths
from tests.support.builders import a_node, a_state


@pytest.mark.parametrize(
    ("file_content", "cluster_incarnation", "expected"), [("", 7, 8), ("9", 7, 10), ("\0\0", 0, 1), (None, 7, 8)]
)
def test_incarnation_increases_on_every_start(file_content, cluster_incarnation, expected):
    """This must hold even if power loss emptied the counter file, or the node would be stale forever."""
    paths = find_paths()
    paths.data.mkdir(parents=True, exist_ok=True)
    if file_content is not None:
        (paths.data / "incarnation").write_text(file_content)
    state = a_state(nodes={})
    state.nodes["a"] = Node(facts=a_node("a"), incarnation=cluster_incarnation)
    for number in (expected, expected + 1):
        assert create_replica("a", "at_a", a_node("a"), state, (), paths).context.incarnation == number
