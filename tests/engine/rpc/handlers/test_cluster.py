"""Promoting a node, as who asked for it sees it."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.membership import FailureDetector
from exo_cli.engine.core.errors import UnavailableError, WaitTimeoutError
from exo_cli.engine.rpc.handlers.cluster import LeadershipHandlers
from tests.support.builders import a_node, a_state


@pytest.mark.parametrize(
    ("is_lost", "error", "says"),
    [(True, UnavailableError, "node b was lost"), (False, WaitTimeoutError, "b takes over as soon as it can")],
)
async def test_nobody_waits_for_ever(autojump_clock, is_lost, error, says):
    """Who cannot write its log is alive, and does not read there that it is to be master."""
    state = a_state(nodes={"a": a_node("a"), "b": a_node("b")})

    async def wait_changed(seconds):
        await trio.sleep(seconds)
        if is_lost:
            state.nodes.pop("b", None)

    async def submit(_wish, _params):
        await trio.lowlevel.checkpoint()

    async def tell(_event):
        await trio.lowlevel.checkpoint()

    replica = SimpleNamespace(membership=FailureDetector())
    node = SimpleNamespace(node_id="a", state=state, replica=replica, wait_changed=wait_changed)
    with pytest.raises(error, match=says):
        await LeadershipHandlers(node, SimpleNamespace(submit=submit)).promote({"node_id": "b"}, tell)
