"""The worker sends exactly one Done report per task."""

import os

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import GenerationResult, TextDelta
from exo_cli.engine.runner.protocol import REPORT_ADAPTER, Done, Generate, encode_command
from exo_cli.engine.runner.worker import Inbox, ReportWriter, SkippedTask, Worker


class FakeEngine:
    """An engine that yields predefined outputs at each step."""

    max_concurrent_requests = 4

    def __init__(self, *steps):
        self._steps = iter(steps)

    def add_request(self, *_):
        """Accept any request."""

    def step(self):
        yield from next(self._steps)


@pytest.fixture
def pipe():
    read_fd, write_fd = os.pipe()
    yield read_fd, write_fd
    os.close(read_fd)
    os.close(write_fd)


def test_error_after_completion_sends_no_second_done(pipe):
    read_fd, write_fd = pipe
    done, late = ("a", GenerationResult("stop")), ("a", MemoryError("out of memory"))
    worker = Worker(
        FakeEngine([("a", TextDelta("x", 1)), done, late], [("b", GenerationResult("stop"))]),
        0,
        Inbox(read_fd, print),
        ReportWriter(write_fd),
    )
    for task_id in "ab":
        worker.add_request(
            Generate(task_id=task_id, params=ChatParams(messages=(ChatMessage(role="user", content="x"),)))
        )
    worker.step()
    assert worker.n_running == 1
    worker.step()
    reports = [REPORT_ADAPTER.validate_json(line) for line in os.read(read_fd, 1 << 16).splitlines()]
    assert [(report.task_id, report.reason) for report in reports if isinstance(report, Done)] == [
        ("a", "stop"),
        ("b", "stop"),
    ]


@pytest.mark.parametrize("error", [ValueError("bad \ud800"), type("PanicException", (BaseException,), {})("bad")])
def test_a_panic_or_unencodable_error_fails_only_its_request(pipe, error):
    class FailingEngine:
        def add_request(self, *_):
            raise error

    read_fd, write_fd = pipe
    worker = Worker(FailingEngine(), 0, Inbox(read_fd, print), ReportWriter(write_fd))
    worker.add_request(Generate(task_id="a", params=ChatParams(messages=(ChatMessage(role="user", content="x"),))))
    assert "bad" in REPORT_ADAPTER.validate_json(os.read(read_fd, 1 << 16)).error
    assert worker.n_running == 0


def test_unencodable_request_is_rejected_and_keeps_queue_position(pipe):
    tool = Tool(name="f", parameters={"x": object()})
    params = ChatParams(messages=(ChatMessage(role="user", content="x"),), tools=(tool,))
    reports = []
    inbox = Inbox(pipe[0], reports.append)
    inbox._handle_line(encode_command(Generate(task_id="a", params=params)))
    assert [(done.task_id, done.code) for done in reports] == [("a", "bad_request")]
    assert inbox.next() == SkippedTask("a")


class FakeServerEngine(FakeEngine):
    def poll_server(self):
        return True


def collect_frames(pipe, steps, task_ids="a", engine_type=FakeEngine):
    """Run an engine that allows an hour between reports, and return the text of each frame."""
    engine = engine_type(*steps)
    engine.report_seconds = 3600
    worker = Worker(engine, 0, Inbox(pipe[0], print), ReportWriter(pipe[1]))
    params = ChatParams(messages=(ChatMessage(role="user", content="x"),))
    for task_id in task_ids:
        worker.add_request(Generate(task_id=task_id, params=params))
    while worker.n_running:
        worker.step()
    reports = [REPORT_ADAPTER.validate_json(line) for line in os.read(pipe[0], 1 << 16).splitlines()]
    return [[each.text for each in report.texts] for report in reports if not isinstance(report, Done)]


def test_tokens_after_the_first_share_a_frame_and_survive_a_failed_step(pipe):
    steps = [[("a", TextDelta(text, 1))] for text in "wxyz"]
    assert collect_frames(pipe, [*steps, map(int, "!")]) == [["w"], ["x", "y", "z"]]


def test_tokens_that_a_server_streams_one_by_one_share_a_frame(pipe):
    steps = [[("a", TextDelta("x", 1))], [("b", TextDelta("y", 1))], [], [("a", TextDelta("z", 1))]]
    done = [(task_id, GenerationResult("stop")) for task_id in "ab"]
    assert collect_frames(pipe, [*steps, done], "ab", FakeServerEngine) == [["x"], ["y", "z"]]


def test_tokens_do_not_wait_for_the_prefill_of_another_task(pipe):
    steps = [[("a", TextDelta(text, 1))] for text in "xyz"]
    done = [(task_id, GenerationResult("stop")) for task_id in "ab"]
    assert collect_frames(pipe, [*steps, done], "ab") == [["x"], ["y"], ["z"]]
