"""A runner fails if its own minimal request fails, and never because of a client's request."""

import queue
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.inference import EngineError, GenerationResult, GroupLostError, TextDelta
from exo_cli.engine.inference.llamacpp.engine import LlamaCppEngine
from exo_cli.engine.inference.llamacpp.mapped_files import MappedFiles
from exo_cli.engine.runner.health import MAX_SHORTAGES, HealthCheckError
from exo_cli.engine.runner.protocol import Done, Generate
from exo_cli.engine.runner.worker import Inbox, Worker
from tests.engine.runner.child_harness import make_chat_params


class Runner:
    """A worker and its engine, whose steps and health the test sets."""

    max_concurrent_requests = 4

    def __init__(self, check_error=None):
        self.check_error, self.n_checks, self._reports, self._outputs = check_error, 0, [], []
        inbox = Inbox(-1, print)
        inbox.has_request = lambda *_: True
        self.worker = Worker(self, 0, inbox, SimpleNamespace(send=self._reports.append))

    def add_request(self, *_):
        """Accept any request."""

    def step(self):
        return self._outputs

    def check_health(self, _cancelled):
        self.n_checks += 1
        if self.check_error:
            raise self.check_error

    def submit(self, *task_ids):
        for task_id in task_ids:
            self.worker.add_request(Generate(task_id=task_id, params=make_chat_params()))

    def emit(self, **outputs):
        self._outputs = list(outputs.items())
        self.worker.step()

    def answer(self, output):
        self.submit("a")
        self.emit(a=output)

    @property
    def codes(self):
        return [report.code for report in self._reports if isinstance(report, Done)]


@pytest.mark.parametrize("code", ["bad_request", "bad_template", "context_overflow", "unsupported"])
def test_error_of_the_request_needs_no_check(code):
    runner = Runner(EngineError("broken"))
    runner.answer(EngineError("no", code))
    assert (runner.n_checks, runner.codes) == (0, [code])


@pytest.mark.parametrize("error", [KeyError("x"), EngineError("the prompt says: out of memory")])
def test_sound_engine_survives_any_number_of_suspect_failures(error):
    runner = Runner()
    for _ in range(10):
        runner.answer(error)
    assert (runner.n_checks, runner.codes) == (10, ["generation_failed"] * 10)


def test_failed_check_ends_the_runner_and_leaves_the_request_to_be_resumed():
    runner = Runner(EngineError("NaN logits"))
    with pytest.raises(HealthCheckError, match=r"^health check failed: NaN logits$"):
        runner.answer(ValueError("the secret prompt"))
    assert runner.codes == []


def test_check_waits_until_it_is_alone_and_a_token_releases_the_failure():
    runner = Runner()
    runner.submit("a", "b")
    runner.emit(a=ValueError(), b=TextDelta("", 0))
    assert (runner.codes, runner.worker.can_admit()) == ([], False)
    runner.emit(b=TextDelta("x", 1))
    assert (runner.codes, runner.worker.can_admit(), runner.n_checks) == (["generation_failed"], True, 0)
    runner.emit(b=GenerationResult("stop"))
    assert runner.n_checks == 1


def test_nonsense_is_not_resumed_and_more_of_it_does_not_postpone_the_check():
    runner = Runner(EngineError("NaN logits"))
    runner.submit("a", "b")
    runner.emit(a=EngineError("NaN logits", "invalid_output"))
    runner.emit(b=TextDelta("x", 1))
    assert (runner.codes, runner.worker.can_admit()) == (["invalid_output"], False)
    with pytest.raises(HealthCheckError):
        runner.emit(b=GenerationResult("cancelled"))


def test_lost_group_during_the_check_still_ends_the_request():
    runner = Runner(GroupLostError("rank 1 is gone"))
    with pytest.raises(GroupLostError):
        runner.answer(ValueError())
    assert runner.codes == ["generation_failed"]


def test_only_consecutive_shortages_fail_a_runner_that_passes_its_check():
    runner, shortage = Runner(), RuntimeError("[metal::malloc] Attempting to allocate 99 bytes")
    streak = [shortage] * (MAX_SHORTAGES - 1)
    for output in (*streak, GenerationResult("stop", Usage(tokens=1)), *streak):
        runner.answer(output)
    with pytest.raises(HealthCheckError, match=r"^3 requests in a row failed with \[metal::malloc\]$"):
        runner.answer(shortage)


def test_mapped_weights_are_lost_by_a_write_but_not_by_a_rename(tmp_path):
    (file := tmp_path / "m.gguf").write_text("weights")
    with ExitStack() as resources:
        mapped = MappedFiles([file], resources)
        original = file.rename(tmp_path / "old.gguf")
        file.write_text("another model")
        mapped.check()
        original.write_text("other weights")
        with pytest.raises(GroupLostError, match="overwritten"):
            mapped.check()


def test_no_output_leaves_the_engine_after_its_mapped_weights_were_overwritten(tmp_path):
    (file := tmp_path / "m.gguf").write_text("weights")
    with ExitStack() as resources:
        engine = SimpleNamespace(_mapped_files=MappedFiles([file], resources), _outputs=queue.Queue(), _poll_seconds=1)
        engine._outputs.put(("t", "right"))
        outputs = LlamaCppEngine.step(engine)
        assert next(outputs) == ("t", "right")
        file.write_text("other weights")
        engine._outputs.put(("t", "wrong"))
        with pytest.raises(GroupLostError, match="overwritten"):
            next(outputs)
