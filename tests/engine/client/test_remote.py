"""Streams from a remote node when the connection drops."""

import pytest

from exo_cli.engine.client import Client, remote
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.protocol import messages


@pytest.fixture
def queue_responses(monkeypatch):
    """A function that queues (delay in seconds, response) pairs for a fake node with a fake clock."""
    steps, now = [], [1000.0]

    class Clock:
        def monotonic(self):
            return now[0]

        def sleep(self, seconds):
            now[0] += seconds

    class Requester:
        def __init__(self, address, _secret):
            self.address = address

        def request(self, _payload, _timeout_seconds, _data):
            seconds, response = steps.pop(0)
            now[0] += seconds
            if isinstance(response, Exception):
                raise response
            return messages.encode_envelope(messages.Envelope(source="n-a", version="1", body=response))

        def close(self):
            pass

    monkeypatch.setattr(remote, "time", Clock())
    monkeypatch.setattr(remote, "BlockingRequester", Requester)
    return steps.extend


OPEN_RESPONSES = [(0, messages.ControlResponse(result={"item": {}})), (0, messages.ControlResponse(stream_id="s"))]
FINAL_RESPONSE = messages.PollResponse(control={"s": ({"event": {"n": 1}}, {"result": {"n": 2}})})
CONNECTION_LOST = ConnectionError("lost")


def test_stream_retries_after_connection_loss_during_long_poll(queue_responses):
    queue_responses(
        [
            *OPEN_RESPONSES,
            (remote.LONG_POLL_SECONDS + 0.1, CONNECTION_LOST),
            (0.5, CONNECTION_LOST),
            (0.5, FINAL_RESPONSE),
        ]
    )
    assert list(Client(Endpoint("h:7101", "a test")).stream("chat")) == [{"n": 1}]


def test_stream_fails_when_node_stays_unreachable(queue_responses):
    queue_responses([*OPEN_RESPONSES, *[(0.5, CONNECTION_LOST)] * 9])
    with pytest.raises(UnavailableError, match="cannot reach a node"):
        list(Client(Endpoint("h:7101", "a test")).stream("chat"))
