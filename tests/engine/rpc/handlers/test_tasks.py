"""Calling off a task that another node works on: who hears that it did not work."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.membership import FailureDetector
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.protocol.messages import Ack, ControlResponse, ErrorResponse
from exo_cli.engine.dataplane.requests import RemoteRequests
from exo_cli.engine.rpc.handlers.tasks import TaskHandlers
from tests.support.builders import a_node, a_state


class Other:
    """The sockets of node `b`, which works on one task, and answers a cancellation with `said`."""

    def __init__(self, state, said):
        self._state, self._said = state, said

    async def request(self, _address, _message, _seconds):
        if self._said is None:  # it is lost before it is told
            del self._state.nodes["b"]
        return SimpleNamespace(body=ControlResponse(result={"items": [{"task_id": "t-1"}]}))

    async def ask(self, _address, _message, _seconds):
        if isinstance(self._said, Exception):
            raise self._said
        return self._said


def tasks_beside(said):
    state = a_state(nodes={name: a_node(name, addresses=(f"at_{name}",)) for name in "ab"})
    other = Other(state, said)
    chats = SimpleNamespace(open=[], elsewhere=RemoteRequests(other.ask, nursery=None))
    replica = SimpleNamespace(membership=FailureDetector())
    return TaskHandlers(
        SimpleNamespace(node_id="a", state=state, request_peer=other.request, requests=chats, replica=replica)
    )


@pytest.mark.parametrize(
    ("said", "why"),
    [
        (None, "node b has no known address"),
        (trio.TooSlowError(), "cannot be reached"),
        (ErrorResponse(code="other_cluster", reason="this node belongs to another"), "refused: this node belongs"),
    ],
)
async def test_a_task_that_may_go_on_is_not_called_cancelled(said, why):
    with pytest.raises(UnavailableError, match=why):
        await tasks_beside(said).cancel({"task_id": "t"}, None)


async def test_a_task_is_called_off_where_it_is():
    assert (await tasks_beside(Ack()).cancel({"task_id": "t"}, None))["item"]["node_id"] == "b"
