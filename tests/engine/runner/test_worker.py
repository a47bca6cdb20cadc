"""The tasks of a runner, each to its one Done."""

import os

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import Piece, Result
from exo_cli.engine.runner.protocol import REPORTS, Done, Generate, encode_order
from exo_cli.engine.runner.worker import Inbox, Outgoing, Refusal, Work


class Steps:
    """An engine that does in each step what it is told."""

    seats = 4

    def __init__(self, *steps):
        self._steps = iter(steps)

    def begin(self, *_):
        """Anything will do."""

    def step(self):
        yield from next(self._steps)


@pytest.fixture
def pipe():
    out, into = os.pipe()
    yield out, into
    os.close(out)
    os.close(into)


def test_what_fails_after_a_task_has_ended_ends_it_no_second_time(pipe):
    out, into = pipe
    done, late = ("a", Result("stop")), ("a", MemoryError("no room"))
    work = Work(
        Steps([("a", Piece("x", 1)), done, late], [("b", Result("stop"))]), 0, Inbox(out, print), Outgoing(into)
    )
    for task_id in "ab":
        work.take_up(Generate(task_id=task_id, params=ChatParams(messages=(ChatMessage(role="user", content="x"),))))
    work.go_on()
    assert work.count == 1
    work.go_on()
    reports = [REPORTS.validate_json(line) for line in os.read(out, 1 << 16).splitlines()]
    assert [(each.task_id, each.reason) for each in reports if isinstance(each, Done)] == [("a", "stop"), ("b", "stop")]


@pytest.mark.parametrize("error", [ValueError("bad \ud800"), type("PanicException", (BaseException,), {})("bad")])
def test_a_panic_or_unencodable_error_fails_only_its_request(pipe, error):
    class FailingEngine:
        def begin(self, *_):
            raise error

    out, into = pipe
    work = Work(FailingEngine(), 0, Inbox(out, print), Outgoing(into))
    work.take_up(Generate(task_id="a", params=ChatParams(messages=(ChatMessage(role="user", content="x"),))))
    assert "bad" in REPORTS.validate_json(os.read(out, 1 << 16)).error
    assert work.count == 0


def test_an_unencodable_request_is_rejected_and_keeps_its_turn(pipe):
    tool = Tool(name="f", parameters={"x": object()})
    params = ChatParams(messages=(ChatMessage(role="user", content="x"),), tools=(tool,))
    reports = []
    inbox = Inbox(pipe[0], reports.append)
    inbox._take(encode_order(Generate(task_id="a", params=params)))
    assert [(done.task_id, done.code) for done in reports] == [("a", "bad_request")]
    assert inbox.next() == Refusal("a")
