"""Resuming streams after a reconnect, and computing list deltas."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.client.watch_client import ListTracker, ReconnectingClient
from exo_cli.engine.core.errors import UnavailableError
from tests.support.fake_rpc_server import HELLO, ON_DEMAND, FakeNode, fail_with, reply_with_events


class FakeClock:
    """A clock that advances on `sleep` and runs the next callback each time."""

    def __init__(self, *callbacks):
        self.now, self.callbacks, self.pauses = 1000.0, list(callbacks), []

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds
        self.pauses.append(seconds)
        if self.callbacks:
            self.callbacks.pop(0)()


@pytest.fixture
def path(tmp_path):
    return tmp_path / "control.sock"


@pytest.fixture
def start_node(path):
    """A function that starts a fake node, replacing the previous node."""
    servers = []

    def restart_fake_node(hello=HELLO, **methods):
        for server in servers:
            server.close()
        servers.append(FakeNode(path, methods, hello))
        return servers[-1]

    yield restart_fake_node
    for server in servers:
        server.close()


def follow_stream(path, clock, method, seconds=60, **params):
    """Return a stream's events, warnings and result. Run the clock's first callback after the first event."""
    warnings, events = [], []
    with Client(Endpoint(f"unix:{path}")) as client:
        stream = ReconnectingClient(client, warnings.append, seconds, clock).stream(method, **params)
        try:
            while True:
                events.append(next(stream))
                if clock.callbacks and len(events) == 1:
                    clock.callbacks.pop(0)()
        except StopIteration as end:
            return events, warnings, end.value


@pytest.mark.parametrize(
    ("method", "event", "resume_params"),
    [
        ("watch", {"type": "changed", "revision": 7, "term": 2, "items": []}, {"after": 7, "term": 2}),
        ("wait", {"type": "begun", "after": 7, "term": 2}, {"after": 7, "term": 2}),
        ("events", {"type": "record", "record": {"index": 7}, "cursor": "7:1:c"}, {"cursor": "7:1:c"}),
        ("events", {"type": "begun", "after": 6}, {"after": 6}),
        ("wait", {"type": "progress", "item": {}}, {}),
    ],
)
def test_stream_resumes_from_last_position(path, start_node, method, event, resume_params):
    first = start_node(**{method: reply_with_events(event, outcome=None)})
    restarted = []
    clock = FakeClock(
        first.close,
        lambda: None,
        lambda: restarted.append(start_node(**{method: reply_with_events({"n": 2}, outcome={"ok": 1})})),
    )
    events, warnings, result = follow_stream(path, clock, method, term=1)
    assert (events, result) == ([event, {"n": 2}], {"ok": 1})
    assert restarted[0].requests[0]["params"] == {"term": 1, **resume_params}
    assert clock.pauses == [0.1, 0.2]
    assert len(warnings) == 1
    assert warnings[0].endswith("; reconnecting")


def test_timeout_spans_reconnects(path, start_node):
    first = start_node(wait=reply_with_events({"n": 1}, outcome=None))
    clock = FakeClock(
        first.close, lambda: None, lambda: restarted.append(start_node(wait=reply_with_events(outcome={})))
    )
    restarted = []
    follow_stream(path, clock, "wait", timeout_seconds=10.0)
    assert first.requests[0]["params"] == {"timeout_seconds": 10.0}
    assert restarted[0].requests[0]["params"]["timeout_seconds"] == pytest.approx(9.7)


def test_reconnect_gives_up_after_timeout(path, start_node):
    first = start_node(watch=reply_with_events({"n": 1}, outcome=None))
    clock = FakeClock(first.close)
    with pytest.raises(UnavailableError, match="could not reconnect within 60 s"):
        follow_stream(path, clock, "watch")
    assert clock.now == pytest.approx(1060)
    assert max(clock.pauses) == 1


def test_reconnect_gives_up_when_every_request_is_lost(path, start_node):
    lost = UnavailableError("lost", details={"reason": "lost"})
    start_node(watch=fail_with(lost))
    clock = FakeClock()
    with pytest.raises(UnavailableError, match="could not reconnect within 5 s"):
        follow_stream(path, clock, "watch", seconds=5)
    assert clock.now == pytest.approx(1005)


@pytest.mark.parametrize(("seconds", "hello"), [(0, HELLO), (60, HELLO | ON_DEMAND)])
def test_no_reconnect_for_on_demand_node_or_zero_timeout(path, start_node, seconds, hello):
    first = start_node(hello, watch=reply_with_events({"n": 1}, outcome=None))
    clock = FakeClock(first.close)
    with pytest.raises(UnavailableError, match="the node closed the connection"):
        follow_stream(path, clock, "watch", seconds=seconds)
    assert clock.pauses == []


def test_node_error_is_not_retried(path, start_node):
    start_node(watch=fail_with(UnavailableError("no master")))
    with pytest.raises(UnavailableError, match="no master"):
        follow_stream(path, FakeClock(), "watch")


SNAPSHOTS = st.dictionaries(st.sampled_from("abc"), st.integers(0, 2), max_size=3)


@pytest.mark.long
@given(st.lists(st.tuples(SNAPSHOTS, st.booleans()), min_size=1, max_size=8))
def test_deltas_reconstruct_list_despite_gaps(snapshots):
    tracker, actual, synced = ListTracker("id"), {}, 0
    for revision, (expected, gap) in enumerate(snapshots):
        items = [{"id": name, "value": value, "tokens": revision} for name, value in expected.items()]
        for delta in tracker.update({"revision": revision, "gap": gap, "items": items}):
            assert delta.revision == revision
            name = delta.object and delta.object["id"]
            match delta.type:
                case "ADDED":
                    assert name not in actual
                    actual[name] = delta.object["value"]
                case "MODIFIED":
                    assert actual[name] != delta.object["value"], "MODIFIED without a change"
                    actual[name] = delta.object["value"]
                case "DELETED":
                    del actual[name]
                case "RESYNC":
                    assert gap
                    actual.clear()
                case "SYNCED":
                    synced += 1
        assert actual == expected
    assert synced
