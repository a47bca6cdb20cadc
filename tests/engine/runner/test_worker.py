"""The tasks of a runner, each to its one Done."""

import os

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import GenerationResult, TextDelta
from exo_cli.engine.runner.protocol import REPORT_ADAPTER, Done, Generate, encode_command
from exo_cli.engine.runner.worker import Inbox, ReportWriter, SkippedTask, Worker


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
    done, late = ("a", GenerationResult("stop")), ("a", MemoryError("no room"))
    work = Worker(
        Steps([("a", TextDelta("x", 1)), done, late], [("b", GenerationResult("stop"))]),
        0,
        Inbox(out, print),
        ReportWriter(into),
    )
    for task_id in "ab":
        work.add_request(
            Generate(task_id=task_id, params=ChatParams(messages=(ChatMessage(role="user", content="x"),)))
        )
    work.step()
    assert work.n_running == 1
    work.step()
    reports = [REPORT_ADAPTER.validate_json(line) for line in os.read(out, 1 << 16).splitlines()]
    assert [(each.task_id, each.reason) for each in reports if isinstance(each, Done)] == [("a", "stop"), ("b", "stop")]


@pytest.mark.parametrize("error", [ValueError("bad \ud800"), type("PanicException", (BaseException,), {})("bad")])
def test_a_panic_or_unencodable_error_fails_only_its_request(pipe, error):
    class FailingEngine:
        def begin(self, *_):
            raise error

    out, into = pipe
    work = Worker(FailingEngine(), 0, Inbox(out, print), ReportWriter(into))
    work.add_request(Generate(task_id="a", params=ChatParams(messages=(ChatMessage(role="user", content="x"),))))
    assert "bad" in REPORT_ADAPTER.validate_json(os.read(out, 1 << 16)).error
    assert work.n_running == 0


def test_an_unencodable_request_is_rejected_and_keeps_its_turn(pipe):
    tool = Tool(name="f", parameters={"x": object()})
    params = ChatParams(messages=(ChatMessage(role="user", content="x"),), tools=(tool,))
    reports = []
    inbox = Inbox(pipe[0], reports.append)
    inbox._handle_line(encode_command(Generate(task_id="a", params=params)))
    assert [(done.task_id, done.code) for done in reports] == [("a", "bad_request")]
    assert inbox.next() == SkippedTask("a")
