"""A stream from a node at HOST:PORT, whose connection is lost at any point of it."""

import pytest

from exo_cli.engine.client import Client, remote
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.protocol import messages


@pytest.fixture
def answers(monkeypatch):
    """A function that says what a node answers, and after how many seconds; the clock moves with it."""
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
            seconds, answer = steps.pop(0)
            now[0] += seconds
            if isinstance(answer, Exception):
                raise answer
            return messages.encode_envelope(messages.Envelope(source="n-a", version="1", body=answer))

        def close(self):
            pass

    monkeypatch.setattr(remote, "time", Clock())
    monkeypatch.setattr(remote, "BlockingRequester", Requester)
    return steps.extend


OPENED = [(0, messages.ControlResponse(result={"item": {}})), (0, messages.ControlResponse(stream_id="s"))]
ENDED = messages.PollResponse(control={"s": ({"event": {"n": 1}}, {"result": {"n": 2}})})
LOST = ConnectionError("lost")


def test_one_that_said_nothing_for_long_is_followed_on_like_any_other(answers):
    answers([*OPENED, (remote.LONG_POLL_SECONDS + 0.1, LOST), (0.5, LOST), (0.5, ENDED)])
    assert list(Client(Endpoint("h:7101", "a test")).stream("chat")) == [{"n": 1}]


def test_one_that_stays_away_is_given_up(answers):
    answers([*OPENED, *[(0.5, LOST)] * 9])
    with pytest.raises(UnavailableError, match="no node can be reached"):
        list(Client(Endpoint("h:7101", "a test")).stream("chat"))
