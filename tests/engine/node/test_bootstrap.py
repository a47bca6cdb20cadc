"""Opening: a node that starts again is newer than whatever the cluster knows of it."""

import pytest

from exo_cli.engine.core.state import Node
from exo_cli.engine.node.bootstrap import create_replica
from exo_cli.engine.system.paths import find_paths
from tests.support.builders import a_node, a_state


@pytest.mark.parametrize(("kept", "joined_with", "expected"), [("", 7, 8), ("9", 7, 10), ("\0\0", 0, 1), (None, 7, 8)])
def test_each_start_is_newer_than_the_last_one(kept, joined_with, expected):
    """Also when a loss of power left nothing in the file that counts them: else the node could do nothing for ever."""
    paths = find_paths()
    paths.data.mkdir(parents=True, exist_ok=True)
    if kept is not None:
        (paths.data / "incarnation").write_text(kept)
    state = a_state(nodes={})
    state.nodes["a"] = Node(facts=a_node("a"), incarnation=joined_with)
    for number in (expected, expected + 1):
        assert create_replica("a", "at_a", a_node("a"), state, (), paths).context.incarnation == number
