"""Following a node across its loss: the question is put again where the answer was, and the deltas stay whole."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.client.watch import ListTracker, ReconnectingClient
from exo_cli.engine.core.errors import UnavailableError
from tests.support.fake_rpc_server import HELLO, FakeNode, error, script


class Clock:
    """A clock that moves when somebody sleeps; `then` has what happens at each sleep."""

    def __init__(self, *then):
        self.now, self.then, self.pauses = 1000.0, list(then), []

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds
        self.pauses.append(seconds)
        if self.then:
            self.then.pop(0)()


@pytest.fixture
def path(tmp_path):
    return tmp_path / "control.sock"


@pytest.fixture
def nodes(path):
    """Start a node in the place of the one before."""
    begun = []

    def start(hello=HELLO, **methods):
        for each in begun:
            each.close()
        begun.append(FakeNode(path, methods, hello))
        return begun[-1]

    yield start
    for each in begun:
        each.close()


def followed(path, clock, method, seconds=60, **params):
    """Every event; the node is gone after the first of them."""
    said, events = [], []
    with Client(Endpoint(f"unix:{path}")) as client:
        stream = ReconnectingClient(client, said.append, seconds, clock).stream(method, **params)
        try:
            while True:
                events.append(next(stream))
                if clock.then and len(events) == 1:
                    clock.then.pop(0)()
        except StopIteration as end:
            return events, said, end.value


@pytest.mark.parametrize(
    ("method", "event", "behind"),
    [
        ("watch", {"type": "changed", "revision": 7, "term": 2, "items": []}, {"after": 7, "term": 2}),
        ("wait", {"type": "begun", "after": 7, "term": 2}, {"after": 7, "term": 2}),
        ("events", {"type": "record", "record": {"index": 7}}, {"after": 7}),
        ("events", {"type": "begun", "after": 6}, {"after": 6}),
        ("wait", {"type": "progress", "item": {}}, {}),
    ],
)
def test_it_goes_on_where_it_was(path, nodes, method, event, behind):
    first = nodes(**{method: script(event, ends=None)})
    again = []
    clock = Clock(first.close, lambda: None, lambda: again.append(nodes(**{method: script({"n": 2}, ends={"ok": 1})})))
    events, said, result = followed(path, clock, method, what="x")
    assert (events, result) == ([event, {"n": 2}], {"ok": 1})
    assert again[0].asked[0]["params"] == {"what": "x", **behind}
    assert clock.pauses == [0.1, 0.2]
    assert len(said) == 1
    assert said[0].endswith("trying to reach it again")


def test_a_deadline_holds_for_all_of_it(path, nodes):
    first = nodes(wait=script({"n": 1}, ends=None))
    clock = Clock(first.close, lambda: None, lambda: asked.append(nodes(wait=script(ends={}))))
    asked = []
    followed(path, clock, "wait", timeout_seconds=10.0)
    assert first.asked[0]["params"] == {"timeout_seconds": 10.0}
    assert asked[0].asked[0]["params"]["timeout_seconds"] == pytest.approx(9.7)


def test_who_does_not_come_back_is_given_up(path, nodes):
    first = nodes(watch=script({"n": 1}, ends=None))
    clock = Clock(first.close)
    with pytest.raises(UnavailableError, match="did not come back within 60 s"):
        followed(path, clock, "watch")
    assert clock.now == pytest.approx(1060)
    assert max(clock.pauses) == 1


def test_one_that_loses_each_question_is_given_up_too(path, nodes):
    lost = UnavailableError("lost", details={"reason": "lost"})
    nodes(watch=error(lost))
    clock = Clock()
    with pytest.raises(UnavailableError, match="did not come back within 5 s"):
        followed(path, clock, "watch", seconds=5)
    assert clock.now == pytest.approx(1005)


@pytest.mark.parametrize(("seconds", "solo"), [(0, False), (60, True)])
def test_some_are_not_looked_for(path, nodes, seconds, solo):
    first = nodes({**HELLO, "solo": solo}, watch=script({"n": 1}, ends=None))
    clock = Clock(first.close)
    with pytest.raises(UnavailableError, match="the node ended the connection"):
        followed(path, clock, "watch", seconds=seconds)
    assert clock.pauses == []


def test_what_a_node_refuses_is_refused(path, nodes):
    nodes(watch=error(UnavailableError("no master")))
    with pytest.raises(UnavailableError, match="no master"):
        followed(path, Clock(), "watch")


LISTS = st.dictionaries(st.sampled_from("abc"), st.integers(0, 2), max_size=3)


@given(st.lists(st.tuples(LISTS, st.booleans()), min_size=1, max_size=8))
def test_deltas_add_up_to_the_list_whatever_was_lost(lists):
    changing, have, synced = ListTracker("id"), {}, 0
    for revision, (wanted, gap) in enumerate(lists):
        items = [{"id": name, "value": value, "tokens": revision} for name, value in wanted.items()]
        for delta in changing.update({"revision": revision, "gap": gap, "items": items}):
            assert delta.revision == revision
            name = delta.object and delta.object["id"]
            match delta.type:
                case "ADDED":
                    assert name not in have
                    have[name] = delta.object["value"]
                case "MODIFIED":
                    assert have[name] != delta.object["value"], "a change that is none"
                    have[name] = delta.object["value"]
                case "DELETED":
                    del have[name]
                case "RESYNC":
                    assert gap
                    have.clear()
                case "SYNCED":
                    synced += 1
        assert have == wanted
    assert synced
