"""Streams from a remote node when it is slow or the connection drops."""

import pytest

from exo_cli import __version__
from exo_cli.engine.client import Client, remote
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.errors import UnavailableError, WaitTimeoutError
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

        def request(self, _payload, timeout_seconds, _data):
            seconds, response = steps.pop(0)
            now[0] += min(seconds, timeout_seconds)
            if seconds > timeout_seconds:
                raise TimeoutError
            if isinstance(response, Exception):
                raise response
            return messages.encode_envelope(messages.Envelope(source="n-a", version="1", body=response))

        def close(self):
            pass

    monkeypatch.setattr(remote, "time", Clock())
    monkeypatch.setattr(remote, "BlockingRequester", Requester)
    return steps.extend


NODE_RESPONSE = messages.ControlResponse(result={"item": {"version": __version__}})
OPEN_RESPONSES = [(0, NODE_RESPONSE), (0, messages.ControlResponse(stream_id="s"))]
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


@pytest.mark.parametrize("slow_step", range(3), ids=["handshake", "request", "poll"])
def test_busy_node_is_waited_for(queue_responses, slow_step):
    steps = enumerate([*OPEN_RESPONSES, (0, FINAL_RESPONSE)])
    queue_responses((10 if index == slow_step else 0, response) for index, (_, response) in steps)
    assert list(Client(Endpoint("h:7101", "a test")).stream("chat")) == [{"n": 1}]


def test_deadline_of_a_stream_limits_its_poll(queue_responses):
    queue_responses([*OPEN_RESPONSES, (10, FINAL_RESPONSE), (0, CONNECTION_LOST)])
    with pytest.raises(WaitTimeoutError):
        list(Client(Endpoint("h:7101", "a test")).stream("chat", deadline_seconds=1))


def test_stream_fails_when_node_stays_unreachable(queue_responses):
    queue_responses([*OPEN_RESPONSES, *[(0.5, CONNECTION_LOST)] * 9])
    with pytest.raises(UnavailableError, match="cannot reach a node"):
        list(Client(Endpoint("h:7101", "a test")).stream("chat"))


def test_unexpected_first_response_closes_the_requester(queue_responses, monkeypatch):
    closed = []
    monkeypatch.setattr(remote.BlockingRequester, "close", lambda self: closed.append(self.address))
    queue_responses([(0, FINAL_RESPONSE)])
    with pytest.raises(UnavailableError, match="not an exo node"):
        remote.RemoteConnection(Endpoint("h:7101", "a test"))
    assert closed == ["h:7101"]
