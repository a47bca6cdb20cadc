"""Cancelling a task that runs on another node."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.protocol.messages import Ack, ControlResponse, ErrorResponse
from exo_cli.engine.dataplane.forwarding import RemoteRequests
from exo_cli.engine.rpc.handlers.tasks import TaskHandlers
from tests.support.builders import make_node_facts, make_state


class FakePeer:
    """Node `b`, which runs one task and replies to a cancellation with `response`."""

    def __init__(self, state, response):
        self._state, self._response = state, response

    async def request(self, _address, _message, _seconds):
        if self._response is None:  # The node is lost before the cancellation is sent.
            del self._state.nodes["b"]
        return SimpleNamespace(body=ControlResponse(result={"items": [{"task_id": "t-1"}]}))

    async def send_request(self, _address, _message, _seconds):
        if isinstance(self._response, Exception):
            raise self._response
        return self._response


def make_handlers(response):
    state = make_state(nodes={name: make_node_facts(name, addresses=(f"at_{name}",)) for name in "ab"})
    peer = FakePeer(state, response)
    requests = SimpleNamespace(running=[], remote=RemoteRequests(peer.send_request, nursery=None))
    replica = SimpleNamespace(is_master=True, membership=FailureDetector())
    return TaskHandlers(
        SimpleNamespace(node_id="a", state=state, request_peer=peer.request, requests=requests, replica=replica)
    )


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (None, "node b has no known address"),
        (trio.TooSlowError(), "cannot be reached"),
        (
            ErrorResponse(code="other_cluster", reason="this node belongs to another"),
            "rejected the request: this node belongs",
        ),
    ],
)
async def test_cancel_fails_without_peer_acknowledgement(response, message):
    with pytest.raises(UnavailableError, match=message):
        await make_handlers(response).cancel({"task_id": "t"}, None)


async def test_cancel_is_forwarded_to_node_running_task():
    assert (await make_handlers(Ack()).cancel({"task_id": "t"}, None))["item"]["node_id"] == "b"
