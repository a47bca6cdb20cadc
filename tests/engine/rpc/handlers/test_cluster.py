"""Leadership transfer through the `promote` method."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.errors import UnavailableError, WaitTimeoutError
from exo_cli.engine.rpc.handlers.cluster import LeadershipHandlers
from tests.support.builders import make_node_facts, make_state


@pytest.mark.parametrize(
    ("is_lost", "successor", "error", "message"),
    [
        (True, "b", UnavailableError, "node b was lost"),
        (False, "b", WaitTimeoutError, "the transfer to b remains pending"),
        (False, "", WaitTimeoutError, "node b did not take over"),
    ],
)
async def test_promote_fails_when_target_is_lost_or_times_out(autojump_clock, is_lost, successor, error, message):
    """A target that cannot write its log stays alive but never sees the transfer record."""
    state = make_state(nodes={"a": make_node_facts("a"), "b": make_node_facts("b")})

    async def wait_changed(seconds):
        await trio.sleep(seconds)
        if is_lost:
            state.nodes.pop("b", None)

    async def submit(_command, _params):
        state.successor = successor
        await trio.lowlevel.checkpoint()

    async def emit(_event):
        await trio.lowlevel.checkpoint()

    replica = SimpleNamespace(membership=FailureDetector())
    node = SimpleNamespace(node_id="a", state=state, replica=replica, wait_changed=wait_changed)
    with pytest.raises(error, match=message):
        await LeadershipHandlers(node, SimpleNamespace(submit=submit)).promote({"node_id": "b"}, emit)
